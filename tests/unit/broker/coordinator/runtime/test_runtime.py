"""Coordinator runtime: loading, operation ordering, batching and failure handling."""

import asyncio
from collections.abc import AsyncIterator
from unittest.mock import Mock

import pytest

from odradek.broker.coordinator.errors import (
    CoordinatorLoadInProgress,
    CoordinatorNotAvailable,
    NotCoordinator,
    WriteFailed,
)
from odradek.broker.coordinator.runtime.interfaces import CoordinatorRecord, CoordinatorResult
from odradek.broker.coordinator.runtime.runtime import CoordinatorRuntime
from odradek.broker.runtime.limits import ResourceLimits
from odradek.broker.runtime.waiting import resolve
from odradek.protocol.errors import ErrorCode
from odradek.protocol.records.builder import build_batch
from odradek.storage.errors import StorageFailure
from tests.support.runner.waiting import settle
from tests.support.sim.groups import BatchTooLarge, FakeTaskSpawner, MemoryLog, StorageDown


class ListShard:
    """A shard that records everything replayed into it."""

    def __init__(self, partition: int) -> None:
        self.replayed: list[tuple[bytes, bytes | None]] = []
        self.offsets: list[int] = []
        self.markers: list[tuple[int, bool]] = []
        self.producer_ids: list[int] = []
        self.is_loaded = False
        self.is_unloaded = False

    def replay(self, record: CoordinatorRecord, *, offset: int, producer_id: int) -> None:
        self.replayed.append((record.key, record.value))
        self.offsets.append(offset)
        self.producer_ids.append(producer_id)

    def replay_end_transaction(self, producer_id: int, *, is_commit: bool) -> None:
        self.markers.append((producer_id, is_commit))

    def on_loaded(self) -> None:
        self.is_loaded = True

    def on_unloaded(self) -> None:
        self.is_unloaded = True

    def write(self, *keys: str, atomic: bool = True) -> CoordinatorResult[int]:
        records = [CoordinatorRecord(key.encode(), b"v") for key in keys]
        return CoordinatorResult(len(self.replayed), records, is_atomic=atomic)


def make_runtime(
    log: MemoryLog, *, max_batch_bytes: int = 1_000_000, limits: ResourceLimits | None = None
) -> CoordinatorRuntime[ListShard]:
    return CoordinatorRuntime(
        name="test",
        log=log,
        tasks=FakeTaskSpawner(),
        wall_clock_ms=lambda: 1000,
        shard_factory=ListShard,
        max_batch_bytes=max_batch_bytes,
        limits=limits,
    )


async def test_operation_without_records_completes_synchronously() -> None:
    runtime = make_runtime(MemoryLog())
    runtime.load([0])
    assert runtime.schedule(0, lambda shard: CoordinatorResult("done")) == "done"


async def test_write_is_applied_and_acknowledged_after_append() -> None:
    log = MemoryLog()
    log.stall = asyncio.Event()
    runtime = make_runtime(log)
    runtime.load([0])
    write = asyncio.ensure_future(runtime.execute(0, lambda shard: shard.write("a")))
    await settle()
    assert not write.done()
    assert runtime.get_shard(0).replayed == []
    log.stall.set()
    assert await write == 0
    assert runtime.get_shard(0).replayed == [(b"a", b"v")]
    assert [record.key for record in log.records()] == [b"a"]


async def test_write_completes_synchronously_when_append_does() -> None:
    log = MemoryLog()
    runtime = make_runtime(log)
    runtime.load([0])
    assert runtime.schedule(0, lambda shard: shard.write("a")) == 0
    assert runtime.schedule(0, lambda shard: shard.write("b")) == 1
    assert log.batch_count() == 2


async def test_queued_batchable_operations_share_one_batch() -> None:
    log = MemoryLog()
    log.stall = asyncio.Event()
    runtime = make_runtime(log)
    runtime.load([0])
    keys = [f"k{n}" for n in range(100)]
    writes = [
        asyncio.ensure_future(runtime.execute(0, lambda shard, k=key: shard.write(k), is_batchable=True))
        for key in keys
    ]
    await settle()
    log.stall.set()
    await asyncio.gather(*writes)
    assert log.batch_count() == 2
    assert [key.decode() for key, _ in runtime.get_shard(0).replayed] == keys
    assert runtime.get_shard(0).offsets == list(range(100))


