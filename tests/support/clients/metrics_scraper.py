"""Scrapes and parses a broker's metrics."""

from __future__ import annotations

from prometheus_client.parser import text_string_to_metric_families

from tests.support.brokers.process import BrokerProcess

Labels = frozenset[tuple[str, str]]


def scrape(broker: BrokerProcess) -> dict[str, dict[Labels, float]]:
    """Return all samples by name and labels, asserting that no series is duplicated."""
    samples: dict[str, dict[Labels, float]] = {}
    for family in text_string_to_metric_families(broker.http_get("/metrics")):
        for sample in family.samples:
            series = samples.setdefault(sample.name, {})
            labels = frozenset(sample.labels.items())
            assert labels not in series, sample
            series[labels] = sample.value
    return samples


def count_expired_ids(broker: BrokerProcess, kind: str) -> int:
    """Return how many "transactional ids" or "producer ids" have expired early since the broker's startup."""
    return int(scrape(broker)["odradek_state_expired_ids_total"][frozenset({("kind", kind)})])
