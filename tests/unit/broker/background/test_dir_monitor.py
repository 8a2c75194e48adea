"""Tests for detecting removed, replaced, emptied and unreadable log directories."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import pytest

from odradek.broker.background.dir_monitor import LogDirMonitor
from odradek.broker.runtime.executors import Executors
from odradek.config.constants import MIN_DISK_BUDGET_BYTES
from odradek.storage.dirs.log_dir import LogDir
from odradek.storage.env.disk import DiskBudget
from odradek.storage.env.fs import DiskSpace
from odradek.storage.env.posix import PosixFileSystem
from tests.support.harnesses.partition_host import NODE_ID, PartitionHost
from tests.support.sim.rng import SeededRng


class MonitorHarness:
    def __init__(self, tmp_path: Path) -> None:
        self.first, self.second = tmp_path / "a", tmp_path / "b"
        self.host = PartitionHost(self.first, self.second)
        self.host.create("t", partitions=4)
        self.monitor = LogDirMonitor(self.host.logs, self.host.manager, Executors())

    async def check_all(self) -> None:
        for log_dir in self.host.logs.dirs:
            await self.monitor.check(log_dir)


@pytest.fixture
def harness(tmp_path: Path) -> MonitorHarness:
    return MonitorHarness(tmp_path)


@pytest.mark.parametrize("usable_bytes", [1 << 20, 1 << 30, 1 << 40])
async def test_a_journal_takes_a_small_part_of_the_free_space(harness, monkeypatch, usable_bytes: int) -> None:
    monkeypatch.setattr(PosixFileSystem, "space", lambda fs, path: DiskSpace(usable_bytes, usable_bytes))
    await harness.check_all()
    assert 0 < 2 * harness.host.logs.dirs[0].disk.journal_file_bytes <= min(usable_bytes // 32, 256 << 20)


async def test_emergency_space_fits_a_budget_before_its_first_check(harness: MonitorHarness) -> None:
    disk = harness.host.logs.dirs[0].disk
    disk.budget = DiskBudget(lambda: None)
    await harness.check_all()
    assert 0 < disk.emergency_bytes <= MIN_DISK_BUDGET_BYTES // 100


async def test_healthy_directories_stay_online_and_report_disk_space(harness: MonitorHarness) -> None:
    await harness.check_all()
    assert harness.host.failed_dirs == []
    assert [log_dir.path for log_dir in harness.monitor.disk_space] == [str(harness.first), str(harness.second)]
    assert all(0 < space.usable_bytes <= space.total_bytes for space in harness.monitor.disk_space.values())
    assert all(0 < each.disk.spare_bytes < space.usable_bytes for each, space in harness.monitor.disk_space.items())


def remove(path: Path) -> None:
    shutil.rmtree(path)


def replace_with_empty_dir(path: Path) -> None:
    shutil.rmtree(path)
    path.mkdir()


def replace_with_copy(path: Path) -> None:
    shutil.copytree(path, path.with_suffix(".copy"))
    shutil.rmtree(path)
    path.with_suffix(".copy").rename(path)


def replace_with_file(path: Path) -> None:
    shutil.rmtree(path)
    path.write_bytes(b"")


def move_away(path: Path) -> None:
    path.rename(path.with_suffix(".away"))


def empty(path: Path) -> None:
    for entry in path.iterdir():
        shutil.rmtree(entry) if entry.is_dir() else entry.unlink()


@pytest.mark.parametrize(
    "damage", [remove, replace_with_empty_dir, replace_with_copy, replace_with_file, move_away, empty]
)
async def test_removed_or_replaced_directory_goes_offline(harness: MonitorHarness, damage: Any) -> None:
    damage(harness.second)
    await harness.check_all()
    await harness.check_all()
    assert harness.host.failed_dirs == [str(harness.second)], "the failure must be reported only once"
    assert (len(harness.host.manager), harness.host.manager.offline_count) == (2, 2)
    assert [log_dir.path for log_dir in harness.monitor.disk_space] == [str(harness.first)]


async def test_statvfs_error_takes_directory_offline(harness: MonitorHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    def space(fs: PosixFileSystem, path: str) -> DiskSpace:
        raise OSError(5, "Input/output error")

    monkeypatch.setattr(PosixFileSystem, "space", space)
    await harness.monitor.check(harness.host.logs.dirs[0])
    assert harness.host.failed_dirs == [str(harness.first)]


async def test_separate_metadata_directory_is_monitored(harness: MonitorHarness, tmp_path: Path) -> None:
    metadata_dir = LogDir(PosixFileSystem(), str(tmp_path / "metadata"))
    metadata_dir.open()
    metadata_dir.init_meta_properties("cluster", NODE_ID, SeededRng(1))
    await harness.monitor.check(metadata_dir)
    shutil.rmtree(metadata_dir.path)
    await harness.monitor.check(metadata_dir)
    await harness.monitor.check(metadata_dir)
    assert harness.host.failed_dirs == [metadata_dir.path], "the failure must be reported only once"
    assert harness.host.manager.offline_count == 0
    assert not metadata_dir.is_online
    metadata_dir.release()
