"""Reading background job progress for the console."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from odradek.broker.web.console.model import BackgroundJobRow, LogDirMoveRow
from odradek.broker.web.console.readers.activity import MAX_SHOWN_LOG_DIR_MOVES, read_jobs, read_log_dir_moves
from tests.support.harnesses.console import StatusHarness, fake_move


@pytest.fixture
def harness(tmp_path: Path) -> StatusHarness:
    return StatusHarness(tmp_path / "a", tmp_path / "b")


def jobs(harness: StatusHarness) -> dict[str, BackgroundJobRow]:
    return {job.name: job for job in read_jobs(harness.context)}


def test_log_dir_moves_are_oldest_first_and_limited(harness: StatusHarness) -> None:
    source, destination = (log_dir.path for log_dir in harness.host.logs.dirs)
    harness.moves += [
        fake_move(harness.host, started_ns=age, last_error=str(age))
        for age in range(MAX_SHOWN_LOG_DIR_MOVES + 5, 0, -1)
    ]
    rows = read_log_dir_moves(harness.context)
    assert rows[0] == LogDirMoveRow("t-0", source, destination, 100, 300, 50.0, 6.0, "1")
    assert len(rows) == MAX_SHOWN_LOG_DIR_MOVES


def test_idle_broker_has_idle_jobs(harness: StatusHarness) -> None:
    rows = jobs(harness)
    assert rows["Compaction"] == BackgroundJobRow("Compaction", "idle", "0 passes, 0 records removed")
    assert rows["Log directory moves"] == BackgroundJobRow("Log directory moves", "idle", "2 completed")
    assert rows["Retention"] == BackgroundJobRow("Retention", "idle", "0 segments deleted")
    assert rows["Flushes"] == BackgroundJobRow("Flushes", "idle", "none yet")
    assert rows["Writeback"] == BackgroundJobRow("Writeback", "idle", "none yet")


def test_running_jobs_report_progress(harness: StatusHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    harness.retention.checked_count, harness.retention.total_count = 25, 100
    harness.moves.append(fake_move(harness.host))
    progress: Any = SimpleNamespace(bytes_read=30, bytes_to_read=40)
    passes: Any = [SimpleNamespace(tp="t-0", progress=progress), SimpleNamespace(tp="t-1", progress=None)]
    monkeypatch.setattr(harness.cleaner, "active_passes", lambda: passes)
    assert harness.context.durability.flusher.running_count == 0
    harness.context.durability.flusher.latency_seconds.observe(0.004)
    rows = list(read_jobs(harness.context))
    assert BackgroundJobRow("Compaction", "running", "t-0", 0.75) in rows
    assert BackgroundJobRow("Compaction", "running", "t-1", 0.0) in rows
    assert BackgroundJobRow("Compaction", "2 running", "0 passes, 0 records removed") in rows
    assert BackgroundJobRow("Log directory moves", "1 running", "2 completed") in rows
    assert BackgroundJobRow("Retention", "running", "0 segments deleted", 0.25) in rows
    assert BackgroundJobRow("Flushes", "idle", "1 completed, 4.0 ms on average") in rows


def test_finished_retention_run_reports_duration(harness: StatusHarness) -> None:
    harness.retention.checked_count = harness.retention.total_count = 9
    harness.retention.last_run_duration_seconds = 0.0123
    assert jobs(harness)["Retention"] == BackgroundJobRow(
        "Retention", "idle", "0 segments deleted, last run took 12 ms"
    )


def fake_load_progress(**fields: Any) -> Any:
    defaults = {"log_dir": SimpleNamespace(path="/a"), "log_count": 10, "remaining_log_count": 0, "scanned_bytes": 0}
    return SimpleNamespace(**{**defaults, "bytes_to_scan": 0, "truncated_bytes": 0, **fields})


@pytest.mark.parametrize(
    ("directories", "expected"),
    [
        (
            [fake_load_progress(remaining_log_count=4)],
            [BackgroundJobRow("Loading logs", "running", "/a: 6 of 10 logs", 0.6)],
        ),
        (
            [fake_load_progress(remaining_log_count=9, scanned_bytes=30, bytes_to_scan=40), fake_load_progress()],
            [BackgroundJobRow("Loading logs", "running", "/a: 1 of 10 logs", 0.75)],
        ),
        (
            [fake_load_progress(scanned_bytes=5000, truncated_bytes=7), fake_load_progress(log_count=2)],
            [BackgroundJobRow("Loading logs", "done", "12 logs in 0 ms, 5,000 bytes checked, 7 bytes truncated")],
        ),
        ([], []),
    ],
)
def test_log_loading_reported_per_dir_then_summarized(
    harness: StatusHarness, monkeypatch: pytest.MonkeyPatch, directories: list[Any], expected: list[BackgroundJobRow]
) -> None:
    monkeypatch.setattr(type(harness.recovery), "loaders", directories)
    assert [job for job in read_jobs(harness.context) if job.name == "Loading logs"] == expected
