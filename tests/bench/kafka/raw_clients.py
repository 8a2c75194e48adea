"""Pre-encoded requests and minimal response parsing for the raw socket workloads."""

import struct

from tests.bench.harness.requests import FETCH_VERSION, frame, now_ms
from tests.support.clients.raw_client import fetch_row, fetch_values
from tests.support.formats import batches
from tests.support.formats.batches import Record

RECORD_BYTES = 100
_OFFSET_PLACEHOLDER = 0x1122334455667788
_EPOCH_PLACEHOLDER = 0x11223344
_SESSION_ID_POSITION = 4 + 4 + 2
"""In a Fetch response, the session id follows the correlation id, throttle time and error code."""


def build_batch() -> bytes:
    """Build the batch of the single-record requests, which are sent with acks=all."""
    return batches.build([Record(b"x" * RECORD_BYTES, timestamp=now_ms())])


def check_produced(response: bytes) -> None:
    """Raise if a single-partition Produce response (without its size prefix) has an error.

    The error code follows the correlation id, header tags, topic count, name, partition count and index.
    """
    name_size = response[6] - 1
    [error] = struct.unpack_from(">h", response, 7 + name_size + 1 + 4)
    if error:
        raise RuntimeError(f"produce failed with error {error}")


class TailReader:
    """The requests of one consumer that follows the end of a partition in a fetch session."""

    def __init__(self, topic: str, offset: int, max_wait_ms: int) -> None:
        values = fetch_values(
            [{"topic": topic, "partitions": [fetch_row(0, _OFFSET_PLACEHOLDER)]}],
            version=FETCH_VERSION,
            max_wait_ms=max_wait_ms,
            session_id=0,
            session_epoch=_EPOCH_PLACEHOLDER,
            forgotten_topics_data=[],
            rack_id="",
        )
        self._request = bytearray(frame("fetch", FETCH_VERSION, **values))
        self._epoch_at = self._request.index(struct.pack(">i", _EPOCH_PLACEHOLDER))
        self._offset_at = self._request.index(struct.pack(">q", _OFFSET_PLACEHOLDER))
        # Follows the session id, topic count, name, partition count, index and error code.
        self._high_watermark_at = _SESSION_ID_POSITION + 4 + 4 + 2 + len(topic) + 4 + 4 + 2
        self._epoch = 0
        self.offset = offset

    def next_request(self) -> bytes:
        """Return the next Fetch request in the session."""
        struct.pack_into(">i", self._request, self._epoch_at, self._epoch)
        struct.pack_into(">q", self._request, self._offset_at, self.offset)
        self._epoch += 1
        return bytes(self._request)

    def handle_response(self, response: bytes) -> int:
        """Advance to the response's high watermark and return the number of new records."""
        [error] = struct.unpack_from(">h", response, 8)
        if error:
            raise RuntimeError(f"fetch failed with error {error}")
        struct.pack_into(
            ">i", self._request, self._epoch_at - 4, *struct.unpack_from(">i", response, _SESSION_ID_POSITION)
        )
        if len(response) <= self._high_watermark_at + 8:
            return 0
        [partition_error] = struct.unpack_from(">h", response, self._high_watermark_at - 2)
        if partition_error:
            raise RuntimeError(f"partition fetch failed with error {partition_error}")
        [high_watermark] = struct.unpack_from(">q", response, self._high_watermark_at)
        count = high_watermark - self.offset
        self.offset = high_watermark
        return count
