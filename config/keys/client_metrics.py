"""Client metrics subscription configs.

Mirrors org.apache.kafka.server.metrics.ClientMetricsConfigs.
"""

from __future__ import annotations

from odradek.config.definition import ConfigKey
from odradek.config.keys.helpers import INT, LIST, client_metrics_key

KEYS: tuple[ConfigKey, ...] = (
    client_metrics_key(
        "interval.ms", INT, 300_000, None, "Interval at which clients push metrics, from 100 ms to one hour."
    ),
    client_metrics_key(
        "match",
        LIST,
        (),
        None,
        "Client selectors, as name=regex pairs. A client must match all of them; an empty list matches every client.",
    ),
    client_metrics_key(
        "metrics",
        LIST,
        (),
        None,
        "Name prefixes of the metrics to collect. Use * for all metrics or an empty list for none.",
    ),
)
