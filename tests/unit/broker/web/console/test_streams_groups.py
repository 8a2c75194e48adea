"""Streams groups in the console's readers and diagnosis."""

from __future__ import annotations

from pathlib import Path

import pytest

from odradek.broker.coordinator.group.consumer.member import ConsumerGroupMember, StreamsMemberInfo
from odradek.broker.coordinator.group.streams.group import StreamsGroup
from odradek.broker.coordinator.group.streams.tasks import TaskRole, task_key
from odradek.broker.coordinator.group.streams.topology import StreamsTopology, configure_topology
from odradek.broker.security.acl import GROUP_DESCRIBE, TOPIC_DESCRIBE
from odradek.broker.web.console.diagnosis.groups import NOT_READY_MS, STALLED_MS
from odradek.broker.web.console.model import HealthIssue
from odradek.broker.web.console.peer_calls import decode_reply, encode_call
from odradek.broker.web.console.peers import serve_read
from odradek.broker.web.console.readers.diagnosis import diagnose
from odradek.broker.web.console.readers.groups import MemberQuery, read_group
from odradek.broker.web.console.readers.streams_groups import MAX_SHOWN_TASKS, MAX_TOPOLOGY_ROWS, read_streams_group
from odradek.broker.web.server import HttpUser
from odradek.protocol.records.builder import build_batch
from odradek.protocol.streams import Subtopology, TopicInfo
from tests.support.harnesses.clocks import NOW_MS
from tests.support.harnesses.console import StatusHarness
from tests.support.harnesses.monitored_security import FakeSecurity, create_acl

ACTIVE, STANDBY = TaskRole.ACTIVE, TaskRole.STANDBY


@pytest.fixture
def harness(tmp_path: Path) -> StatusHarness:
    harness = StatusHarness(tmp_path)
    harness.host.create("t", partitions=2).append(build_batch([(None, b"x")] * 10, timestamp=NOW_MS))
    return harness


def add_group(
    harness: StatusHarness, *subtopologies: Subtopology, **tasks: dict[bytes, dict[int, int]]
) -> StreamsGroup:
    """Add the group "g" with a member for each keyword. It is ready if its topics exist."""
    group = StreamsGroup("g")
    group.topology = StreamsTopology(0, subtopologies)
    group.configured_topology = configure_topology(group.topology, harness.coordinators.image.topics_by_name, 0)
    group.metadata.validated_topology_epoch = 0 if group.topology_status is None else -1
    for name, assigned in tasks.items():
        info = StreamsMemberInfo(process_id=f"process-{name}", user_endpoint=("host", 80))
        group.members[name] = ConsumerGroupMember(name, client_id=name, assigned=assigned, streams_info=info)
    harness.groups.add(group, {"t": {0: 4}})
    return group


def create_restricted_user(harness: StatusHarness) -> HttpUser:
    security = FakeSecurity(harness.host.clock.monotonic_ns)
    return security.create_user(create_acl(GROUP_DESCRIBE, "g"), create_acl(TOPIC_DESCRIBE, "t"))


async def diagnose_after(harness: StatusHarness, elapsed_ms: int, user: HttpUser | None = None) -> list[HealthIssue]:
    await harness.observe(elapsed_ms)
    return [issue for issue in await diagnose(harness.context, user or HttpUser()) if issue.group_id]


async def test_partition_belongs_to_the_member_with_the_active_task(harness: StatusHarness) -> None:
    standby, active = {task_key(STANDBY, "0"): {0: 0}}, {task_key(ACTIVE, "0"): {0: 1, 1: 1}}
    add_group(harness, Subtopology("0", source_topics=["t"]), a=standby, b=active, c=standby)
    detail = await read_group(harness.context, HttpUser(), "g")
    assert detail is not None and (detail.group.group_type, detail.protocol) == ("streams", "sticky")
    assert [member.assignment for member in detail.members] == [(), ("t: 0, 1",), ()]
    assert [(row.lag, row.client_id) for row in detail.offsets] == [(6, "b"), (0, "b")]
    await diagnose_after(harness, 0)
    [issue] = await diagnose_after(harness, STALLED_MS)
    assert issue.kind == "group_stalled"


@pytest.mark.parametrize("offsets", [{"t": {0: 4}}, {}])
async def test_not_ready_replaces_the_other_findings(
    harness: StatusHarness, offsets: dict[str, dict[int, int]]
) -> None:
    group = add_group(harness, Subtopology("0", source_topics=["t", "secret"]), a={})
    harness.groups.add(group, offsets)
    assert await diagnose_after(harness, NOT_READY_MS // 2) == []
    [issue] = await diagnose_after(harness, STALLED_MS)
    assert issue.kind == "group_not_ready" and "secret" in issue.message
    [issue] = await diagnose_after(harness, 0, create_restricted_user(harness))
    assert "source topic" in issue.cause and "secret" not in repr(issue)
    group.configured_topology = None  # as after loading
    assert [issue.kind for issue in await diagnose_after(harness, 5_000)] == ["group_not_ready"]
    group.members.clear()
    assert await diagnose_after(harness, 5_000) == []


async def test_hidden_topics_and_their_tasks_are_omitted(harness: StatusHarness) -> None:
    visible = Subtopology("0", source_topics=["t"], state_changelog_topics=[TopicInfo("secret-changelog")])
    tasks = {task_key(ACTIVE, "0"): {1: 1}, task_key(ACTIVE, "secret-id"): {0: 1}, task_key(STANDBY, "0"): {0: 0}}
    add_group(harness, visible, Subtopology("secret-id", source_topics=["secret"]), a=tasks)
    full = await read_streams_group(harness.context, HttpUser(), "g")
    assert full is not None and "secret" in full.not_ready_reason and not full.has_hidden_topics
    assert [row.partition_count for row in full.topics] == [2, None, None]
    detail = await read_streams_group(harness.context, create_restricted_user(harness), "g")
    assert detail is not None and detail.not_ready_reason and "secret" not in repr(detail)
    assert [(row.active_tasks, row.standby_tasks) for row in detail.members] == [(("0_1",), ("0_0",))]
    harness.groups.groups_by_id["other"] = harness.groups.groups_by_id["g"]
    assert await read_streams_group(harness.context, create_restricted_user(harness), "other") is None


async def test_large_group_has_a_bounded_reply_for_another_broker(harness: StatusHarness) -> None:
    count = MAX_TOPOLOGY_ROWS + 3
    subtopologies = [Subtopology(str(number), source_topics=[f"t{number}"]) for number in range(count)]
    add_group(harness, *subtopologies, a={task_key(ACTIVE, str(number)): {0: 1} for number in range(count)})
    call = encode_call("read_streams_group", "g", MemberQuery(), 1)
    detail = decode_reply(read_streams_group, await serve_read(harness.context, call, "User:a", "127.0.0.1"))
    assert detail is not None and detail == await read_streams_group(harness.context, HttpUser(), "g")
    assert (len(detail.topics), detail.omitted_topic_count) == (MAX_TOPOLOGY_ROWS, 3)
    rest = await read_streams_group(harness.context, HttpUser(), "g", topology_page=2)
    assert [row.topic for row in detail.topics + rest.topics] == [f"t{number}" for number in range(count)]
    assert detail.members[0].active_tasks[:-1] == tuple(f"{number}_0" for number in range(MAX_SHOWN_TASKS))
