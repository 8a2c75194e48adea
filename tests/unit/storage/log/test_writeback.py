"""Writeback fsyncs the `.log` after every N appended bytes (a window) without moving the recovery point."""

import threading
from concurrent.futures import ThreadPoolExecutor, wait

import pytest

from odradek.storage.env.posix import PosixFile
from odradek.storage.errors import StorageFailure
from tests.support.sim.logs import append, batch

BATCH_SIZE = len(batch())


class WritebackDriver:
    """Runs a log's writebacks synchronously whenever one is due."""

    def __init__(self, log) -> None:
        self.log = log
        self.callback_count = 0
        self.synced_positions: list[int] = []
        log.durability.set_callbacks(on_rolled=lambda: None, on_writeback_due=self._sync)

    def _sync(self) -> None:
        self.callback_count += 1
        plan = self.log.durability.plan_writeback()
        if plan is not None:
            self.synced_positions.append(plan.end_position)
            plan.run()
            self.log.durability.on_writeback_completed(plan)


def test_full_window_is_synced_and_starts_next_window(open_log, monkeypatch):
    synced: list[str] = []
    monkeypatch.setattr(PosixFile, "sync", lambda file: synced.append(file.path))
    driver = WritebackDriver(open_log(writeback_window_bytes=3 * BATCH_SIZE - 1))
    append(driver.log)
    append(driver.log)
    assert synced == []
    append(driver.log)
    assert [path[-4:] for path in synced] == [".log"]
    assert driver.synced_positions == [3 * BATCH_SIZE]
    for _ in range(3):
        append(driver.log)
    assert driver.synced_positions == [3 * BATCH_SIZE, 6 * BATCH_SIZE]
    assert driver.log.recovery_point == 0


def test_append_larger_than_window_causes_one_sync(open_log):
    driver = WritebackDriver(open_log(writeback_window_bytes=10))
    append(driver.log, 100)
    append(driver.log)
    assert len(driver.synced_positions) == 2


def test_callback_repeats_until_writeback_is_planned(open_log):
    log = open_log(writeback_window_bytes=BATCH_SIZE)
    notifications: list[int] = []
    log.durability.set_callbacks(
        on_rolled=lambda: None, on_writeback_due=lambda: notifications.append(log.log_end_offset)
    )
    for _ in range(3):
        append(log)
    assert len(notifications) == 3
    plan = log.durability.plan_writeback()
    assert plan is not None and plan.end_position == 3 * BATCH_SIZE
    assert log.durability.plan_writeback() is None
    plan.release()


@pytest.mark.parametrize(
    "settings", [{"writeback_window_bytes": 0}, {"flush_on_append": True, "journal_enable": False}]
)
def test_zero_window_or_flush_on_append_disables_writeback(open_log, settings):
    driver = WritebackDriver(open_log(**{"writeback_window_bytes": 1, **settings}))
    for _ in range(5):
        append(driver.log)
    assert driver.callback_count == 0
    assert driver.log.durability.plan_writeback() is None


def test_window_restarts_on_roll_and_reopen(open_log):
    settings = {"writeback_window_bytes": 2 * BATCH_SIZE, "segment_bytes": 3 * BATCH_SIZE}
    driver = WritebackDriver(open_log(**settings))
    for _ in range(5):
        append(driver.log)
    assert driver.synced_positions == [2 * BATCH_SIZE, 2 * BATCH_SIZE]
    driver.log.close()
    driver = WritebackDriver(open_log(clean=True, **{**settings, "segment_bytes": 1000 * BATCH_SIZE}))
    append(driver.log)
    assert driver.synced_positions == []
    append(driver.log)
    assert driver.synced_positions == [4 * BATCH_SIZE]


def test_truncation_restarts_window(open_log):
    driver = WritebackDriver(open_log(writeback_window_bytes=2 * BATCH_SIZE))
    for _ in range(3):
        append(driver.log)
    driver.log.truncate_to(1)
    append(driver.log)
    assert driver.synced_positions == [2 * BATCH_SIZE]
    append(driver.log)
    assert driver.synced_positions == [2 * BATCH_SIZE, 3 * BATCH_SIZE]


def test_failed_writeback_reports_path(open_log, monkeypatch):
    log = open_log(writeback_window_bytes=1)
    append(log)
    plan = log.durability.plan_writeback()

    def raise_io_error(file: PosixFile) -> None:
        raise OSError(5, "Input/output error")

    monkeypatch.setattr(PosixFile, "sync", raise_io_error)
    with pytest.raises(StorageFailure) as exc_info:
        plan.run()
    assert exc_info.value.path.startswith(log.path)
    plan.release()


def test_a_flush_fails_if_a_writeback_has_taken_its_error(open_log, monkeypatch, tmp_path):
    log, is_syncing, may_fail = open_log(writeback_window_bytes=1), threading.Event(), threading.Event()
    append(log)
    writeback, flush = log.durability.plan_writeback(), log.durability.plan_flush()

    def sync(file: PosixFile) -> None:
        if not is_syncing.is_set():  # Linux reports an error to only one of the two
            is_syncing.set()
            assert may_fail.wait(10)
            raise OSError("injected")

    monkeypatch.setattr(PosixFile, "sync", sync)
    with ThreadPoolExecutor() as pool:
        results = [pool.submit(writeback.run)]
        assert is_syncing.wait(10)
        results.append(pool.submit(flush.run))
        wait(results, 0.05)  # gives the flush time to finish first
        may_fail.set()
    assert all(isinstance(result.exception(), StorageFailure) for result in results)
    assert not (tmp_path / "t-0/flushed-offset").exists()