@pytest.mark.parametrize("needs_syncs", [(False, False), (False, True), (True, False), (True, True)])
async def test_shared_batch_is_synced_if_any_of_its_operations_needs_it(needs_syncs: tuple[bool, bool]) -> None:
    log = MemoryLog()
    log.stall = asyncio.Event()
    runtime = make_runtime(log)
    runtime.load([0])
    records = [CoordinatorRecord(b"k", b"v")]
    results = [CoordinatorResult(None, records, needs_sync=each) for each in (False, *needs_syncs)]
    writes = [asyncio.ensure_future(runtime.execute(0, Mock(return_value=each), is_batchable=True)) for each in results]
    await settle()
    log.stall.set()
    await asyncio.gather(*writes)
    assert log.needs_syncs == [False, True in needs_syncs]


async def test_command_that_is_submitted_during_a_write_follows_it() -> None:
    runtime = make_runtime(MemoryLog())
    runtime.load([0])
    shard = runtime.get_shard(0)
    replay = shard.replay

    def submit_and_replay(record: CoordinatorRecord, **fields: int) -> None:
        if record.key == b"a":
            runtime.submit(0, lambda shard: shard.write("c"))
        replay(record, **fields)

    shard.replay = submit_and_replay  # type: ignore[method-assign]
    assert runtime.schedule(0, lambda shard: shard.write("a", "b")) == 0
    assert [key for key, _ in shard.replayed] == [b"a", b"b", b"c"]


@pytest.mark.parametrize("data", [("x" * 30_000,), {"x" * 30_000: None}, [CoordinatorRecord(bytes(30_000), None)]])
async def test_queued_requests_are_bounded_until_they_are_written(data: object) -> None:
    log, limits = MemoryLog(), ResourceLimits()
    log.stall = asyncio.Event()
    limits.coordinator_queues.resize(200_000)
    runtime = make_runtime(log, limits=limits)
    runtime.load([0])
    for _ in range(2):
        log.stall.clear()
        writes = []
        with pytest.raises(CoordinatorNotAvailable):
            for _ in range(8):
                writes.append(runtime.schedule(0, lambda shard: shard.write("a"), request=data))
        assert len(writes) > 2
        log.stall.set()
        await asyncio.gather(*writes)


async def test_immediate_replay_failure_fails_shard() -> None:
    runtime = make_runtime(MemoryLog())
    runtime.load([0])
    runtime.get_shard(0).replay = Mock(side_effect=ZeroDivisionError)  # type: ignore[method-assign]
    with pytest.raises(NotCoordinator):
        runtime.schedule(0, lambda shard: shard.write("a"))
    assert runtime.failed_partitions() == [0]


async def test_replay_failure_fails_shard_and_pending_operations() -> None:
    log = MemoryLog()
    log.stall = asyncio.Event()
    runtime = make_runtime(log)
    runtime.load([0])

    def break_replay(*_: object, **__: object) -> None:
        raise ZeroDivisionError

    shard = runtime.get_shard(0)
    shard.replay = break_replay  # type: ignore[method-assign]
    written = asyncio.ensure_future(runtime.execute(0, lambda shard: shard.write("a")))
    queued = asyncio.ensure_future(runtime.execute(0, lambda shard: shard.write("b")))
    await settle()
    log.stall.set()
    errors = await asyncio.gather(written, queued, return_exceptions=True)
    assert [error.error_code for error in errors] == [ErrorCode.NOT_COORDINATOR] * 2
    with pytest.raises(NotCoordinator):
        runtime.get_shard(0)
    assert shard.is_unloaded, "pending requests must be failed"


async def test_queued_operation_sees_previous_write() -> None:
    log = MemoryLog()
    log.stall = asyncio.Event()
    runtime = make_runtime(log)
    runtime.load([0])
    first = asyncio.ensure_future(runtime.execute(0, lambda shard: shard.write("a")))
    second = asyncio.ensure_future(runtime.execute(0, lambda shard: CoordinatorResult(len(shard.replayed))))
    await settle()
    assert not second.done()
    log.stall.set()
    assert await first == 0
    assert await second == 1


