"""Crashes log recovery at every mutating file system call, and crashes the next recovery too.

The inputs are directories left by a crash, a lost index or an old broker. After two interrupted recoveries, the third
must produce the same log as an uninterrupted one.
"""

from __future__ import annotations

import os
import random
import struct
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest

from odradek.config.views import LogConfig
from odradek.protocol.records.batch import patch_offset_and_epoch
from odradek.protocol.records.control import build_marker
from odradek.storage.env.fs import FileSystem
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.log.partition_log import PartitionLog
from tests.support.harnesses.clocks import ManualClock
from tests.support.runner.sweeps import sampled
from tests.support.sim.crash_fs import CrashFS, SimulatedCrash
from tests.support.sim.logs import NOW, TP, append, append_marker, batch, read_all, segment_base_offsets
from tests.support.sim.rng import SeededRng

pytestmark = pytest.mark.usefixtures("no_fsync")

SIZE = len(batch())
CONFIG = LogConfig(segment_bytes=8 * SIZE, index_interval_bytes=SIZE, segment_index_bytes=600)
OVERFLOW_OFFSET = 1 << 31
SECOND_CRASHES = 3


class Case:
    """A builder for a partition directory, and its checkpointed recovery point."""

    def __init__(self, build: Callable[[str], None], *, recovery_point: int = 0) -> None:
        self.build = build
        self.recovery_point = recovery_point

    def open(self, fs: FileSystem, root: str) -> PartitionLog:
        """Open the log as after an unclean shutdown."""
        return PartitionLog.open(
            fs,
            ManualClock(),
            SeededRng(1),
            os.path.join(root, "t-0"),
            TP,
            CONFIG,
            recovery_point=self.recovery_point,
        )


def segment_path(root: str, base: int, extension: str) -> str:
    return os.path.join(root, "t-0", f"{base:020d}{extension}")


def create_transactional_log(root: str) -> PartitionLog:
    log = PartitionLog.open(
        PosixFileSystem(), ManualClock(), SeededRng(1), os.path.join(root, "t-0"), TP, CONFIG, clean=True
    )
    log.assign_epoch(0)
    for producer_id in range(8):
        for sequence in range(2):
            append(
                log,
                producer_id=producer_id,
                producer_epoch=0,
                base_sequence=sequence,
                is_transactional=True,
                timestamp=NOW + log.log_end_offset,
                epoch=0,
            )
        append_marker(log, producer_id, is_abort=producer_id % 3 != 2)
    append(log, timestamp=NOW + 1000, epoch=0)
    log.flush()
    return log


def with_lost_indexes(root: str) -> None:
    """Truncate one transaction index, zero another and delete the last."""
    log = create_transactional_log(root)
    bases = segment_base_offsets(log)
    log.close_without_flush()
    with open(segment_path(root, bases[0], ".txnindex"), "r+b") as file:
        file.truncate(10)
    with open(segment_path(root, bases[1], ".txnindex"), "r+b") as file:
        size = os.fstat(file.fileno()).st_size
        file.write(bytes(size))
    if os.path.exists(segment_path(root, bases[-1], ".txnindex")):
        os.unlink(segment_path(root, bases[-1], ".txnindex"))


def with_corruption(root: str, data: bytes = b"\xff") -> None:
    """Overwrite the start of a batch in a middle segment."""
    log = create_transactional_log(root)
    middle = segment_base_offsets(log)[1]
    log.close_without_flush()
    with open(segment_path(root, middle, ".log"), "r+b") as file:
        file.seek(2 * SIZE)
        file.write(data)


def with_overflow(root: str, *, damages_index: bool = False) -> None:
    """Create a segment whose relative offsets overflow, with an aborted transaction on each side of the gap."""
    os.makedirs(os.path.join(root, "t-0"))
    transactional = {"producer_epoch": 0, "base_sequence": 0, "is_transactional": True}
    data = bytearray()
    for offset, producer_id in ((0, 1), (OVERFLOW_OFFSET + 1, 2)):
        marker = build_marker(
            is_abort=True, producer_id=producer_id, producer_epoch=0, coordinator_epoch=0, timestamp=NOW
        )
        for batch_offset, entry in (
            (offset, batch(timestamp=NOW, producer_id=producer_id, **transactional)),
            (offset + 1, marker),
        ):
            entry = bytearray(entry)
            patch_offset_and_epoch(entry, 0, batch_offset, 0)
            data += entry
    Path(segment_path(root, 0, ".log")).write_bytes(data)
    Path(root, "t-0", "leader-epoch-checkpoint").write_text("0\n1\n0 0\n")
    entries = [(0, 1, 0, 1, 2), (0, 2, OVERFLOW_OFFSET + 1, OVERFLOW_OFFSET + 2, OVERFLOW_OFFSET + 3)]
    Path(segment_path(root, 0, ".txnindex")).write_bytes(b"".join(struct.pack(">hqqqq", *entry) for entry in entries))
    if damages_index:
        Path(segment_path(root, 0, ".txnindex")).write_bytes(bytes(68))


