"""Declares metrics together with the functions that read their values.

Metrics with the same labels form a table, which has one column per metric and one row per label set:

    METRICS = MetricSet[MonitoredComponents]()

    dirs = METRICS.table(("dir",), lambda broker: [((log_dir.path,), log_dir) for log_dir in broker.log_manager.dirs])
    dirs.gauge("odradek_log_dir_full", "1 if the disk is full", lambda log_dir: int(log_dir.disk.is_full))

A scrape lists the rows on the event loop thread, and passes each row's item to the reader of every enabled
metric. It may let other tasks run between any two rows, so rows must come from a copy of any mutable collection. A long
scan should regularly yield None in place of a row, which also lets the scrape pause.
"""

from collections.abc import Callable, Iterable, Iterator
from enum import Enum
from typing import Any, Generic, NamedTuple, TypeVar

from odradek.broker.runtime.instruments import Histogram
from odradek.config.views import MetricsConfig

Subject = TypeVar("Subject")
Item = TypeVar("Item")

Labels = tuple[str, ...]
Rows = Iterable[tuple[Labels, Item] | None]
"""The label values and the item of each row. A total, such as the sum over all topics, has no label values."""

PARTITION_LABELS = ("topic", "partition")
ALL_TOPICS_NOTE = "; the series without a topic label covers all topics, including deleted ones"
_KAFKA_EXPORTER_PREFIXES = ("kafka_broker", "kafka_topic_", "kafka_consumergroup_")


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


class Summary(NamedTuple):
    """The value of a summary series: recent quantiles, and the count and sum since startup."""

    quantiles: tuple[tuple[str, float], ...]
    observation_count: int
    total: float


class Metric(NamedTuple):
    """A column of a table. `read` returns the value for a row's item, or None to omit that series."""

    name: str
    kind: MetricType
    help: str
    labels: Labels
    read: Callable[[Any], Any]

    @property
    def family(self) -> MetricFamily:
        """The naming scheme that the name follows."""
        if self.name.startswith("odradek_"):
            return MetricFamily.ODRADEK
        return MetricFamily.KAFKA_EXPORTER if self.name.startswith(_KAFKA_EXPORTER_PREFIXES) else MetricFamily.JMX

    @property
    def is_per_partition(self) -> bool:
        """Whether the metric has one series per partition and is controlled by odradek.metrics.per.partition."""
        return "partition" in self.labels

    @property
    def exported_name(self) -> str:
        """The sample name, including the `_total` suffix that Prometheus expects on counters."""
        return f"{self.name}_total" if self.kind is MetricType.COUNTER else self.name

    def is_enabled(self, config: MetricsConfig) -> bool:
        """Return whether the config selects the metric's family and, if it has them, per-partition series."""
        return self.family.value in config.families and (config.per_partition or not self.is_per_partition)


class MetricSource(NamedTuple):
    """A table of a running broker, as a scrape reads it."""

    metrics: tuple[Metric, ...]
    rows: Callable[[], Rows[Any]]


def _identity(item: Any) -> Any:
    return item


class MetricTable(Generic[Subject, Item]):
    """Metrics that have the same labels and are read from the same items. By default, the item is the value."""

    def __init__(self, labels: Labels, list_rows: Callable[[Subject], Rows[Item]]) -> None:
        self.metrics: list[Metric] = []
        self._labels = labels
        self._list_rows = list_rows

    def gauge(self, name: str, help_text: str, read: Callable[[Item], float | None] = _identity) -> Metric:
        """Declare a gauge."""
        return self._add(name, MetricType.GAUGE, help_text, read)

    def counter(self, name: str, help_text: str, read: Callable[[Item], float | None] = _identity) -> Metric:
        """Declare a counter. Its name is exported with the suffix `_total`."""
        return self._add(name, MetricType.COUNTER, help_text, read)

    def histogram(self, name: str, help_text: str, read: Callable[[Item], Histogram | None] = _identity) -> Metric:
        """Declare a histogram."""
        return self._add(name, MetricType.HISTOGRAM, help_text, read)

    def summary(self, name: str, help_text: str, read: Callable[[Item], Summary]) -> Metric:
        """Declare a summary."""
        return self._add(name, MetricType.SUMMARY, help_text, read)

    def bind(self, subject: Subject) -> MetricSource:
        """Return the source that lists the rows of `subject` on every scrape."""
        return MetricSource(tuple(self.metrics), lambda: self._list_rows(subject))

    def _add(self, name: str, kind: MetricType, help_text: str, read: Callable[[Item], Any]) -> Metric:
        self.metrics.append(Metric(name, kind, help_text, self._labels, read))
        return self.metrics[-1]


class MetricSet(Generic[Subject]):
    """Tables that are exported together, and whose rows come from the same subject, such as a broker component."""

    def __init__(self) -> None:
        self._tables: list[MetricTable[Subject, Any]] = []

    def __iter__(self) -> Iterator[Metric]:
        """Iterate over the metrics of all tables."""
        return (metric for table in self._tables for metric in table.metrics)

    def table(self, labels: Labels, list_rows: Callable[[Subject], Rows[Item]]) -> MetricTable[Subject, Item]:
        """Declare a table.

        Args:
            labels: The label names.
            list_rows: Called on every scrape, unless all of the table's metrics are disabled.
        """
        self._tables.append(MetricTable(labels, list_rows))
        return self._tables[-1]

    def scalars(self, get_item: Callable[[Subject], Item | None]) -> MetricTable[Subject, Item]:
        """Declare a table without labels. It has one row, or none while `get_item` returns None."""
        return self.table((), lambda subject: [] if (item := get_item(subject)) is None else [((), item)])

    def bind(self, subject: Subject) -> list[MetricSource]:
        """Return the sources that read the tables from `subject`."""
        return [table.bind(subject) for table in self._tables]


def label_items(items: Iterable[tuple[str, Item]]) -> Rows[Item]:
    """Copy pairs of a label value and an item, such as those of a dict, to the rows of a table with one label."""
    return [((label,), item) for label, item in items]
