"""A partition watcher that records its wakeups."""

from __future__ import annotations

from collections.abc import Hashable
from typing import Any


class RecordingWatcher:
    """Records the sources that have woken it."""

    def __init__(self) -> None:
        self.changed: set[Any] = set()

    def wake(self, key: Hashable) -> None:
        """Record that `key` has changed."""
        self.changed.add(key)
