"""Deleting the files of the remote tier's cache."""

from __future__ import annotations

import asyncio
from pathlib import Path
from types import SimpleNamespace

from odradek.broker.remote.cache import CacheDisks
from odradek.storage.env.posix import PosixFileSystem


def test_a_cache_directory_that_was_never_created_is_not_an_io_failure(tmp_path: Path) -> None:
    """The executor logs every failure of a call whose caller has been cancelled, as it is if the disk stalls."""
    results = []

    async def run(pool, call, disk):
        results.append(call())

    log_dir = SimpleNamespace(path=str(tmp_path), disk=SimpleNamespace(queue=None))
    disks = CacheDisks(
        fs=PosixFileSystem(), online_dirs=lambda: [log_dir], spare_bytes=lambda _: 0, executors=SimpleNamespace(run=run)
    )
    asyncio.run(disks.delete_all())
    assert results == [None]
