"""Copying batches into the partitions of a single node, and sealing them."""

from collections.abc import AsyncIterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from odradek.broker.mirror import log as mirror_log
from odradek.broker.mirror.log import MirrorLogs, ReservationNeeded
from odradek.broker.partition.errors import NotLeader
from odradek.broker.partition.partition import TransactionMarker
from odradek.broker.partition.transactions import LocalMarkerAppender
from odradek.broker.runtime.executors import Executors
from odradek.config.views import LogConfig
from odradek.storage.errors import CorruptRecord, InvalidRecord
from odradek.storage.log.copier import LogCopier
from odradek.storage.log.integrity import SegmentCheck
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.log.tiering import rebuild_snapshot
from odradek.storage.producers.snapshot import decode_snapshot
from odradek.storage.remote.metadata import RemoteLog
from tests.support.formats import batches
from tests.support.formats.mirror_batches import (
    CONTROL,
    PRODUCER_ID,
    TRANSACTIONAL,
    data_batch,
    marker_batch,
    producer_batch,
    sparse_log,
)
from tests.support.harnesses.partition_host import NODE_ID, PartitionHost
from tests.support.runner.sweeps import sized
from tests.support.sim.compaction import clean
from tests.support.sim.crash_fs import CrashFS
from tests.support.sim.logs import NOW, read_all, run_retention, upload
from tests.support.sim.rng import SeededRng

EPOCH = 5
MIRRORED = LogConfig(mirror_name="m", segment_bytes=1000, max_message_bytes=500, index_interval_bytes=100)


class Mirror:
    """One mirror partition."""

    def __init__(self, host: PartitionHost) -> None:
        self.host, self.logs = host, MirrorLogs(host.manager)
        self.partition = host.create("t", epoch=EPOCH, config=MIRRORED)
        self.log = self.partition.log

    def append(self, *data: bytes) -> int:
        return self.logs.append(self.partition, memoryview(b"".join(data)), next_producer_id=100)

    def configure(self, **changes: object) -> None:
        self.host.configure("t", replace(self.log.config, **changes))

    async def promote(self) -> None:
        assert await self.logs.seal([self.partition]) == {self.partition: self.log.log_end_offset}
        self.host.set_leader("t", NODE_ID, EPOCH + 1)
        self.configure(mirror_name="", mirror_promotion_epoch=EPOCH + 1)

    def open(self, path: Path | str, **options: int) -> closing[PartitionLog]:
        host = self.host
        log = PartitionLog.open(host.fs, host.clock, SeededRng(1), str(path), self.log.tp, self.log.config, **options)
        log.advance_high_watermark(log.log_end_offset)
        return closing(log)


@pytest.fixture
async def mirror(tmp_path: Path) -> AsyncIterator[Mirror]:
    host = PartitionHost(tmp_path / "a", executors=Executors())
    yield Mirror(host)
    await host.disk.close()
    host.logs.close(clean=False)
    host.executors.close()
    assert not host.failed_dirs


def scrub_and_describe(log: PartitionLog) -> tuple[object, ...]:
    for segment in log.log_segments()[:-1]:
        SegmentCheck(log._state, segment).run()
    assert not log.damaged_ranges()
    aborted = log.transactions.collect_aborted_txns(0, log.log_end_offset)
    return read_all(log), log.last_stable_offset, aborted, [each.producer_id for each in log.active_producers()]


@pytest.mark.parametrize("is_promoted", [False, True])
@pytest.mark.parametrize("seed", range(sized(4, full=24)))
async def test_gaps_survive_moves_restarts_and_recovery(mirror, tmp_path, seed, is_promoted):
    mirror.configure(**[{}, {"preallocate": True}, {"flush_messages": 1}, {"segment_bytes": 1 << 20}][seed % 4])
    data, log = b"".join(sparse_log(seed)), mirror.log
    assert mirror.append(data, data_batch(2**60)[: 40 * seed % 200]) == len(data)
    assert await mirror.logs.flush([mirror.partition]) == {mirror.partition: log.recovery_point}
    assert read_all(log) == data and log.latest_epoch == 4
    if is_promoted:
        await mirror.promote()
    expected = scrub_and_describe(log)

    with mirror.open(tmp_path / "future") as future:
        copier = LogCopier(log, future)
        while not copier.is_caught_up:
            step = copier.plan(1 << 20)
            while step.run_chunk():
                pass
            copier.on_step_completed(step)
        future.advance_high_watermark(future.log_end_offset)
        assert scrub_and_describe(future) == expected
    log.close_without_flush()
    for path in (log.path, tmp_path / "future"):
        for options in ({}, {"clean": True}, {"recovery_point": log.log_end_offset}):
            with mirror.open(path, **options) as reopened:
                assert scrub_and_describe(reopened) == expected


