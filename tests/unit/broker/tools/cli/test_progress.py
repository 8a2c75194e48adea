"""Rendering of the progress bar."""

from __future__ import annotations

import io

from odradek.broker.tools.cli.progress import ProgressBar, format_si


class Terminal(io.StringIO):
    def isatty(self):
        return True


def test_bar_is_drawn_after_delay_and_erased_on_close():
    terminal, times = Terminal(), iter([0.0, 0.2, 2.0, 2.0, 2.05])
    with ProgressBar("checking", 4000, stream=terminal, now_s=lambda: next(times)) as progress:
        progress.advance(500)
        assert terminal.getvalue() == ""
        progress.advance(500)
        drawn = terminal.getvalue()
        assert drawn == "\r\x1b[Kchecking [#######.......................]  25% 1k of 4k 500/s"
        progress.advance(1)
        assert terminal.getvalue() == drawn
    assert terminal.getvalue() == drawn + "\r\x1b[K"


def test_bar_is_disabled_without_terminal():
    stream, times = io.StringIO(), iter([0.0])
    with ProgressBar("checking", 10, stream=stream, now_s=lambda: next(times)) as progress:
        progress.advance(7)
    assert stream.getvalue() == "" and progress.completed == 7


def test_unknown_total_shows_count():
    terminal, times = Terminal(), iter([0.0, 1.0, 1.0])
    ProgressBar("sending", stream=terminal, now_s=lambda: next(times)).advance(1234567)
    assert terminal.getvalue() == "\r\x1b[Ksending 1.23M 1.23M/s"


def test_format_si_abbreviates_numbers():
    assert [format_si(count) for count in (0, 999, 1000, 1234567, 5e9, 2e13)] == [
        "0",
        "999",
        "1k",
        "1.23M",
        "5G",
        "20T",
    ]
