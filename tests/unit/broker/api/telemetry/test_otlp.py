"""Tests for decoding valid and malformed OTLP payloads."""

from __future__ import annotations

import contextlib

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from odradek.broker.api.telemetry import otlp
from odradek.broker.api.telemetry.otlp import DataPoint, MalformedMetricsError, decode_data_points
from tests.support.formats.otlp import gauge, message, metrics_data, point, sum_metric, varint


def test_gauges_and_sums_of_both_number_types_with_their_attributes() -> None:
    payload = metrics_data(
        gauge("a.b", point(1.5, {"z": "1", "node": "n"}), point(-7)),
        sum_metric("a.total", point(3)),
        sum_metric("a.sum", point(4), delta=False),
    )
    assert decode_data_points(payload) == [
        DataPoint("a.b", (("node", "n"), ("z", "1")), 1.5, False),
        DataPoint("a.b", (), -7.0, False),
        DataPoint("a.total", (), 3.0, True),
        DataPoint("a.sum", (), 4.0, False),
    ]


def test_non_string_attributes_are_formatted_as_strings() -> None:
    def attribute(value: bytes) -> bytes:
        return message(7, message(1, b"k") + message(2, value))

    values = [varint(2 << 3) + b"\x01", varint(3 << 3) + varint((1 << 64) - 5), varint(4 << 3 | 1) + b"\0" * 8, b""]
    payload = metrics_data(gauge("m", *(point(1) + attribute(value) for value in values)))
    assert [item.attributes[0][1] for item in decode_data_points(payload)] == ["true", "-5", "0.0", ""]


def test_unsupported_metric_types_and_unknown_fields_are_skipped() -> None:
    histogram = message(1, b"h") + message(9, message(1, b""))
    payload = metrics_data(histogram, gauge("m", point(1) + varint(99 << 3) + b"\x05")) + message(50, b"new")
    assert [item.name for item in decode_data_points(payload)] == ["m"]
    assert decode_data_points(b"") == []


@pytest.mark.parametrize(
    "payload",
    [
        b"\xff",
        b"\x0a",
        b"\x0a\x05ab",
        b"\x0b",
        metrics_data(message(1, b"invalid UTF-8 \xff")),
        b"\x08\x01" + b"\xff" * 11,
        varint(1 << 3) + b"\x05",
        varint(3 << 3 | 1) + b"1234",
    ],
)
def test_malformed_payload_is_rejected(payload: bytes) -> None:
    with pytest.raises(MalformedMetricsError):
        decode_data_points(payload)


def test_points_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(otlp, "MAX_POINTS", 2)
    assert len(decode_data_points(metrics_data(gauge("m", *[point(1)] * 2)))) == 2
    with pytest.raises(MalformedMetricsError):
        decode_data_points(metrics_data(gauge("m", *[point(1)] * 3)))


def test_attributes_are_bounded() -> None:
    attributes = {str(number): "v" for number in range(otlp.MAX_ATTRIBUTES_PER_POINT)}
    assert decode_data_points(metrics_data(gauge("m", point(1, attributes))))
    with pytest.raises(MalformedMetricsError):
        decode_data_points(metrics_data(gauge("m", point(1, {**attributes, "extra": "v"}))))


def test_payload_size_is_bounded() -> None:
    assert decode_data_points(metrics_data(gauge("m" * (otlp.MAX_PAYLOAD_BYTES - 100), point(1))))
    with pytest.raises(MalformedMetricsError):
        decode_data_points(metrics_data(gauge("m" * otlp.MAX_PAYLOAD_BYTES, point(1))))


def test_embedded_messages_are_bounded() -> None:
    attributes = {"topic": "orders-by-region", "partition": "22"}
    metric = gauge("org.apache.kafka.consumer.fetch.manager.records.lag.max", point(1.5, attributes))
    assert len(decode_data_points(metrics_data(metric) * otlp.MAX_POINTS)) == otlp.MAX_POINTS
    with pytest.raises(MalformedMetricsError):
        decode_data_points(message(1, b"") * (otlp.MAX_LENGTH_DELIMITED_FIELDS + 1))


@settings(max_examples=100, deadline=None)
@given(st.binary(max_size=60), st.integers(0, 80))
def test_arbitrary_bytes_raise_only_malformed_error(noise: bytes, at: int) -> None:
    good = metrics_data(gauge("a.b", point(1.5, {"k": "v"})))
    for payload in (noise, good[:at] + noise + good[at:]):
        with contextlib.suppress(MalformedMetricsError):
            decode_data_points(payload)
