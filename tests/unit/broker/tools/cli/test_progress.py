"""Rendering of the progress bar."""

from __future__ import annotations

import io
import threading
from unittest.mock import Mock

import pytest

from odradek.broker.tools.cli.progress import ProgressBar, format_si


class Terminal(io.StringIO):
    def isatty(self):
        return True


@pytest.fixture
def clock(monkeypatch):
    clock = Mock(return_value=0.0)
    monkeypatch.setattr("tqdm.std.time", clock)
    return clock


def test_bar_is_drawn_after_delay_and_erased_on_close(clock):
    terminal = Terminal()
    with ProgressBar("checking", 4000, stream=terminal) as progress:
        clock.return_value = 0.2
        progress.advance(500)
        assert terminal.getvalue() == ""
        clock.return_value = 2.0
        progress.advance(500)
        drawn = terminal.getvalue()
        assert all(part in drawn for part in ("checking", "25%", "1.00k/4.00k", "500/s"))
        clock.return_value = 2.05
        progress.advance(1)
        assert terminal.getvalue() == drawn
    assert terminal.getvalue() == drawn + "\r" + " " * len(drawn.lstrip("\r")) + "\r"


def test_bar_is_disabled_without_terminal(clock):
    stream = io.StringIO()
    with ProgressBar("checking", 10, stream=stream) as progress:
        clock.return_value = 2.0
        progress.advance(7)
    assert stream.getvalue() == ""


def test_unknown_total_shows_count(clock):
    terminal = Terminal()
    with ProgressBar("sending", stream=terminal) as progress:
        clock.return_value = 1.0
        progress.advance(1234567)
        assert terminal.getvalue() == "\rsending: 1.23M [00:01, 1.23M/s]"


def test_estimate_follows_a_backlog_that_also_grows(clock):
    terminal = Terminal()
    with ProgressBar("copying", stream=terminal) as progress:
        progress.set_remaining(1000)
        progress.set_remaining(4000)
        clock.return_value = 2.0
        progress.set_remaining(2500)
        assert "1.50k/4.00k [00:02<00:03" in terminal.getvalue()


def test_bar_starts_no_thread():
    with ProgressBar("checking", stream=Terminal()):
        assert not [thread for thread in threading.enumerate() if type(thread).__module__.startswith("tqdm")]


def test_format_si_abbreviates_numbers():
    assert [format_si(count) for count in (0, 999, 1000, 1234567, 5e9, 2e13)] == [
        "0",
        "999",
        "1k",
        "1.23M",
        "5G",
        "20T",
    ]


def test_elapsed_time_advances_while_the_caller_is_blocked(clock):
    terminal, times, is_done = Terminal(), [2.0, 61.0], threading.Event()

    def get_count():
        if times:
            clock.return_value = times.pop(0)
        else:
            is_done.set()
        return 7

    with ProgressBar("sending", stream=terminal) as progress, progress.follow(get_count, lambda: False):
        assert is_done.wait(30)
    assert "7.00 [00:02" in terminal.getvalue() and "7.00 [01:01" in terminal.getvalue()
