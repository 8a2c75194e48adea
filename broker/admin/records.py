"""Deleting the oldest records of a topic."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from odradek.broker.admin.client import AdminClient, PartitionResults, Topic, look_up_offsets, summarize_offsets
from odradek.broker.admin.errors import RECREATED_TOPIC, OperationError, note_outcome
from odradek.broker.admin.offset_reset import OffsetReset
from odradek.broker.admin.topic_configs import fetch_topic_configs
from odradek.broker.admin.topics import check_topic_ids, find_read_only_reason
from odradek.broker.client.cluster import PartitionResult, TopicPartition
from odradek.broker.client.errors import ResponseError
from odradek.broker.client.requests import build_delete_records
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.delete_records import DeleteRecordsResponse
from odradek.protocol.messages.list_offsets import EARLIEST, LATEST


class PartitionDeletion(NamedTuple):
    """A partition's log start offset before and after the deletion, and its end offset."""

    partition: int
    start: int
    new_start: int
    end: int


class RecordDeletion(NamedTuple):
    """The offsets to delete from a topic. It omits the partitions that lose nothing."""

    topic: Topic
    partitions: tuple[PartitionDeletion, ...]

    @property
    def record_count(self) -> int:
        """The number of offsets, including those of transaction markers and of records that compaction has removed."""
        return sum(row.new_start - row.start for row in self.partitions)


async def find_deletion_refusal(client: AdminClient, topic: Topic) -> str:
    """Return why no records can be deleted from a topic, or an empty string."""
    if reason := find_read_only_reason(topic):
        return reason
    if "delete" not in (await fetch_topic_configs(client, topic.name)).get("cleanup.policy", "delete"):
        return "Records can be deleted only if cleanup.policy includes delete. To remove a key, produce a tombstone."
    return ""


async def plan_record_deletion(
    client: AdminClient, topic: Topic, partitions: Sequence[TopicPartition], position: OffsetReset
) -> RecordDeletion:
    """Plan to delete the records before a position, except for scheduled ones that are not yet due."""
    if reason := await find_deletion_refusal(client, topic):
        raise OperationError(reason)
    # LATEST comes first, so that a record that arrives after the search for a time is not included.
    timestamps = dict.fromkeys((LATEST, EARLIEST, *position.required_timestamps(None)), partitions)
    listed = await look_up_offsets(client, timestamps)
    rows = []
    for tp in partitions:
        start, end = listed[EARLIEST][tp], listed[LATEST][tp]
        if (new_start := min(position.plan(tp, None, listed).offset, end)) > start:
            rows.append(PartitionDeletion(tp.partition, start, new_start, end))
    return RecordDeletion(topic, tuple(rows))


async def apply_record_deletion(client: AdminClient, plan: RecordDeletion) -> None:
    """Delete exactly the planned offsets, and never a record that has been produced since."""
    if reason := find_read_only_reason(plan.topic):
        raise OperationError(reason)
    topic_ids = {plan.topic.name: plan.topic.topic_id}
    await check_topic_ids(client, topic_ids)  # Odradek's leaders check it too, because metadata can be stale
    offsets = {TopicPartition(plan.topic.name, row.partition): row.new_start for row in plan.partitions}
    results = await delete_records(client, offsets, topic_ids)
    if failures := [f"{tp}: {error}" for tp, (error, _) in sorted(results.items()) if error]:
        count = len(offsets) - len(failures)
        note = f" The records of {count} of {len(offsets)} partitions were deleted." if count else ""
        raise OperationError(failures[0] + note)


async def delete_records(
    client: AdminClient, offsets: Mapping[TopicPartition, int], topic_ids: Mapping[str, bytes] | None = None
) -> PartitionResults:
    """Delete the records before explicit offsets, and return each partition's error or new log start offset."""
    results = await client.send_to_leaders(
        "delete_records",
        offsets,
        lambda led: build_delete_records(
            {tp: offsets[tp] for tp in led}, timeout_ms=client.timeout_ms, topic_ids=topic_ids
        ),
        _parse_response,
        get_details=lambda led: {"topic": led[0].topic} | summarize_offsets({tp.partition: offsets[tp] for tp in led}),
    )
    return {tp: (error and _explain(error), offset) for tp, (error, offset) in results.items()}


def _explain(error: ResponseError) -> ResponseError:
    message = RECREATED_TOPIC if error.code == ErrorCode.INCONSISTENT_TOPIC_ID else error.message
    return ResponseError(error.code, note_outcome(error.code, message))


def _parse_response(response: DeleteRecordsResponse) -> Iterator[PartitionResult[int]]:
    for topic in response.topics:
        for result in topic.partitions:
            yield TopicPartition(topic.name, result.partition_index), result.error_code, result.low_watermark
