"""Converts between frames and messages for one version of an API."""

from __future__ import annotations

from struct import Struct
from typing import Any

from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.primitives import RECORDS
from odradek.protocol.codec.schema import nested_types
from odradek.protocol.codec.serde import get_decoder, get_encoder
from odradek.protocol.codec.writer import NEVER_PAUSE, STEP_BYTES, Writer
from odradek.protocol.headers import encode_response_header
from odradek.protocol.messages import REQUESTS, RESPONSES


class ApiCodec:
    """The broker's codec for one version of an API. Creating it imports the messages, which may raise OSError."""

    def __init__(self, api_key: int, version: int) -> None:
        response_type = RESPONSES[ApiKey(api_key)]
        self.request_decoder = get_decoder(REQUESTS[ApiKey(api_key)], version)
        self._encoder = get_encoder(response_type, version)
        self._version = version
        has_header_tags = len(encode_response_header(api_key, version, 0)) > 4
        self._pack_header = Struct(">4xix" if has_header_tags else ">4xi").pack  # starts with space for the size
        # A response with records has its own size limits, and must hand its regions to the connection immediately.
        self._pause_size = NEVER_PAUSE if RECORDS in nested_types(response_type) else STEP_BYTES

    def encode_response(self, response: Any, correlation_id: int, error_counts: dict[int, int]) -> Writer:
        """Encode a response with its size prefix and header, and add its error codes to `error_counts`.

        Returns:
            A writer that is complete, unless the response is large or has lazy arrays.
        """
        header: bytes = self._pack_header(correlation_id)
        out = bytearray(header[:])  # with a slice, mypyc avoids a generic call of the constructor
        writer = Writer(out, self._pause_size, error_counts, True)
        self._encoder(writer, response, self._version, "", "")
        writer.end_step()
        return writer
