"""Tests of queued file operations and of writes that find the disk full."""

from __future__ import annotations

import asyncio
import errno
import os
import random
import threading
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from odradek.broker.runtime.resource_limit import ResourceLimit
from odradek.storage.env import io_queue, posix
from odradek.storage.env.disk import MIN_CALL_TIMEOUT_S, Disk
from odradek.storage.env.disk_fs import DiskFileSystem
from odradek.storage.errors import DiskBusy, DiskFull, StorageFailure
from odradek.storage.segment.txn_index import AbortedTxn, TransactionIndex, encode_aborted_txns


class Harness:
    def __init__(self, path: Path) -> None:
        disk = Disk(str(path), is_isolated=True)
        self.fs = DiskFileSystem(posix.PosixFileSystem(), [disk], ResourceLimit())
        self.queue = disk.queue
        self.failures: asyncio.Queue[StorageFailure] = asyncio.Queue()
        self.gate = threading.Event()
        self.queue.start(asyncio.get_running_loop(), self.failures.put_nowait)

    def hang(self) -> None:
        self.queue.run(self.gate.wait, "")

    def written(self) -> asyncio.Future[int]:
        future = asyncio.get_running_loop().create_future()
        self.queue.notify(future.set_result)
        return future


@pytest.fixture
async def harness(tmp_path: Path) -> AsyncIterator[Harness]:
    harness = Harness(tmp_path)
    yield harness
    harness.gate.set()
    harness.queue.stop()


def write_to_full_disk(*args: Any, **kwargs: Any) -> int:
    raise OSError(errno.ENOSPC, "full")


async def test_changes_to_hung_disk_are_readable_and_applied_in_order(harness: Harness, tmp_path: Path) -> None:
    rng, expected = random.Random(1), b""
    harness.hang()
    file = harness.fs.open(f"{tmp_path}/a", create=True)
    for _ in range(50):
        data = rng.randbytes(rng.randrange(1, 40_000))
        file.write_at(data, len(expected))
        expected += data
        start, end = sorted(rng.sample(range(len(expected)), 2))
        assert file.read_at(end - start, start) == expected[start:end]
    file.close()
    harness.fs.rename(f"{tmp_path}/a", f"{tmp_path}/b")
    with pytest.raises(DiskBusy):
        harness.fs.exists(f"{tmp_path}/b")
    content = asyncio.get_running_loop().run_in_executor(None, harness.fs.read_file, f"{tmp_path}/b")
    harness.gate.set()
    assert await content == expected


async def test_nothing_is_written_or_acknowledged_after_a_failure(harness: Harness, tmp_path: Path) -> None:
    harness.hang()
    harness.fs.rename(f"{tmp_path}/missing", f"{tmp_path}/a")
    harness.fs.write_file(f"{tmp_path}/b", b"data")
    written = harness.written()
    harness.gate.set()
    assert not (await harness.failures.get()).is_transient
    assert await asyncio.to_thread(harness.fs.list_dir, str(tmp_path)) == []
    assert not written.done()


