"""Simulates a power failure at every mutating file system call of a log and verifies recovery.

After each crash:

- The log opens, and all flushed records are intact.
- Later records are in append order. Gaps occur only at the end of a rolled but unflushed segment, because the next
  segment may have reached the disk first. Apache Kafka also keeps such data.
- The producer state matches the surviving batches.
- The log accepts appends and reopens cleanly.
"""

import os
import shutil
from dataclasses import replace
from itertools import pairwise
from pathlib import Path

import pytest

from odradek.config.views import LogConfig
from odradek.storage.checkpoints.checkpoint_file import read_offsets, write_offsets
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.log.deletion_queue import unlink_files
from odradek.storage.log.partition_log import PartitionLog
from tests.support.harnesses.clocks import ManualClock
from tests.support.runner.sweeps import SEED, sampled
from tests.support.sim.crash_fs import CrashFS, SimulatedCrash
from tests.support.sim.logs import NOW, TP, append, batch, batch_headers, offset_for_timestamp, read_all
from tests.support.sim.rng import SeededRng

pytestmark = pytest.mark.usefixtures("no_fsync")

SIZE = len(batch())
CONFIG = LogConfig(segment_bytes=6 * SIZE, index_interval_bytes=SIZE, segment_index_bytes=1200)
SEEDS_PER_CALL = 3
BLOCK_BYTES = 32  # smaller than a batch, so that most writes begin and end inside of one
CHECKPOINT = "recovery-point-offset-checkpoint"
LOG_STARTS = "log-start-offset-checkpoint"


class Guarantees:
    """The offsets acknowledged as appended and as flushed."""

    def __init__(self) -> None:
        self.appended = 0
        self.flushed = 0
        self.stored = b""


def open_log(fs, root: str, *, clean: bool = False, config: LogConfig = CONFIG) -> PartitionLog:
    recovery_point = read_offsets(fs, os.path.join(root, CHECKPOINT)).get(TP, 0)
    log_start_offset = read_offsets(fs, os.path.join(root, LOG_STARTS)).get(TP, 0)
    return PartitionLog.open(
        fs,
        ManualClock(),
        SeededRng(1),
        os.path.join(root, "t-0"),
        TP,
        config,
        recovery_point=recovery_point,
        log_start_offset=log_start_offset,
        topic_id=bytes(range(16)),
        clean=clean,
    )


def append_batches(log: PartitionLog, guarantees: Guarantees, count: int, *, epoch: int | None = None) -> None:
    for _ in range(count):
        append(log, timestamp=NOW + guarantees.appended, epoch=log.latest_epoch if epoch is None else epoch)
        guarantees.appended = log.log_end_offset
        maybe_write_deferred(log)


def maybe_write_deferred(log: PartitionLog) -> None:
    """Run deferred direct writes after every third append, possibly across a roll."""
    plan = log.direct_writes.plan() if log.log_end_offset % 3 == 0 else None
    if plan is not None:
        plan.run()
        log.direct_writes.on_write_completed(plan)


def flush(fs, log: PartitionLog, root: str, guarantees: Guarantees) -> None:
    log.flush()
    guarantees.flushed = log.recovery_point
    write_offsets(fs, os.path.join(root, CHECKPOINT), {TP: log.recovery_point})


def flush_sealed(fs, log: PartitionLog, root: str, guarantees: Guarantees) -> None:
    """Flush only the sealed segments, as the broker does after a roll."""
    plan = log.durability.plan_flush(up_to_offset=log.durability.sealed_end_offset)
    if plan is not None:
        plan.run()
        log.durability.on_flush_completed(plan)
    guarantees.flushed = log.recovery_point
    write_offsets(fs, os.path.join(root, CHECKPOINT), {TP: log.recovery_point})


