"""Tests that any I/O error takes the affected log directory offline exactly once, and no other."""

from __future__ import annotations

import errno
import logging
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from odradek.broker.api.fetch.list_offsets import ListOffsetsApi
from odradek.broker.background.checkpoints import CheckpointScheduler
from odradek.broker.background.retention import RetentionManager
from odradek.broker.metadata.image import MetadataDelta, TopicImage, iter_partition_deltas
from odradek.broker.partition.errors import PartitionOffline
from odradek.broker.partition.internal_log import InternalTopicLog
from odradek.broker.partition.partition import Partition
from odradek.broker.runtime.executors import Executors
from odradek.broker.runtime.waiting import resolve
from odradek.config.views import LogConfig, LogManagerConfig
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.messages.list_offsets import ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic
from odradek.protocol.records.builder import build_batch
from odradek.storage.errors import StorageFailure
from odradek.storage.producers.verification import VERIFICATION_DISABLED
from tests.support.harnesses.clocks import NOW_MS
from tests.support.harnesses.log_cleaner import COMPACT, CleanerHarness
from tests.support.harnesses.partition_host import PartitionHost, request_context, topic_id_for
from tests.support.harnesses.recording_watcher import RecordingWatcher
from tests.support.runner.prerequisites import skip_if_in_memory
from tests.support.sim.faulty_fs import FaultyFS
from tests.support.sim.logs import append_marker
from tests.unit.broker.api.fetch.test_handler import Consumer

KAFKA_STORAGE_ERROR = 56
BATCH_BYTES = len(build_batch([(b"k", b"v")], timestamp=NOW_MS))
TWO_BATCHES = LogConfig(segment_bytes=2 * BATCH_BYTES, index_interval_bytes=0, file_delete_delay_ms=0)


class DirFailureHarness:
    """A topic with one partition in each of two directories, with fault injection for the second."""

    def __init__(self, tmp_path: Path) -> None:
        self.fs = FaultyFS()
        self.good_dir, self.bad_dir = tmp_path / "good", tmp_path / "bad"
        self.executors = Executors()
        self.host = PartitionHost(self.good_dir, self.bad_dir, executors=self.executors, page_cache_bytes=0, fs=self.fs)
        assert self.host.disk is not None
        self.durability = self.host.disk
        clock, config = self.host.clock, LogManagerConfig()
        self.checkpoints = CheckpointScheduler(
            self.host.logs, self.host.manager, self.durability.flusher, self.executors, clock, config
        )
        self.retention = RetentionManager(self.host.manager, self.executors, clock, config, self.checkpoints)
        self.config = TWO_BATCHES
        self.good: Partition
        self.bad: Partition

    def create(self, config: LogConfig) -> None:
        self.config = config
        self.host.create("t", partitions=2, config=config)
        first, second = self.host.manager.get("t", 0), self.host.manager.get("t", 1)
        is_first_good = first.log.path.startswith(str(self.good_dir))
        self.good, self.bad = (first, second) if is_first_good else (second, first)

    def produce(self, partition: Partition, count: int = 1, **fields: int) -> None:
        with partition.log.transactions.use_guard(VERIFICATION_DISABLED):
            for _ in range(count):
                partition.append(build_batch([(b"k", b"v")], timestamp=NOW_MS, **fields))

    async def fetch(self, offset: int, isolation_level: int = 0) -> int:
        """Fetch from the failing partition and return the error code."""
        response = await Consumer(self.host).fetch(
            ("t", self.bad.tp.partition, offset), version=11, isolation_level=isolation_level
        )
        [[partition_response]] = [topic.partitions for topic in response.responses]
        if partition_response.records:
            partition_response.records.release()
        return partition_response.error_code

    async def list_offsets_by_timestamp(self) -> int:
        api = ListOffsetsApi(self.host.manager, self.executors)
        request_partition = ListOffsetsPartition(partition_index=self.bad.tp.partition, timestamp=NOW_MS)
        request = ListOffsetsRequest(replica_id=-1, topics=[ListOffsetsTopic(name="t", partitions=[request_partition])])
        response = await resolve(api.list_offsets(request, request_context(ApiKey.LIST_OFFSETS, 5)))
        return response.topics[0].partitions[0].error_code

    @contextmanager
    def faults_disabled(self) -> Iterator[None]:
        """Temporarily disable fault injection."""
        faults, self.fs.faults = self.fs.faults, []
        yield
        self.fs.faults = faults

    def open_paths(self) -> list[str]:
        """Return the paths of the open files in the failing directory."""
        paths = []
        for fd in os.listdir("/proc/self/fd"):
            try:
                path = os.readlink(f"/proc/self/fd/{fd}")
            except OSError:
                continue
            if path.startswith(str(self.bad_dir)):
                paths.append(path)
        return paths


