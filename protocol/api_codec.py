"""Converts between frames and messages for one version of an API."""

from __future__ import annotations

from typing import Any

from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.serde import decode, encode_incrementally
from odradek.protocol.codec.writer import Writer
from odradek.protocol.headers import SIZE_PREFIX_BYTES, encode_response_header
from odradek.protocol.messages import REQUESTS


class ApiCodec:
    """The broker's codec for one version of an API. Creating it imports the messages, which may raise OSError."""

    def __init__(self, api_key: int, version: int) -> None:
        self._api_key = api_key
        self._version = version
        self._request_type = REQUESTS[ApiKey(api_key)]

    def decode_request(self, frame: memoryview, position: int, max_elements: int) -> Any:
        """Decode the request body at `position`. See `serde.decode`."""
        return decode(self._request_type, self._version, frame, position, max_elements)

    def encode_response(self, response: Any, correlation_id: int, error_counts: dict[int, int]) -> Writer:
        """Encode a response with its size prefix and header, and add its error codes to `error_counts`.

        Returns:
            A writer that is complete, unless the response is large or has lazy arrays.
        """
        out = bytearray(SIZE_PREFIX_BYTES) + encode_response_header(self._api_key, self._version, correlation_id)
        writer = Writer(out)
        writer.steps = encode_incrementally(response, self._version, out, error_counts, writer.error_samples)
        while not writer.is_complete and writer.size < 128:
            writer.step()
        return writer