async def test_power_failure_leaves_a_prefix(mirror, tmp_path):
    (tmp_path / "disk").mkdir()
    fs = CrashFS(str(tmp_path / "disk"))
    crashed = Mirror(PartitionHost(tmp_path / "disk" / "a", fs=fs))
    crashed.log.flush()
    source = [data_batch(3 * index) for index in range(12)]
    for batch in source:
        crashed.append(batch)
    for seed in range(sized(30, full=300)):
        fs.write_crash_image(str(tmp_path / str(seed)), seed)
        with mirror.open(tmp_path / str(seed) / "a" / "t-0") as log:
            assert b"".join(source).startswith(read_all(log)), seed
    crashed.host.logs.close(clean=False)


def control_batch(key: bytes | None, **fields: int) -> bytes:
    defaults = {"attributes": CONTROL | TRANSACTIONAL, "producer_id": PRODUCER_ID, "partition_leader_epoch": 2}
    return batches.build([batches.Record(key=key, value=bytes(6))], base_offset=20, **defaults | fields)


INVALID_BATCHES = {
    "overlap": data_batch(10, 2),
    "negative delta": data_batch(20, 2, last_offset_delta=-1, count=0),
    "huge offset": data_batch(2**63 - 1, 2),
    "older epoch": data_batch(20, 1),
    "huge epoch": data_batch(20, 2**31 - 1),
    "record count": data_batch(20, 2, count=2),
    "codec": data_batch(20, 2, attributes=7),
    "legacy": batches.legacy_message(b"v", magic=1, offset=20),
    "control type": control_batch(b"\0\0\0\2"),
    "control key": control_batch(None),
    "control without producer": control_batch(bytes(4), producer_id=-1),
    "compressed control": control_batch(bytes(4), codec=batches.GZIP),
    "lost outcome": control_batch(None, section=b"", count=0),
}


@pytest.mark.parametrize("name", INVALID_BATCHES)
async def test_copying_stops_before_an_invalid_batch(mirror, name):
    mirror.append(producer_batch(0, attributes=TRANSACTIONAL))
    assert mirror.append(valid := data_batch(10, 2), INVALID_BATCHES[name]) == len(valid)
    with pytest.raises(InvalidRecord):
        mirror.append(INVALID_BATCHES[name])
    assert mirror.log.log_end_offset == 11


@pytest.mark.parametrize("limit", ["MAX_EPOCHS", "MAX_OPEN_TRANSACTIONS"])
@pytest.mark.pure
async def test_state_is_bounded(mirror, monkeypatch, limit):
    monkeypatch.setattr(mirror_log, limit, 2)
    with pytest.raises(InvalidRecord):
        for index in range(EPOCH):
            mirror.append(data_batch(index, index, producer_id=index, attributes=TRANSACTIONAL))


@pytest.mark.parametrize(("epoch", "producer_id"), [(EPOCH, 99), (0, 100)])
async def test_reservation_precedes_the_append(mirror, epoch, producer_id):
    unreserved = data_batch(0, size=2000, producer_id=2**62)
    with pytest.raises(CorruptRecord):
        mirror.append(unreserved, data_batch(1, epoch, producer_id=producer_id, crc=1))
    with pytest.raises(ReservationNeeded) as raised:
        mirror.append(unreserved, data_batch(1, epoch, producer_id=producer_id))
    assert (raised.value.leader_epoch, raised.value.producer_id, mirror.log.log_end_offset) == (epoch, producer_id, 0)


async def test_only_sealing_ends_a_copied_transaction(mirror):
    partition, log = mirror.partition, mirror.log
    mirror.append(producer_batch(4, 1, attributes=TRANSACTIONAL))
    await LocalMarkerAppender(mirror.host.manager).write_marker(
        partition.tp, TransactionMarker(PRODUCER_ID, 3, True, 0, 0)
    )
    assert (log.last_stable_offset, log.log_end_offset) == (4, 5)
    assert await mirror.logs.seal([partition]) == {partition: 6}
    await mirror.promote()
    assert log.last_stable_offset == log.recovery_point == 6
    assert [txn[:3] for txn in log.transactions.collect_aborted_txns(0, 6)] == [(PRODUCER_ID, 4, 5)]
    assert log.epoch_entries() == [(1, 4), (EPOCH, 5), (EPOCH + 1, 6)]
    with pytest.raises(NotLeader):
        partition.append_copied(data_batch(6))

    log._state.producers.verifications.is_required = False
    partition.append(producer_batch(0, attributes=TRANSACTIONAL))
    assert await mirror.logs.seal([partition]) == {partition: 7}  # a late step leaves local transactions open
    partition.append_marker(TransactionMarker(PRODUCER_ID, 4, True, 0, 2))
    assert [entry.producer_epoch for entry in log.active_producers()] == [4]


