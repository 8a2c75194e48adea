"""On a hung disk, the calls of other brokers return, and do not occupy all I/O threads."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from threading import Event
from typing import Any
from unittest.mock import Mock

import pytest

from odradek.broker.monitoring.components import MAX_CONSOLE_READERS
from odradek.broker.runtime.executors import Executors, Pool
from odradek.broker.web.console.peer_calls import encode_call
from odradek.broker.web.console.peers import serve_read
from odradek.broker.web.console.readers import disk, groups
from odradek.protocol.records.builder import build_batch
from odradek.storage.env.disk import Disk
from odradek.storage.errors import CorruptRecord
from tests.support.harnesses.clocks import NOW_MS
from tests.support.harnesses.console import StatusHarness


@pytest.mark.parametrize(
    ("name", "args"),
    [
        ("read_next_records", (["t"], [0], [1], [None])),
        ("read_record_timestamps", (["t"], [0], [1])),
        ("read_retention", ("t", 0, None, 1)),
    ],
)
async def test_calls_return_and_leave_an_io_thread_free(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, args: tuple[object, ...]
) -> None:
    harness, disk_responds, reads, run = StatusHarness(tmp_path), Event(), [], Executors.run
    partition = harness.host.create("t")
    for _ in range(3):
        partition.append(build_batch([(None, b"x")], timestamp=NOW_MS))
    partition.log.log_segments(0)[-1].rolling_timestamp = -1  # unknown, as after a restart

    async def run_on_hung_disk(executors: Executors, pool: Pool, call: Callable[[], Any], **disks: Disk) -> Any:
        if disks:
            reads.append(call)
            await run(executors, pool, disk_responds.wait, **disks)
        return await run(executors, pool, call, **disks)

    monkeypatch.setattr(Executors, "run", run_on_hung_disk)
    monkeypatch.setattr(groups, "LOOKUP_TIMEOUT_S", 0.01)
    monkeypatch.setattr(disk, "TIMEOUT_S", 0.05)
    call = encode_call(name, *args)
    calls = [serve_read(harness.context, call, f"User:{i}", "127.0.0.1") for i in range(2 * MAX_CONSOLE_READERS)]
    try:
        await asyncio.wait_for(asyncio.shield(asyncio.gather(*calls)), 30)
        monkeypatch.undo()
        assert await disk.read_from_disk(harness.context, lambda: "read", Disk("another directory")) == "read"
    finally:
        disk_responds.set()
        await harness.context.console_tasks.join()
    assert 0 < len(reads) < Pool.READ.max_threads // 2
    assert not any(slots.locked() for slots in harness.context.console_disk_readers.values())
    assert not partition.log.is_closed


async def test_storage_error_reaches_the_caller_and_is_not_logged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(disk, "TIMEOUT_S", 120)
    with pytest.raises(CorruptRecord):
        await disk.read_from_disk(
            StatusHarness(tmp_path).context, Mock(side_effect=CorruptRecord("bad CRC")), Disk("logs")
        )
    assert "bad CRC" not in caplog.text
