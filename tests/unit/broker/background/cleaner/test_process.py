"""Tests for results, failures and termination of real cleaner processes running custom jobs."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import textwrap
import threading
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import uvloop

from odradek.broker.background.cleaner.child import CleanerProcess, CleanerProcessDied, CleaningFailed
from odradek.broker.background.cleaner.ipc import CleanFailureKind, CleanRequest
from odradek.broker.runtime.child_process import NICENESS
from odradek.storage.compaction.task import CleaningProgress
from tests.support.harnesses.log_cleaner import COMPACT, CleanerHarness
from tests.support.harnesses.partition_host import PartitionHost
from tests.support.runner.process_exit import wait_for_exit
from tests.support.runner.waiting import settle

DEADLINE_S = 20

JOB_SCRIPT_IMPORTS = """
import errno, os, signal, sys, time
from odradek.broker.background.cleaner.process import main
from odradek.storage.compaction.task import CleaningProgress
"""
PARENT_SCRIPT = """
import asyncio, sys
from odradek.broker.background.cleaner.child import CleanerProcess
from odradek.broker.background.cleaner.ipc import CleanRequest

async def run():
    child = await CleanerProcess.start(asyncio.to_thread, (sys.executable, sys.argv[1]))
    print(child.pid, flush=True)
    await child.clean(CleanRequest(sys.argv[2], float("inf")), lambda progress: print("works", flush=True))

