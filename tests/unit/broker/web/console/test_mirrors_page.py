"""The Mirrors page, and the diagnosis of mirrors and their topics."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from odradek.broker.coordinator.group.consumer.group import ConsumerGroup
from odradek.broker.coordinator.group.consumer.member import ConsumerGroupMember
from odradek.broker.metadata.image import TOPIC_RESOURCE
from odradek.broker.web.console.client import ConsoleClient
from odradek.broker.web.console.pagination import ROWS_PER_PAGE
from odradek.broker.web.console.readers.diagnosis import diagnose
from odradek.broker.web.server import HttpError, HttpRequest, HttpUser
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.describe_mirrors import DescribeMirrorsResponse, MirrorDescription, MirrorPartitionStatus
from odradek.protocol.records.builder import build_batch
from tests.support.harnesses.clocks import NOW_MS
from tests.support.harnesses.console import StatusHarness
from tests.support.harnesses.monitored_mirrors import fake_mirror_manager
from tests.support.harnesses.monitored_security import FakeSecurity


@pytest.fixture
def harness(tmp_path: Path) -> StatusHarness:
    return StatusHarness(tmp_path)


async def get(harness: StatusHarness, path: str, query: str = "", accept: str = "") -> str:
    return (await harness.pages.handle(HttpRequest(path, query, accept))).body.decode()


async def diagnose_after(harness: StatusHarness, minutes: int) -> set[str]:
    await harness.observe(minutes * 60_000)
    kinds = {issue.kind for issue in await diagnose(harness.context, HttpUser())}
    return {kind for kind in kinds if kind.startswith(("mirror", "group", "hanging"))}


async def test_page_is_paginated_and_escaped(harness: StatusHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    statuses = [
        MirrorPartitionStatus(topic="a", partition=index, state="STOPPED", lag_records=9) for index in range(60)
    ]
    statuses += fake_mirror_manager().mirrors["m"].statuses
    mirror = MirrorDescription(name="m", state="PAUSED", partitions=statuses, errors=["<b>"] * 99, notes=["<b>"])
    response = DescribeMirrorsResponse(mirrors=[mirror])
    monkeypatch.setattr(ConsoleClient, "request", request := AsyncMock(return_value=response))
    assert 'href="/mirrors"' not in await get(harness, "/mirrors")
    request.assert_not_called()

    harness.context.get_mirrors = fake_mirror_manager
    html = await get(harness, "/mirrors")
    assert 'href="/mirrors"' in html and "<b>" not in html and 3 < html.count("&lt;b&gt;") < 99
    assert "mirror-warnings" in html
    first, second = [
        json.loads(await get(harness, "/mirrors", query=query, accept="application/json")) for query in ("", "page=2")
    ]
    rows = first["partitions"]["rows"]
    assert (len(rows), len(second["partitions"]["rows"])) == (ROWS_PER_PAGE, len(statuses) - ROWS_PER_PAGE)
    assert [row["lag_records"] for row in rows[:5]] == [4_000, 20, 300, 1, None]  # failed, then with an error
    assert first["mirrors"][0]["lag_records"] == 4_321

    response.error_code = ErrorCode.CLUSTER_AUTHORIZATION_FAILED
    with pytest.raises(HttpError) as raised:
        await get(harness, "/mirrors")
    assert raised.value.status.startswith("403")


async def test_failure_is_reported_immediately_and_other_problems_if_they_last(harness: StatusHarness) -> None:
    manager = fake_mirror_manager()
    harness.context.get_mirrors, mirror = lambda: manager, manager.mirrors["m"]
    assert await diagnose_after(harness, 0) == {"mirror_failed", "mirror_incomplete"}
    kinds = ("failed", "incomplete", "fetch_failing", "behind", "sync_failing", "promotion_stuck")
    assert await diagnose_after(harness, 4) == {f"mirror_{kind}" for kind in kinds}
    assert await diagnose(harness.context, FakeSecurity(lambda: 0).create_user()) == []
    mirror.statuses[:], mirror.errors = [status for status in mirror.statuses if status.state == "PAUSED"], []
    assert await diagnose_after(harness, 1) == set()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("is_mirrored", "has_member", "is_copy", "expected"),
    [
        (False, False, True, {"hanging_transaction", "group_stalled"}),
        (True, False, False, {"group_stalled"}),
        (True, False, True, set()),
        (True, True, True, {"group_stalled"}),
    ],
)
async def test_clients_of_the_source_are_not_diagnosed(
    harness: StatusHarness, is_mirrored: bool, has_member: bool, is_copy: bool, expected: set[str]
) -> None:
    host, group = harness.host, ConsumerGroup("g")
    producer = {"producer_id": 7, "producer_epoch": 0, "base_sequence": 0, "is_transactional": True}
    partition = host.create("t")
    partition.log._state.producers.verifications.is_required = False
    partition.append(build_batch([(None, b"x")] * 3, timestamp=NOW_MS, **producer))
    if is_mirrored:
        host.current_image = replace(host.current_image, configs={(TOPIC_RESOURCE, "t"): {"mirror.name": "m"}})
    if has_member:
        group.members["m"] = ConsumerGroupMember("m")
    harness.groups.add(group, {"t": {0: 0}})
    commits = harness.groups.committed["g"]["t"]
    commits[0].commit_timestamp_ms, commits[0].is_mirrored = NOW_MS, is_copy

    await diagnose_after(harness, 0)
    assert await diagnose_after(harness, 6) == expected
    # OdradekGroupLost and OdradekGroupLosesRecords require this series.
    assert (await harness.context.read_lag()).last_commit_seconds == [NOW_MS / 1000 if expected else None]
    for path in ("/topics/t", "/topics/t/retention"):
        assert ("mirror-notice" in await get(harness, path)) == is_mirrored
