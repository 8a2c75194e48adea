"""The output of an encoder."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from odradek.protocol.codec.compiler import ErrorSamples


class Writer:
    """A frame that is being encoded.

    Attributes:
        is_complete: Whether `buffers` and `error_samples` are final. Until then, the caller must call `step`.
        buffers: The frame in wire order.
        size: The number of bytes that have been encoded so far.
        error_samples: The first distinct errors in the message.
    """

    def __init__(self, out: bytearray) -> None:
        self.is_complete = False
        self.buffers: list[Any] = [out]
        self.size = 0
        self.error_samples: ErrorSamples = {}
        self.steps: Iterator[object] = iter(())

    def step(self) -> None:
        """Encode about one more array element. Between steps, the caller can check the time and the size."""
        self.is_complete = next(self.steps, self) is self
        self.size = len(self.buffers[0])
        if self.is_complete:
            self.buffers[0][:4] = (self.size - 4).to_bytes(4)
