"""Garbage collector tuning for fast startup and short pauses. Imported first by the CLI, so keep it small."""

from __future__ import annotations

import gc
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from importlib import import_module
from types import ModuleType

IMPORT_GC_THRESHOLDS = (10_000, 20, 100)
"""Thresholds during imports, whose objects are mostly long-lived. Disabling GC entirely would cost memory."""
YOUNG_GC_THRESHOLD = 20_000
"""The generation 0 threshold. The default of 700 would scan the objects of a large request repeatedly."""
FULL_GC_THRESHOLD = 15
"""The generation 2 threshold.

With the default thresholds, creating a few thousand partitions triggers several full collections of 100 ms each.
"""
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
