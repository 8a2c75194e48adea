"""The types that define a metric in the catalog."""

from __future__ import annotations

from enum import Enum
from typing import NamedTuple


class MetricFamily(Enum):
    """A set of metrics with a common naming scheme, which `odradek.metrics.families` enables as a whole.

    This is unrelated to the Prometheus term "metric family", which means all series of one metric.
    """

    ODRADEK = "odradek"
    JMX = "jmx"
    KAFKA_EXPORTER = "kafka_exporter"


class MetricType(Enum):
    """A Prometheus metric type."""

    COUNTER = "counter"
    GAUGE = "gauge"
    HISTOGRAM = "histogram"
    SUMMARY = "summary"


class Metric(NamedTuple):
    """The definition of one metric."""

    family: MetricFamily
    name: str
    kind: MetricType
    help: str
    labels: tuple[str, ...] = ()

    @property
    def is_per_partition(self) -> bool:
        """Whether the metric has one series per partition and is controlled by odradek.metrics.per.partition."""
        return "partition" in self.labels

    @property
    def exported_name(self) -> str:
        """The sample name, including the `_total` suffix that Prometheus expects on counters."""
        return f"{self.name}_total" if self.kind is MetricType.COUNTER else self.name
