"""A cluster's cache has only the files that it needs, and only a directory that is marked as one is discarded."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from odradek.config.views import LogConfig
from odradek.storage.dirs.cluster_cache import CacheLogManager, reset_cache_dir
from odradek.storage.dirs.creation import NewLog
from odradek.storage.dirs.errors import InconsistentDirs
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.log.partition_log import PartitionLog
from tests.support.sim.logs import TP, append, batch_headers, read_all

SEGMENT = f"{0:020}.log"


def create_files(root: Path, *names: str) -> None:
    for name in names:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text("data")


def list_files(root: Path) -> set[str]:
    return {str(path.relative_to(root)) for path in root.rglob("*") if path.is_file()}


def test_cache_loses_its_logs_and_keeps_other_files(tmp_path: Path) -> None:
    create_files(tmp_path, ".lock", "lost+found/1")
    reset_cache_dir(PosixFileSystem(), str(tmp_path))
    create_files(tmp_path, "meta.properties", "notes.txt", "backup-2024/notes.txt")
    kept = list_files(tmp_path)
    create_files(tmp_path, f"a-0/{SEGMENT}", f"a-1.{'0' * 32}-delete/{SEGMENT}", "recovery-point-offset-checkpoint")
    reset_cache_dir(PosixFileSystem(), str(tmp_path))
    assert list_files(tmp_path) == kept
    assert not (tmp_path / "a-0").exists()


@pytest.mark.parametrize(
    "names",
    [[f"a-0/{SEGMENT}"], ["notes.txt"], [".cluster-cache", f"__cluster_metadata-0/{SEGMENT}", f"a-0/{SEGMENT}"]],
)
def test_other_directories_are_rejected_unchanged(tmp_path: Path, names: list[str]) -> None:
    create_files(tmp_path, *names)
    with pytest.raises(InconsistentDirs):
        reset_cache_dir(PosixFileSystem(), str(tmp_path))
    assert list_files(tmp_path) == set(names)


@pytest.fixture
def create_log(fs, clock, rng, tmp_path: Path) -> Iterator[Callable[[int], PartitionLog]]:
    logs = CacheLogManager(fs, clock, rng, [str(tmp_path)])
    logs.open_dirs(1, is_cache=True)
    logs.load_all(lambda tp: LogConfig())

    def create(start_offset: int) -> PartitionLog:
        new_log = NewLog(TP, b"t" * 16, LogConfig(is_cache=True, index_interval_bytes=1), start_offset=start_offset)
        assert not logs.finish_creation(logs.plan_creation([new_log]).run())
        return logs.logs[TP]

    yield create
    logs.close()


@pytest.mark.parametrize("leftover", [[], [f"{TP}/{9:020}.log"]], ids=["new", "left-by-a-failed-creation"])
def test_a_log_gets_its_indexes_only_with_its_records(create_log, tmp_path: Path, leftover: list[str]) -> None:
    create_files(tmp_path, *leftover)
    log, name = create_log(5), f"{5:020}"
    assert list_files(Path(log.path)) == {f"{name}.log"}
    for _ in range(3):
        append(log)
    assert [header.base_offset for header in batch_headers(read_all(log, 7))] == [7]
    search = log.plan_timestamp_search(0, max_offset=log.log_end_offset)
    assert search is not None and search.run()[1] == 5
    append(log)
    log.truncate_to(8)
    log.roll()
    log.durability.flush()
    sizes = {path.name: path.stat().st_size for path in Path(log.path).iterdir()}
    assert sizes[f"{name}.index"] == 16 and sizes[f"{name}.timeindex"] == 12
    assert not sizes.keys() & {"leader-epoch-checkpoint", "partition.metadata"}
    assert [header.base_offset for header in batch_headers(read_all(log, 6))] == [6, 7]
