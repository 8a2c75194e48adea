"""Tests for client quota usage and throttle times, using a simulated clock."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from odradek.broker.network.pipeline import PendingRequest
from odradek.broker.quota import clients as clients_module
from odradek.broker.quota import manager as manager_module
from odradek.broker.quota.clients import ClientQuotas, RequestQuotas
from odradek.broker.quota.manager import MAX_CACHED_NAME_LENGTH, SENSOR_BYTES, SENSOR_EXPIRY_MS, Entity, SensorKey
from odradek.broker.quota.rates import INT_MAX, QuotaWindows
from tests.support.harnesses.partition_host import request_context
from tests.support.harnesses.pending import run_handler, wait_for_outcomes

PRINCIPAL = "User:ann"
DEFAULT_CLIENT_ENTITY = (("client-id", None),)


class QuotaHarness:
    """Quotas and their clock."""

    def __init__(self, max_sensors: int = 1000) -> None:
        self.now_ns = 5_000_000_000
        self.quotas = ClientQuotas(QuotaWindows(), QuotaWindows(), lambda: self.now_ns, 4 * max_sensors * SENSOR_BYTES)

    def set_default_quotas(self, **values: float) -> None:
        self.quotas.update_quotas({DEFAULT_CLIENT_ENTITY: values} if values else {})

    def request_quotas(
        self, request_bytes: int = 0, client_id: str = "app", principal: str = PRINCIPAL
    ) -> RequestQuotas:
        return self.quotas.create_request_quotas(principal, client_id, request_bytes, self.now_ns)

    def produce(self, request_bytes: int, *, expects_response: bool = True, **client: Any) -> int:
        request_quotas = self.request_quotas(request_bytes, **client)
        request_quotas.record_produce(expects_response=expects_response)
        return request_quotas.record_and_get_throttle_ms()

    def advance_ms(self, duration_ms: float) -> None:
        self.now_ns += int(duration_ms * 1_000_000)


@pytest.fixture
def harness() -> QuotaHarness:
    return QuotaHarness()


def test_quotas_are_active_while_any_client_has_one(harness: QuotaHarness) -> None:
    assert not harness.quotas.is_active
    harness.quotas.update_quotas({(("ip", None),): {"connection_creation_rate": 1.0}})
    assert not harness.quotas.is_active
    harness.set_default_quotas(consumer_byte_rate=1)
    assert harness.quotas.is_active and not harness.quotas.request.has_quotas
    harness.set_default_quotas(request_percentage=1)
    assert harness.quotas.is_active and harness.quotas.request.has_quotas
    harness.set_default_quotas()
    assert not harness.quotas.is_active


def test_has_quota_only_for_matching_clients(harness: QuotaHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(clients_module, "MAX_CACHED_CLIENTS", 2)
    harness.quotas.update_quotas(
        {(("client-id", "app"),): {"consumer_byte_rate": 1.0}, (("user", "bob"),): {"producer_byte_rate": 1.0}}
    )
    for _ in range(2):
        assert (
            harness.quotas.has_quota(PRINCIPAL, "app")
            and harness.quotas.has_quota("User:bob", "")
            and harness.quotas.has_quota("User:bob", "x")
        )
        assert not harness.quotas.has_quota(PRINCIPAL, "x") and not harness.quotas.has_quota(PRINCIPAL, "")
    harness.set_default_quotas(request_percentage=1)
    assert harness.quotas.has_quota(PRINCIPAL, "x") and not harness.quotas.has_quota("User:bob", "")


def test_produce_is_throttled_after_burst_allowance(harness: QuotaHarness) -> None:
    harness.set_default_quotas(producer_byte_rate=100)
    assert harness.produce(1_000) == 0
    assert harness.produce(500) == 5_000
    assert harness.produce(500, client_id="other") == 0


def test_user_quota_is_shared_across_client_ids(harness: QuotaHarness) -> None:
    harness.quotas.update_quotas({(("user", "ann"),): {"producer_byte_rate": 100.0}})
    assert harness.produce(1_000, client_id="a") == 0
    assert harness.produce(100, client_id="b") == 1_000
    assert harness.produce(9_000, client_id="a", principal="User:bob") == 0
    assert harness.produce(1, client_id="", principal=PRINCIPAL) > 0


def test_updated_quota_applies_to_recorded_usage(harness: QuotaHarness) -> None:
    harness.set_default_quotas(producer_byte_rate=1_000)
    harness.produce(5_000)
    harness.set_default_quotas(producer_byte_rate=100)
    assert harness.produce(0) == 40_000
    harness.set_default_quotas(producer_byte_rate=1_000, consumer_byte_rate=1)
    assert harness.produce(0) == 0
    harness.set_default_quotas(consumer_byte_rate=1)
    assert harness.quotas.produce.sensor_count == 0


def test_longest_throttle_wins_and_is_attributed_to_its_quota(harness: QuotaHarness) -> None:
    harness.set_default_quotas(producer_byte_rate=100, request_percentage=1)
    request_quotas = harness.request_quotas(1_100)
    harness.advance_ms(200)
    request_quotas.record_produce(expects_response=True)
    assert request_quotas.record_and_get_throttle_ms() == 1_000  # a tie, and the byte rate was recorded first
    assert harness.quotas.produce.most_throttled(1)[0][1].throttled_ms == 1_000
    assert harness.quotas.request.most_throttled(1)[0][1].throttled_count == 0


def test_acks_0_is_exempt_only_from_request_time_quota(harness: QuotaHarness) -> None:
    harness.set_default_quotas(producer_byte_rate=100, request_percentage=0.001)
    assert harness.produce(1_000, expects_response=False) == 0
    assert harness.produce(100, expects_response=False) == 1_000


def test_request_time_throttle_is_capped_at_one_window(harness: QuotaHarness) -> None:
    harness.set_default_quotas(request_percentage=1)
    request_quotas = harness.request_quotas()
    harness.advance_ms(100)
    assert request_quotas.record_and_get_throttle_ms() == 0  # 100 ms is exactly 1% of the 10 s measurement period
    request_quotas = harness.request_quotas()
    harness.advance_ms(5)
    assert request_quotas.record_and_get_throttle_ms() == 495  # 105 ms needs 10,500 ms at 1%; the period is 10,005 ms
    request_quotas = harness.request_quotas()
    harness.advance_ms(900)
    assert request_quotas.record_and_get_throttle_ms() == 1_000


def test_response_encoding_time_counts_against_next_request(harness: QuotaHarness) -> None:
    harness.set_default_quotas(request_percentage=1)
    request_quotas = harness.request_quotas()
    assert request_quotas.record_and_get_throttle_ms() == 0
    harness.advance_ms(105)
    request_quotas.record_response_encoding_time()
    assert (
        harness.request_quotas().record_and_get_throttle_ms() == 395
    )  # 105 ms needs 10,500 ms at 1%; the period is 10,105 ms


def test_exempt_request_time_is_not_recorded(harness: QuotaHarness) -> None:
    harness.set_default_quotas(request_percentage=0.001)
    request_quotas = harness.request_quotas()
    request_quotas.exempt_from_request_quota()
    harness.advance_ms(500)
    assert request_quotas.record_and_get_throttle_ms() == 0
    request_quotas.record_response_encoding_time()
    assert harness.quotas.request.sensor_count == 0


async def test_suspended_time_is_not_recorded(harness: QuotaHarness) -> None:
    harness.set_default_quotas(request_percentage=1)
    gate = asyncio.get_running_loop().create_future()
    request_quotas = harness.request_quotas()

    async def work() -> list[str]:
        harness.advance_ms(30)
        value = await gate
        harness.advance_ms(70)
        waiting.set()
        with pytest.raises(ZeroDivisionError):
            await failing
        harness.advance_ms(5)
        return [value]

    failing, waiting = asyncio.get_running_loop().create_future(), asyncio.Event()
    request = PendingRequest(request_context(0, 0))
    request.context.request_quotas = request_quotas
    run_handler(request, work())
    harness.advance_ms(60_000)
    gate.set_result("value")
    await waiting.wait()
    harness.advance_ms(60_000)
    failing.set_exception(ZeroDivisionError())
    await wait_for_outcomes(request)
    assert request.outcome == ["value"]
    assert request_quotas.record_and_get_throttle_ms() == 500  # 105 ms needs 10,500 ms at 1%; the period is 10,000 ms


def test_throttled_fetch_is_not_recorded(harness: QuotaHarness) -> None:
    harness.set_default_quotas(consumer_byte_rate=100)
    request_quotas = harness.request_quotas()
    assert request_quotas.fetch_limit_bytes() == 1_000
    assert request_quotas.try_record_fetch(lambda: 900) and request_quotas.record_and_get_throttle_ms() == 0
    request_quotas = harness.request_quotas()
    assert not request_quotas.try_record_fetch(lambda: 300)
    assert request_quotas.record_and_get_throttle_ms() == 2_000
    request_quotas = harness.request_quotas()
    assert request_quotas.try_record_fetch(lambda: 100) and request_quotas.record_and_get_throttle_ms() == 0


def test_oversized_first_fetch_is_allowed_and_later_fetches_throttled(harness: QuotaHarness) -> None:
    harness.set_default_quotas(consumer_byte_rate=100)
    for _ in range(2):
        request_quotas = harness.request_quotas()
        assert request_quotas.try_record_fetch(lambda: 5_000) and request_quotas.record_and_get_throttle_ms() == 0
        request_quotas = harness.request_quotas()
        assert not request_quotas.try_record_fetch(lambda: 1)
        assert request_quotas.record_and_get_throttle_ms() > 40_000
        harness.advance_ms(40_000)


def test_first_fetch_over_both_quotas_gets_the_longer_throttle_time(harness: QuotaHarness) -> None:
    harness.set_default_quotas(consumer_byte_rate=100, request_percentage=0.01)
    request_quotas = harness.request_quotas()
    harness.advance_ms(2)
    assert not request_quotas.try_record_fetch(lambda: 5_000)
    assert request_quotas.record_and_get_throttle_ms() == 40_000


def test_request_time_quota_also_throttles_fetch(harness: QuotaHarness) -> None:
    harness.set_default_quotas(consumer_byte_rate=1_000_000, request_percentage=0.01)
    request_quotas = harness.request_quotas()
    harness.advance_ms(2)
    assert not request_quotas.try_record_fetch(lambda: 300)
    assert request_quotas.record_and_get_throttle_ms() == 1_000
    assert harness.quotas.fetch.most_throttled(1)[0][1].stat.total == 0


def test_response_size_is_computed_only_with_fetch_quota(harness: QuotaHarness) -> None:
    harness.set_default_quotas(producer_byte_rate=1)
    request_quotas = harness.request_quotas()
    assert request_quotas.fetch_limit_bytes() == INT_MAX
    assert request_quotas.try_record_fetch(lambda: pytest.fail("no fetch quota is configured"))


def test_strict_quota_rejects_after_one_overdraft(harness: QuotaHarness) -> None:
    harness.set_default_quotas(controller_mutation_rate=2)
    request_quotas = harness.request_quotas()
    quota = request_quotas.new_mutation_quota(strict=True)
    assert quota is not None
    assert [quota.try_record(count) for count in (20, 10, 1)] == [True, True, False]
    harness.advance_ms(1_000)
    assert request_quotas.record_and_get_throttle_ms() == 3_000, "the time remaining when the response is sent"
    quota = harness.request_quotas().new_mutation_quota(strict=True)
    assert quota is not None
    harness.advance_ms(3_000)
    assert quota.try_record(0)


def test_strict_quota_does_not_throttle_overdrawing_request(harness: QuotaHarness) -> None:
    harness.set_default_quotas(controller_mutation_rate=2)
    request_quotas = harness.request_quotas()
    quota = request_quotas.new_mutation_quota(strict=True)
    assert quota is not None and quota.try_record(50)
    assert request_quotas.record_and_get_throttle_ms() == 0


def test_permissive_quota_accepts_all_and_throttles(harness: QuotaHarness) -> None:
    harness.set_default_quotas(controller_mutation_rate=2)
    request_quotas = harness.request_quotas()
    quota = request_quotas.new_mutation_quota(strict=False)
    assert quota is not None
    assert quota.try_record(22) and quota.throttle_ms() == 0
    assert quota.try_record(4) and quota.try_record(4)
    assert request_quotas.record_and_get_throttle_ms() == 4_000


def test_implicit_mutations_do_not_throttle_request(harness: QuotaHarness) -> None:
    harness.set_default_quotas(controller_mutation_rate=2)
    request_quotas = harness.request_quotas()
    quota = request_quotas.new_auto_create_quota(strict=True)
    assert quota is not None
    assert quota.try_record(30) and not quota.try_record(1)
    assert request_quotas.record_and_get_throttle_ms() == 0
    assert harness.request_quotas(principal="User:x", client_id="").new_mutation_quota(strict=True) is None


def test_sensors_expire_after_one_idle_hour(harness: QuotaHarness) -> None:
    harness.set_default_quotas(producer_byte_rate=100)
    harness.produce(2_000, client_id="idle")
    harness.advance_ms(SENSOR_EXPIRY_MS - 1)
    harness.produce(1, client_id="busy")
    harness.quotas.expire_idle()
    assert harness.quotas.produce.sensor_count == 2
    harness.advance_ms(1)
    harness.quotas.expire_idle()
    assert [key for key, _ in harness.quotas.produce.most_throttled(9)] == [SensorKey("", "busy")]


def test_least_recently_used_sensor_is_evicted(monkeypatch: pytest.MonkeyPatch) -> None:
    harness = QuotaHarness(max_sensors=2)
    monkeypatch.setattr(manager_module, "MAX_CACHED_CLIENTS", 2)
    harness.set_default_quotas(producer_byte_rate=100)
    for client_id in ("a", "b", "a", "c", "a"):
        harness.produce(400, client_id=client_id)
    assert {key.client_id for key, _ in harness.quotas.produce.most_throttled(9)} == {"a", "c"}
    assert harness.produce(0, client_id="a") == 2_000


def test_total_key_length_limits_sensor_count() -> None:
    harness = QuotaHarness(max_sensors=5)
    harness.set_default_quotas(producer_byte_rate=100)
    for name in "abc":
        harness.produce(1, client_id=400 * name)
    assert {key.client_id[0] for key, _ in harness.quotas.produce.most_throttled(9)} == {"b", "c"}
    harness.produce(1, client_id=3000 * "d")
    assert [key.client_id[0] for key, _ in harness.quotas.produce.most_throttled(9)] == ["d"]


@pytest.mark.parametrize(
    ("entity", "client_id"),
    [((("user", "ann"),), ""), ((("user", None),), ""), ((("client-id", "app"), ("user", "ann")), "app")],
)
def test_new_client_ids_do_not_reset_a_quota(entity: Entity, client_id: str) -> None:
    harness, quota = QuotaHarness(max_sensors=10), {"producer_byte_rate": 100}
    harness.quotas.update_quotas({entity: quota, (("client-id", None), ("user", "ann")): quota})
    harness.produce(1200, client_id=client_id)
    for index in range(20):
        harness.produce(1, client_id=str(index))
    assert (harness.produce(0, client_id=client_id), harness.quotas.produce.sensor_count) == (2_000, 11)
    harness.quotas.update_quotas({})
    assert harness.quotas.produce.sensor_count == 0


def test_usage_is_kept_when_a_client_id_gets_its_own_quota(harness: QuotaHarness) -> None:
    harness.set_default_quotas(producer_byte_rate=1000)
    harness.produce(1200)
    harness.quotas.update_quotas({(("client-id", "app"),): {"producer_byte_rate": 100}})
    assert (harness.produce(0), harness.quotas.produce.sensor_count) == (2_000, 1)


def test_long_client_ids_are_not_cached(harness: QuotaHarness) -> None:
    harness.set_default_quotas(producer_byte_rate=100)
    for client_id, is_cached in ((MAX_CACHED_NAME_LENGTH * "x", True), ((MAX_CACHED_NAME_LENGTH + 1) * "x", False)):
        assert harness.quotas.has_quota(PRINCIPAL, client_id)
        assert ((PRINCIPAL, client_id) in harness.quotas._has_quota_cache) is is_cached