def run_scenario(fs, root: str, guarantees: Guarantees, config: LogConfig, *, defer_writes: bool) -> None:
    """Append across several segments, flushes and leader epochs, then restart cleanly and append again."""
    log = open_log(fs, root, config=config)
    if defer_writes:
        log.direct_writes.enable_deferred_writes()
    log.assign_epoch(1)
    append_batches(log, guarantees, 8)
    flush(fs, log, root, guarantees)
    log.assign_epoch(2)
    for sequence in range(10):
        append(
            log, timestamp=NOW + guarantees.appended, epoch=2, producer_id=7, producer_epoch=0, base_sequence=sequence
        )
        guarantees.appended = log.log_end_offset
        maybe_write_deferred(log)
    flush(fs, log, root, guarantees)
    append_batches(log, guarantees, 4)
    flush_sealed(fs, log, root, guarantees)
    append_batches(log, guarantees, 1)
    log.close()
    guarantees.flushed = guarantees.appended
    write_offsets(fs, os.path.join(root, CHECKPOINT), {TP: log.recovery_point})
    log = open_log(fs, root, clean=True, config=config)
    append_batches(log, guarantees, 3)


def split_batches(data: bytes) -> list[bytes]:
    """Split a log of single-record batches into a list indexed by offset."""
    chunks = []
    for header in batch_headers(data):
        chunks.append(data[: header.size_bytes])
        data = data[header.size_bytes :]
    return chunks


def check_recovered_log(root: str, guarantees: Guarantees, reference: list[bytes], context: str) -> None:
    fs = PosixFileSystem()
    log = open_log(fs, root)
    log.advance_high_watermark(log.log_end_offset)
    assert log.log_end_offset >= guarantees.flushed, context
    data = read_all(log)
    headers = batch_headers(data)
    offsets = [header.base_offset for header in headers]
    assert offsets[: guarantees.flushed] == list(range(guarantees.flushed)), context
    assert offsets == sorted(set(offsets)) and (not offsets or offsets[-1] == log.log_end_offset - 1), context
    after_gap = {offset for before, offset in pairwise([-1, *offsets]) if offset != before + 1}
    assert after_gap <= {int(path.stem) for path in Path(log.path).glob("*.log")}, context
    assert data == b"".join(reference[offset] for offset in offsets), context
    assert log.log_end_offset <= guarantees.appended + 1, context
    sequences = [header.base_sequence for header in headers if header.producer_id == 7]
    states = {entry.producer_id: entry.last_sequence for entry in log.active_producers()}
    assert states == ({7: sequences[-1]} if sequences else {}), context
    expected_epochs: dict[int, int] = {}
    for before, header in zip([-1, *offsets], headers, strict=False):
        # The epoch checkpoint may retain the start offset of an epoch whose first batches were lost.
        start = dict(log.epoch_entries()).get(header.partition_leader_epoch, -1)
        first = start if before < start < header.base_offset else header.base_offset
        expected_epochs.setdefault(header.partition_leader_epoch, first)
    assert log.epoch_entries() == sorted(expected_epochs.items()), context
    for offset in offsets:
        assert offset_for_timestamp(log, NOW + offset, max_offset=log.log_end_offset).offset == offset, context
    end = log.log_end_offset
    append(log, timestamp=NOW + end, epoch=max(log.latest_epoch, 1))
    log.close()
    reopened = PartitionLog.open(fs, ManualClock(), SeededRng(2), log.path, TP, CONFIG, clean=True)
    assert reopened.log_end_offset == end + 1, context
    reopened.close_without_flush()


