"""Metrics of the built-in schema registry. Imported only if it is enabled."""

from __future__ import annotations

from odradek.broker.monitoring.components import MonitoredRegistry
from odradek.broker.monitoring.metrics.table import MetricSet

METRICS = MetricSet[MonitoredRegistry]()

responses = METRICS.table(
    ("status",), lambda registry: [((str(status),), count) for status, count in registry.response_counts.items()]
)
responses.counter(
    "odradek_schema_registry_responses",
    "Schema registry responses by HTTP status, on the broker that received the request. Excludes failed logins",
)

state = METRICS.scalars(lambda registry: registry.store.loaded_state)
state.gauge(
    "odradek_schema_registry_subjects",
    "Subjects, including soft-deleted ones. Exported by the leader of _schemas after its first request",
    lambda state: len(state.subjects),
)
state.gauge(
    "odradek_schema_registry_schemas",
    "Schema ids in use. Exported by the leader of _schemas after its first request",
    lambda state: len(state.versions_by_id),
)

store = METRICS.scalars(lambda registry: registry.store)
store.gauge(
    "odradek_schema_registry_skipped_records",
    "Malformed records in _schemas that the registry ignores",
    lambda store: store.skipped_count,
)