@pytest.fixture
async def harness(tmp_path: Path) -> AsyncIterator[DirFailureHarness]:
    harness = DirFailureHarness(tmp_path)
    yield harness
    harness.fs.faults.clear()
    await harness.durability.close()
    harness.host.logs.close(clean=False)
    harness.executors.close()


Action = Callable[[DirFailureHarness], Awaitable[object]]


class Case(NamedTuple):
    """A file system fault and the action that triggers it."""

    operation: str
    suffix: str
    action: Action
    config: LogConfig = TWO_BATCHES
    batches: int = 0
    """Number of batches appended before the fault is injected."""
    code: int = errno.EIO


async def append(harness: DirFailureHarness) -> None:
    with pytest.raises(StorageFailure):
        harness.produce(harness.bad)


async def append_idempotent(harness: DirFailureHarness) -> None:
    for sequence in range(2):
        harness.produce(harness.bad, producer_id=7, producer_epoch=0, base_sequence=sequence)
    with pytest.raises(StorageFailure):
        harness.produce(harness.bad, producer_id=8, producer_epoch=0, base_sequence=0)


async def flush_new_leader_epoch(harness: DirFailureHarness) -> None:
    with harness.faults_disabled():
        await flush(harness)
    harness.host.set_leader("t", 1, 5)
    await flush(harness)


async def abort_transaction(harness: DirFailureHarness) -> None:
    harness.produce(harness.bad, producer_id=7, producer_epoch=0, base_sequence=0, is_transactional=True)
    with pytest.raises(StorageFailure) as raised:
        append_marker(harness.bad.log, 7, is_abort=True)
    harness.bad.fail_log_dir(raised.value)


async def append_with_direct_io(harness: DirFailureHarness) -> None:
    skip_if_in_memory(harness.bad_dir)
    harness.produce(harness.bad)
    with pytest.raises(PartitionOffline):
        await harness.bad.acknowledgement.wait(1)


async def roll_with_direct_io(harness: DirFailureHarness) -> None:
    with harness.faults_disabled():
        harness.produce(harness.bad, 2)
        await harness.bad.acknowledgement.wait(2)
    await append(harness)


async def flush(harness: DirFailureHarness) -> None:
    harness.produce(harness.bad, 2)
    await harness.checkpoints.flush_and_checkpoint()


async def write_back(harness: DirFailureHarness) -> None:
    harness.produce(harness.bad)
    await harness.durability.writeback_scheduler.close()


async def fetch(harness: DirFailureHarness) -> None:
    assert await harness.fetch(1) == KAFKA_STORAGE_ERROR


async def fetch_aborted(harness: DirFailureHarness) -> None:
    with harness.faults_disabled():
        harness.produce(harness.bad, producer_id=7, producer_epoch=0, base_sequence=0, is_transactional=True)
        append_marker(harness.bad.log, 7, is_abort=True)
        harness.bad.log.advance_high_watermark(harness.bad.log.log_end_offset)
    assert await harness.fetch(0, isolation_level=1) == KAFKA_STORAGE_ERROR


async def search_by_time(harness: DirFailureHarness) -> None:
    assert await harness.list_offsets_by_timestamp() == KAFKA_STORAGE_ERROR


async def replay(harness: DirFailureHarness) -> None:
    with pytest.raises(StorageFailure):
        [
            batch
            async for batch in InternalTopicLog("t", harness.host.manager, harness.executors).scan(
                harness.bad.tp.partition
            )
        ]


