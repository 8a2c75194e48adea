"""A broker-wide limit on a resource that clients can consume."""

from __future__ import annotations

import sys


class ResourceLimit:
    """A maximum, the current usage, and the number of times that the limit took effect.

    Args:
        name: The config key, or a name for a limit that has none.
        maximum: The limit. A negative value means no limit.

    Attributes:
        used: Current usage. It can exceed `maximum`, for example if existing state was loaded under a lower limit.
        hit_count: The number of operations that were rejected or delayed.
    """

    __slots__ = ("hit_count", "maximum", "name", "used")

    def __init__(self, name: str = "", maximum: int = -1) -> None:
        self.name = name
        self.maximum = sys.maxsize if maximum < 0 else maximum
        self.used = 0
        self.hit_count = 0

    @property
    def is_half_used(self) -> bool:
        """Whether users that can get by with less should do so."""
        return self.used * 2 > self.maximum

    def try_acquire(self, amount: int) -> bool:
        """Add to the usage and return True, or count a hit and return False.

        Args:
            amount: The growth. If it is not positive, the call succeeds and the usage is unchanged.
        """
        if amount > 0:
            if self.used + amount > self.maximum:
                self.hit_count += 1
                return False
            self.used += amount
        return True

    def __str__(self) -> str:
        return f"{self.name}={self.maximum}"
