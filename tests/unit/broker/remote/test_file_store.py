"""Durability, cleanup and mount checks of a file:// store."""

import asyncio
import errno
import os
import shutil
import threading
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from odradek import _platform
from odradek.broker.remote import file_backend
from odradek.broker.remote.stats import RemoteStats
from odradek.broker.remote.store import ObjectStore
from odradek.storage.errors import RemoteObjectMissing, RemoteStorageError
from odradek.storage.remote.layout import CLUSTER_KEY


@pytest.fixture
def root(tmp_path: Path) -> Path:
    return tmp_path / "store"


@pytest.fixture
def stats() -> RemoteStats:
    return RemoteStats()


@pytest.fixture
async def store(root: Path, stats: RemoteStats) -> AsyncIterator[ObjectStore]:
    store = ObjectStore(root.as_uri(), stats)
    await store.claim("cluster")
    yield store
    await store.close()


def list_tree(root: Path) -> set[str]:
    return {str(path.relative_to(root)) for path in root.rglob("*")} - {CLUSTER_KEY}


def find_inodes(root: Path, *names: str) -> list[int]:
    return [(root / name).stat().st_ino for name in names]


async def test_other_users_cannot_read_objects(root: Path, store: ObjectStore):
    await store.put("t/0/a", b"x")
    assert not [name for name in (".", *list_tree(root)) if (root / name).stat().st_mode & 0o007]


async def test_changes_are_synced_with_their_directories(root: Path, monkeypatch: pytest.MonkeyPatch):
    synced: dict[int, set[str]] = {}
    monkeypatch.setattr(_platform, "fsync", lambda fd: synced.update({os.fstat(fd).st_ino: list_tree(root)}))
    store = ObjectStore(root.as_uri())
    await store.claim("cluster")
    assert synced.keys() == set(find_inodes(root, CLUSTER_KEY, ".", ".."))

    await store.put("t/0/a", b"x")
    [file, *directories] = find_inodes(root, "t/0/a", "t/0", "t", ".")
    assert "t/0/a" not in synced[file]
    assert all("t/0/a" in synced[directory] for directory in directories)

    await store.put("t/0/b", b"x")
    await store.delete(["t/0/a"])
    assert synced[directories[0]] == {"t", "t/0", "t/0/b"}
    await store.delete(["t/0/b"])
    assert synced[directories[-1]] == set()


async def test_failed_sync_leaves_no_file(store: ObjectStore, root: Path, monkeypatch: pytest.MonkeyPatch):
    def fail(fd: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(_platform, "fsync", fail)
    with pytest.raises(RemoteStorageError, match="No space"):
        await store.put("t/a", b"x")
    assert not list_tree(root)


async def test_staging_file_is_hidden_and_removed_by_cancellation_or_the_next_claim(store: ObjectStore, root: Path):
    written = asyncio.Event()

    async def endless_object() -> AsyncIterator[bytes]:
        yield b"x"
        written.set()
        await asyncio.Event().wait()

    upload = asyncio.create_task(store.put("t/a", endless_object()))
    await written.wait()
    [staging_name] = list_tree(root)
    assert [info.key async for info in store.list()] == [CLUSTER_KEY]
    upload.cancel()
    await asyncio.wait([upload])
    assert not list_tree(root)

    (root / staging_name).write_bytes(b"left by a crash")
    await ObjectStore(root.as_uri()).claim("cluster")
    assert not list_tree(root)


async def test_repeated_deletion_removes_the_directories_that_a_crash_left(store: ObjectStore, root: Path):
    (root / "t/0").mkdir(parents=True)
    await store.delete(["t/0/a"])
    assert not list_tree(root)


@pytest.mark.parametrize("has_mount_point", [True, False])
async def test_unmounted_root_is_an_outage(store: ObjectStore, root: Path, stats: RemoteStats, has_mount_point: bool):
    async def list_keys() -> list[str]:
        return [info.key async for info in store.list("t")]

    await store.put("t/a", b"x")
    unmounted = shutil.move(root, root.with_name("unmounted"))
    if has_mount_point:
        os.mkdir(root)
    for request in (store.get("t/a"), store.put("t/b", b"x"), store.delete(["t/a"]), list_keys()):
        with pytest.raises(RemoteStorageError, match="mounted") as raised:
            await request
        assert not isinstance(raised.value, RemoteObjectMissing)
        assert stats.store_error == str(raised.value)
    assert not list_tree(root)
    os.replace(unmounted, root)
    assert await list_keys() == ["t/a"]
    assert stats.store_error is None


async def test_hung_file_system_is_an_error(store: ObjectStore, monkeypatch: pytest.MonkeyPatch):
    resume = threading.Event()
    monkeypatch.setattr(_platform, "fsync", lambda fd: resume.wait())
    monkeypatch.setattr(file_backend, "TIMEOUT_S", 0.05)
    try:
        with pytest.raises(RemoteStorageError, match="not responding"):
            await store.delete(["a"])
    finally:
        resume.set()


async def test_key_cannot_leave_the_root(store: ObjectStore, root: Path):
    outside = root.with_name("outside")
    outside.write_bytes(b"x")
    for key in ("../outside", str(outside)):
        with pytest.raises(RemoteStorageError):
            await store.get(key)
        with pytest.raises(RemoteStorageError):
            await store.delete([key])
    assert outside.exists()
