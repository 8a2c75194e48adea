"""Decodes the subset of OTLP protobuf `MetricsData` that Kafka clients send.

Only gauges and sums are decoded. Other metric types are skipped because no standard client sends them. The payload is
untrusted, so its size and the numbers of data points and attributes are limited.

See KIP-714 and opentelemetry/proto/metrics/v1.
"""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from opentelemetry.proto.common.v1.common_pb2 import AnyValue

MAX_PAYLOAD_BYTES = 1024 * 1024
"""Limit on the size of a payload after decompression."""
MAX_LENGTH_DELIMITED_FIELDS = 100_000
"""Limit on the number of length-delimited protobuf fields (strings and embedded messages) in a payload.

The size limit alone is not enough. An empty embedded message takes only two bytes, but the parser allocates about 100
bytes for it while holding the GIL.
"""
MAX_POINTS = 2_000
"""Limit on the data points in one payload. Standard clients send far fewer."""
MAX_ATTRIBUTES_PER_POINT = 32

_NON_TAG_BYTES = bytes(byte for byte in range(256) if byte & 7 != 2)
"""Byte values that cannot be the first byte of a length-delimited field's tag (wire type 2).

If these bytes are deleted from a payload, at least one byte per length-delimited field remains. The remaining length is
therefore an upper bound on the number of such fields, obtained without parsing.
"""

_decode_lock = threading.Lock()
"""Allows one decode at a time, so that peak memory does not grow with the number of executor threads."""


class MalformedMetricsError(ValueError):
    """The payload is not a valid MetricsData message."""


class DataPoint(NamedTuple):
    """One value of a gauge or sum."""

    name: str
    attributes: tuple[tuple[str, str], ...]
    value: float
    is_delta: bool


def decode_data_points(payload: bytes | bytearray | memoryview) -> list[DataPoint]:
    """Decode an uncompressed payload into its data points. Blocks, so it must run in an executor.

    Raises:
        MalformedMetricsError: The payload is invalid or exceeds a limit.
    """
    if len(payload) > MAX_PAYLOAD_BYTES:
        raise MalformedMetricsError(f"payload is larger than {MAX_PAYLOAD_BYTES} bytes")
    payload = bytes(payload)
    if len(payload.translate(None, _NON_TAG_BYTES)) > MAX_LENGTH_DELIMITED_FIELDS:
        raise MalformedMetricsError("payload has too many embedded fields")
    with _decode_lock:
        return _decode(payload)


def _decode(payload: bytes) -> list[DataPoint]:
    from google.protobuf.message import DecodeError
    from opentelemetry.proto.metrics.v1.metrics_pb2 import AGGREGATION_TEMPORALITY_DELTA, MetricsData

    try:
        resources = MetricsData.FromString(payload).resource_metrics
    except (DecodeError, UnicodeDecodeError) as error:
        raise MalformedMetricsError(str(error)) from error
    if payload and not resources:
        raise MalformedMetricsError("payload contains only unknown fields")
    points: list[DataPoint] = []
    for metric in (metric for resource in resources for scope in resource.scope_metrics for metric in scope.metrics):
        kind, name = metric.WhichOneof("data"), metric.name
        if kind not in ("gauge", "sum"):
            continue
        is_delta = kind == "sum" and metric.sum.aggregation_temporality == AGGREGATION_TEMPORALITY_DELTA
        for point in getattr(metric, kind).data_points:
            if value_field := point.WhichOneof("value"):
                if len(points) == MAX_POINTS or len(point.attributes) > MAX_ATTRIBUTES_PER_POINT:
                    raise MalformedMetricsError("payload has too many data points or attributes")
                attributes = sorted((entry.key, _format_value(entry.value)) for entry in point.attributes)
                points.append(DataPoint(name, tuple(attributes), float(getattr(point, value_field)), is_delta))
    return points


def _format_value(value: AnyValue) -> str:
    """Format a scalar attribute value. Other types yield an empty string."""
    kind = value.WhichOneof("value")
    if kind in ("bool_value", "int_value", "double_value"):
        return str(getattr(value, kind)).lower()
    return value.string_value