async def test_unbatchable_operations_split_batch_and_preserve_order() -> None:
    log = MemoryLog()
    log.is_slow = True
    runtime = make_runtime(log)
    runtime.load([0])
    results = await asyncio.gather(
        runtime.execute(0, lambda shard: shard.write("a"), is_batchable=True),
        runtime.execute(0, lambda shard: shard.write("b"), is_batchable=True),
        runtime.execute(0, lambda shard: CoordinatorResult(len(shard.replayed))),
        runtime.execute(0, lambda shard: shard.write("c")),
        runtime.execute(0, lambda shard: shard.write("d"), is_batchable=True),
    )
    assert results[2] == 2
    assert log.batch_count() == 4
    assert [record.key for record in log.records()] == [b"a", b"b", b"c", b"d"]


async def test_rejected_operation_does_not_affect_shared_batch() -> None:
    log = MemoryLog()
    log.is_slow = True
    runtime = make_runtime(log)
    runtime.load([0])

    def reject(shard: ListShard) -> CoordinatorResult[int]:
        raise NotCoordinator

    results = await asyncio.gather(
        runtime.execute(0, lambda shard: shard.write("a"), is_batchable=True),
        runtime.execute(0, reject, is_batchable=True),
        runtime.execute(0, lambda shard: shard.write("b"), is_batchable=True),
        return_exceptions=True,
    )
    assert isinstance(results[1], NotCoordinator)
    assert [record.key for record in log.records()] == [b"a", b"b"]
    assert log.batch_count() == 2


async def test_failed_append_leaves_shard_unchanged_and_active() -> None:
    log = MemoryLog()
    log.failure = StorageDown()
    runtime = make_runtime(log)
    runtime.load([0])
    write_codes: list[ErrorCode] = []

    def operation(shard: ListShard) -> CoordinatorResult[int]:
        result = shard.write("a")
        result.on_written = write_codes.append
        return result

    with pytest.raises(WriteFailed) as failure:
        await runtime.execute(0, operation)
    assert failure.value.error_code is ErrorCode.NOT_COORDINATOR
    assert write_codes == [ErrorCode.NOT_COORDINATOR]
    assert runtime.get_shard(0).replayed == []
    log.failure = None
    assert await runtime.execute(0, operation) == 0
    assert write_codes[-1] is ErrorCode.NONE


@pytest.mark.parametrize(
    ("failure", "code"),
    [
        (StorageDown(), ErrorCode.NOT_COORDINATOR),
        (BatchTooLarge(), ErrorCode.UNKNOWN_SERVER_ERROR),
        (OSError(), ErrorCode.UNKNOWN_SERVER_ERROR),
    ],
)
async def test_append_errors_map_to_coordinator_errors(failure: Exception, code: ErrorCode) -> None:
    log = MemoryLog()
    log.failure = failure
    runtime = make_runtime(log)
    runtime.load([0])
    with pytest.raises(WriteFailed) as exc_info:
        await runtime.execute(0, lambda shard: shard.write("a"))
    assert exc_info.value.error_code is code


@pytest.mark.parametrize(("failure", "is_unexpected"), [(StorageDown("the disk is gone"), False), (OSError("?"), True)])
async def test_append_failure_logs_traceback_only_if_unexpected(
    failure: Exception, is_unexpected: bool, caplog: pytest.LogCaptureFixture
) -> None:
    log = MemoryLog()
    log.failure = failure
    runtime = make_runtime(log)
    runtime.load([0])
    with pytest.raises(WriteFailed):
        await runtime.execute(0, lambda shard: shard.write("a"))
    [record] = caplog.records
    assert f"reason={failure}" in record.getMessage()
    assert (record.exc_info is not None) == is_unexpected