@pytest.mark.parametrize(("write_mode", "seeds"), [("cached", 3), ("direct", 2), ("deferred direct", 1)])
def test_log_recovers_from_crash_at_any_call(tmp_path, write_mode, seeds):
    is_direct, defer_writes = write_mode != "cached", write_mode == "deferred direct"
    config = replace(CONFIG, preallocate=is_direct)
    block_bytes = BLOCK_BYTES if is_direct else None
    baseline = tmp_path / "baseline"
    (baseline / "t-0").mkdir(parents=True)
    fs = CrashFS(str(baseline), direct_block_bytes=block_bytes)
    guarantees = Guarantees()
    run_scenario(fs, str(baseline), guarantees, config, defer_writes=defer_writes)
    stored = b"".join(path.read_bytes() for path in sorted((baseline / "t-0").glob("*.log")))
    # Strip the zero padding of direct writes, but keep the last record's final byte, which is also zero.
    reference = split_batches(stored.rstrip(b"\0") + b"\0" if is_direct else stored)
    calls = fs.calls
    assert calls > 100
    for crash_at in sampled(range(calls), one_in=5):
        root = tmp_path / f"run-{crash_at}"
        (root / "t-0").mkdir(parents=True)
        fs = CrashFS(str(root), crash_at=crash_at, direct_block_bytes=block_bytes)
        guarantees = Guarantees()
        with pytest.raises(SimulatedCrash):
            run_scenario(fs, str(root), guarantees, config, defer_writes=defer_writes)
        for seed in range(SEED, SEED + seeds):
            after = str(tmp_path / "after")
            fs.write_crash_image(after, seed)
            check_recovered_log(after, guarantees, reference, f"crash_at={crash_at} SEED={seed}")


def test_log_recovers_from_crash_during_recovery(tmp_path):
    root = tmp_path / "root"
    (root / "t-0").mkdir(parents=True)
    posix = PosixFileSystem()
    log = open_log(posix, str(root))
    log.assign_epoch(1)
    guarantees = Guarantees()
    append_batches(log, guarantees, 20)
    reference = split_batches(read_all(log))
    log.close_without_flush()
    with open(root / "t-0" / f"{18:020d}.log", "ab") as file:
        file.write(bytes(batch())[:50])
    guarantees.flushed = 20
    fs = CrashFS(str(root))
    saved = tmp_path / "saved"
    fs.write_crash_image(str(saved), 1)
    open_log(fs, str(root)).close_without_flush()
    for crash_at in range(fs.calls):
        attempt = tmp_path / f"run-{crash_at}"
        CrashFS(str(saved)).write_crash_image(str(attempt), 1)
        crashing = CrashFS(str(attempt), crash_at=crash_at)
        with pytest.raises(SimulatedCrash):
            open_log(crashing, str(attempt))
        for seed in range(SEEDS_PER_CALL):
            crashing.write_crash_image(str(tmp_path / "after"), seed)
            check_recovered_log(str(tmp_path / "after"), guarantees, reference, f"crash_at={crash_at} seed={seed}")


# --- deletion ---


class DeletionGuarantees(Guarantees):
    """Adds the log start offset acknowledged by DeleteRecords and the highest one visible to readers."""

    def __init__(self) -> None:
        super().__init__()
        self.acknowledged_start = 0
        self.start = 0


def save_log_start(fs, log: PartitionLog, root: str) -> None:
    """Write the log start offset checkpoint of a directory with a single log."""
    start = log.log_start_to_checkpoint
    write_offsets(fs, os.path.join(root, LOG_STARTS), {} if start is None else {TP: start})


def delete_records(fs, log: PartitionLog, root: str, guarantees: DeletionGuarantees, offset: int) -> None:
    guarantees.start = offset
    log.increment_log_start_offset(offset)
    save_log_start(fs, log, root)
    guarantees.acknowledged_start = offset


def apply_retention(fs, log: PartitionLog, root: str, guarantees: DeletionGuarantees, now_ms: int) -> None:
    """Apply retention, checkpointing wherever the periodic task could, then unlink the deleted files."""
    while True:
        if now_ms > NOW + CONFIG.retention_ms:
            guarantees.start = log.log_end_offset
        deletion = log.delete_old_segments(now_ms)
        guarantees.start = log.log_start_offset
        if deletion is None:
            break
        save_log_start(fs, log, root)
        deletion.rename()
        log.complete_deletion(deletion)
        save_log_start(fs, log, root)
    unlink_files(fs, log._state.deletions.pop_due(1 << 62))


