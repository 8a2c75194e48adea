"""Tests for TxnOffsetCommit: validation, pending offsets and transaction completion."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from odradek.broker.coordinator.runtime.internal_topics import partition_for
from odradek.broker.partition.errors import NotLeader
from odradek.broker.partition.partition import TransactionMarker
from odradek.broker.partition.transactions import TransactionalProducer, TransactionSupportedOperation
from odradek.broker.runtime.waiting import resolve
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.delete_groups import DeleteGroupsRequest
from odradek.protocol.messages.offset_commit import (
    OffsetCommitRequest,
    OffsetCommitRequestPartition,
    OffsetCommitRequestTopic,
)
from odradek.protocol.messages.offset_fetch import OffsetFetchRequest, OffsetFetchRequestTopic
from odradek.protocol.messages.txn_offset_commit import (
    TxnOffsetCommitRequest,
    TxnOffsetCommitRequestPartition,
    TxnOffsetCommitRequestTopic,
)
from odradek.protocol.records.batch import parse_header
from odradek.storage.types import TopicPartition
from tests.support.runner.waiting import settle
from tests.support.sim.groups import GroupRig, StorageDown
from tests.support.sim.members import join_request, sync_request

E = ErrorCode
PRODUCER_ID, EPOCH = 7, 3
UNSTABLE = (-1, E.UNSTABLE_OFFSET_COMMIT)
VERSIONS = range(7)


async def commit(
    harness: GroupRig,
    offset: int, *, partition: int = 0, topic: str = "t", version: int = 3, metadata: str | None = "m",
    group: str = "g", **fields: Any,
) -> int:  # fmt: skip
    """Commit one offset in a transaction and return the partition's error code."""
    row = TxnOffsetCommitRequestPartition(
        partition_index=partition, committed_offset=offset, committed_leader_epoch=4, committed_metadata=metadata
    )
    topic_id = harness.image().topics_by_name[topic].topic_id if topic in harness.image().topics_by_name else b"?" * 16
    request = TxnOffsetCommitRequest(
        **{
            "transactional_id": "id",
            "group_id": group,
            "producer_id": PRODUCER_ID,
            "producer_epoch": EPOCH,
            "member_id": "",
        }
        | fields,
        topics=[TxnOffsetCommitRequestTopic(name=topic, topic_id=topic_id, partitions=[row])],
    )
    response = await harness.call(request, version)
    return int(response.topics[0].partitions[0].error_code)


async def commit_without_transaction(harness: GroupRig, offset: int, partition: int = 0) -> None:
    row = OffsetCommitRequestPartition(partition_index=partition, committed_offset=offset, committed_metadata="")
    request = OffsetCommitRequest(
        group_id="g", topics=[OffsetCommitRequestTopic(name="t", partitions=[row])], generation_id_or_member_epoch=-1
    )
    response = await harness.call(request, 8)
    assert response.topics[0].partitions[0].error_code == 0


async def fetch(harness: GroupRig, partition: int = 0, *, stable: bool = False) -> tuple[int, int]:
    request_topics = [OffsetFetchRequestTopic(name="t", partition_indexes=[partition])]
    response = await harness.call(OffsetFetchRequest(group_id="g", topics=request_topics, require_stable=stable), 7)
    row = response.topics[0].partitions[0]
    return row.committed_offset, row.error_code


async def end_transaction(harness: GroupRig, *, commit: bool, producer_id: int = PRODUCER_ID) -> None:
    marker = TransactionMarker(producer_id, EPOCH, commit, 0, 0)
    await resolve(harness.coordinator.end_transaction(partition_for("g", harness.partition_count), marker))


@pytest.mark.parametrize("version", VERSIONS)
async def test_offsets_become_visible_when_transaction_commits(version: int) -> None:
    harness = GroupRig()
    await commit_without_transaction(harness, 10)
    assert await commit(harness, 20, version=version) == 0
    assert await fetch(harness) == (10, 0)
    assert await fetch(harness, stable=True) == UNSTABLE
    assert await fetch(harness, 1, stable=True) == (-1, 0)
    await end_transaction(harness, commit=True)
    assert await fetch(harness, stable=True) == (20, 0)
    assert await commit(harness, 30, version=version) == 0
    await end_transaction(harness, commit=False)
    assert await fetch(harness, stable=True) == (20, 0)


@pytest.mark.parametrize("is_restarted", [False, True])
async def test_later_non_transactional_commit_wins(is_restarted: bool) -> None:
    harness = GroupRig()
    await commit(harness, 40)
    await commit_without_transaction(harness, 35)
    assert await fetch(harness, stable=True) == UNSTABLE
    if is_restarted:
        harness = harness.restarted()
    await end_transaction(harness, commit=True)
    assert await fetch(harness, stable=True) == (35, 0)
    assert await fetch(harness.restarted(), stable=True) == (35, 0)


