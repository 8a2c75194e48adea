"""The size of exhaustive and randomised tests: a fixed sample by default, and the full size with FULL=1."""

from __future__ import annotations

import os
from collections.abc import Iterable
from typing import TypeVar

T = TypeVar("T")

IS_FULL_SIZE = bool(os.environ.get("FULL"))
SEED = int(os.environ.get("SEED") or 1)


def sized(sample: T, *, full: T) -> T:
    """Return a number of rounds or examples, or any other parameter that determines the size of a test."""
    return full if IS_FULL_SIZE else sample


def sampled(cases: Iterable[T], *, one_in: int) -> list[T]:
    """Return evenly spaced cases, starting at one that depends on SEED, or all cases at full size."""
    cases = list(cases)
    return sized(cases[SEED % min(one_in, len(cases)) :: one_in], full=cases)
