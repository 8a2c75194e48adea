"""The limits and the lifetime of schema processes, and their division among tenants."""

import asyncio
import os
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial

import pytest

from odradek.broker.runtime.executors import Executors, Pool
from odradek.broker.schemas import operations
from odradek.broker.schemas.formats.model import InvalidSchema, SchemaError, SchemaSource
from odradek.broker.schemas.interfaces import SchemaLimitExceeded, SchemaProcessUnavailable
from odradek.broker.schemas.pool import SchemaProcessPool
from odradek.broker.schemas.process import NICENESS, ProcessLimits, SchemaProcess, size_process_limits
from tests.support.runner.process_exit import has_exited, wait_for_exit
from tests.support.runner.waiting import wait_until


@pytest.mark.parametrize(
    ("limits", "expression", "reason"),
    [
        (ProcessLimits(cpu_time_s=0.1), "sum(range(10**15))", "CPU time"),
        pytest.param(ProcessLimits(), "len(bytes(1 << 30))", "memory", marks=pytest.mark.linux),
        (ProcessLimits(result_bytes=1000), "bytes(1000)", "limit of 1000"),
        (ProcessLimits(), "__import__('os').abort()", "status -6"),
        (ProcessLimits(), "type('T', (), {'__reduce__': lambda _: (eval, ('1',))})()", "eval"),
    ],
)
def test_process_is_replaced_after_a_violation(limits: ProcessLimits, expression: str, reason: str) -> None:
    with closing(SchemaProcess(limits)) as process:
        pid = process.run(os.getpid)
        with pytest.raises(SchemaLimitExceeded, match=reason):
            process.run(eval, expression)
        assert has_exited(pid)
        assert process.run(abs, -1) == 1


@pytest.mark.linux
def test_process_of_a_small_container_parses_every_format_within_a_lower_limit() -> None:
    with closing(SchemaProcess(size_process_limits(512 << 20))) as process:
        for schema_type, text in ("AVRO", '"int"'), ("JSON", "{}"), ("PROTOBUF", "message A {}"):
            process.run(operations.canonicalize, SchemaSource(schema_type, text))
        with pytest.raises(SchemaLimitExceeded, match="memory"):
            process.run(eval, "len(bytes(100 << 20))")


def test_blocked_operation_times_out() -> None:
    with closing(SchemaProcess(ProcessLimits(timeout_s=0.05))) as process, pytest.raises(SchemaLimitExceeded):
        process.run(signal.pause)


def test_process_survives_errors_and_the_thread_that_first_used_it() -> None:
    with closing(SchemaProcess()) as process:
        with ThreadPoolExecutor() as threads:
            pid = threads.submit(process.run, os.getpid).result()
        with pytest.raises(InvalidSchema):
            process.run(operations.canonicalize, SchemaSource("XML", ""))
        with pytest.raises(SchemaError, match="ZeroDivisionError"):
            process.run(divmod, 1, 0)
        with pytest.raises(SchemaProcessUnavailable, match=r"^.*pip install .*fastavro.*$"):
            process.run(exec, "import absent_library")
        assert process.run(os.getpid) == pid


def test_old_library_is_not_reported_as_invalid_data(tmp_path) -> None:
    (tmp_path / "protobuf-3.20.3.dist-info").mkdir()
    with closing(SchemaProcess()) as process:
        process.run(exec, f"import sys; sys.path.insert(0, {str(tmp_path)!r})")
        with pytest.raises(SchemaProcessUnavailable, match=r"pip install .*protobuf"):
            process.run(operations.decode, SchemaSource("PROTOBUF", "message A {}"), [b"\0"])


def test_process_has_low_priority_no_secrets_and_no_output(monkeypatch, capfd) -> None:
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "secret")
    with closing(SchemaProcess()) as process:
        assert process.run(os.getenv, "AWS_SECRET_ACCESS_KEY") is None
        assert process.run(os.nice, 0) == min(os.nice(0) + NICENESS, 19)
        for fd in (1, 2):
            process.run(os.write, fd, b"payload")
    assert capfd.readouterr() == ("", "")


def test_retained_memory_does_not_fail_later_operations() -> None:
    with closing(SchemaProcess(ProcessLimits(memory_bytes=100 << 20))) as process:
        for _ in range(2):
            process.run(exec, "import sys; sys.argv.append(b'x' * (55 << 20))")


def test_process_that_died_while_idle_is_replaced() -> None:
    with closing(SchemaProcess()) as process:
        os.kill(pid := process.run(os.getpid), signal.SIGKILL)
        wait_for_exit(pid, 30)
        assert process.run(os.getpid) != pid


@pytest.mark.linux
async def test_busy_process_dies_with_its_parent() -> None:
    script = """
import os
from odradek.broker.schemas.process import SchemaProcess
process = SchemaProcess()
print(process.run(os.getpid), flush=True)
process.run(exec, "import os, time; os.kill(os.getppid(), 9); time.sleep(100)")
"""
    parent = await asyncio.to_thread(subprocess.run, [sys.executable, "-c", script], capture_output=True)
    await wait_until(lambda: has_exited(int(parent.stdout)))


@pytest.fixture
def run_in_executor():
    with closing(Executors()) as executors:
        yield partial(executors.run, Pool.DEDICATED)


async def test_tenant_cannot_take_all_processes_even_by_cancelling(run_in_executor) -> None:
    pool = SchemaProcessPool(run_in_executor)
    pids = [await pool.run("hostile", os.getpid)]
    running, waiting, *others = (asyncio.create_task(pool.run("hostile", signal.pause)) for _ in range(6))
    await asyncio.sleep(0)
    running.cancel()
    waiting.cancel()
    await asyncio.wait([running, waiting])
    pids.append(await pool.run("other", os.getpid))
    assert pids[0] != pids[1]

    await pool.close()
    assert {type(error) for error in await asyncio.gather(*others, return_exceptions=True)} == {
        SchemaProcessUnavailable
    }
    assert all(map(has_exited, pids))


async def test_idle_process_exits(run_in_executor) -> None:
    pool = SchemaProcessPool(run_in_executor, idle_timeout_s=0.01)
    pid = await pool.run("tenant", os.getpid)
    await wait_until(lambda: has_exited(pid))
    assert await pool.run("tenant", abs, -1) == 1
    await pool.close()
