"""A reproducible implementation of the Rng protocol."""

import random


class SeededRng:
    """A deterministic random number generator; equal seeds produce equal sequences."""

    __slots__ = ("_random",)

    def __init__(self, seed: int) -> None:
        self._random = random.Random(seed)

    def int32(self) -> int:
        """Return a uniform signed 32-bit integer."""
        return self._random.getrandbits(32) - (1 << 31)

    def random_bytes(self, count: int) -> bytes:
        """Return `count` pseudorandom bytes."""
        return self._random.randbytes(count)
