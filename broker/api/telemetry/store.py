"""Bounded storage for the latest value of each series that clients push.

A series is one combination of client instance, metric name and attributes. A client's series are removed when the
client instance expires. Once a limit on the number of series is reached, existing series are still updated, but data
points for new series are dropped.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from odradek.broker.api.telemetry.otlp import DataPoint
from odradek.broker.runtime.lru import LruCache

MAX_CLIENTS = 200
MAX_SERIES = 2_500
"""Each series costs about 20 µs per scrape."""
MAX_SERIES_PER_CLIENT = 500
MAX_LABEL_CHARACTERS = 200

_SeriesKey = tuple[str, str]
"""(metric name, formatted attributes)"""


class ClientMetricSample(NamedTuple):
    """The labels and value of one exported series."""

    client_instance_id: str
    client_id: str
    metric: str
    attributes: str
    value: float


class _ClientSeries:
    __slots__ = ("client_id", "series")

    def __init__(self, client_id: str) -> None:
        self.client_id = client_id
        self.series: dict[_SeriesKey, float] = {}


class ClientMetricsStore:
    """The latest metric values pushed by each client instance."""

    def __init__(self) -> None:
        self._clients = LruCache[str, _ClientSeries](MAX_CLIENTS)  # by instance id
        self.series_count = 0
        self.push_count = 0
        self.dropped_count = 0

    def __len__(self) -> int:
        return len(self._clients)

    def put(self, instance_id: str, client_id: str, points: Iterable[DataPoint]) -> None:
        """Store pushed data points. A delta is added to the stored value, and any other value replaces it.

        If MAX_CLIENTS clients are already stored, a new client evicts the least recent one.

        Args:
            instance_id: The client instance ID (KIP-714), under which the series are stored.
            client_id: The client.id. An instance keeps the one of its first push.
            points: The pushed values. Those of new series beyond the limits are dropped and counted.
        """
        self.push_count += 1
        client = self._clients.get(instance_id)
        if client is None:
            client = _ClientSeries(_truncate_label(client_id))
            for evicted in self._clients.put(instance_id, client):
                self.series_count -= len(evicted.series)
        for point in points:
            key = (
                _truncate_label(point.name),
                _truncate_label(",".join(f"{name}={value}" for name, value in point.attributes)),
            )
            previous = client.series.get(key)
            if previous is None:
                if len(client.series) >= MAX_SERIES_PER_CLIENT or self.series_count >= MAX_SERIES:
                    self.dropped_count += 1
                    continue
                self.series_count += 1
            client.series[key] = point.value if previous is None or not point.is_delta else previous + point.value

    def remove(self, instance_id: str) -> None:
        """Remove all series of a client instance.

        Args:
            instance_id: The client instance id in string form. An unknown id is ignored.
        """
        client = self._clients.pop(instance_id)
        if client is not None:
            self.series_count -= len(client.series)

    def samples(self) -> Iterator[ClientMetricSample]:
        """Yield every series."""
        for instance_id, client in self._clients.items():
            for (metric, attributes), value in client.series.items():
                yield ClientMetricSample(instance_id, client.client_id, metric, attributes, value)


def _truncate_label(text: str) -> str:
    return text[:MAX_LABEL_CHARACTERS]
