"""Resetting the offsets of a consumer group, share group or streams group. The group must have no members."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import NamedTuple

from odradek.broker.admin.client import AdminClient, look_up_offsets, summarize_offsets
from odradek.broker.admin.errors import OperationError, check_results, describe_error
from odradek.broker.admin.offset_reset import OffsetReset
from odradek.broker.admin.topics import check_topic_ids, require_topics
from odradek.broker.client import requests
from odradek.broker.client.cluster import TopicPartition
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.list_offsets import LATEST

MOVED_REASON = "The committed offset has moved since you chose the record. Nothing was changed."


class GroupOffsets(NamedTuple):
    """A group's committed offsets, or a share group's start offsets, on the topics that the user may describe."""

    group_id: str
    is_share: bool
    offsets: Mapping[TopicPartition, int | None]
    """None if a share group has state for a partition but no start offset yet."""


class OffsetChange(NamedTuple):
    """The reset of one partition. `old` is None without an offset. See `NewOffset` for `requested`."""

    partition: TopicPartition
    old: int | None
    new: int
    requested: int | None
    end: int
    """The log end if it was looked up, but at least `new`, which can be a scheduled record that is not yet due."""


class ResetPlan(NamedTuple):
    """The offsets to store for a group."""

    group_id: str
    is_share: bool
    changes: tuple[OffsetChange, ...]
    topic_ids: dict[str, bytes]
    is_skip: bool = False
    """Whether the user chose a record to skip. The plan is then void once the group's offset has moved at all."""


async def fetch_group_offsets(client: AdminClient, group_id: str, *, is_share: bool) -> GroupOffsets:
    """Return the current offsets of a group. An unknown group has none."""
    if is_share:
        result = await client.request_group(group_id, requests.build_describe_share_offsets(group_id))
    else:
        request = requests.build_offset_fetch(group_id)
        result = await client.request_group(group_id, request, version=requests.MAX_OFFSET_FETCH_VERSION)
    if result.error_code not in (ErrorCode.NONE, ErrorCode.GROUP_ID_NOT_FOUND):
        raise OperationError(describe_error(result.error_code, getattr(result, "error_message", None)))

    def parse() -> dict[TopicPartition, int | None]:
        if is_share:
            return {tp: info.start_offset for tp, info in requests.parse_share_offsets(result).items()}
        return {tp: committed.offset for tp, committed in requests.parse_committed_offsets(result).items()}

    return GroupOffsets(group_id, is_share, await client.compute(parse))


async def plan_offset_reset(
    client: AdminClient, group: GroupOffsets, resets: Mapping[TopicPartition, OffsetReset], *, finds_ends: bool = False
) -> ResetPlan:
    """Look up the new offsets of some partitions.

    Args:
        finds_ends: Whether to look up the end of every partition, which then has to be online.
    """
    topics = await require_topics(client, (tp.topic for tp in resets))

    def list_lookups() -> dict[int, list[TopicPartition]]:
        lookups: dict[int, list[TopicPartition]] = {}
        for tp, reset in resets.items():
            for timestamp in dict.fromkeys([*reset.required_timestamps(group.offsets.get(tp)), *[LATEST] * finds_ends]):
                lookups.setdefault(timestamp, []).append(tp)
        return lookups

    listed = await look_up_offsets(client, await client.compute(list_lookups))

    def plan(tp: TopicPartition) -> OffsetChange:
        new, requested = resets[tp].plan(tp, old := group.offsets.get(tp), listed)
        return OffsetChange(tp, old, new, requested, max(new, listed.get(LATEST, {}).get(tp, 0)))

    changes = await client.compute(lambda: tuple(map(plan, resets)))
    return ResetPlan(group.group_id, group.is_share, changes, {name: each.topic_id for name, each in topics.items()})


def plan_record_skip(group: GroupOffsets, partition: TopicPartition, topic_id: bytes, offset: int) -> ResetPlan:
    """Plan to move a group to the record after `offset`."""
    old = group.offsets.get(partition)
    if old is not None and offset < old:
        raise OperationError(f"The group is already past this record. It resumes at offset {old:,}.", "offset")
    change = OffsetChange(partition, old, offset + 1, offset + 1, offset + 1)
    return ResetPlan(group.group_id, group.is_share, (change,), {partition.topic: topic_id}, is_skip=True)


async def apply_offset_reset(client: AdminClient, plan: ResetPlan) -> None:
    """Store exactly the planned offsets, unless that would now skip records which the plan did not show as skipped."""
    if not plan.changes:
        return
    await check_topic_ids(client, plan.topic_ids)
    current = await fetch_group_offsets(client, plan.group_id, is_share=plan.is_share)  # a commit has no precondition
    offsets = await client.compute(partial(_check_plan, plan, current.offsets))
    build = (
        requests.build_alter_share_offsets
        if plan.is_share
        else partial(requests.build_offset_commit, topic_ids=plan.topic_ids)
    )
    get_results = requests.parse_alter_share_offsets if plan.is_share else requests.parse_offset_commit
    response = await client.send_change(
        "skip_record" if plan.is_skip else "reset_offsets",
        await client.compute(lambda: build(plan.group_id, offsets)),
        get_results,
        details={"group": plan.group_id} | summarize_offsets(offsets),
        group_id=plan.group_id,
    )
    check_results(get_results(response))


def _check_plan(plan: ResetPlan, current: Mapping[TopicPartition, int | None]) -> dict[TopicPartition, int]:
    for change in plan.changes:
        offset = current.get(change.partition)
        if plan.is_skip and offset != change.old:
            raise OperationError(MOVED_REASON)
        if offset is not None and offset < change.new and (change.old is None or offset < change.old):
            raise OperationError(
                "The group's offsets have changed, and this would now skip more records. Preview them again."
            )
    return {change.partition: change.new for change in plan.changes}
