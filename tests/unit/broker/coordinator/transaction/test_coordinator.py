"""Transaction lifecycle: markers, failures, crashes, timeouts, expiration and leadership changes."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from odradek.broker.coordinator.errors import (
    CoordinatorError,
    CoordinatorLoadInProgress,
    CoordinatorNotAvailable,
    InvalidRegularExpression,
    NotCoordinator,
    WriteFailed,
)
from odradek.broker.coordinator.runtime.internal_topics import partition_for
from odradek.broker.coordinator.transaction.errors import (
    ConcurrentTransactions,
    InvalidProducerIdMapping,
    InvalidTransactionalRequest,
    InvalidTransactionTimeout,
    ProducerFenced,
    TransactionalIdNotFound,
)
from odradek.broker.coordinator.transaction.listing import TransactionFilter
from odradek.broker.coordinator.transaction.state import ProducerIdAndEpoch, TransactionState
from odradek.broker.runtime.waiting import resolve
from odradek.protocol.errors import ErrorCode
from odradek.storage.types import TopicPartition
from tests.support.runner.waiting import settle
from tests.support.sim.groups import StorageDown
from tests.support.sim.transactions import TransactionRig, WrittenMarker, copy_with, to_dict

S = TransactionState
T0, T1, U0 = ("t", 0), ("t", 1), ("u", 0)


async def end_txn(
    rig: TransactionRig, producer: ProducerIdAndEpoch, *, is_commit: bool = True, version: int = 2
) -> ProducerIdAndEpoch:
    return await rig.end_transaction("x", producer, is_commit=is_commit, client_transaction_version=version)


async def raised_error_code(call: object) -> ErrorCode:
    with pytest.raises(CoordinatorError) as error:
        await call  # type: ignore[misc]
    return ErrorCode.for_exception(error.value)


# -- markers ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("version", [0, 2])
@pytest.mark.parametrize("is_commit", [True, False])
async def test_end_txn_responds_after_prepare_and_writes_all_markers(version: int, *, is_commit: bool) -> None:
    rig = TransactionRig()
    producer = await rig.begin("x", T0, T1, U0)
    rig.partitions.stall = asyncio.Event()
    after = await end_txn(rig, producer, is_commit=is_commit, version=version)
    assert after == ProducerIdAndEpoch(producer.producer_id, producer.epoch + (version >= 2))
    assert rig.state("x").state is (S.PREPARE_COMMIT if is_commit else S.PREPARE_ABORT)
    assert rig.coordinator.completing_transaction_count == 1
    await settle()
    assert (
        await raised_error_code(end_txn(rig, producer, is_commit=is_commit, version=version))
        == ErrorCode.CONCURRENT_TRANSACTIONS
    )
    assert await raised_error_code(rig.init_producer_id("x", 1, None)) == ErrorCode.CONCURRENT_TRANSACTIONS
    assert (
        await raised_error_code(rig.add_partitions("x", after, [TopicPartition("t", 2)]))
        == ErrorCode.CONCURRENT_TRANSACTIONS
    )
    rig.partitions.stall.set()
    await settle()
    for tp in (T0, T1, U0):
        assert rig.markers(*tp) == [WrittenMarker(after.producer_id, after.epoch, is_commit, 3)]
    ended = rig.state("x")
    assert ended.state is (S.COMPLETE_COMMIT if is_commit else S.COMPLETE_ABORT)
    assert ended.producer == after
    assert rig.coordinator.completing_transaction_count == 0
    assert await end_txn(rig, producer, is_commit=is_commit, version=version) == after
    assert len(rig.markers(*T0)) == 1


async def test_markers_that_do_not_wait_are_written_in_one_event_loop_iteration(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("odradek.broker.runtime.slicing.SLICE_NS", 10**12)
    rig = TransactionRig()
    await end_txn(rig, await rig.begin("x", T0, T1, U0))
    await settle(1)
    assert [len(rig.markers(*tp)) for tp in (T0, T1, U0)] == [1, 1, 1]


@pytest.mark.parametrize("server_version", [0, 1])
async def test_older_transaction_version_does_not_bump_epoch_of_v2_client(server_version: int) -> None:
    rig = TransactionRig(server_version=server_version)
    producer = await rig.begin("x", T0, version=2)
    assert await end_txn(rig, producer) == producer
    await settle()
    assert await end_txn(rig, producer) == producer
    assert (rig.state("x").producer, rig.state("x").client_transaction_version) == (producer, 0)


@pytest.mark.parametrize(("version", "is_commit"), [(0, False), (0, True), (2, False), (2, True)])
async def test_abort_that_keeps_the_epoch_is_flushed_before_the_response(version: int, *, is_commit: bool) -> None:
    rig = TransactionRig()
    producer = await rig.begin("x", T0)
    rig.partitions.stall = asyncio.Event()
    await end_txn(rig, producer, is_commit=is_commit, version=version)
    is_flushed = sum(rig.log.flushed_batch_counts.values()) == rig.log.batch_count()
    assert is_flushed == (version < 2 and not is_commit)
    rig.partitions.stall.set()
    await settle()


async def test_with_a_journal_an_abort_waits_for_the_sync_of_its_decision_but_not_of_its_completion() -> None:
    rig = TransactionRig(has_journal=True)
    producer = await rig.begin("x", T0)
    rig.partitions.stall = asyncio.Event()
    response = asyncio.create_task(end_txn(rig, producer, is_commit=False, version=0))
    await settle()
    decided_count = rig.log.batch_count()
    assert rig.state("x").state is S.PREPARE_ABORT and not response.done()
    rig.partitions.stall.set()
    assert await response == producer
    assert rig.state("x").state is S.COMPLETE_ABORT
    assert sum(rig.log.flushed_batch_counts.values()) == decided_count < rig.log.batch_count()


async def test_concurrent_end_txn_requests_write_one_marker() -> None:
    rig = TransactionRig()
    producer = await rig.begin("x", T0)
    responses = await asyncio.gather(
        end_txn(rig, producer), end_txn(rig, producer), end_txn(rig, producer, is_commit=False), return_exceptions=True
    )
    assert responses[0] == ProducerIdAndEpoch(producer.producer_id, producer.epoch + 1)
    assert [type(item) for item in responses[1:]] == [ConcurrentTransactions] * 2
    await settle()
    assert len(rig.markers(*T0)) == 1


async def test_marker_is_retried_until_written() -> None:
    rig = TransactionRig()
    producer = await rig.begin("x", T0, T1)
    rig.partitions.failures[TopicPartition(*T1)] = StorageDown()
    await end_txn(rig, producer)
    await rig.time.advance(60_000)
    assert rig.state("x").state is S.PREPARE_COMMIT
    assert rig.coordinator.retrying_marker_count == 1
    assert len(rig.markers(*T0)) == 1
    assert rig.partitions.attempts < 25
    rig.partitions.failures.clear()
    await rig.time.advance(5_000)
    assert rig.state("x").state is S.COMPLETE_COMMIT
    assert len(rig.markers(*T1)) == 1
    assert rig.coordinator.retrying_marker_count == 0


async def test_marker_for_deleted_topic_is_skipped() -> None:
    rig = TransactionRig()
    producer = await rig.begin("x", T0, U0)
    rig.partitions.failures[TopicPartition(*U0)] = StorageDown()
    await end_txn(rig, producer)
    await rig.time.advance(500)
    assert rig.state("x").state is S.PREPARE_COMMIT
    del rig.topics["u"]
    await rig.time.advance(5_000)
    assert rig.state("x").state is S.COMPLETE_COMMIT
    assert rig.markers(*U0) == []


async def test_failed_prepare_write_leaves_transaction_ongoing() -> None:
    rig = TransactionRig()
    producer = await rig.begin("x", T0)
    rig.log.failure = StorageDown()
    assert await raised_error_code(end_txn(rig, producer)) == ErrorCode.NOT_COORDINATOR
    assert rig.state("x").state is S.ONGOING
    assert await raised_error_code(rig.init_producer_id("x", 1, None)) == ErrorCode.NOT_COORDINATOR
    rig.log.failure = None
    await end_txn(rig, producer)
    await settle()
    assert rig.markers(*T0) == [WrittenMarker(producer.producer_id, producer.epoch + 1, True, 3)]


@pytest.mark.parametrize("failure", [RuntimeError("no space"), StorageDown()])
async def test_failed_complete_write_is_retried(failure: Exception) -> None:
    rig = TransactionRig()
    producer = await rig.begin("x", T0)
    rig.partitions.stall = asyncio.Event()
    await end_txn(rig, producer)
    rig.log.failure = failure
    rig.partitions.stall.set()
    await rig.time.advance(1_000)
    assert rig.state("x").state is S.PREPARE_COMMIT
    assert len(rig.markers(*T0)) == 1
    rig.log.failure = None
    await rig.time.advance(5_000)
    assert rig.state("x").state is S.COMPLETE_COMMIT
    assert len(rig.markers(*T0)) == 1


# -- restarts and leadership changes --


@pytest.mark.parametrize("version", [0, 2])
@pytest.mark.parametrize("is_commit", [True, False])
async def test_prepared_transaction_completes_after_crash(version: int, *, is_commit: bool) -> None:
    rig = TransactionRig()
    producer = await rig.begin("x", T0, T1)
    rig.partitions.failures[TopicPartition(*T1)] = StorageDown()
    after = await end_txn(rig, producer, is_commit=is_commit, version=version)
    await settle()
    assert len(rig.markers(*T0)) == 1
    restarted = rig.restarted()
    restarted.partitions.failures.clear()
    await settle()
    assert restarted.state("x").state is (S.COMPLETE_COMMIT if is_commit else S.COMPLETE_ABORT)
    assert restarted.state("x").producer == after
    assert [item.is_commit for item in restarted.markers(*T1)] == [is_commit]
    if version >= 2:
        assert [item.is_commit for item in restarted.markers(*T0)] == [is_commit]


async def test_ongoing_transaction_continues_after_crash() -> None:
    rig = TransactionRig()
    producer = await rig.begin("x", T0)
    before = rig.state("x")
    restarted = rig.restarted()
    assert to_dict(restarted.state("x")) == to_dict(before)
    await restarted.add_partitions("x", producer, [TopicPartition(*T1)])
    await end_txn(restarted, producer)
    await settle()
    assert len(restarted.markers(*T0)) == len(restarted.markers(*T1)) == 1


async def test_producer_id_rotation_survives_crash() -> None:
    rig = TransactionRig()
    producer = await rig.begin("x", T0)
    while producer.epoch < 32_766:
        # Skip ahead instead of using every epoch. The next write persists the change.
        shard = rig.coordinator._runtime.get_shard(partition_for("x", 4))
        shard.transactions["x"] = copy_with(rig.state("x"), producer_epoch=32_766)
        producer = rig.state("x").producer
    rig.partitions.stall = asyncio.Event()
    after = await end_txn(rig, producer)
    assert after.epoch == 0
    assert after.producer_id != producer.producer_id
    restarted = rig.restarted()
    restarted.partitions.stall = None
    await settle()
    assert restarted.state("x").producer == after
    assert restarted.markers(*T0) == [WrittenMarker(producer.producer_id, 32_767, True, 3)]
    assert await end_txn(restarted, producer) == after


async def test_losing_leadership_cancels_marker_retries() -> None:
    rig = TransactionRig()
    producer = await rig.begin("x", T0)
    rig.partitions.failures[TopicPartition(*T0)] = StorageDown()
    await end_txn(rig, producer)
    rig.coordinator.update_leadership(4, ())
    attempts = rig.partitions.attempts
    await rig.time.advance(60_000)
    assert rig.partitions.attempts == attempts
    assert rig.coordinator.completing_transaction_count == 0
    assert rig.coordinator.find_coordinator("x") == -1
    with pytest.raises(NotCoordinator):
        await end_txn(rig, producer)
    rig.partitions.failures.clear()
    rig.coordinator.update_leadership(4, range(4))
    await settle()
    assert rig.state("x").state is S.COMPLETE_COMMIT


async def test_write_finishing_after_unload_is_not_acknowledged() -> None:
    rig = TransactionRig()
    producer = await rig.begin("x", T0)
    rig.log.stall = asyncio.Event()
    call = asyncio.ensure_future(end_txn(rig, producer))
    await settle()
    rig.coordinator.update_leadership(4, ())
    rig.log.stall.set()
    with pytest.raises(WriteFailed):
        await call
    assert rig.markers(*T0) == []
    rig.log.stall = None
    rig.coordinator.update_leadership(4, range(4))
    await settle()
    assert len(rig.markers(*T0)) == 1


async def test_requests_are_rejected_without_topic_and_after_close() -> None:
    rig = TransactionRig(is_started=False)
    with pytest.raises(NotCoordinator):
        await rig.init_producer_id("x", 1, None)
    assert await rig.coordinator.list_transactions(TransactionFilter()) == []
    assert await rig.coordinator.ensure_topic()
    await rig.init_producer_id("x", 1, None)
    rig.coordinator.close()
    with pytest.raises(CoordinatorNotAvailable):
        await rig.init_producer_id("x", 1, None)
    with pytest.raises(CoordinatorNotAvailable):
        await rig.coordinator.list_transactions(TransactionFilter())


async def test_large_log_loads_incrementally(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("odradek.broker.coordinator.runtime.loader.LOAD_RECORDS_PER_STEP", 2)
    monkeypatch.setattr("odradek.broker.runtime.slicing.SLICE_NS", 0)
    rig = TransactionRig(partition_count=1)
    for number in range(5):
        await rig.begin(f"x{number}")
    restarted = rig.restarted()
    with pytest.raises(CoordinatorLoadInProgress):
        restarted.coordinator.describe("x0")
    with pytest.raises(CoordinatorLoadInProgress):
        await restarted.coordinator.list_transactions(TransactionFilter())
    await settle()
    assert len(await restarted.coordinator.list_transactions(TransactionFilter())) == 5


# -- producers --------------------------------------------------------------------------------------------------------


async def test_init_aborts_ongoing_transaction_first() -> None:
    rig = TransactionRig()
    first = await rig.begin("x", T0)
    assert await raised_error_code(rig.init_producer_id("x", 1_000, None)) == ErrorCode.CONCURRENT_TRANSACTIONS
    await settle()
    assert rig.state("x").state is S.COMPLETE_ABORT
    assert rig.markers(*T0) == [WrittenMarker(first.producer_id, first.epoch + 1, False, 3)]
    second = await rig.init_producer_id("x", 1_000, None)
    assert second == ProducerIdAndEpoch(first.producer_id, first.epoch + 2)
    with pytest.raises(ProducerFenced):
        await end_txn(rig, first)
    with pytest.raises(ProducerFenced):
        await rig.add_partitions("x", first, [TopicPartition(*T0)])


@pytest.mark.parametrize("timeout_ms", [0, -1, 900_001])
async def test_invalid_timeout_is_rejected(timeout_ms: int) -> None:
    rig = TransactionRig()
    with pytest.raises(InvalidTransactionTimeout):
        await rig.init_producer_id("x", timeout_ms, None)
    with pytest.raises(InvalidTransactionalRequest):
        await rig.init_producer_id("", timeout_ms, None)


async def test_concurrent_inits_share_batches() -> None:
    rig = TransactionRig(partition_count=1)
    rig.log.is_slow = True
    producers = await asyncio.gather(*(rig.init_producer_id(f"x{n}", 1, None) for n in range(50)))
    assert len({item.producer_id for item in producers}) == 50
    assert rig.log.batch_count() < 15


async def test_same_id_cannot_be_initialized_twice_in_one_batch() -> None:
    rig = TransactionRig()
    rig.log.stall = asyncio.Event()
    requests = [asyncio.ensure_future(rig.init_producer_id("x", 1, None)) for _ in range(3)]
    await settle()
    rig.log.stall.set()
    responses = await asyncio.gather(*requests, return_exceptions=True)
    # The first request is written alone, and the second then fences its producer. The third request fails because the
    # write of the second is still pending.
    assert [type(item).__name__ for item in responses] == [
        "ProducerIdAndEpoch",
        "ProducerIdAndEpoch",
        "ConcurrentTransactions",
    ]
    assert responses[0] != responses[1]


# -- verification -----------------------------------------------------------------------------------------------------


async def test_verify_adds_partitions_only_when_requested() -> None:
    rig = TransactionRig()
    producer = await rig.begin("x", T0)
    t0, t1 = TopicPartition(*T0), TopicPartition(*T1)
    verify = rig.verify
    assert await verify("x", *producer, [t0, t1], add=False) == {t0: 0, t1: ErrorCode.TRANSACTION_ABORTABLE}
    assert await verify("x", *producer, [t0, t1], add=True) == {t0: 0, t1: 0}
    assert rig.state("x").partitions == {t0, t1}
    assert await verify("x", *producer, [t1], add=False) == {t1: 0}
    for add in (True, False):
        assert await verify("x", producer.producer_id, 9, [t0], add=add) == {t0: ErrorCode.PRODUCER_FENCED}
        assert await verify("y", *producer, [t0], add=add) == {t0: ErrorCode.INVALID_PRODUCER_ID_MAPPING}
        assert await verify("", *producer, [t0], add=add) == {t0: ErrorCode.INVALID_REQUEST}
    rig.coordinator.close()
    assert await verify("x", *producer, [t0], add=True) == {t0: ErrorCode.COORDINATOR_NOT_AVAILABLE}


# -- time -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("server_version", [0, 2])
async def test_timed_out_transaction_is_aborted_and_producer_fenced(server_version: int) -> None:
    rig = TransactionRig(server_version=server_version)
    producer = await rig.init_producer_id("x", 25_000, None)
    await rig.add_partitions("x", producer, [TopicPartition(*T0)])
    await rig.time.advance(20_000)
    await rig.add_partitions("x", producer, [TopicPartition(*T1)])
    assert rig.state("x").state is S.ONGOING
    await rig.time.advance(10_000)
    assert rig.state("x").state is S.COMPLETE_ABORT
    assert rig.coordinator.timed_out_count == 1
    for tp in (T0, T1):
        assert rig.markers(*tp) == [WrittenMarker(producer.producer_id, producer.epoch + 1, False, 3)]
    with pytest.raises(ProducerFenced):
        await end_txn(rig, producer, version=0)
    with pytest.raises(ProducerFenced):
        await rig.add_partitions("x", producer, [TopicPartition(*T0)])


async def test_transaction_timeout_spans_restart() -> None:
    rig = TransactionRig()
    producer = await rig.init_producer_id("x", 25_000, None)
    await rig.add_partitions("x", producer, [TopicPartition(*T0)])
    await rig.time.advance(9_000)
    restarted = rig.restarted()
    await restarted.time.advance(20_001)
    assert restarted.state("x").state is S.COMPLETE_ABORT


async def test_failed_timeout_abort_is_retried_by_next_scan() -> None:
    rig = TransactionRig(timeout_check_interval_ms=1_000)
    producer = await rig.init_producer_id("x", 500, None)
    await rig.add_partitions("x", producer, [TopicPartition(*T0)])
    rig.log.failure = StorageDown()
    await rig.time.advance(3_500)
    assert rig.state("x").state is S.ONGOING
    rig.log.failure = None
    await rig.time.advance(1_000)
    assert rig.state("x").state is S.COMPLETE_ABORT
    assert rig.markers(*T0)[0].producer_epoch == producer.epoch + 1


async def test_only_idle_ids_expire_and_expiration_is_persisted() -> None:
    rig = TransactionRig(transactional_id_expiration_ms=10_000, expiration_check_interval_ms=4_000)
    idle = await rig.begin("idle")
    await rig.begin("ended", T0)
    await rig.end_transaction("ended", rig.state("ended").producer, is_commit=True, client_transaction_version=2)
    await rig.begin("open", T1)
    await rig.time.advance(12_001)
    for is_restarted in (False, True):
        rig_now = rig.restarted() if is_restarted else rig
        await settle()
        for expired_id in ("idle", "ended"):
            with pytest.raises(TransactionalIdNotFound):
                rig_now.coordinator.describe(expired_id)
        assert rig_now.state("open").state is S.ONGOING
        with pytest.raises(InvalidProducerIdMapping):
            await rig_now.add_partitions("idle", idle, [TopicPartition(*T0)])


async def test_partly_written_expiration_is_harmless(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("odradek.broker.runtime.slicing.SLICE_NS", 10**12)
    rig = TransactionRig(transactional_id_expiration_ms=1_000, expiration_check_interval_ms=2_000)
    ids = [f"id-{n}" for n in range(20)]
    for transactional_id in ids:
        await rig.begin(transactional_id)
    append = rig.log.append

    async def append_once(*args, **kwargs):
        result = await resolve(append(*args, **kwargs))
        rig.log.failure = StorageDown()
        return result

    with monkeypatch.context() as patch:
        patch.setattr(rig.coordinator._runtime._writer, "_max_batch_bytes", 1)
        patch.setattr(rig.log, "append", append_once)
        await rig.time.advance(2_500)
    [key] = [bytes(record.key) for record in rig.log.records() if record.value is None]
    [reused] = [name for name in ids if key.endswith(name.encode())]
    rig.log.failure = None
    producer = await rig.begin(reused, T0)
    await rig.time.advance(2_000)
    for is_restarted in (False, True):
        current = rig.restarted() if is_restarted else rig
        assert len(await current.coordinator.list_transactions(TransactionFilter())) == 1
        assert current.state(reused).producer == producer


async def test_id_is_retained_when_tombstone_write_fails() -> None:
    rig = TransactionRig(transactional_id_expiration_ms=1_000, expiration_check_interval_ms=2_000)
    await rig.begin("x")
    rig.log.failure = StorageDown()
    await rig.time.advance(2_500)
    assert rig.state("x").state is S.EMPTY
    rig.log.failure = None
    await rig.begin("x")
    assert rig.state("x").producer_epoch == 1


# -- admin requests --


async def test_id_pattern_does_not_backtrack_catastrophically() -> None:
    rig = TransactionRig()
    await rig.begin("a" * 60)
    assert await rig.coordinator.list_transactions(TransactionFilter(), "(a|aa)+b") == []
    assert len(await rig.coordinator.list_transactions(TransactionFilter(), "(a|aa)+")) == 1


async def test_id_pattern_is_not_matched_against_hidden_ids(monkeypatch: pytest.MonkeyPatch) -> None:
    rig, matched = TransactionRig(), []
    await rig.begin("visible")
    await rig.begin("hidden")
    monkeypatch.setattr(
        "odradek.broker.coordinator.transaction.coordinator.filter_by_id_pattern",
        lambda pattern, listings: matched.extend(listing.transactional_id for listing in listings) or [],
    )
    await rig.coordinator.list_transactions(TransactionFilter(), ".*", lambda name: name == "visible")
    assert matched == ["visible"]


async def test_listing_yields_and_tolerates_new_ids(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("odradek.broker.runtime.slicing.SLICE_NS", 0)
    rig, ids = TransactionRig(), {f"old-{index}" for index in range(100)}
    for transactional_id in sorted(ids):
        await rig.begin(transactional_id)
    listing = asyncio.ensure_future(rig.coordinator.list_transactions(TransactionFilter()))
    await asyncio.sleep(0)
    assert not listing.done()
    for index in range(20):
        await rig.begin(f"new-{index}")
    assert ids <= {item.transactional_id for item in await listing}


async def test_listing_filters_by_state_producer_duration_and_pattern() -> None:
    rig = TransactionRig()
    await rig.begin("a-1", T0)
    await rig.time.advance(1_000)
    await rig.begin("a-2", T0)
    b = await rig.begin("b")

    async def listed(*args: Any, pattern: str = "") -> list[str]:
        return sorted(
            item.transactional_id for item in await rig.coordinator.list_transactions(TransactionFilter(*args), pattern)
        )

    assert await listed() == ["a-1", "a-2", "b"]
    assert await listed(["Ongoing"]) == ["a-1", "a-2"]
    assert await listed(["Ongoing", "Empty"]) == ["a-1", "a-2", "b"]
    assert await listed(["Nonsense"]) == []
    assert await listed(["Ongoing", "Nonsense"]) == ["a-1", "a-2"]
    assert await listed((), [b.producer_id, 1]) == ["b"]
    assert await listed((), (), 999) == ["a-1", "b"]
    assert await listed((), (), 1_000) == ["b"]
    assert await listed(pattern="a-.") == ["a-1", "a-2"]
    assert await listed(pattern="a") == []
    with pytest.raises(
        InvalidRegularExpression, match=r"Transaction ID pattern `a\(` is not a valid regular expression"
    ):
        await listed(pattern="a(")
    assert TransactionFilter(["Dead", "PrepareEpochFence", "dead"]).unknown_states() == ["dead"]
    assert rig.coordinator.count_by_state() == {"Ongoing": 2, "Empty": 1}


async def test_requests_return_their_results_directly_unless_a_write_waits() -> None:
    rig, tp = TransactionRig(), TopicPartition(*T0)
    await rig.begin("first")  # allocates a block of producer ids
    producer = rig.coordinator.init_producer_id("x", 1_000, None)
    assert producer == rig.state("x").producer
    assert rig.coordinator.verify("x", *producer, [tp], add=True) == {tp: ErrorCode.NONE}
    assert rig.coordinator.end_transaction("x", producer, is_commit=True, client_transaction_version=0) == producer
    await settle()