def contents(log: PartitionLog) -> tuple[object, ...]:
    """Return the log state that is visible to consumers and producers."""
    log.advance_high_watermark(log.log_end_offset)
    return (
        read_all(log),
        log.log_end_offset,
        log.last_stable_offset,
        log.transactions.collect_aborted(0, log.log_end_offset),
        log.epoch_entries(),
        [repr(entry) for entry in log.active_producers()],
        segment_base_offsets(log),
    )


CASES = {
    "lost transaction indexes": Case(with_lost_indexes, recovery_point=20),
    "lost transaction indexes, nothing checkpointed": Case(with_lost_indexes),
    "corrupt middle segment": Case(with_corruption),
    "lost write": Case(partial(with_corruption, data=bytes(78))),
    "destroyed marker": Case(partial(with_corruption, data=b"\xff" * 78)),
    "an overflowing segment": Case(with_overflow),
    "an overflowing segment below the recovery point": Case(with_overflow, recovery_point=OVERFLOW_OFFSET + 9),
    "an overflowing segment with an unusable index": Case(
        partial(with_overflow, damages_index=True), recovery_point=OVERFLOW_OFFSET + 9
    ),
}


@pytest.mark.parametrize("name", CASES)
def test_interrupted_recovery_converges(name, tmp_path):
    case = CASES[name]
    origin = str(tmp_path / "origin")
    case.build(origin)
    CrashFS(origin).write_crash_image(str(tmp_path / "undisturbed"), 1)
    counting = CrashFS(str(tmp_path / "undisturbed"))
    log = case.open(counting, str(tmp_path / "undisturbed"))
    expected = contents(log)
    assert expected[3], "the log must contain aborted transactions"
    log.close_without_flush()
    assert counting.calls > 0
    for crash_at in sampled(range(counting.calls), one_in=6):
        rng = random.Random(crash_at)
        first = crash(case, origin, tmp_path / "first", crash_at, seed=rng.randrange(1000))
        for second in range(SECOND_CRASHES):
            reopened = crash(case, first, tmp_path / "second", rng.randrange(30), seed=rng.randrange(1000))
            log = case.open(PosixFileSystem(), reopened)
            assert contents(log) == expected, f"crash_at={crash_at} second={second}"
            assert not [entry for entry in os.listdir(log.path) if entry.endswith((".cleaned", ".swap", ".tmp"))]
            log.close_without_flush()


def crash(case: Case, source: str, target: Path, crash_at: int, *, seed: int) -> str:
    """Recover a copy of `source`, crashing at call `crash_at` if reached; return the post-crash directory."""
    CrashFS(source).write_crash_image(str(target), 1)
    crashing = CrashFS(str(target), crash_at=crash_at)
    with suppress(SimulatedCrash):
        case.open(crashing, str(target)).close_without_flush()
    after = f"{target}-after"
    crashing.write_crash_image(after, seed)
    return after


def test_truncated_tail_does_not_reappear_as_damage_in_a_rolled_segment(tmp_path):
    root, after = str(tmp_path / "root"), str(tmp_path / "after")
    case = Case(lambda root: None, recovery_point=1)
    log = case.open(PosixFileSystem(), root)
    append(log)
    log.flush()
    log.close_without_flush()
    with open(segment_path(root, 0, ".log"), "ab") as file:
        file.write(batch()[: SIZE - 1])
    fs = CrashFS(root)
    log = case.open(fs, root)
    log.roll()
    log.close_without_flush()
    for seed in range(20):
        fs.write_crash_image(after, seed)
        assert os.path.getsize(segment_path(after, 0, ".log")) == SIZE, seed
