"""Speeds up the import of command modules, because imports dominate the run time of short commands.

`fast_import` modifies `sys.modules` and the garbage collection thresholds. Both affect the whole process, so it must
not be used in applications that embed the broker.
"""

from __future__ import annotations

import gc
import sys
from importlib import import_module
from types import ModuleType
from typing import Any

from odradek.broker.runtime.gc_tuning import IMPORT_GC_THRESHOLDS

CONSTRUCT_DEBUG_MODULE = "construct.debug"
"""A module of the `construct` library that `fast_import` replaces with an empty stub.

`construct` always imports `construct.debug`, which imports pdb. Those imports would take 10% of the run time of
`odradek topics list`.
"""


def fast_import(name: str) -> Any:
    """Import a module, with `construct.debug` stubbed out and less frequent garbage collection."""
    if "construct" not in sys.modules:
        sys.modules[CONSTRUCT_DEBUG_MODULE] = ModuleType(CONSTRUCT_DEBUG_MODULE)
    previous_thresholds = gc.get_threshold()
    gc.set_threshold(*IMPORT_GC_THRESHOLDS)
    try:
        return import_module(name)
    finally:
        gc.set_threshold(*previous_thresholds)
