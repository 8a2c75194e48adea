"""The output of the generated encoders, and the functions that they call.

An ordinary message is encoded in one call. To bound that call's time and memory, the encoder of a response skips lazy
arrays, and the rest of any array after STEP_BYTES. `Writer.step` then encodes the skipped elements one by one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import islice
from struct import Struct
from typing import TYPE_CHECKING, Any, Final

from odradek.protocol.codec.lazy import ConstantArray, EncodedArray
from odradek.protocol.codec.primitives import MAX_STRING_BYTES
from odradek.protocol.records.varint import encode_uvarint

if TYPE_CHECKING:
    from mypy_extensions import i64

STEP_BYTES: Final = 16 * 1024
NEVER_PAUSE: Final = 1 << 60
MAX_ERROR_SAMPLES: Final = 16
_SIZE_PREFIX_BYTES: Final = 4
BYTES_LIKE: Final = {bytes, bytearray, memoryview}
_pack_size_into: Final = Struct(">i").pack_into

ErrorSamples = dict[tuple[int, str | bytes, str], None]
"""The first MAX_ERROR_SAMPLES distinct errors of a response: code, topic name or id, and group id."""
Encoder = Callable[["Writer", Any, int, Any, Any], None]
"""Takes the writer, a value, the version, and the topic and group id that errors in the value belong to."""


class _SkippedElements:
    """Array elements that belong at `position` in the output. `tail` holds the bytes that follow them."""

    def __init__(self, encoder: Encoder, items: Iterator[Any], arguments: tuple[int, Any, Any], position: int) -> None:
        self.encoder = encoder
        self.items = items
        self.arguments = arguments
        self.position = position
        self.tail = b""


class Writer:
    """A message that is being encoded.

    Args:
        out: Receives the encoding. It may already hold a header.
        pause_size: The size of `out` at which encoders skip array elements. With NEVER_PAUSE they skip nothing, which
            a message with a Blob requires.
        error_counts: Incremented for each non-zero error code in the message.
        is_frame: Whether `out` starts with a size prefix, which is set when the message is complete.

    Attributes:
        is_complete: Whether `buffers` and `error_samples` are final. Until then, the caller must call `step`.
        buffers: The encoding in wire order. Each Blob is a separate element.
        size: The number of bytes that have been encoded so far, if `pause_size` bounds them, and otherwise 0.
    """

    def __init__(
        self,
        out: bytearray,
        pause_size: int = NEVER_PAUSE,
        error_counts: dict[int, int] | None = None,
        is_frame: bool = False,
    ) -> None:
        self.out = out
        self.pause_size: i64 = pause_size
        self.is_complete = False
        self.buffers: list[Any] = []
        self.size = 0
        self.error_samples: ErrorSamples = {}
        self._error_counts = error_counts
        self._is_frame = is_frame
        self._newly_skipped: list[_SkippedElements] = []
        self._skipped: list[_SkippedElements] = []  # a stack, with the next elements on top

    def step(self) -> None:
        """Encode one more array element. Between steps, the caller can check the time and the size."""
        elements = self._skipped[-1]
        item = next(elements.items, elements)
        if item is elements:
            self.out += self._skipped.pop().tail
        else:
            self.pause_size = len(self.out) + STEP_BYTES
            version, topic, group_id = elements.arguments
            elements.encoder(self, item, version, topic, group_id)
        self.end_step()

    def discard(self) -> None:
        """Count the remaining errors of a response that will not be sent, without keeping its encoding."""
        while not self.is_complete:
            del self.out[_SIZE_PREFIX_BYTES:]
            self.step()

    def end_step(self) -> None:
        """After an encoder has returned, cut the output at the first skipped element, or complete the message."""
        out = self.out
        while self._newly_skipped:
            elements = self._newly_skipped.pop()
            elements.tail = bytes(out[elements.position :])
            del out[elements.position :]
            self._skipped.append(elements)
        if self.pause_size != NEVER_PAUSE:
            self.size = len(out)
        if self._skipped:
            return
        self.is_complete = True
        if out or not self.buffers:
            self.buffers.append(out)
        if self._is_frame:
            size = -_SIZE_PREFIX_BYTES
            for buffer in self.buffers:
                size += len(buffer)
            _pack_size_into(self.buffers[0], 0, size)

    def write_elements(self, encoder: Encoder, items: Any, start: i64, version: i64, topic: Any, group_id: Any) -> None:
        """Write the elements of an array from index `start`, or leave them to `step`."""
        if isinstance(items, ConstantArray):
            if items.encoded_version != version:
                writer = Writer(bytearray())
                writer.write_elements(encoder, iter(items), 0, version, topic, group_id)
                items.encoded_version, items.encoded = version, bytes(writer.out)
            self.out += items.encoded
            return
        if isinstance(items, EncodedArray):
            encoder, items = _write_encoded, items.encode()
        rest = islice(items, start, None)
        if self.pause_size == NEVER_PAUSE:
            for item in rest:
                encoder(self, item, version, topic, group_id)
        else:
            self._newly_skipped.append(_SkippedElements(encoder, rest, (version, topic, group_id), len(self.out)))

    def write_records(self, records: Any) -> None:
        """Write the data of a records field. A Blob is not read."""
        if type(records) in BYTES_LIKE:
            self.out += records
        else:
            self.buffers.append(self.out.copy())
            self.buffers.append(records)
            self.out.clear()

    def write_tag(self, tag: int, encoder: Encoder, value: Any, version: i64) -> None:
        """Write a tagged field."""
        payload = bytearray()
        encoder(Writer(payload), value, version, "", "")
        self.out += encode_uvarint(tag) + encode_uvarint(len(payload))
        self.out += payload

    def count_error(self, code: int, topic: Any, group_id: Any) -> None:
        """Count a non-zero error code, and keep it as a sample if it is among the first."""
        if self._error_counts is not None:
            self._error_counts[code] = self._error_counts.get(code, 0) + 1
            if len(self.error_samples) < MAX_ERROR_SAMPLES:
                self.error_samples[code, topic or "", group_id] = None


def _write_encoded(writer: Writer, part: Any, version: int, topic: Any, group_id: Any) -> None:
    writer.out += part


def encode_length_tail(length: i64, is_string: bool) -> bytes:
    """Encode the length prefix of a compact field, except for its first byte."""
    if is_string and length > MAX_STRING_BYTES:
        raise ValueError(f"string of {length} bytes is too long")
    return encode_uvarint((length + 1) >> 7)
