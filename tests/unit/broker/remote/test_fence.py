"""Claims of a prefix by several data directories."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from odradek.broker.remote.fence import StoreFence, adopt_claim, read_claims
from odradek.broker.remote.stats import RemoteStats
from odradek.broker.remote.store import ObjectStore
from odradek.storage.env.clock import SystemRng
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.errors import RemoteStorageError
from tests.support.runner.waiting import wait_until


@pytest.fixture
async def store(tmp_path: Path) -> ObjectStore:
    store = ObjectStore((tmp_path / "store").as_uri())
    await store.claim("cluster")
    return store


def open_fence(store: ObjectStore, directory: Path) -> StoreFence:
    directory.mkdir(exist_ok=True)
    options = {"fs": PosixFileSystem(), "run_io": asyncio.to_thread, "rng": SystemRng(), "task_interval_ms": 1}
    return StoreFence(store=store, stats=RemoteStats(), directory=str(directory), **options)


async def test_only_one_of_several_simultaneous_copies_becomes_the_owner(store: ObjectStore, tmp_path: Path) -> None:
    fence = open_fence(store, tmp_path / "original")
    await fence.check()
    await fence.close()
    copies = [open_fence(store, shutil.copytree(tmp_path / "original", tmp_path / str(n))) for n in range(4)]
    outcomes = await asyncio.gather(*(copy.check() for copy in copies), return_exceptions=True)
    assert outcomes.count(None) == 1


@pytest.mark.parametrize("arrival", ["never", "before the restart", "during the next claim"])
async def test_an_interrupted_claim_does_not_fence_its_directory(
    store: ObjectStore, tmp_path: Path, monkeypatch, arrival: str
) -> None:
    create, requests = store.create, list[Callable]()

    async def time_out(key: str, data: bytes) -> None:
        requests.append(lambda: create(key, data))
        raise RemoteStorageError("timed out")

    async def create_second(key: str, data: bytes) -> None:
        await requests[0]()
        await create(key, data)

    await open_fence(store, tmp_path / "data").check()
    with monkeypatch.context() as patches, pytest.raises(RemoteStorageError):
        patches.setattr(store, "create", time_out)
        await open_fence(store, tmp_path / "data").check()
    fence = open_fence(store, tmp_path / "data")
    if arrival == "before the restart":
        await requests[0]()
    elif arrival == "during the next claim":
        with monkeypatch.context() as patches, pytest.raises(RemoteStorageError):
            patches.setattr(store, "create", create_second)
            await fence.check()
    await fence.check()
    assert len((await read_claims(store)).keys) == 1


async def test_a_copy_is_outdated_after_the_next_change(store: ObjectStore, tmp_path: Path) -> None:
    fence = open_fence(store, tmp_path / "original")
    await fence.check()
    shutil.copytree(tmp_path / "original", tmp_path / "copy")
    fence.start()
    await wait_until((tmp_path / "store" / "claims" / f"{2:020}").exists)
    await fence.close()
    with pytest.raises(RemoteStorageError, match="take-over"):
        await open_fence(store, tmp_path / "copy").check()


async def test_a_running_owner_responds_to_a_challenge(store: ObjectStore, tmp_path: Path, monkeypatch) -> None:
    owner, put = open_fence(store, tmp_path / "original"), store.put

    async def put_and_let_owner_check(key: str, data: bytes) -> None:
        await put(key, data)
        await owner.check()

    await owner.check()
    monkeypatch.setattr(store, "put", put_and_let_owner_check)
    with pytest.raises(RemoteStorageError, match="take-over"):
        await open_fence(store, shutil.copytree(tmp_path / "original", tmp_path / "copy")).check()
    await owner.check()


async def test_a_damaged_claim_can_be_taken_over(store: ObjectStore, tmp_path: Path) -> None:
    await open_fence(store, tmp_path / "data").check()
    await store.put((await read_claims(store)).keys[0], b"{")
    with pytest.raises(RemoteStorageError, match="take-over"):
        await open_fence(store, tmp_path / "data").check()
    await adopt_claim(PosixFileSystem(), str(tmp_path / "data"), store)
    await open_fence(store, tmp_path / "data").check()
