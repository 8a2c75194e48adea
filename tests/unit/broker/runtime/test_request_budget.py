"""The parts of the request budget, and the warnings about limits."""

from collections import defaultdict

import pytest

from odradek.broker.runtime.limits import RECENT_HIT_MS, SUSTAINED_USAGE_MS, ResourceLimits

BUDGET_KEY, QUEUED_KEY = "odradek.request.memory.bytes", "queued.max.request.bytes"


def create_limits(queued_bytes=-1):
    return ResourceLimits(defaultdict(lambda: -1, {BUDGET_KEY: 64_000_000, QUEUED_KEY: queued_bytes}))


@pytest.mark.parametrize(("queued_bytes", "maximum", "key"), [(-1, 48_000_000, BUDGET_KEY), (1000, 1000, QUEUED_KEY)])
def test_a_hit_names_the_key_that_bounds_requests(queued_bytes, maximum, key):
    limits = create_limits(queued_bytes)
    limits.requests.add(500, "User:a")
    limits.responses.add(20, "User:a")
    assert (limits.requests.maximum, limits.request_memory.used) == (maximum, 520)
    limits.requests.record_hit("User:a")
    limits.log_warnings(0)
    [warning] = limits.list_warnings(1)
    assert f"raise {key}" in warning
    assert not limits.list_warnings(RECENT_HIT_MS)


@pytest.mark.parametrize(("percents", "count"), [([80] * 6, 1), ([79] * 6, 0), ([99, 99, 0, 99, 99], 0)])
def test_only_a_sustained_usage_is_reported(caplog, percents, count):
    limits = create_limits()
    limits.fetch_session_slots.resize(1)
    limits.fetch_session_slots.add(1)
    for step, percent in enumerate(percents):
        limits.responses.add(limits.responses.maximum * percent // 100 - limits.responses.used, "User:a")
        limits.log_warnings(now_ms := step * SUSTAINED_USAGE_MS / 2)
    assert len(caplog.messages) == count and limits.list_warnings(now_ms) == caplog.messages