@pytest.mark.parametrize(
    ("failure", "is_unexpected"), [(StorageFailure("the disk is gone"), False), (KeyError("?"), True)]
)
async def test_load_failure_logs_traceback_only_if_unexpected(
    failure: Exception, is_unexpected: bool, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scan(log: MemoryLog, partition: int) -> AsyncIterator[bytes]:
        raise failure
        yield

    monkeypatch.setattr(MemoryLog, "scan", scan)
    runtime = make_runtime(MemoryLog())
    runtime.load([0])
    [record] = caplog.records
    assert f"reason={failure}" in record.getMessage()
    assert (record.exc_info is not None) == is_unexpected
    with pytest.raises(NotCoordinator):
        runtime.get_shard(0)


async def test_non_atomic_write_is_split_into_bounded_batches() -> None:
    log = MemoryLog()
    runtime = make_runtime(log, max_batch_bytes=400)
    runtime.load([0])
    await runtime.execute(0, lambda shard: shard.write(*(f"key-{n}" for n in range(40)), atomic=False))
    assert log.batch_count() > 3
    assert all(len(batch) < 600 for batch in log.batches[0])
    assert runtime.get_shard(0).offsets == list(range(40))


async def test_large_partition_loads_incrementally_and_rejects_operations(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("odradek.broker.runtime.slicing.SLICE_NS", 0)
    log = MemoryLog()
    for start in range(0, 3000, 500):
        records = [(f"k{start + n}".encode(), b"v", (), 5) for n in range(500)]
        await resolve(log.append(1, build_batch(records)))
    runtime = make_runtime(log)
    runtime.load([0, 1])
    assert runtime.is_loading
    assert runtime.active_partitions() == [0]
    with pytest.raises(CoordinatorLoadInProgress):
        runtime.get_shard(1)
    with pytest.raises(CoordinatorLoadInProgress):
        await runtime.execute(1, lambda shard: shard.write("x"))
    await settle()
    assert runtime.active_partitions() == [0, 1]
    assert runtime.get_shard(1).is_loaded
    assert runtime.get_shard(1).offsets == list(range(3000))
    assert len(runtime.get_shard(1).replayed) == 3000


@pytest.mark.parametrize(("count", "value_size"), [(3000, 1), (3, 200_000)])
async def test_load_yields_inside_a_large_batch(count: int, value_size: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("odradek.broker.runtime.slicing.SLICE_NS", 0)
    log = MemoryLog()
    await resolve(log.append(0, build_batch([(b"k", b"v" * value_size)] * count)))
    runtime = make_runtime(log)
    runtime.load([0])
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    assert runtime.is_loading
    await settle()
    assert runtime.get_shard(0).offsets == list(range(count))


async def test_load_replays_transactional_records_and_markers() -> None:
    log = MemoryLog()
    await resolve(
        log.append(0, build_batch([(b"p", b"v", (), 5)], producer_id=9, producer_epoch=0, is_transactional=True))
    )
    for kind in (1, 0):
        marker = (0).to_bytes(2, "big") + kind.to_bytes(2, "big")
        await resolve(
            log.append(
                0,
                build_batch(
                    [(marker, b"\x00" * 6, (), 5)],
                    producer_id=9,
                    producer_epoch=0,
                    is_transactional=True,
                    is_control=True,
                ),
            )
        )
    runtime = make_runtime(log)
    runtime.load([0])
    assert runtime.get_shard(0).producer_ids == [9]
    assert runtime.get_shard(0).markers == [(9, True), (9, False)]


async def test_unreadable_partition_does_not_block_other_loads() -> None:
    log = MemoryLog()
    log.batches[0] = [b"not a batch"]
    runtime = make_runtime(log)
    runtime.load([0, 1])
    assert runtime.active_partitions() == [1]
    with pytest.raises(NotCoordinator):
        runtime.get_shard(0)


async def test_on_loaded_failure_fails_shard(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(shard: ListShard) -> None:
        raise ZeroDivisionError

    monkeypatch.setattr(ListShard, "on_loaded", fail)
    runtime = make_runtime(MemoryLog())
    runtime.load([0])
    assert runtime.count_by_state() == {"failed": 1}
    assert runtime.active_partitions() == []


async def test_unload_rejects_queued_and_new_operations() -> None:
    log = MemoryLog()
    log.stall = asyncio.Event()
    runtime = make_runtime(log)
    runtime.load([0])
    shard = runtime.get_shard(0)
    written = asyncio.ensure_future(runtime.execute(0, lambda s: s.write("a")))
    queued = asyncio.ensure_future(runtime.execute(0, lambda s: s.write("b")))
    await settle()
    runtime.unload(0)
    assert shard.is_unloaded
    with pytest.raises(NotCoordinator):
        await queued
    log.stall.set()
    with pytest.raises(WriteFailed):
        await written
    assert shard.replayed == []
    with pytest.raises(NotCoordinator):
        await runtime.execute(0, lambda s: s.write("c"))
