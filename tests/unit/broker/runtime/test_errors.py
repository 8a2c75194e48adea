"""Disk failures and their secondary errors are logged without a traceback, and other errors with one."""

from __future__ import annotations

import asyncio
import logging

import pytest

from odradek.broker.metadata.errors import ControllerClosed, PolicyViolation
from odradek.broker.partition.errors import PartitionOffline, UnknownPartition
from odradek.broker.runtime.errors import exc_info_if_unexpected
from odradek.broker.runtime.lifecycle import Lifecycle, LifecycleStep, noop
from odradek.broker.runtime.scheduler import Scheduler
from odradek.broker.runtime.tasks import TaskOwner
from odradek.storage.errors import LogClosed, StorageFailure

DISK_FAILURE = StorageFailure("the disk is gone", "/data")
BUG = KeyError("a bug")


@pytest.mark.parametrize(
    "failure", [DISK_FAILURE, LogClosed("t-0"), ControllerClosed("stopped"), PartitionOffline("t-0")]
)
def test_disk_failures_have_no_traceback(failure: Exception) -> None:
    assert exc_info_if_unexpected(failure) is None


@pytest.mark.parametrize("failure", [BUG, PolicyViolation("too large"), UnknownPartition("t-0"), OSError(5, "EIO")])
def test_unexpected_errors_keep_traceback(failure: Exception) -> None:
    assert exc_info_if_unexpected(failure) is failure


async def fail_with(failure: Exception) -> None:
    raise failure


async def run_failing_task(failure: Exception) -> None:
    owner = TaskOwner("test")
    owner.spawn("work", fail_with(failure))
    await owner.join()
    await asyncio.sleep(0)


async def run_failing_job(failure: Exception) -> None:
    scheduler, ran = Scheduler(), asyncio.Event()

    async def job() -> None:
        ran.set()
        raise failure

    scheduler.schedule_periodic("work", 60_000, job, initial_delay_ms=0)
    await ran.wait()
    await scheduler.close()


async def run_failing_shutdown_step(failure: Exception) -> None:
    lifecycle = Lifecycle((LifecycleStep("work", noop, lambda: fail_with(failure)),))
    await lifecycle.start()
    assert not await lifecycle.stop()


@pytest.mark.parametrize("run", [run_failing_task, run_failing_job, run_failing_shutdown_step])
@pytest.mark.parametrize("failure", [DISK_FAILURE, BUG])
async def test_task_job_and_shutdown_failures_are_logged(
    run: object, failure: Exception, caplog: pytest.LogCaptureFixture
) -> None:
    assert callable(run)
    await run(failure)
    [record] = [record for record in caplog.records if record.levelno == logging.ERROR]
    assert str(failure) in record.getMessage()
    assert (record.exc_info is None) == (failure is DISK_FAILURE)
