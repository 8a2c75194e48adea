"""Limits how much written log data stays in the kernel page cache.

All logs share one FIFO queue of page ranges. Each completed fsync adds the full pages that it covered. The oldest pages
of any log are then evicted until the total fits the budget, which is the byte limit configured for the log that was
just synced. A partly filled page is left for a later fsync: the next append dirties it again, and the kernel does not
evict dirty pages. A file's ranges leave the queue when the file is closed or deleted.

This module only does the bookkeeping, on the event loop thread. The caller gets the ranges from `pop_evictions` and
asks the kernel to evict them, in any thread. Eviction affects only performance, since evicted pages are read from disk.
"""

from __future__ import annotations

from collections import OrderedDict
from mmap import PAGESIZE
from typing import NamedTuple

from odradek.storage.segment.log_file import LogFile

UNLIMITED_BUDGET = -1


class PageEviction(NamedTuple):
    """A byte range of a file to evict from the page cache."""

    path: str
    position: int
    size: int


class PageCacheBudget:
    """A FIFO of clean page ranges.

    Args:
        default_budget_bytes: Budget for logs that do not configure one; -1 for unlimited.
    """

    __slots__ = (
        "_evictions",
        "_is_closed",
        "_last_range_id",
        "_range_ids_by_file",
        "_ranges",
        "default_budget_bytes",
        "dropped_bytes",
        "size_bytes",
    )

    def __init__(self, default_budget_bytes: int = UNLIMITED_BUDGET) -> None:
        self.default_budget_bytes = default_budget_bytes
        self._ranges: OrderedDict[int, tuple[LogFile, int, int]] = OrderedDict()  # range ID -> (file, start, end)
        self._range_ids_by_file: dict[LogFile, list[int]] = {}  # ascending
        self._last_range_id = 0
        self._is_closed = False
        self._evictions: list[tuple[LogFile, int, int]] = []
        self.size_bytes = 0
        self.dropped_bytes = 0

    def add(self, file: LogFile, start: int, end: int, budget_bytes: int | None) -> int:
        """Add the full pages of a synced range and evict down to the budget.

        Args:
            file: The file that was synced.
            start: Start position of the range.
            end: End position of the range, exclusive.
            budget_bytes: The log's budget; -1 disables tracking and None selects the default.

        Returns:
            The `start` for the next call.
        """
        aligned_start, aligned_end = _page_floor(start), _page_floor(end)
        budget = self.default_budget_bytes if budget_bytes is None else budget_bytes
        if self._is_closed or budget == UNLIMITED_BUDGET or aligned_end <= aligned_start:
            return max(aligned_start, aligned_end)
        self._append(file, aligned_start, aligned_end)
        self.size_bytes += aligned_end - aligned_start
        self._evict_to_budget(budget)
        return aligned_end

    def remove_file(self, file: LogFile) -> None:
        """Stop tracking a file."""
        for range_id in self._range_ids_by_file.pop(file, ()):
            _, start, end = self._ranges.pop(range_id)
            self.size_bytes -= end - start

    def close(self) -> None:
        """Stop tracking all files. Afterwards `add` and `remove_file` change nothing, so any thread may call them."""
        self._is_closed = True
        for file in list(self._range_ids_by_file):
            self.remove_file(file)

    def pop_evictions(self) -> list[PageEviction]:
        """Return and clear the ranges selected for eviction since the last call, oldest first."""
        evictions, self._evictions = self._evictions, []
        return [PageEviction(file.path, start, end - start) for file, start, end in evictions]

    def _append(self, file: LogFile, start: int, end: int) -> None:
        if self._last_range_id in self._ranges:
            newest_file, newest_start, newest_end = self._ranges[self._last_range_id]
            if newest_file is file and newest_end == start:
                self._ranges[self._last_range_id] = (file, newest_start, end)
                return
        self._last_range_id += 1
        self._ranges[self._last_range_id] = (file, start, end)
        self._range_ids_by_file.setdefault(file, []).append(self._last_range_id)

    def _evict_to_budget(self, budget_bytes: int) -> None:
        while self.size_bytes > budget_bytes:
            range_id, (file, start, end) = next(iter(self._ranges.items()))
            evict_end = min(end, start + _page_floor(self.size_bytes - budget_bytes + PAGESIZE - 1))
            if evict_end < end:
                self._ranges[range_id] = (file, evict_end, end)
            else:
                del self._ranges[range_id]
                range_ids = self._range_ids_by_file[file]
                range_ids.remove(range_id)
                if not range_ids:
                    del self._range_ids_by_file[file]
            self.size_bytes -= evict_end - start
            self.dropped_bytes += evict_end - start
            self._evictions.append((file, start, evict_end))

    def __repr__(self) -> str:
        return f"PageCacheBudget({self.size_bytes} bytes in {len(self._ranges)} ranges, dropped={self.dropped_bytes})"


def _page_floor(position: int) -> int:
    """Return the page boundary at or below a position."""
    return position - position % PAGESIZE
