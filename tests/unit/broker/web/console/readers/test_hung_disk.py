"""On a hung disk, the calls of other brokers return, and do not occupy all I/O threads."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from threading import Event
from typing import Any
from unittest.mock import Mock

import pytest

from odradek.broker.monitoring.components import HTTP_EXECUTOR, MAX_CONSOLE_READERS
from odradek.broker.runtime.executors import IO_THREADS_PER_DIR, Executors
from odradek.broker.web.console.peer_calls import encode_call
from odradek.broker.web.console.peers import serve_read
from odradek.broker.web.console.readers import disk, groups
from odradek.protocol.records.builder import build_batch
from odradek.storage.errors import CorruptRecord
from tests.support.harnesses.clocks import NOW_MS
from tests.support.harnesses.console import StatusHarness


@pytest.mark.parametrize(
    ("name", "args"),
    [
        ("read_next_records", (["t"], [0], [1])),
        ("read_record_timestamps", (["t"], [0], [1])),
        ("read_retention", ("t", 0, None, 1)),
    ],
)
async def test_calls_return_and_leave_an_io_thread_free(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, args: tuple[object, ...]
) -> None:
    harness, disk_responds, reads, run_io = StatusHarness(tmp_path), Event(), [], Executors.run_io
    partition = harness.host.create("t")
    for _ in range(3):
        partition.append(build_batch([(None, b"x")], timestamp=NOW_MS))
    partition.log.log_segments(0)[-1].rolling_timestamp = -1  # unknown, as after a restart

    async def run_on_hung_disk(executors: Executors, pool: str, call: Callable[[], Any]) -> Any:
        if pool != HTTP_EXECUTOR:
            reads.append(call)
            await run_io(executors, pool, disk_responds.wait)
        return await run_io(executors, pool, call)

    monkeypatch.setattr(Executors, "run_io", run_on_hung_disk)
    monkeypatch.setattr(groups, "LOOKUP_TIMEOUT_S", 0.01)
    monkeypatch.setattr(disk, "TIMEOUT_S", 0.05)
    call = encode_call(name, *args)
    calls = [serve_read(harness.context, call, f"User:{i}", "127.0.0.1") for i in range(2 * MAX_CONSOLE_READERS)]
    try:
        await asyncio.wait_for(asyncio.shield(asyncio.gather(*calls)), 30)
        monkeypatch.undo()
        assert await disk.read_from_disk(harness.context, "another directory", lambda: "read") == "read"
    finally:
        disk_responds.set()
        await harness.context.console_tasks.join()
    assert 0 < len(reads) < IO_THREADS_PER_DIR
    assert not any(slots.locked() for slots in harness.context.console_disk_readers.values())
    assert not partition.log.is_closed


async def test_storage_error_reaches_the_caller_and_is_not_logged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(disk, "TIMEOUT_S", 120)
    with pytest.raises(CorruptRecord):
        await disk.read_from_disk(StatusHarness(tmp_path).context, "logs", Mock(side_effect=CorruptRecord("bad CRC")))
    assert "bad CRC" not in caplog.text


@pytest.mark.parametrize(("phase", "is_reported"), [("running", True), ("stopping logs", False)])
async def test_overdue_io_is_reported_only_while_the_broker_runs(tmp_path: Path, phase: str, is_reported: bool) -> None:
    components = StatusHarness(tmp_path).context
    components.lifecycle.current_phase, components.get_static_config = phase, lambda key: 0
    log_dir = components.log_manager.dirs[0]
    call = asyncio.create_task(components.executors.run_io(log_dir.path, log_dir.disk_space))
    await asyncio.sleep(0)
    assert components.has_overdue_io(log_dir) == is_reported
    await call
    assert not components.has_overdue_io(log_dir)