asyncio.run(run())
"""

StartProcess = Callable[[str], Awaitable[CleanerProcess]]


def write_job(directory: Path, body: str) -> Path:
    script = directory / "job.py"
    script.write_text(
        JOB_SCRIPT_IMPORTS
        + "def job(task, report):\n"
        + textwrap.indent(textwrap.dedent(body), "    ")
        + "\nmain(job)\n"
    )
    return script


@pytest.fixture
async def start(tmp_path: Path) -> AsyncIterator[StartProcess]:
    """Return a function that starts a cleaner process with the given source as its job."""
    children: list[CleanerProcess] = []

    async def start(body: str) -> CleanerProcess:
        child = await CleanerProcess.start(asyncio.to_thread, (sys.executable, str(write_job(tmp_path, body))))
        children.append(child)
        return child

    yield start
    for child in children:
        child.kill()
        await child.wait_closed()


async def clean(
    child: CleanerProcess, task: Any = "task", report: Callable[[Any], None] = lambda progress: None
) -> Any:
    async with asyncio.timeout(DEADLINE_S):
        return await child.clean(CleanRequest(task, float("inf")), report)


async def test_process_runs_tasks_sequentially_and_returns_results(start: StartProcess) -> None:
    child = await start("print('stray output'); return task * 2")
    assert [await clean(child, task) for task in (2, "ab", b"x" * 1_000_000)] == [4, "abab", b"x" * 2_000_000]
    assert child.is_alive


async def test_real_process_cleans_log(tmp_path: Path) -> None:
    hosted = PartitionHost(tmp_path)
    harness = CleanerHarness(hosted, partial(CleanerProcess.start, asyncio.to_thread))
    partition = harness.create("t", segments=6, keys=20, config=replace(COMPACT, segment_bytes=8_000))
    before = partition.log.segment_count
    await harness.cleaner.scan()
    async with asyncio.timeout(DEADLINE_S):
        while harness.cleaner.is_cleaning(partition.tp):
            await settle()
    assert [record.offset for record in harness.records("t")] == list(range(1_180, 1_200))
    assert harness.leftovers("t") == []
    assert 1 < partition.log.segment_count < before
    assert hosted.logs.cleaner_checkpoint(partition.tp) == 1_200
    await harness.cleaner.close()
    hosted.logs.close(clean=False)


async def test_progress_is_rate_limited_except_for_finished_groups(start: StartProcess) -> None:
    child = await start("""
        for number in range(1, 4):
            report(CleaningProgress(number, 10, 0))
        report(CleaningProgress(4, 10, 0, "a group"))
        report(CleaningProgress(5, 10, 0))
    """)
    reports: list[CleaningProgress] = []
    await clean(child, report=reports.append)
    assert reports == [CleaningProgress(1, 10, 0), CleaningProgress(4, 10, 0, "a group")]


@pytest.mark.parametrize(
    ("failure", "fault"),
    [
        ("ValueError('bad batch')", CleanFailureKind.DATA),
        ("AssertionError('bad batch')", CleanFailureKind.DATA),
        ("MemoryError('bad batch')", CleanFailureKind.TRANSIENT),
        ("OSError(errno.ENOSPC, 'bad batch')", CleanFailureKind.TRANSIENT),
        ("FileNotFoundError('bad batch')", CleanFailureKind.TRANSIENT),
        ("OSError(errno.EIO, 'bad batch')", CleanFailureKind.DISK),
        ("OSError(errno.EROFS, 'bad batch')", CleanFailureKind.DISK),
    ],
)
async def test_failure_is_classified_and_process_survives(
    start: StartProcess, failure: str, fault: CleanFailureKind
) -> None:
    child = await start(f"if task: raise {failure}\nreturn 1")
    with pytest.raises(CleaningFailed, match="bad batch") as caught:
        await clean(child)
    assert caught.value.kind is fault
    assert "in job" in caught.value.details
    assert await clean(child, "") == 1


@pytest.mark.parametrize(
    ("job_source", "expected_message"),
    [("os._exit(3)", "status 3"), ("os.kill(os.getpid(), signal.SIGKILL)", "out of memory")],
)
async def test_process_death_reports_exit_cause(start: StartProcess, job_source: str, expected_message: str) -> None:
    child = await start(job_source)
    with pytest.raises(CleanerProcessDied, match=expected_message):
        await clean(child)
    assert not child.is_alive
    with pytest.raises(CleanerProcessDied):
        await clean(child)


async def test_killed_process_has_exited_after_wait_closed(start: StartProcess) -> None:
    child = await start("while True: report(CleaningProgress(0, 0, 0, 'works'))")
    working = asyncio.Event()
    task = asyncio.create_task(clean(child, report=lambda progress: working.set()))
    await working.wait()
    child.kill()
    assert not child.is_alive
    with pytest.raises(CleanerProcessDied):
        await task
    await child.wait_closed()
    with pytest.raises(ProcessLookupError):
        os.kill(child.pid, 0)


@pytest.mark.linux
async def test_process_lowers_priority_and_ignores_sigint_and_sigterm(start: StartProcess) -> None:
    child = await start("""
        os.kill(os.getpid(), signal.SIGINT)
        os.kill(os.getpid(), signal.SIGTERM)
        return open("/proc/self/oom_score_adj").read()
    """)
    assert int(await clean(child)) > 0
    assert os.getpriority(os.PRIO_PROCESS, child.pid) == min(os.getpriority(os.PRIO_PROCESS, 0) + NICENESS, 19)


def test_process_exits_on_eof(tmp_path: Path) -> None:
    script = write_job(tmp_path, "while True: pass")
    with subprocess.Popen(
        [sys.executable, str(script), str(os.getpid())],
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
    ) as process:
        assert process.stdin is not None
        process.stdin.close()
        assert process.wait(DEADLINE_S) == 0


def test_process_exits_and_stops_writing_when_broker_is_killed(tmp_path: Path) -> None:
    written = tmp_path / "written"
    script = write_job(
        tmp_path,
        """
        with open(task, "ab", buffering=0) as file:
            while True:
                file.write(b"x")
                report(CleaningProgress(0, 0, 0, "works"))
        """,
    )
    with subprocess.Popen(
        [sys.executable, "-c", PARENT_SCRIPT, str(script), str(written)],
        stdout=subprocess.PIPE,
        env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
    ) as parent:
        assert parent.stdout is not None
        pid = int(parent.stdout.readline())
        assert parent.stdout.readline() == b"works\n"
        parent.send_signal(signal.SIGKILL)
        parent.wait(DEADLINE_S)
        assert wait_for_exit(pid, DEADLINE_S)
        size = written.stat().st_size
        assert size > 0
        assert written.stat().st_size == size


def test_process_exits_if_parent_died_before_startup(tmp_path: Path) -> None:
    script = write_job(tmp_path, "return 1")
    done = subprocess.run(
        [sys.executable, str(script), "1"],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        timeout=DEADLINE_S,
        env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
        check=False,
    )
    assert (done.returncode, done.stdout, done.stderr) == (0, b"", b"")


async def test_process_is_not_spawned_on_event_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    threads = []
    popen = subprocess.Popen

    def recording_popen(*arguments: Any, **options: Any) -> Any:
        threads.append(threading.get_ident())
        return popen(*arguments, **options)

    monkeypatch.setattr(subprocess, "Popen", recording_popen)
    child = await CleanerProcess.start(asyncio.to_thread, ("sleep",))
    child.kill()
    await child.wait_closed()
    assert len(threads) == 1
    assert threads[0] != threading.get_ident()


def test_stopping_processes_does_not_close_unrelated_descriptors(tmp_path: Path) -> None:
    """Two threads open and close files like an I/O executor; a double close would hit one of their descriptors."""
    path = tmp_path / "file"
    path.touch()
    stop = threading.Event()

    def use_files() -> None:
        while not stop.is_set():
            fds = [os.open(path, os.O_RDONLY) for _ in range(8)]
            for fd in fds:
                os.close(fd)

    async def start_and_stop_processes() -> None:
        for _ in range(100):
            child = await CleanerProcess.start(asyncio.to_thread, ("sleep",))
            child.kill()
            await child.wait_closed()
            # Like a cleaner, this child exits when its socket is closed, because a cancelled start cannot kill it.
            starting = asyncio.create_task(CleanerProcess.start(asyncio.to_thread, ("sh", "-c", "read line")))
            await asyncio.sleep(0)
            starting.cancel()
            await asyncio.gather(starting, return_exceptions=True)

    with ThreadPoolExecutor(2) as pool:
        users = [pool.submit(use_files) for _ in range(2)]
        try:
            uvloop.run(start_and_stop_processes())
        finally:
            stop.set()
        for user in users:
            user.result(DEADLINE_S)
