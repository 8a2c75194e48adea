"""Startup with a journal that is damaged or stale, or whose replay is interrupted."""

from __future__ import annotations

import logging
import shutil
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from itertools import count
from pathlib import Path

import pytest

from odradek.storage.dirs.manager import LogManager
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.journal.files import BLOCK_BYTES
from odradek.storage.journal.replay import JournalReplay, ReplayTarget
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.types import TopicPartition
from tests.support.harnesses.clocks import ManualClock
from tests.support.harnesses.journal import JournalHarness, create_config
from tests.support.harnesses.partition_host import NODE_ID
from tests.support.sim.crash_fs import CrashFS, SimulatedCrash
from tests.support.sim.faulty_fs import FaultyFS
from tests.support.sim.logs import append, purge_deleted_logs, read_base_offsets
from tests.support.sim.rng import SeededRng

pytestmark = pytest.mark.usefixtures("no_fsync")

TP = TopicPartition("t", 0)
OFFSETS = list(range(7))


@pytest.fixture
async def directory(tmp_path: Path) -> Path:
    """A log directory after a power failure. Offsets 1 to 6 span three segments, but are only in the journal."""
    node = JournalHarness(tmp_path)
    partition = await node.create_topic(segment_bytes=600)
    await node.create_topic("other")
    node.hold_flushes()
    await node.produce(partition, 6)
    node.crash_fs.write_crash_image(str(tmp_path / "crashed"), None)
    await node.close()
    return tmp_path / "crashed" / "a"


@contextmanager
def load(directory: Path, fs: FaultyFS | None = None, *, clean: bool = False) -> Iterator[LogManager]:
    logs = LogManager(fs or PosixFileSystem(), ManualClock(), SeededRng(1), [str(directory)])
    logs.open_dirs(NODE_ID)
    logs.load_all(lambda tp: create_config())
    yield logs
    logs.close(clean=clean)


def read_offsets(log: PartitionLog) -> list[int]:
    log.advance_high_watermark(log.log_end_offset)
    return read_base_offsets(log)


def read_files(directory: Path, pattern: str) -> list[bytes]:
    return [path.read_bytes() for path in sorted(directory.glob(pattern))]


def test_replay_can_be_repeated_after_a_power_failure_at_any_call(directory, tmp_path):
    for crash_at in count():
        fs = CrashFS(str(shutil.copytree(directory, tmp_path / str(crash_at))), crash_at=crash_at)
        with suppress(SimulatedCrash):
            JournalReplay(fs, fs.root).run([ReplayTarget(TP, f"{fs.root}/{TP}")])
        for seed in (None, crash_at):
            fs.write_crash_image(str(tmp_path / "image"), seed)
            with load(tmp_path / "image") as logs:
                assert read_offsets(logs.logs[TP]) == OFFSETS, (crash_at, seed)
            assert not read_files(tmp_path / "image", "*.journal*")
        if not fs.has_crashed:
            break


@pytest.mark.parametrize("offset", [1, 2, 3, 6])
def test_a_damaged_journal_is_reported_and_kept_unless_its_tail_is_torn(directory, caplog, offset):
    [path] = directory.glob("*.journal")
    with closing(PosixFileSystem().open(str(path))) as file:
        file.write_at(b"damage", (offset - 1) * BLOCK_BYTES + 100)
    kept = [] if offset == OFFSETS[-1] else [path.read_bytes()]
    for _ in range(2):
        with load(directory, clean=True) as logs:
            assert read_offsets(logs.logs[TP]) == [each for each in OFFSETS if each != offset]
            lost = [(damage.first_offset, damage.end_offset) for _, damage in logs.logs[TP].damaged_ranges()]
            assert lost == [(offset, offset + 1)] * len(kept)
    assert read_files(directory, "*.journal*") == kept
    errors = [record.message for record in caplog.records if record.levelno == logging.ERROR]
    assert sum("log is damaged" not in message for message in errors) == len(kept)


@pytest.mark.parametrize(("epoch", "batch_count", "clean"), [(0, 1, False), (1, 1, False), (1, 0, True)])
def test_a_stale_journal_does_not_change_what_another_broker_has_left(directory, epoch, batch_count, clean):
    [path] = directory.glob("*.journal")
    hidden = path.rename(directory / "hidden")
    with load(directory, clean=clean) as logs:
        for _ in range(batch_count):
            append(logs.logs[TP], epoch=epoch)
        logs.logs[TP].flush()
    journal, segments = hidden.rename(path).read_bytes(), read_files(directory, "t-0/*.log")
    with load(directory):
        assert read_files(directory, "t-0/*.log") == segments
    assert read_files(directory, "*.journal.kept") == [journal]


