"""Tests for batched creation of future logs."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from odradek.broker.background.moves.manager import FutureLogCreator
from odradek.broker.runtime.executors import Pool
from odradek.config.views import LogConfig
from odradek.storage.env.disk import Disk
from odradek.storage.errors import LogClosed, StorageFailure
from odradek.storage.types import TopicPartition

TPS = [TopicPartition("t", number) for number in range(4)]


class FakeDisk:
    """Stands in for the log manager, log directory and executors that FutureLogCreator uses."""

    path = "/disk"
    disk = Disk(path)

    def __init__(self) -> None:
        self.logs = {tp: SimpleNamespace(tp=tp, config=LogConfig()) for tp in TPS}
        self.calls: list[str] = []
        self.failures: dict[TopicPartition, Exception] = {}
        self.sync_failure: StorageFailure | None = None

    def plan_future_log(self, tp: TopicPartition, log_dir: Any, config: LogConfig) -> Any:
        assert log_dir is self
        return SimpleNamespace(run=lambda: self._create(tp))

    def finish_future_log(self, creation: Any, log: Any) -> Any:
        return log

    def _create(self, tp: TopicPartition) -> Any:
        if tp in self.failures:
            raise self.failures[tp]
        self.calls.append(str(tp))
        return SimpleNamespace(tp=tp)

    def sync(self) -> None:
        self.calls.append("sync")
        if self.sync_failure is not None:
            raise self.sync_failure

    async def run(self, pool: Pool, call: Any, disk: Disk) -> Any:
        assert disk is self.disk
        return call()


async def create(disk: FakeDisk) -> list[Any]:
    creator = FutureLogCreator(disk, disk)  # type: ignore[arg-type]
    work = (creator.create(disk.logs[tp], disk) for tp in TPS)  # type: ignore[arg-type]
    return await asyncio.gather(*work, return_exceptions=True)


async def test_concurrent_creations_share_one_fsync() -> None:
    disk = FakeDisk()
    assert [future.tp for future in await create(disk)] == TPS
    assert disk.calls == [*map(str, TPS), "sync"]


async def test_failed_creation_does_not_affect_others() -> None:
    disk = FakeDisk()
    disk.failures[TPS[1]] = LogClosed("the log was deleted")
    first, second, *others = await create(disk)
    assert [future_log.tp for future_log in (first, *others)] == [TPS[0], *TPS[2:]] and isinstance(second, LogClosed)
    assert disk.calls[-1] == "sync"


async def test_failed_fsync_fails_all_creations() -> None:
    disk = FakeDisk()
    disk.failures[TPS[1]] = StorageFailure("another directory has failed", "/other")
    disk.sync_failure = StorageFailure("cannot sync", "/disk")
    outcomes = await create(disk)
    assert [outcome.path for outcome in outcomes] == ["/disk", "/other", "/disk", "/disk"]


async def test_unexpected_exception_does_not_affect_later_creations() -> None:
    disk = FakeDisk()
    disk.failures[TPS[0]] = AssertionError("injected failure")
    creator = FutureLogCreator(disk, disk)  # type: ignore[arg-type]
    with pytest.raises(AssertionError):
        await creator.create(disk.logs[TPS[0]], disk)  # type: ignore[arg-type]
    assert (await creator.create(disk.logs[TPS[1]], disk)).tp == TPS[1]  # type: ignore[arg-type]
