"""A progress bar that is drawn on standard error if standard error is a terminal.

Example:
    with ProgressBar("checking", total=size_bytes) as progress:
        progress.advance(len(chunk))
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TextIO

INITIAL_DELAY_S = 0.5
"""Operations that finish sooner show no progress bar."""
REDRAW_INTERVAL_S = 0.1
SI_PREFIXES = (("T", 1e12), ("G", 1e9), ("M", 1e6), ("k", 1e3))


class ProgressBar:
    """Displays progress towards a total, or a running count if the total is unknown.

    Args:
        total: Total amount of work in the units passed to `advance`, or None if it is unknown.
        stream: Where to draw the bar. None means standard error. Nothing is drawn unless it is a terminal.
    """

    def __init__(self, label: str, total: int | None = None, *, stream: TextIO | None = None) -> None:
        self._stream = stream = stream or sys.stderr
        self._bar = None
        if stream.isatty():
            from tqdm import tqdm

            tqdm.monitor_interval = 0  # no monitor thread, because `odradek verify` forks while the bar is shown
            tqdm.set_lock(threading.RLock())  # the default multiprocessing lock can start a resource tracker process
            self._bar = tqdm(
                desc=label,
                total=total,
                file=getattr(stream, "unescaped", stream),
                unit="",
                unit_scale=True,
                leave=False,
                delay=INITIAL_DELAY_S,
                mininterval=REDRAW_INTERVAL_S,
                miniters=1,
            )

    def __enter__(self) -> ProgressBar:
        return self

    def __exit__(self, *_: object) -> None:
        if self._bar is not None:
            self._bar.close()

    def advance(self, count: int = 1) -> None:
        """Add `count` completed units."""
        if self._bar is not None:
            self._bar.update(count)

    @contextmanager
    def follow(self, get_count: Callable[[], int], is_paused: Callable[[], bool]) -> Iterator[None]:
        """Draw a count from a thread, so that the elapsed time also advances while the caller is blocked."""
        if (bar := self._bar) is None:
            yield
            return
        bar.miniters = 0
        is_done = threading.Event()

        def redraw() -> None:
            while not is_done.wait(REDRAW_INTERVAL_S):
                if not is_paused():
                    bar.update(get_count() - bar.n)

        thread = threading.Thread(target=redraw, name="progress", daemon=True)
        thread.start()
        try:
            yield
        finally:
            is_done.set()
            thread.join()

    def set_remaining(self, count: int) -> None:
        """Report a backlog that may also grow. The estimate is based on the rate at which it shrinks."""
        if (bar := self._bar) is not None:
            bar.total = max(bar.total or 0, count)
            bar.update(bar.total - count - bar.n)

    def print(self, text: str) -> None:
        """Print a line in place of the bar, which the next update draws again. Also prints without a terminal."""
        if self._bar is not None:
            self._bar.clear()
        print(text, file=self._stream)


def format_si(count: float) -> str:
    """Format a number with three significant digits and an SI prefix, e.g. 1.23M."""
    for si_prefix, scale in SI_PREFIXES:
        if count >= scale:
            return f"{count / scale:.3g}{si_prefix}"
    return f"{count:.0f}"