def run_deletion_scenario(fs, root: str, guarantees: DeletionGuarantees) -> None:
    """Delete partial and whole segments, expire unflushed data, restart and continue."""
    log = open_log(fs, root)
    log.assign_epoch(1)
    append_batches(log, guarantees, 8)
    delete_records(fs, log, root, guarantees, 4)
    flush(fs, log, root, guarantees)
    delete_records(fs, log, root, guarantees, 7)
    apply_retention(fs, log, root, guarantees, NOW)
    log.assign_epoch(2)
    append_batches(log, guarantees, 6)
    delete_records(fs, log, root, guarantees, 13)
    apply_retention(fs, log, root, guarantees, NOW + 2000 + CONFIG.retention_ms)
    append_batches(log, guarantees, 7, epoch=2)
    flush(fs, log, root, guarantees)
    apply_retention(fs, log, root, guarantees, NOW + 2000 + CONFIG.retention_ms)
    log.close()
    guarantees.flushed = guarantees.appended
    save_log_start(fs, log, root)
    write_offsets(fs, os.path.join(root, CHECKPOINT), {TP: log.recovery_point})
    log = open_log(fs, root, clean=True)
    append_batches(log, guarantees, 3, epoch=2)
    delete_records(fs, log, root, guarantees, log.log_end_offset - 1)


def check_deletions(root: str, guarantees: DeletionGuarantees, reference: dict[int, bytes], context: str) -> None:
    fs = PosixFileSystem()
    log = open_log(fs, root)
    log.advance_high_watermark(log.log_end_offset)
    start, end = log.log_start_offset, log.log_end_offset
    assert guarantees.acknowledged_start <= start <= guarantees.start, context
    assert guarantees.flushed <= end <= guarantees.appended + 1, context
    data = read_all(log)
    offsets = [header.base_offset for header in batch_headers(data)]
    stored = dict(zip(offsets, split_batches(data), strict=True))
    assert all(stored[offset] == reference[offset] for offset in offsets), context
    retained = set(range(guarantees.start, guarantees.flushed))
    assert retained <= set(offsets), context
    below = [offset for offset in offsets if offset < min(guarantees.start, guarantees.flushed)]
    assert below == list(range(below[0], min(guarantees.start, guarantees.flushed)) if below else []), context
    assert not [name for name in os.listdir(log.path) if name.endswith(".deleted")], context
    entries = log.epoch_entries()
    assert all(offset >= start for _, offset in entries[:1]) and entries == sorted(entries), context
    append(log, timestamp=NOW + end, epoch=max(log.latest_epoch, 2))
    assert batch_headers(read_all(log, end))[-1].base_offset == end, context
    log.close()


def test_crash_during_deletion_preserves_log_start_offset_and_retained_records(tmp_path):
    baseline = tmp_path / "baseline"
    (baseline / "t-0").mkdir(parents=True)
    fs = CrashFS(str(baseline))
    run_deletion_scenario(fs, str(baseline), DeletionGuarantees())
    reference = reference_batches(tmp_path)
    calls = fs.calls
    assert calls > 100
    for crash_at in sampled(range(calls), one_in=5):
        root = tmp_path / "run"
        shutil.rmtree(root, ignore_errors=True)
        (root / "t-0").mkdir(parents=True)
        fs = CrashFS(str(root), crash_at=crash_at)
        guarantees = DeletionGuarantees()
        with pytest.raises(SimulatedCrash):
            run_deletion_scenario(fs, str(root), guarantees)
        for seed in range(SEED, SEED + 2):
            after = str(tmp_path / "after")
            fs.write_crash_image(after, seed)
            check_deletions(after, guarantees, reference, f"crash_at={crash_at} SEED={seed}")


def reference_batches(tmp_path: Path) -> dict[int, bytes]:
    """Return all batches of the deletion scenario by offset, from a log without deletions."""
    log = open_log(PosixFileSystem(), str(tmp_path / "reference"))
    guarantees = Guarantees()
    for epoch, count in ((1, 8), (2, 16)):
        log.assign_epoch(epoch)
        append_batches(log, guarantees, count)
    log.advance_high_watermark(log.log_end_offset)
    batches = dict(enumerate(split_batches(read_all(log))))
    log.close_without_flush()
    return batches
