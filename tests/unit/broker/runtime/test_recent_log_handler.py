"""The buffer of recent warnings shown on the console."""

from __future__ import annotations

import logging
from collections.abc import Iterator

import pytest

from odradek.broker.runtime.loggers import MAX_RECENT_ENTRIES, MAX_TEXT_LENGTH, RecentLogHandler


@pytest.fixture
def lines() -> Iterator[RecentLogHandler]:
    lines = RecentLogHandler()
    lines.open()
    yield lines
    lines.close()


def test_broker_warnings_and_errors_are_buffered_newest_first(lines: RecentLogHandler) -> None:
    logging.getLogger("odradek.broker.x").info("all is well")
    logging.getLogger("odradek.broker.x").warning("degraded topic=%s", "t")
    logging.getLogger("odradek.storage.y").error("lost")
    logging.getLogger("a.host.program").error("message from the host application")
    entries = lines.newest_first()
    assert [(entry.level, entry.logger, entry.text, entry.times) for entry in entries] == [
        ("ERROR", "odradek.storage.y", "lost", 1),
        ("WARNING", "odradek.broker.x", "degraded topic=t", 1),
    ]
    assert entries[0].time_ms >= entries[1].time_ms > 1_600_000_000_000


def test_consecutive_repeats_are_collapsed_and_counted(lines: RecentLogHandler) -> None:
    for text in ("a", "b", "b", "b", "a"):
        logging.getLogger("odradek").warning(text)
    assert [(entry.text, entry.times) for entry in lines.newest_first()] == [("a", 1), ("b", 3), ("a", 1)]


def test_entries_are_bounded_and_escaped(lines: RecentLogHandler) -> None:
    for number in range(2 * MAX_RECENT_ENTRIES):
        logging.getLogger("odradek").warning("%d\n\x1b[31m%s", number, "x" * 10_000)
    entries = lines.newest_first()
    assert len(entries) == MAX_RECENT_ENTRIES
    assert entries[0].text.startswith("99\\x0a\\x1b[31mxxx")
    assert len(entries[0].text) <= MAX_TEXT_LENGTH + 10


def test_closed_handler_captures_nothing(lines: RecentLogHandler) -> None:
    lines.close()
    logging.getLogger("odradek").error("too late")
    assert lines.newest_first() == ()


def test_formatting_error_is_ignored(lines: RecentLogHandler, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(logging, "raiseExceptions", False)
    logging.getLogger("odradek").warning("%d", "no number")
    assert lines.newest_first() == ()
