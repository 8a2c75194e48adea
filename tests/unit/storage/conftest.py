"""Fixtures for storage tests: a real file system, a settable clock and functions that open logs."""

from collections.abc import Callable

import pytest

from odradek.config.views import LogConfig
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.log.partition_log import PartitionLog
from tests.support.harnesses.clocks import ManualClock
from tests.support.sim.logs import TP
from tests.support.sim.rng import SeededRng


@pytest.fixture
def fs() -> PosixFileSystem:
    return PosixFileSystem()


@pytest.fixture
def clock() -> ManualClock:
    return ManualClock()


@pytest.fixture
def rng() -> SeededRng:
    return SeededRng(1)


@pytest.fixture
def open_log(fs, clock, rng, tmp_path) -> Callable[..., PartitionLog]:
    """Return a function that opens the test's log. Each call simulates a restart."""

    def opener(*, clean: bool = False, **options) -> PartitionLog:
        names = {"recovery_point", "log_start_offset", "high_watermark", "cleaner_offset", "topic_id", "stats"}
        open_args = {name: options.pop(name) for name in names & options.keys()}
        return PartitionLog.open(
            fs, clock, rng, str(tmp_path / "t-0"), TP, LogConfig(**options), clean=clean, **open_args
        )

    return opener


@pytest.fixture
def open_scheduled_log(open_log) -> Callable[..., PartitionLog]:
    """Return a function that opens the test's log with scheduled delivery."""

    def opener(**options) -> PartitionLog:
        return open_log(delivery_mode="scheduled", **options)

    return opener


@pytest.fixture
def reopen_scheduled_log(open_scheduled_log) -> Callable[..., PartitionLog]:
    """Return a function that closes and reopens a log, leaving sealed segments' indexes unloaded."""

    def reopener(log: PartitionLog, **options) -> PartitionLog:
        log.close()
        return open_scheduled_log(clean=True, high_watermark=log.high_watermark, **options)

    return reopener