@pytest.mark.parametrize(("clean", "takeover_offset"), [(False, 7), (True, 7), (True, 5)])
def test_a_segment_that_kafka_has_compacted_is_not_restored(directory, clean, takeover_offset):
    [path] = directory.glob("*.journal")
    journal = path.read_bytes()
    JournalReplay(PosixFileSystem(), str(directory)).run([ReplayTarget(TP, f"{directory}/{TP}")])
    path.write_bytes(journal)
    segment = directory / f"t-0/{3:020}.log"
    segment.write_bytes(segment.read_bytes()[-segment.stat().st_size // 3 :])  # Kafka leaves the roll marker
    (directory / "t-0/leader-epoch-checkpoint").write_text(f"0\n2\n0 0\n1 {takeover_offset}\n")
    if clean:
        (directory / ".kafka_cleanshutdown").touch()
    (directory / "cleaner-offset-checkpoint").write_text("0\n1\nt 0 6\n")
    with load(directory) as logs:
        assert read_offsets(logs.logs[TP]) == [0, 1, 2, 5, 6]
    assert bool(read_files(directory, "*.journal*")) == (takeover_offset in OFFSETS)


@pytest.mark.parametrize("operation", ["write", "create"])
def test_a_full_disk_postpones_only_the_logs_that_need_space(directory, operation):
    fs, journal = FaultyFS(), read_files(directory, "*.journal")
    fs.inject_disk_full(operation, directory / "t-0")
    with load(directory, fs, clean=True) as logs:
        assert list(logs.logs) == [("other", 0)]
    assert read_files(directory, "*.journal") == journal
    with load(directory, fs) as logs:
        fs.faults.clear()
        [recovery] = logs.plan_recovery(TP)
        logs.finish_recovery(recovery, recovery.run())
        assert read_offsets(logs.logs[TP]) == OFFSETS
    assert not read_files(directory, "*.journal*")


def test_a_failed_sync_during_replay_keeps_the_journal(directory):
    fs = FaultyFS()
    fs.inject_fault("sync", directory, ".log")
    with load(directory, fs) as logs:
        assert not logs.dirs[0].is_online
    assert read_files(directory, "*.journal")


async def test_a_new_log_without_entries_is_loaded_empty_although_its_high_watermark_was_checkpointed(tmp_path):
    node = JournalHarness(tmp_path)
    await node.produce(await node.create_topic("other"))
    await node.produce(node.create_new_topic(journal_enable=False), 2)
    node.logs.write_checkpoints("replication-offset-checkpoint")
    node.crash_fs.write_crash_image(str(tmp_path / "crashed"), None)
    await node.close()
    with load(tmp_path / "crashed/a") as logs:
        assert logs.logs[TP].log_end_offset == 0


async def test_a_log_whose_records_are_only_in_the_journal_is_no_unused_duplicate(tmp_path):
    node = JournalHarness(tmp_path)
    node.hold_flushes()
    await node.produce(node.create_new_topic(), 2)
    node.crash_fs.write_crash_image(str(tmp_path / "crashed"), None)
    await node.close()
    unused, used = tmp_path / "crashed/b", tmp_path / "crashed/a"
    (unused / "t-0").mkdir()
    (unused / f"t-0/{0:020}.log").touch()
    logs = LogManager(PosixFileSystem(), ManualClock(), SeededRng(1), [str(unused), str(used)])
    logs.open_dirs(NODE_ID)
    logs.load_all(lambda tp: create_config())
    assert read_offsets(logs.logs[TP]) == [0, 1]
    logs.close(clean=False)


@pytest.mark.parametrize("has_expired_segment", [False, True])
def test_a_stale_journal_is_deleted_if_nothing_was_lost(directory, caplog, has_expired_segment):
    [path] = directory.glob("*.journal")
    journal = path.read_bytes()
    with load(directory, clean=True) as logs:
        append(logs.logs[TP], epoch=1)
    path.write_bytes(journal)
    if has_expired_segment:
        (directory / f"t-0/{0:020}.log").unlink()
    with load(directory):
        assert not read_files(directory, "*.journal*")
    assert all(record.levelno < logging.ERROR for record in caplog.records)


@pytest.mark.parametrize("deletes_both", [False, True])
async def test_deleted_topics_no_longer_postpone_the_replay(tmp_path, deletes_both):
    node, fs, directory = JournalHarness(tmp_path), FaultyFS(), tmp_path / "crashed" / "a"
    for name in "tu":
        await node.create_topic(name)
    await node.checkpoints.flush_and_checkpoint()
    for partition in node.host.manager:
        await node.produce(partition)
    node.crash_fs.write_crash_image(str(directory.parent), None)
    await node.close()
    fs.inject_disk_full("write", directory, ".log")
    with load(directory, fs) as logs:
        logs.delete(TopicPartition("u", 0))
        purge_deleted_logs(logs, 2**62)
        assert read_files(directory, "*.journal")
        fs.faults.clear()
        if deletes_both:
            logs.delete(TP)
            purge_deleted_logs(logs, 2**62)
        else:
            [recovery] = logs.plan_recovery(TP)
            logs.finish_recovery(recovery, recovery.run())
            assert read_offsets(logs.logs[TP]) == [0, 1]
        assert not logs.dirs[0].journal_replay.postponed and not read_files(directory, "*.journal*")


@pytest.mark.parametrize("stale_file", [None, f"{9:020}.snapshot", f"{7:020}.unflushed"])
def test_a_replayed_log_is_synced_again_only_if_recovery_removes_a_stale_file(directory, stale_file):
    synced = []
    if stale_file:
        (directory / "t-0" / stale_file).touch()
    with load(directory, FaultyFS(PosixFileSystem(lambda sync, fd, path: synced.append(Path(path))))):
        # The rewrite also syncs the surviving segment twice, and the directory once.
        assert [synced.count(path) for path in sorted(directory.glob("t-0/*.log"))] == [3, 1, 1]
        assert synced.count(directory / "t-0") == (3 if stale_file else 2)
        assert synced.count(directory) == 3  # for the partition directories, the journal and first-flushes