@pytest.mark.parametrize(("is_commit", "expected"), [(True, (20, 0)), (False, (10, 0))])
async def test_pending_offsets_survive_restart(is_commit: bool, expected: tuple[int, int]) -> None:
    harness = GroupRig()
    await commit_without_transaction(harness, 10)
    await commit(harness, 20)
    harness = harness.restarted()
    assert await fetch(harness, stable=True) == UNSTABLE
    await end_transaction(harness, commit=is_commit)
    assert await fetch(harness, stable=True) == expected
    assert await fetch(harness.restarted(), stable=True) == expected


async def test_pending_commit_creates_group_and_ignores_other_producers_marker() -> None:
    harness = GroupRig()
    assert await commit(harness, 5) == 0
    assert harness.coordinator.get_group("g").is_empty
    await end_transaction(harness, commit=True, producer_id=PRODUCER_ID + 1)
    assert await fetch(harness, stable=True) == UNSTABLE
    await end_transaction(harness, commit=False)
    assert await fetch(harness, stable=True) == (-1, 0)


@pytest.mark.parametrize("version", VERSIONS)
async def test_verification_mode_depends_on_version(version: int) -> None:
    harness = GroupRig()
    operation = (
        TransactionSupportedOperation.ADD_PARTITION
        if version >= 5
        else TransactionSupportedOperation.GENERIC_ERROR_SUPPORTED
        if version == 4
        else TransactionSupportedOperation.DEFAULT_ERROR
    )
    await commit(harness, 5, version=version)
    tp = TopicPartition("__consumer_offsets", partition_for("g", harness.partition_count))
    assert harness.verifier.calls == [
        (TransactionalProducer("id", PRODUCER_ID, EPOCH, operation, "User:ANONYMOUS"), {tp: -1})
    ]
    assert harness.log.verifications == [harness.verifier.verification]


async def test_records_carry_the_producer_and_belong_to_its_transaction() -> None:
    harness = GroupRig()
    await commit(harness, 5)
    ((data,),) = harness.log.batches.values()
    header = parse_header(data)
    assert header.is_transactional and not header.is_control
    assert (header.producer_id, header.producer_epoch, header.base_sequence) == (PRODUCER_ID, EPOCH, 0)


@pytest.mark.parametrize(
    "code",
    [E.INVALID_TXN_STATE, E.INVALID_PRODUCER_EPOCH, E.INVALID_PRODUCER_ID_MAPPING, E.CONCURRENT_TRANSACTIONS],
)
async def test_unverified_commit_is_not_stored(code: ErrorCode) -> None:
    harness = GroupRig()
    harness.verifier.error = code
    assert await commit(harness, 5) == code
    assert not harness.log.batch_count()
    harness.verifier.error = None
    assert await fetch(harness, stable=True) == (-1, 0)


async def test_loading_maps_to_coordinator_not_available_before_v2() -> None:
    harness = GroupRig()
    harness.verifier.error = E.COORDINATOR_LOAD_IN_PROGRESS
    codes = [await commit(harness, 5, version=version) for version in VERSIONS]
    assert codes == [E.COORDINATOR_NOT_AVAILABLE] * 2 + [E.COORDINATOR_LOAD_IN_PROGRESS] * 5


async def test_unknown_partition_and_oversized_metadata_are_rejected() -> None:
    harness = GroupRig()
    assert await commit(harness, 5, partition=9) == E.UNKNOWN_TOPIC_OR_PARTITION
    assert await commit(harness, 5, topic="nowhere") == E.UNKNOWN_TOPIC_OR_PARTITION
    assert await commit(harness, 5, partition=9, version=6) == E.UNKNOWN_TOPIC_OR_PARTITION
    assert await commit(harness, 5, topic="nowhere", version=6) == E.UNKNOWN_TOPIC_ID
    assert not harness.verifier.calls
    assert await commit(harness, 5, metadata="m" * 4097) == E.OFFSET_METADATA_TOO_LARGE
    assert await commit(harness, 5, metadata=None) == 0


async def test_empty_group_id_is_rejected() -> None:
    assert await commit(GroupRig(), 5, group="") == E.INVALID_GROUP_ID


async def test_without_an_offsets_topic_the_first_commit_creates_it() -> None:
    harness = GroupRig(is_started=False)
    assert await commit(harness, 5) == 0
    assert harness.created == ["__consumer_offsets"]


