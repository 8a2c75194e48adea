"""Steady input for an application under test."""

from __future__ import annotations

import threading
from collections.abc import Callable

INTERVAL_S = 0.01


class Feeder:
    """A context manager that calls `feed` with 0, 1, 2 and so on from a thread. `count` is the number of calls."""

    def __init__(self, feed: Callable[[int], None]) -> None:
        self.count = 0
        self._feed = feed
        self._stop_requested = threading.Event()
        self._thread = threading.Thread(target=self._run)

    def __enter__(self) -> Feeder:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop_requested.set()
        self._thread.join()

    def _run(self) -> None:
        while not self._stop_requested.wait(INTERVAL_S):
            self._feed(self.count)
            self.count += 1
