"""Reads the tasks and the topology of a streams group."""

from __future__ import annotations

from collections.abc import Container, Mapping
from functools import cache, partial
from heapq import nsmallest
from itertools import islice

from odradek.broker.coordinator.errors import CoordinatorError
from odradek.broker.coordinator.group.consumer.group import ConsumerGroupState
from odradek.broker.coordinator.group.consumer.member import AssignmentWithEpochs, ConsumerGroupMember
from odradek.broker.coordinator.group.streams.group import StreamsGroup
from odradek.broker.coordinator.group.streams.tasks import TaskRole, parse_task_key
from odradek.broker.monitoring.components import MonitoredComponents
from odradek.broker.runtime.slicing import sliced
from odradek.broker.security.acl import GROUP_DESCRIBE, TOPIC_DESCRIBE
from odradek.broker.web.console.diagnosis.groups import explain_not_ready
from odradek.broker.web.console.model import StreamsGroupDetail, StreamsMemberRow, TopologyTopicRow
from odradek.broker.web.console.pagination import find_page
from odradek.broker.web.console.readers.groups import FIRST_MEMBERS, MemberQuery, select_members
from odradek.broker.web.server import HttpUser
from odradek.protocol.streams import iterate_topics

MAX_SHOWN_TASKS = 40
"""Tasks shown per member and role."""
MAX_TOPOLOGY_ROWS = 200
"""Rows per page of the topology."""


async def read_streams_group(
    components: MonitoredComponents,
    user: HttpUser,
    group_id: str,
    query: MemberQuery = FIRST_MEMBERS,
    topology_page: int = 1,
) -> StreamsGroupDetail | None:
    """Read a streams group that this broker coordinates.

    Args:
        user: Sees only the topics that this user may describe, and the tasks that read at least one of them.

    Returns:
        None if this broker has no such streams group, or if the user may not describe it.
    """
    coordinators = components.get_coordinators()
    if coordinators is None or not user.is_authorized(GROUP_DESCRIBE, group_id):
        return None
    try:
        group = coordinators.groups.get_group(group_id)
    except CoordinatorError:
        return None
    if not isinstance(group, StreamsGroup) or group.topology is None:
        return None
    is_visible, topics = cache(partial(user.is_authorized, TOPIC_DESCRIBE)), coordinators.image.topics_by_name
    subtopologies = sorted(group.topology.subtopologies.values(), key=lambda each: _sort_key(each.subtopology_id))
    rows, visible_ids, has_hidden_topics = [], set(), False
    async for subtopology_id, role, name in sliced(iterate_topics(subtopologies)):
        if not is_visible(name):
            has_hidden_topics = True
            continue
        rows.append(
            TopologyTopicRow(subtopology_id, role, name, len(topics[name].partitions) if name in topics else None)
        )
        if role.endswith("source"):
            visible_ids.add(subtopology_id)
    selected, _ = await select_members(group, coordinators.image, is_visible, query)
    members = [
        _build_member_row(each, visible_ids) async for each in sliced(selected) if isinstance(each, ConsumerGroupMember)
    ]
    shown_rows = rows[find_page(topology_page, len(rows), MAX_TOPOLOGY_ROWS)]
    return StreamsGroupDetail(
        members=tuple(members),
        topics=tuple(shown_rows),
        omitted_topic_count=len(rows) - len(shown_rows),
        has_hidden_topics=has_hidden_topics,
        not_ready_reason=_explain_state(group, may_name_topics=not has_hidden_topics),
    )


def _explain_state(group: StreamsGroup, *, may_name_topics: bool) -> str:
    if group.state is not ConsumerGroupState.NOT_READY:
        return ""
    status = group.topology_status
    cause, next_step = explain_not_ready(status)
    if status is not None and may_name_topics:
        cause = status.status_detail.removesuffix(".") + "."
    return f"{cause} {next_step}".lstrip()


def _build_member_row(member: ConsumerGroupMember, visible_ids: Container[str]) -> StreamsMemberRow:
    info = member.streams_info
    return StreamsMemberRow(
        member_id=member.member_id,
        instance_id=member.instance_id,
        client_id=member.client_id,
        client_host=member.client_host,
        process_id=info.process_id,
        endpoint=None if info.user_endpoint is None else "{}:{}".format(*info.user_endpoint),
        active_tasks=_format_tasks(member.assigned, TaskRole.ACTIVE, visible_ids),
        standby_tasks=_format_tasks(member.assigned, TaskRole.STANDBY, visible_ids),
    )


def _format_tasks(assignment: AssignmentWithEpochs, role: TaskRole, visible_ids: Container[str]) -> tuple[str, ...]:
    """Return the first task ids as Kafka Streams logs them, followed by the number of other tasks."""
    partitions: dict[str, Mapping[int, int]] = {}
    for key, indexes in assignment.items():
        task_role, subtopology_id = parse_task_key(key)
        if task_role is role and subtopology_id in visible_ids:
            partitions[subtopology_id] = indexes
    task_ids = (
        f"{subtopology_id}_{index}"
        for subtopology_id in nsmallest(MAX_SHOWN_TASKS, partitions, key=_sort_key)
        for index in nsmallest(MAX_SHOWN_TASKS, partitions[subtopology_id])
    )
    shown = tuple(islice(task_ids, MAX_SHOWN_TASKS))
    omitted_count = sum(map(len, partitions.values())) - len(shown)
    return (*shown, f"and {omitted_count} more") if omitted_count else shown


def _sort_key(subtopology_id: str) -> tuple[int, str]:
    """Kafka Streams uses numbers as ids, so 2 must precede 10."""
    return len(subtopology_id), subtopology_id
