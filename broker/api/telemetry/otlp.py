"""Decodes the subset of OTLP protobuf `MetricsData` that Kafka clients send.

Only gauges and sums are decoded. Other metric types are skipped because no standard client sends them. The payload is
untrusted, so all lengths are checked and the number of data points is limited.

See KIP-714 and opentelemetry/proto/metrics/v1.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from typing import NamedTuple

VARINT, FIXED64, BYTES, FIXED32 = 0, 1, 2, 5

DELTA = 1
"""Aggregation temporality of a sum whose points are increments since the previous push."""

MAX_POINTS = 2_000
"""Well above the number that a client sends. Decoding takes about 50 µs per point."""


class MalformedMetricsError(ValueError):
    """The payload is not a valid MetricsData message."""


class DataPoint(NamedTuple):
    """One value of a gauge or sum."""

    name: str
    attributes: tuple[tuple[str, str], ...]
    value: float
    is_delta: bool


_Field = tuple[int, int, "int | memoryview"]
"""(field number, wire type, value). The value is an int for varints and raw bytes otherwise."""


def decode_data_points(payload: bytes | bytearray | memoryview) -> list[DataPoint]:
    """Decode an uncompressed payload into its data points.

    Raises:
        MalformedMetricsError: The payload is invalid or has more than MAX_POINTS points.
    """
    points: list[DataPoint] = []
    for resource in _iter_messages(memoryview(payload), 1):
        for scope in _iter_messages(resource, 2):
            for metric in _iter_messages(scope, 2):
                for point in _decode_metric(metric):
                    points.append(point)
                    if len(points) > MAX_POINTS:
                        raise MalformedMetricsError(f"more than {MAX_POINTS} points")
    return points


def _decode_metric(metric: memoryview) -> Iterator[DataPoint]:
    name, data, is_delta = "", [], False
    for number, _, value in _iter_fields(metric):
        if number == 1 and isinstance(value, memoryview):
            name = _decode_string(value)
        elif number in (5, 7) and isinstance(value, memoryview):  # gauge, sum
            data = list(_iter_messages(value, 1))
            is_delta = number == 7 and any(field[0] == 2 and field[2] == DELTA for field in _iter_fields(value))
    for point in data:
        point_value: float | None = None
        attributes = []
        for number, wire_type, content in _iter_fields(point):
            if number == 4 and wire_type == FIXED64 and isinstance(content, memoryview):
                point_value = struct.unpack("<d", content)[0]
            elif number == 6 and wire_type == FIXED64 and isinstance(content, memoryview):
                point_value = float(struct.unpack("<q", content)[0])
            elif number == 7 and isinstance(content, memoryview):
                attributes.append(_decode_attribute(content))
        if point_value is not None:
            yield DataPoint(name, tuple(sorted(attributes)), point_value, is_delta)


def _decode_attribute(entry: memoryview) -> tuple[str, str]:
    key, text = "", ""
    for number, _, value in _iter_fields(entry):
        if number == 1 and isinstance(value, memoryview):
            key = _decode_string(value)
        elif number == 2 and isinstance(value, memoryview):
            text = _decode_any_value(value)
    return key, text


def _decode_any_value(value: memoryview) -> str:
    for number, wire_type, content in _iter_fields(value):
        if number == 1 and isinstance(content, memoryview):
            return _decode_string(content)
        if wire_type == VARINT and isinstance(content, int):
            if number == 2:
                return "true" if content else "false"
            return str(content - (1 << 64) if content >= 1 << 63 else content)
        if number == 4 and wire_type == FIXED64 and isinstance(content, memoryview):
            return repr(struct.unpack("<d", content)[0])
    return ""


def _iter_messages(data: memoryview, field_number: int) -> Iterator[memoryview]:
    """Yield the embedded messages with the given field number."""
    for number, _, value in _iter_fields(data):
        if number == field_number:
            if not isinstance(value, memoryview):
                raise MalformedMetricsError(f"field {number} is not a message")
            yield value


def _iter_fields(data: memoryview) -> Iterator[_Field]:
    position, end = 0, len(data)
    while position < end:
        tag, position = _read_varint(data, position)
        number, wire_type = tag >> 3, tag & 7
        if wire_type == VARINT:
            value, position = _read_varint(data, position)
            yield number, wire_type, value
            continue
        if wire_type == BYTES:
            size, position = _read_varint(data, position)
        elif wire_type in (FIXED64, FIXED32):
            size = 8 if wire_type == FIXED64 else 4
        else:
            raise MalformedMetricsError(f"unsupported wire type {wire_type}")
        if size > end - position:
            raise MalformedMetricsError(f"field length {size} exceeds the remaining {end - position} bytes")
        yield number, wire_type, data[position : position + size]
        position += size


def _read_varint(data: memoryview, position: int) -> tuple[int, int]:
    value = 0
    for shift in range(0, 70, 7):
        if position >= len(data):
            break
        byte = data[position]
        position += 1
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            return value & 0xFFFF_FFFF_FFFF_FFFF, position
    raise MalformedMetricsError("unterminated varint")


def _decode_string(data: memoryview) -> str:
    return bytes(data).decode("utf-8", "replace")
