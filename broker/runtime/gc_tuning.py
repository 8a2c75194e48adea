"""Garbage collector tuning for fast startup and short pauses. Imported first by the CLI, so keep it small."""

from __future__ import annotations

import gc
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from importlib import import_module
from types import ModuleType

IMPORT_GC_THRESHOLDS = (10_000, 20, 100)
"""Thresholds during imports, whose objects are mostly long-lived. Disabling GC entirely would cost memory."""
YOUNG_GC_THRESHOLD = 20_000
"""The generation 0 threshold. The default of 700 would scan the objects of a large request repeatedly."""
FULL_GC_THRESHOLD = 2**31 - 1
"""The generation 2 threshold, which is never reached. `FullCollectionPolicy` starts full collections instead."""
HEAP_CHECK_INTERVAL_S = 1.0
LASTING_GROWTH_CHECKS = 60
LASTING_GROWTH_FACTOR = 1.25
MAX_TRANSIENT_BLOCKS = 4_000_000
"""Several times what the largest request allocates."""
FREEZE_STEP_BYTES = 8 * 1024 * 1024
GcGuard = Callable[[], AbstractContextManager[None]]
"""Creates a context manager to enter around work that allocates many short-lived objects."""


def load_modules(*names: str) -> list[ModuleType]:
    """Import modules with relaxed GC thresholds, then disable GC until `freeze_startup_objects`.

    Args:
        *names: Absolute module names.

    Returns:
        The modules, in the same order.
    """
    previous_thresholds = gc.get_threshold()
    gc.set_threshold(*IMPORT_GC_THRESHOLDS)
    modules = [import_module(name) for name in names]
    gc.disable()
    gc.set_threshold(*previous_thresholds)
    return modules


def freeze_startup_objects() -> None:
    """Exclude all live objects from future collections and enable the garbage collector."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(YOUNG_GC_THRESHOLD, 1, FULL_GC_THRESHOLD)
    gc.enable()


class FullCollectionPolicy:
    """Decides when to run a full collection, which blocks the event loop for a time proportional to the heap.

    Python's own rule counts the objects that have reached the oldest generation, even if they have been freed since, so
    every few large requests would cause a pause. Cyclic garbage stays allocated, so this rule waits for lasting growth.

    Large coordinator and producer state is frozen, so that collections skip it. It has no reference cycles and is still
    freed when deleted. Unrelated cycles that are frozen with it are never freed, so this happens only at new peaks.

    Args:
        count_blocks: Returns the number of allocated memory blocks.
        collect: Runs a full collection.
        state_bytes: Returns the size of that state, or None while it is being loaded.
    """

    def __init__(
        self,
        count_blocks: Callable[[], int] = sys.getallocatedblocks,
        collect: Callable[[], object] = gc.collect,
        state_bytes: Callable[[], int | None] = lambda: 0,
    ) -> None:
        self._state_bytes = state_bytes
        self._frozen_state_bytes = 0
        self._count_blocks = count_blocks
        self._collect = collect
        self._baseline = count_blocks()  # the smallest heap since the last full collection
        self._grown_checks = 0

    def check(self) -> None:
        """Collect if necessary. Call this every HEAP_CHECK_INTERVAL_S."""
        state_bytes = self._state_bytes()
        if state_bytes is not None and state_bytes > self._frozen_state_bytes + FREEZE_STEP_BYTES:
            self._frozen_state_bytes = state_bytes
            gc.freeze()
        blocks = self._count_blocks()  # always 0 with PYTHONMALLOC=malloc, which makes collections periodic
        self._baseline = min(self._baseline, blocks)
        self._grown_checks = self._grown_checks + 1 if blocks >= self._baseline * LASTING_GROWTH_FACTOR else 0
        is_enormous = state_bytes is not None and blocks > 2 * self._baseline + MAX_TRANSIENT_BLOCKS
        if self._grown_checks >= LASTING_GROWTH_CHECKS or is_enormous:
            self._collect()
            self._baseline, self._grown_checks = self._count_blocks(), 0


@contextmanager
def gc_disabled() -> Iterator[None]:
    """Disable GC around allocation-heavy work that would trigger useless full collections.

    This affects the whole process, so an in-process embedded broker must not use it.

    Yields:
        None. On exit, GC is enabled again if it was enabled before.
    """
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()