async def apply_retention(harness: DirFailureHarness) -> None:
    harness.bad.log.increment_log_start_offset(harness.bad.log.log_end_offset - 1)
    await harness.retention.run_once()


async def delete(harness: DirFailureHarness) -> None:
    harness.host.delete("t")
    await harness.checkpoints.purge()
    harness.host.create("t", partitions=2, incarnation=2)


async def delete_without_delay(harness: DirFailureHarness) -> None:
    harness.host.default_config = harness.config
    await delete(harness)


async def checkpoint(harness: DirFailureHarness) -> None:
    await harness.checkpoints.flush_and_checkpoint()
    await harness.checkpoints.checkpoint_high_watermarks()
    harness.bad.log.increment_log_start_offset(1)
    await harness.checkpoints.checkpoint_log_start_offsets()


async def create_another_topic(harness: DirFailureHarness) -> None:
    harness.host.create("u", partitions=2, config=LogConfig())
    for number in range(2):
        assert harness.host.manager.get("u", number).log.path.startswith(str(harness.good_dir))
    assert not list(harness.bad_dir.glob("u-*")), "partially created logs must be removed"


async def clean(harness: DirFailureHarness) -> None:
    cleaning = CleanerHarness(harness.host)
    with harness.faults_disabled():
        for _ in range(3):
            cleaning.fill(harness.bad)
    await cleaning.scan()
    await cleaning.finish()
    await cleaning.cleaner.close()


CASES = {
    "append": Case("write", ".log", append),
    "append on a full disk": Case("write", ".log", append, code=errno.ENOSPC),
    "append on a read-only disk": Case("write", ".log", append, code=errno.EROFS),
    "roll": Case("create", ".log", append, batches=2),
    "roll: offset index": Case("create", ".index", append, batches=2),
    "roll: producer snapshot": Case("write_file", ".snapshot", append_idempotent),
    "roll: buffered offset index entries": Case("write", ".index", append, batches=2),
    "roll: buffered time index entries": Case("write", ".timeindex", append, batches=2),
    "transaction index": Case("write", ".txnindex", abort_transaction),
    "leader epoch checkpoint": Case("write_file", "leader-epoch-checkpoint.save.tmp", flush_new_leader_epoch),
    "leader epoch checkpoint: rename": Case("rename", "leader-epoch-checkpoint.save.tmp", flush_new_leader_epoch),
    "flush": Case("sync", ".log", flush),
    "flush: index": Case("sync", ".index", flush),
    "flush: buffered index entries": Case("write", ".index", flush),
    "flush: directory": Case("sync_dir", "", flush),
    "write-back": Case("sync", ".log", write_back, replace(TWO_BATCHES, writeback_window_bytes=1)),
    "direct write": Case("write", ".log", append_with_direct_io, LogConfig(preallocate=True, segment_bytes=1 << 20)),
    "direct write: open": Case("open_direct", ".log", roll_with_direct_io, replace(TWO_BATCHES, preallocate=True)),
    "cleaning: read": Case("read", ".log", clean, COMPACT),
    "cleaning: write": Case("write", ".log.cleaned", clean, COMPACT),
    "cleaning: rename": Case("rename", ".log.cleaned", clean, COMPACT),
    "cleaner checkpoint": Case("write_file", "cleaner-offset-checkpoint.tmp", clean, COMPACT),
    "fetch": Case("read", ".log", fetch, LogConfig(), batches=3),
    "fetch: aborted transactions": Case("read", ".txnindex", fetch_aborted, LogConfig()),
    "search by time": Case("read", ".log", search_by_time, batches=3),
    "replay of an internal topic": Case("read", ".log", replay, LogConfig(), batches=3),
    "retention: rename": Case("rename", ".log", apply_retention, batches=5),
    "retention: unlink": Case("unlink", ".deleted", apply_retention, batches=5),
    "deletion: rename": Case("rename", "", delete),
    "deletion: sync": Case("sync_dir", "", delete),
    "deletion: unlink": Case("unlink", ".log", delete_without_delay),
    "deletion: list": Case("list_dir", "", delete_without_delay),
    "recovery points": Case("write_file", "recovery-point-offset-checkpoint.tmp", checkpoint, batches=1),
    "high watermarks": Case("write_file", "replication-offset-checkpoint.tmp", checkpoint, batches=1),
    "high watermarks: rename": Case("rename", "replication-offset-checkpoint.tmp", checkpoint, batches=1),
    "high watermarks: sync": Case("sync_dir", "/bad", checkpoint, batches=1),
    "log start offsets": Case("write_file", "log-start-offset-checkpoint.tmp", checkpoint, batches=1),
    "log creation": Case("make_dirs", "u-1", create_another_topic),
    "log creation: full disk": Case("create", "", create_another_topic, code=errno.ENOSPC),
    "log creation: partition.metadata": Case("write_file", "partition.metadata.tmp", create_another_topic),
}


