"""The ownership check fails worker threads that change the event loop's state, and only those."""

import asyncio
import subprocess
import sys
import threading
from functools import partial

import pytest
import thread_ownership
from thread_ownership import OwnershipViolation

from odradek.config.views import LogConfig
from odradek.storage.dirs.creation import NewLog
from odradek.storage.dirs.manager import LogManager
from odradek.storage.env.clock import SystemClock, SystemRng
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.types import TopicPartition

OLD, NEW = TopicPartition("old", 0), TopicPartition("new", 0)
CHANGES = {
    "create a log": lambda logs: logs.create(NEW, None, LogConfig()),
    "delete a log": lambda logs: logs.delete(OLD),
    "assign an attribute": lambda logs: setattr(logs.stats, "scrubbed_bytes", 1),
    "add to a set": lambda logs: logs.stats.damaged_partitions.add(OLD),
    "append to a list": lambda logs: logs.deleted_logs.schedule(0, logs.dirs[0], "path"),
    "change a compiled object": lambda logs: logs.logs[OLD].on_log_start_checkpointed(0),
}


@pytest.fixture
def logs(tmp_path):
    logs = LogManager(PosixFileSystem(), SystemClock(), SystemRng(), [str(tmp_path)])
    logs.open_dirs(1)
    logs.load_all(lambda tp: LogConfig())
    logs.create(OLD, None, LogConfig())
    yield logs
    logs.close(clean=False)


@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
async def test_change_fails_in_an_executor_but_not_on_the_event_loop(logs, change):
    with pytest.raises(OwnershipViolation):
        await asyncio.to_thread(change, logs)
    assert len(thread_ownership.violations) == 1
    thread_ownership.violations.clear()
    change(logs)


async def test_violation_in_a_thread_is_recorded_even_if_it_is_caught(logs):
    def change():
        with pytest.raises(OwnershipViolation):
            logs.delete(OLD)

    thread = threading.Thread(target=change)
    thread.start()
    thread.join()
    assert "LogRegistry.logs" in thread_ownership.violations.pop()


async def test_worker_may_change_what_it_has_created(logs):
    new_log = NewLog(NEW, None, LogConfig(), initialize=lambda log: log.on_log_start_checkpointed(0))
    result = await asyncio.to_thread(logs.plan_creation([new_log]).run)
    assert logs.finish_creation(result) == {}
    with pytest.raises(OwnershipViolation):
        await asyncio.to_thread(partial(logs.logs[NEW].on_log_start_checkpointed, 0))
    thread_ownership.violations.clear()


def test_child_processes_are_checked():
    code = """if True:
        import asyncio
        from odradek.storage.stats import StorageStats
        async def main():
            await asyncio.to_thread(StorageStats().record_segment_deletion, "retention", 1)
        asyncio.run(main())
    """
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    assert result.returncode == 1 and "OwnershipViolation" in result.stderr
