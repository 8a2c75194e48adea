"""Tests for on-demand connection statistics."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from odradek.broker.network.stats import (
    BufferUsage,
    count_connections_by_listener,
    count_pending_requests,
    measure_buffer_usage,
)
from odradek.broker.runtime.scheduler import ITEMS_PER_YIELD


def connection(**values: Any) -> Any:
    defaults = {
        "buffered_bytes": 0,
        "large_frame": b"",
        "large_frame_received_bytes": 0,
        "send_queue": SimpleNamespace(size_bytes=0),
        "requests": [],
        "listener": SimpleNamespace(name="PLAINTEXT"),
    }
    parts = SimpleNamespace(**{**defaults, **values})
    return SimpleNamespace(frames=parts, pipeline=parts, send_queue=parts.send_queue, listener=parts.listener)


def test_buffer_usage_is_summed() -> None:
    connections = [
        connection(buffered_bytes=3, send_queue=SimpleNamespace(size_bytes=10)),
        connection(large_frame=bytearray(100), large_frame_received_bytes=40, send_queue=SimpleNamespace(size_bytes=5)),
    ]
    assert list(measure_buffer_usage(connections))[-1] == BufferUsage(
        received_bytes=43, large_frame_bytes=100, unsent_bytes=15
    )


def test_pending_requests_are_counted_by_api_excluding_finished_ones() -> None:
    def request(api_key: int, outcome: list[bytes] | None = None) -> Any:
        return SimpleNamespace(context=SimpleNamespace(api_key=api_key), outcome=outcome)

    connections = [
        connection(requests=[request(1)]),
        connection(requests=[request(11)]),
        connection(requests=[request(-1)]),  # a login
        connection(requests=[request(0), request(0, [b"response"]), request(0, []), request(0)]),
        connection(),
    ]
    assert list(count_pending_requests(connections))[-1] == {0: 2, 1: 1, 11: 1}


def test_connections_are_counted_by_listener() -> None:
    assert list(count_connections_by_listener([connection(), connection()]))[-1] == {"PLAINTEXT": 2}


def test_long_scan_yields_periodically() -> None:
    connections = [connection()] * (3 * ITEMS_PER_YIELD)
    for collect in (measure_buffer_usage, count_pending_requests, count_connections_by_listener):
        assert [item is None for item in collect(connections)] == [True, True, True, False]