@pytest.mark.parametrize("name", CASES)
@pytest.mark.linux
async def test_io_error_takes_only_affected_directory_offline(
    harness: DirFailureHarness, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.ERROR)
    case = CASES[name]
    harness.create(case.config)
    harness.produce(harness.bad, case.batches)
    harness.produce(harness.good)
    waiter = RecordingWatcher()
    harness.bad.waiters[waiter] = None
    fault = harness.fs.inject_fault(case.operation, harness.bad_dir, case.suffix, code=case.code)
    await case.action(harness)
    await harness.durability.flusher._tasks.join()
    assert fault.hit_count, "the operation was not reached"
    assert harness.host.failed_dirs == [str(harness.bad_dir)]
    assert waiter.changed == {harness.bad}, "waiters must be woken"
    [line] = [record.getMessage() for record in caplog.records if "log directory offline" in record.getMessage()]
    assert f"dir={harness.bad_dir} partitions=" in line
    assert os.strerror(case.code) in line
    assert "cannot " in line, "the log message must name the failed operation"
    if harness.host.manager.find(harness.good.tp) is harness.good:
        harness.produce(harness.good, 3)
        await harness.checkpoints.flush_and_checkpoint()
    assert harness.host.failed_dirs == [str(harness.bad_dir)]
    assert harness.open_paths() == []
    changes = len(harness.fs.changes)
    harness.host.logs.close()
    assert (harness.good_dir / ".kafka_cleanshutdown").exists()
    assert not (harness.bad_dir / ".kafka_cleanshutdown").exists()
    assert [path for _, path in harness.fs.changes[changes:] if path.startswith(str(harness.bad_dir))] == []


async def test_append_on_full_disk_is_rolled_back_and_acknowledged_data_survives_restart(
    harness: DirFailureHarness, tmp_path: Path
) -> None:
    harness.create(LogConfig())
    harness.produce(harness.bad, 3)
    tp, log = harness.bad.tp, harness.bad.log
    harness.fs.inject_fault("write", harness.bad_dir, ".log", code=errno.ENOSPC)
    await append(harness)
    assert (log.log_end_offset, log.high_watermark) == (3, 3)
    harness.host.logs.close()
    restarted = PartitionHost(harness.good_dir, harness.bad_dir)
    assert restarted.logs.logs[tp].log_end_offset == 3
    restarted.logs.close(clean=False)


async def test_directory_failure_during_bulk_creation_is_handled_on_event_loop(harness: DirFailureHarness) -> None:
    harness.create(LogConfig())
    harness.fs.inject_fault("make_dirs", harness.bad_dir, code=errno.ENOSPC)
    topic = harness.host.current_image.topics_by_name["t"]
    many = TopicImage("many", topic_id_for("many"), (topic.partitions[0],) * 8)
    delta = MetadataDelta(created_topics=(many,), created_partitions=tuple(iter_partition_deltas(many)))

    async def run_io(call: Callable[[], Any]) -> Any:
        was_online, result = harness.host.logs.dirs[1].is_online, call()
        assert harness.host.logs.dirs[1].is_online == was_online, "only the event loop may take it offline"
        return result

    await harness.host.hosting.prepare_update(delta, harness.host.current_image, run_io)
    assert harness.host.failed_dirs == [str(harness.bad_dir)]
    harness.host.hosting.on_metadata_update(delta, harness.host.current_image)
    assert all(
        harness.host.manager.get("many", number).log.path.startswith(str(harness.good_dir)) for number in range(8)
    )
