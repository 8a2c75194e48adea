"""A flush covers producer snapshots, because startup does not replace a torn one that precedes an intact one."""

from __future__ import annotations

from pathlib import Path

import pytest

from odradek.config.views import LogConfig
from odradek.storage.log.partition_log import PartitionLog
from tests.support.sim.crash_fs import CrashFS
from tests.support.sim.logs import TP, append


def read_snapshots(root: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in root.glob("t-0/*.snapshot")}


@pytest.mark.parametrize("is_recovered", [False, True])
def test_flush_covers_producer_snapshots(clock, rng, tmp_path, is_recovered):
    disk, image = tmp_path / "disk", tmp_path / "image"
    disk.mkdir()
    crash_fs = CrashFS(str(disk))
    log = PartitionLog.open(crash_fs, clock, rng, str(disk / "t-0"), TP, LogConfig())
    for sequence in range(3):
        log.roll()
        append(log, producer_id=1, producer_epoch=0, base_sequence=sequence)
    if is_recovered:
        log.close_without_flush()
        log = PartitionLog.open(crash_fs, clock, rng, log.path, TP, LogConfig(), clean=False)
    log.close()
    crash_fs.write_crash_image(str(image), None)
    assert read_snapshots(image) == read_snapshots(disk) != {}