async def test_postponed_write_prevents_sync_until_its_file_is_deleted(
    harness: Harness, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(posix, "pwrite", write_to_full_disk)
    file = harness.fs.open(f"{tmp_path}/a", create=True)
    file.write_at(b"data", 0)
    written = harness.written()
    with pytest.raises(DiskFull):
        await asyncio.to_thread(file.sync)
    assert not written.done()
    file.close()
    harness.fs.unlink(f"{tmp_path}/a")
    await written


async def test_queued_snapshot_does_not_wait_for_space(
    harness: Harness, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(posix.PosixFileSystem, "write_file", write_to_full_disk)
    harness.hang()
    harness.fs.write_file(f"{tmp_path}/0.snapshot", b"data", sync=False)
    harness.gate.set()
    await harness.written()


def test_aborted_transaction_is_reported_while_disk_is_full(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    fs = DiskFileSystem(posix.PosixFileSystem(), [Disk(str(tmp_path))], ResourceLimit())
    index = TransactionIndex(fs, f"{tmp_path}/index", 0)
    transactions = [AbortedTxn(1, 0, 1, 2), AbortedTxn(1, 2, 3, 4)]
    index.append(transactions[0])
    with monkeypatch.context() as patch:
        patch.setattr(posix, "pwrite", write_to_full_disk)
        index.append(transactions[1])
        assert index.entries() == transactions
        with pytest.raises(DiskFull):
            index.prepare_flush()
    index.prepare_flush()
    assert (tmp_path / "index").read_bytes() == encode_aborted_txns(transactions)


async def test_sync_does_not_overtake_postponed_write_after_a_rename(
    harness: Harness, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(posix, "pwrite", write_to_full_disk)
    file = harness.fs.open(f"{tmp_path}/future", create=True)
    harness.fs.rename(f"{tmp_path}/future", f"{tmp_path}/current")
    file.write_at(b"data", 0)
    with pytest.raises(DiskFull):
        await asyncio.to_thread(harness.fs.open(f"{tmp_path}/current").sync)


async def test_queued_swap_renames_wait_for_space_in_order(
    harness: Harness, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rename = posix.PosixFileSystem.rename

    def rename_unless_full(fs: posix.PosixFileSystem, source: str, target: str) -> None:
        is_full = target.endswith("log") and (tmp_path / "filler").exists()
        (write_to_full_disk if is_full else rename)(fs, source, target)

    monkeypatch.setattr(posix.PosixFileSystem, "rename", rename_unless_full)
    (tmp_path / "filler").touch()
    harness.hang()
    for name in ("log", "index"):
        (tmp_path / f"{name}.swap").touch()
        harness.fs.rename(f"{tmp_path}/{name}.swap", f"{tmp_path}/{name}")
    harness.gate.set()
    with pytest.raises(DiskFull):
        await asyncio.to_thread(harness.fs.sync_dir, str(tmp_path))
    with pytest.raises(DiskFull):
        await asyncio.to_thread(harness.fs.open, f"{tmp_path}/index", create=True)
    assert (tmp_path / "index.swap").exists()
    await asyncio.to_thread(harness.fs.unlink, f"{tmp_path}/filler")
    await harness.written()
    assert sorted(os.listdir(tmp_path)) == ["index", "log"]


def test_long_call_is_neither_abandoned_nor_a_stall(tmp_path: Path) -> None:
    disk = Disk(str(tmp_path), is_isolated=True)

    def recover() -> float:
        threading.Event().wait(MIN_CALL_TIMEOUT_S + 0.1)
        return disk.tracker.blocked_seconds

    assert disk.run_unless_stalled(recover, lambda result: None, is_long=True) == 0


async def test_only_uncontended_writes_are_expedited(
    harness: Harness, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = await asyncio.to_thread(harness.fs.open, f"{tmp_path}/a", create=True)
    monkeypatch.setattr(io_queue, "MIN_WRITE_WAIT_S", 60.0)
    monkeypatch.setattr(io_queue, "MAX_WRITE_WAIT_S", 60.0)
    size = 0
    for expected in ([True], [True, False, False], [False, False], [False], [True]):
        for is_expedited in expected:
            file.write_at(b"x", size)
            size += 1
            written = harness.written()
            harness.queue.expedite()
            assert written.done() == is_expedited == ((tmp_path / "a").stat().st_size == size)
        await asyncio.sleep(0)
        assert written.done()


@pytest.mark.parametrize("fault", ["hung", "full"])
async def test_expedited_write_is_not_reported_until_it_succeeds(
    harness: Harness, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    def pwrite(fd: int, data: bytes, position: int) -> int:
        is_writable = harness.gate.wait(None if fault == "hung" else 0)
        return (os.pwrite if is_writable else write_to_full_disk)(fd, data, position)

    file = await asyncio.to_thread(harness.fs.open, f"{tmp_path}/a", create=True)
    monkeypatch.setattr(posix, "pwrite", pwrite)
    file.write_at(b"data", 0)
    written = harness.written()
    harness.queue.expedite()
    await asyncio.sleep(0)
    assert not written.done()
    harness.gate.set()
    await written
    assert (tmp_path / "a").read_bytes() == b"data"
