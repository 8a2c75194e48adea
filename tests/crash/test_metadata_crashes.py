"""Crashes the metadata log at every mutating file system call during snapshots and retention.

After each crash the log must pass its integrity check and load from a snapshot and the records after it. It must
contain every committed topic and no topic that was never written, accept a new operation, and load again.
"""

import os
import shutil
from pathlib import Path

import pytest

from odradek.broker.metadata.builder import MetadataImageBuilder
from odradek.broker.metadata.features import bootstrap_records
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.metadata.loader import verify_and_check_has_records
from odradek.broker.metadata.log import MetadataLog, Voter, format_metadata_dir
from odradek.broker.metadata.snapshot import MetadataRetention, snapshot_deletion_reason
from odradek.config.views import LogConfig
from odradek.protocol.stored.cluster import TopicRecord
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.types import TopicPartition
from tests.support.harnesses.clocks import ManualClock
from tests.support.runner.sweeps import SEED, sampled
from tests.support.sim.crash_fs import CrashFS, SimulatedCrash
from tests.support.sim.rng import SeededRng

pytestmark = pytest.mark.usefixtures("no_fsync")

VOTER = Voter(1, b"directory of one")
TP = TopicPartition("__cluster_metadata", 0)
CONFIG = LogConfig(segment_bytes=700, segment_index_bytes=1200, retention_ms=-1, file_delete_delay_ms=0)
RETAIN_NOTHING = MetadataRetention(max_bytes=0, max_ms=-1)
SEEDS_PER_CALL = 2
ROUNDS, TOPICS_PER_ROUND = 4, 5


class MetadataSimulation:
    """An open metadata log, with the topics written and committed so far."""

    def __init__(self, fs, root: str) -> None:
        log = PartitionLog.open(fs, ManualClock(), SeededRng(1), os.path.join(root, str(TP)), TP, CONFIG)
        self.log = MetadataLog(fs, ManualClock(), log, VOTER, "cluster")
        self.written: set[str] = set()
        self.committed: set[str] = set()
        self.image, _ = self.log.load()
        self.log.begin_epoch()
        if not self.image.features:
            self.execute(*bootstrap_records())

    def execute(self, *records: object) -> None:
        """Append, flush and apply one operation."""
        self.written |= {record.name for record in records if isinstance(record, TopicRecord)}
        base_offset = self.log.append(records)
        plan, end_offset = self.log.plan_flush(), self.log.end_offset
        assert plan is not None
        plan.run()
        self.log.on_flush_completed(plan, end_offset)
        self.committed |= self.written
        builder = MetadataImageBuilder(self.image)
        for offset, record in enumerate(records, base_offset):
            builder.replay(record, offset)
        self.image, _ = builder.build(end_offset=end_offset, epoch=self.log.epoch, timestamp_ms=0)

    def create(self, number: int) -> None:
        self.execute(TopicRecord(name=f"topic-{number}", topic_id=number.to_bytes(16, "big")))

    def apply_retention(self) -> None:
        """Delete all snapshots and segments covered by the latest snapshot, as the controller does."""
        log, snapshots = self.log, self.log.list_snapshot_files()
        while snapshot_deletion_reason(snapshots, RETAIN_NOTHING, log_size_bytes=log.size_bytes, now_ms=0):
            log.delete_snapshot(snapshots.pop(0).id)
            log.advance_log_start(snapshots[0].id)
            while (deletion := log.delete_old_segments()) is not None:
                deletion.rename()
                log.on_segments_renamed(deletion)
        unlink = log.take_due_deletions()
        if unlink is not None:
            unlink()


def run_scenario(fs, root: str, simulations: list[MetadataSimulation]) -> None:
    simulation = MetadataSimulation(fs, root)
    simulations.append(simulation)
    for round_ in range(ROUNDS):
        for number in range(TOPICS_PER_ROUND):
            simulation.create(round_ * TOPICS_PER_ROUND + number)
        simulation.log.create_snapshot(simulation.image)
        simulation.log.on_snapshot_created(simulation.image)
        if round_ % 2:
            simulation.apply_retention()
    simulation.log.close()


def check(root: str, simulations: list[MetadataSimulation], context: str) -> None:
    fs = PosixFileSystem()
    verify_and_check_has_records(fs, os.path.join(root, str(TP)))
    committed = simulations[0].committed if simulations else set()
    written = simulations[0].written if simulations else set()
    reopened = MetadataSimulation(fs, root)
    assert committed <= set(reopened.image.topics_by_name), context
    assert set(reopened.image.topics_by_name) <= written, context
    reopened.create(999)
    reopened.log.close()
    loaded: MetadataImage = MetadataSimulation(fs, root).image
    assert set(loaded.topics_by_name) == set(reopened.image.topics_by_name), context


def test_metadata_log_loads_after_crash_at_any_call(tmp_path: Path) -> None:
    formatted = tmp_path / "formatted"
    posix = PosixFileSystem()
    formatted.mkdir()
    format_metadata_dir(posix, ManualClock(), str(formatted), str(formatted / str(TP)), VOTER)
    baseline = tmp_path / "baseline"
    shutil.copytree(formatted, baseline)
    fs = CrashFS(str(baseline))
    run_scenario(fs, str(baseline), [])
    remaining = {path.name for path in (baseline / str(TP)).iterdir()}
    assert sum(name.endswith(".checkpoint") for name in remaining) == 1
    assert 0 < sum(name.endswith(".log") for name in remaining) < 4
    assert not any(name.endswith(".deleted") for name in remaining)
    assert fs.calls > 100
    for crash_at in sampled(range(fs.calls), one_in=3):
        root = tmp_path / f"run-{crash_at}"
        shutil.copytree(formatted, root)
        crashing = CrashFS(str(root), crash_at=crash_at)
        simulations: list[MetadataSimulation] = []
        with pytest.raises(SimulatedCrash):
            run_scenario(crashing, str(root), simulations)
        for seed in range(SEED, SEED + SEEDS_PER_CALL):
            after = str(tmp_path / "after")
            crashing.write_crash_image(after, seed)
            check(after, simulations, f"crash_at={crash_at} SEED={seed}")
        shutil.rmtree(root)