async def test_member_is_validated_only_if_identified() -> None:
    harness = GroupRig()
    assert await commit(harness, 5, generation_id_or_member_epoch=3) == E.ILLEGAL_GENERATION
    assert await commit(harness, 5, generation_id_or_member_epoch=3, version=6) == E.GROUP_ID_NOT_FOUND
    joining = harness.start(join_request(), 3)
    await harness.time.advance(0)
    member_id, generation = (await joining).member_id, 1
    # Also allowed during a rebalance, when a consumer finishes its work from the previous generation.
    assert await commit(harness, 5, generation_id_or_member_epoch=generation, member_id=member_id) == 0
    await harness.call(sync_request(generation, member_id, {}), 5)
    assert await commit(harness, 6, generation_id_or_member_epoch=generation, member_id=member_id) == 0
    assert (
        await commit(harness, 6, generation_id_or_member_epoch=generation + 1, member_id=member_id)
        == E.ILLEGAL_GENERATION
    )
    assert (
        await commit(harness, 6, generation_id_or_member_epoch=generation, member_id="unknown-id")
        == E.UNKNOWN_MEMBER_ID
    )
    assert await commit(harness, 6, member_id="unknown-id") == E.UNKNOWN_MEMBER_ID
    assert await commit(harness, 6, group_instance_id="unknown-id") == E.UNKNOWN_MEMBER_ID
    assert await commit(harness, 7) == 0
    await end_transaction(harness, commit=True)
    assert await fetch(harness, stable=True) == (7, 0)


async def test_a_failed_write_leaves_nothing_pending() -> None:
    harness = GroupRig()
    harness.log.failure = StorageDown()
    assert await commit(harness, 5) == E.NOT_COORDINATOR
    harness.log.failure = None
    assert await fetch(harness, stable=True) == (-1, 0)


async def test_marker_is_ordered_after_earlier_commits() -> None:
    harness = GroupRig()
    harness.log.stall = asyncio.Event()
    committing = asyncio.create_task(commit(harness, 5))
    await settle()
    ending = asyncio.create_task(end_transaction(harness, commit=True))
    await settle()
    assert not committing.done() and not ending.done()
    harness.log.stall.set()
    await ending
    assert committing.done() and await committing == 0
    assert await fetch(harness, stable=True) == (5, 0)


async def test_marker_write_failure_raises_and_keeps_offsets_pending() -> None:
    harness = GroupRig()
    await commit(harness, 5)
    harness.log.failure = StorageDown()
    with pytest.raises(StorageDown):
        await end_transaction(harness, commit=True)
    harness.log.failure = None
    assert await fetch(harness, stable=True) == UNSTABLE


async def test_unloaded_coordinator_rejects_markers() -> None:
    harness = GroupRig(is_started=False)
    with pytest.raises(NotLeader):
        await end_transaction(harness, commit=True)


async def test_group_deletion_drops_pending_offsets() -> None:
    harness = GroupRig()
    await commit(harness, 5)
    deleted = await harness.call(DeleteGroupsRequest(groups_names=["g"]), 2)
    assert deleted.results[0].error_code == 0
    for item in (harness, harness.restarted()):
        assert await fetch(item, stable=True) == (-1, 0)
    await end_transaction(harness, commit=True)
    assert await fetch(harness, stable=True) == (-1, 0)
    assert await fetch(harness.restarted(), stable=True) == (-1, 0)


async def test_topic_deletion_drops_pending_offsets() -> None:
    harness = GroupRig()
    await commit(harness, 5)
    await commit(harness, 6, topic="u")
    harness.delete_topic("t")
    await settle()
    harness.add_topic("t", 3)
    await end_transaction(harness, commit=True)
    assert await fetch(harness, stable=True) == (-1, 0)
    assert list(harness.coordinator.committed_offsets("g")) == ["u"]


async def test_repeated_topic_deletion_keeps_pending_offsets_of_the_recreated_topic() -> None:
    harness = GroupRig()
    await commit(harness, 5)
    harness.log.failure = OSError()
    harness.delete_topic("t")
    harness.add_topic("t", 3)
    harness.log.failure = None
    await commit(harness, 1)
    await harness.time.advance(1_000)
    await end_transaction(harness, commit=True)
    assert await fetch(harness, stable=True) == (1, 0)


async def test_pending_commit_prevents_offset_expiration() -> None:
    harness = GroupRig(offsets_retention_minutes=1)
    await commit_without_transaction(harness, 10)
    await commit(harness, 20)
    await harness.time.advance(120_000)
    await harness.coordinator.expire_offsets()
    await settle()
    assert await fetch(harness) == (10, 0)
    await end_transaction(harness, commit=False)
    await harness.coordinator.expire_offsets()
    await settle()
    assert await fetch(harness) == (-1, 0)
