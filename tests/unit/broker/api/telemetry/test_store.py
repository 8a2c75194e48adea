"""Tests for the bounded client metrics store."""

from __future__ import annotations

import pytest

from odradek.broker.api.telemetry import store
from odradek.broker.api.telemetry.otlp import DataPoint
from odradek.broker.api.telemetry.store import ClientMetricsStore


def gauge(name: str, value: float, **attributes: str) -> DataPoint:
    return DataPoint(name, tuple(attributes.items()), value, False)


def series(metrics_store: ClientMetricsStore) -> dict[tuple[str, str, str], float]:
    return {(item.client_instance_id, item.metric, item.attributes): item.value for item in metrics_store.samples()}


def test_gauges_are_replaced_and_deltas_accumulate() -> None:
    metrics_store = ClientMetricsStore()
    metrics_store.put("i", "client", [gauge("g", 1, a="b", c="d"), DataPoint("n", (), 2, True)])
    metrics_store.put("i", "client", [gauge("g", 5, a="b", c="d"), DataPoint("n", (), 3, True)])
    assert series(metrics_store) == {("i", "g", "a=b,c=d"): 5, ("i", "n", ""): 5}
    assert {item.client_id for item in metrics_store.samples()} == {"client"}
    assert (
        len(metrics_store),
        metrics_store.series_count,
        metrics_store.push_count,
        metrics_store.dropped_count,
    ) == (
        1,
        2,
        2,
        0,
    )


def test_remove_drops_all_client_series() -> None:
    metrics_store = ClientMetricsStore()
    metrics_store.put("i", "c", [gauge("g", 1)])
    metrics_store.remove("i")
    metrics_store.remove("never seen")
    assert (series(metrics_store), len(metrics_store), metrics_store.series_count) == ({}, 0, 0)


def test_series_limit_drops_new_series_but_updates_existing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store, "MAX_SERIES_PER_CLIENT", 2)
    monkeypatch.setattr(store, "MAX_SERIES", 3)
    metrics_store = ClientMetricsStore()
    metrics_store.put("i", "c", [gauge(name, 1) for name in "abc"])
    metrics_store.put("j", "c", [gauge(name, 1) for name in "ab"])
    metrics_store.put("i", "c", [gauge("a", 7)])
    assert series(metrics_store) == {("i", "a", ""): 7, ("i", "b", ""): 1, ("j", "a", ""): 1}
    assert metrics_store.dropped_count == 2


def test_new_client_evicts_least_recently_active(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store, "MAX_CLIENTS", 2)
    metrics_store = ClientMetricsStore()
    for instance in ("i", "j", "i", "k"):
        metrics_store.put(instance, "c", [gauge("g", 1)])
    assert {item[0] for item in series(metrics_store)} == {"i", "k"}
    assert metrics_store.series_count == 2


def test_labels_are_truncated() -> None:
    metrics_store = ClientMetricsStore()
    metrics_store.put("i", "c" * 999, [gauge("g" * 999, 1, a="b" * 999)])
    [sample] = metrics_store.samples()
    assert {len(text) for text in (sample.client_id, sample.metric, sample.attributes)} == {store.MAX_LABEL_CHARACTERS}
