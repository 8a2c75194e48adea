"""Offsets expire once they have been unused for the retention period, and not earlier."""

from __future__ import annotations

import time
from collections.abc import Callable

import pytest

from tests.integration.conftest import address
from tests.support.broker import BrokerProcess
from tests.support.groups import RawClassicMember, find_coordinator, list_group_states, subscription
from tests.support.offsets import fetch_committed
from tests.support.raw_client import RawClient

RETENTION_S = 60
CHECK_S = 5
PROPERTIES = {
    "offsets.retention.minutes": "1",
    "offsets.retention.check.interval.ms": str(CHECK_S * 1000),
    "offsets.topic.num.partitions": "1",
}
SLACK_S = 15
"""Two check intervals plus a margin for a loaded machine."""
NO_OFFSET = -1


@pytest.mark.slow
@pytest.mark.timeout(240)
def test_offsets_expire_after_retention_period(
    broker: BrokerProcess, client: RawClient, connect: Callable[..., RawClient], make_name: Callable[..., str]
) -> None:
    topic = make_name()
    client.create_topic(topic)
    find_coordinator(client, "g")
    simple, live, left = (make_name("group") for _ in range(3))
    protocols = (("range", subscription(topic)),)
    staying_member, leaving_member = (
        RawClassicMember(connect(), live, protocols),
        RawClassicMember(connect(), left, protocols),
    )
    started = time.monotonic()
    row = {"partition_index": 0, "committed_offset": 1, "committed_metadata": ""}
    response = client.request(
        "offset_commit",
        2,
        group_id=simple,
        generation_id_or_member_epoch=-1,
        member_id="",
        retention_time_ms=-1,
        topics=[{"name": topic, "partitions": [row]}],
    )
    assert response.topics[0].partitions[0].error_code == 0
    for member in (staying_member, leaving_member):
        member.become_stable()
        assert member.commit(topic, 1) == 0

    def heartbeat_until(second: float, *others: RawClassicMember) -> None:
        """Send only heartbeats until the given elapsed time."""
        while time.monotonic() - started < second:
            assert [member.heartbeat() for member in (staying_member, *others)] == [0] * (1 + len(others))
            time.sleep(1)

    def offsets(connection: RawClient) -> list[int]:
        return [fetch_committed(connection, group, topic)[0] for group in (simple, live, left)]

    heartbeat_until(40, leaving_member)
    assert leaving_member.leave() == 0
    emptied = time.monotonic() - started
    heartbeat_until(45)
    assert offsets(client) == [1, 1, 1]
    broker.restart()
    with RawClient(address(broker)) as connection, RawClient(address(broker)) as staying_member.client:
        find_coordinator(connection, live)
        heartbeat_until(RETENTION_S + 2 * CHECK_S + SLACK_S)
        assert offsets(connection) == [NO_OFFSET, 1, 1], "retention starts when the group becomes empty"
        heartbeat_until(emptied + RETENTION_S - CHECK_S)
        assert offsets(connection) == [NO_OFFSET, 1, 1]
        heartbeat_until(emptied + RETENTION_S + CHECK_S + SLACK_S)
        assert offsets(connection) == [NO_OFFSET, 1, NO_OFFSET]
        groups = list_group_states(connection)
        assert (simple in groups, live in groups, left in groups) == (False, True, False)
