"""A progress bar on standard error, shown only if that is a terminal.

Example:
    with ProgressBar("checking", total=size_bytes) as progress:
        progress.advance(len(chunk))
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from typing import TextIO

INITIAL_DELAY_S = 0.5
"""Operations that finish sooner show no progress bar."""
REDRAW_INTERVAL_S = 0.1
WIDTH = 30
SCALES = (("T", 1e12), ("G", 1e9), ("M", 1e6), ("k", 1e3))


class ProgressBar:
    """Displays progress towards a total, or a running count if the total is unknown."""

    def __init__(
        self,
        label: str,
        total: int | None = None,
        *,
        stream: TextIO | None = None,
        now_s: Callable[[], float] = time.monotonic,
    ) -> None:
        self._label = label
        self._total = total
        self._stream = sys.stderr if stream is None else stream
        self._is_enabled = self._stream.isatty()
        self._now_s = now_s
        self._start_time_s = now_s()
        self.completed = 0
        self._next_draw_s = self._start_time_s + INITIAL_DELAY_S
        self._was_drawn = False  # whether close() must clear the line

    def __enter__(self) -> ProgressBar:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def advance(self, count: int = 1) -> None:
        """Add `count` completed units. Cheap when the bar is disabled."""
        self.completed += count
        if self._is_enabled and self._now_s() >= self._next_draw_s:
            self._draw()

    def close(self) -> None:
        """Erase the bar."""
        if self._was_drawn:
            self._stream.write("\r\x1b[K")
            self._stream.flush()

    def _draw(self) -> None:
        now_s = self._now_s()
        self._next_draw_s = now_s + REDRAW_INTERVAL_S
        self._was_drawn = True
        rate = self.completed / (now_s - self._start_time_s)
        self._stream.write(f"\r\x1b[K{self._label} {self._format_bar()} {format_si(rate)}/s")
        self._stream.flush()

    def _format_bar(self) -> str:
        if not self._total:
            return format_si(self.completed)
        fraction = min(self.completed / self._total, 1.0)
        filled = int(fraction * WIDTH)
        return (
            f"[{'#' * filled}{'.' * (WIDTH - filled)}] {fraction:4.0%} {format_si(self.completed)} of "
            f"{format_si(self._total)}"
        )


def format_si(count: float) -> str:
    """Format a number with three significant digits and an SI prefix, e.g. 1.23M."""
    for suffix, scale in SCALES:
        if count >= scale:
            return f"{count / scale:.3g}{suffix}"
    return f"{count:.0f}"