@pytest.mark.parametrize("producer_epoch", [0, 3])
async def test_local_producer_can_have_a_copied_id_after_recovery(mirror, producer_epoch):
    mirror.append(marker_batch(0), producer_batch(1))
    await mirror.promote()
    mirror.log.close_without_flush()
    for is_duplicate in (False, True):
        with mirror.open(mirror.log.path) as log:
            result = log.append(producer_batch(0, producer_epoch=producer_epoch), leader_epoch=EPOCH + 1)
            assert (result.base_offset, result.is_duplicate) == (2, is_duplicate)


@pytest.mark.pure
async def test_flush_omits_deleted_and_silent_partitions(tmp_path, monkeypatch):
    monkeypatch.setattr(mirror_log, "TIMEOUT_S", 0.01)
    mirror = Mirror(PartitionHost(tmp_path))  # its flushes never complete
    deleted = mirror.host.create("deleted", config=MIRRORED)
    mirror.host.delete("deleted")
    mirror.append(data_batch(0))
    assert await mirror.logs.seal([mirror.partition, deleted]) == {}
    mirror.host.logs.close(clean=False)


@pytest.mark.parametrize("offset", [10, 2**40])
async def test_only_the_log_start_offset_deletes_segments(mirror, offset):
    mirror.configure(retention_ms=1, retention_bytes=1)
    mirror.append(*[data_batch(index, size=2000) for index in range(3)])
    assert run_retention(mirror.log, NOW + 10**9) == 0
    mirror.logs.skip_to(mirror.partition, offset)
    await mirror.logs.advance_log_starts({mirror.partition: 2**50})
    assert run_retention(mirror.log, NOW) >= 3
    assert mirror.log.log_start_offset == mirror.log.log_end_offset == offset
    mirror.append(data_batch(offset, 1))
    assert read_all(mirror.log) == data_batch(offset, 1)


async def test_tiered_mirror_keeps_only_local_retention(mirror):
    mirror.configure(remote_storage_enable=True, retention_bytes=1)
    mirror.log.attach_remote_log(RemoteLog())
    mirror.append(*[data_batch(index, size=2000) for index in range(3)])
    await mirror.logs.flush([mirror.partition])
    upload(mirror.log)
    assert run_retention(mirror.log, NOW) == 2 and mirror.log.remote_retention_start_offset(NOW + 10**12) == 0


async def test_compaction_crosses_gaps(mirror):
    mirror.configure(cleanup_policy=frozenset({"compact"}))
    offsets = [2**33, 2**33 + 9, 2**40, 2**41, 2**42]
    mirror.append(*map(data_batch, offsets))
    await mirror.logs.flush([mirror.partition])
    checkpoint = None
    while result := clean(mirror.log, mirror.host.fs, mirror.host.clock, checkpoint):
        assert result.end_offset != checkpoint
        checkpoint = result.end_offset
    assert [record.offset for record in batches.parse_records(read_all(mirror.log))] == offsets[-2:]


async def test_copied_batches_are_delivered_on_schedule(mirror):
    mirror.configure(delivery_mode="scheduled")
    mirror.append(data_batch(5, timestamp=NOW - 1000), data_batch(2**40, timestamp=NOW + 1000))
    await mirror.logs.advance_log_starts({mirror.partition: 2**50})
    assert 5 < mirror.log.log_start_offset <= mirror.log.consumable_end_offset <= 2**40
    mirror.host.timers.advance_ms(2000)
    assert mirror.log.consumable_end_offset == 2**40 + 1


@pytest.mark.parametrize("is_skipped", [False, True])
async def test_gaps_cannot_create_unlimited_segments(mirror, is_skipped):
    mirror.host.budget.limit.resize(0)
    with pytest.raises(InvalidRecord):
        for offset in range(0, 6 << 32, 1 << 32):
            if is_skipped:
                mirror.logs.skip_to(mirror.partition, offset)
            else:
                mirror.append(data_batch(offset))


async def test_a_rebuilt_snapshot_has_no_copied_producer(mirror):
    mirror.append(producer_batch(0))
    await mirror.promote()
    log = mirror.log
    for first_local_epoch, count in ((0, 1), (log.config.first_local_epoch, 0)):
        snapshot = rebuild_snapshot(mirror.host.fs, log.path, log.tp, log.log_end_offset, first_local_epoch)
        assert len(decode_snapshot(snapshot)) == count
