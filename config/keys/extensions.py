"""Odradek-specific broker configs, all prefixed with "odradek."."""

from __future__ import annotations

from odradek.config.definition import ConfigKey, ListOf, PatternValidator, Range
from odradek.config.keys.helpers import (
    BOOLEAN,
    CLUSTER_WIDE,
    HIGH,
    HOST_AND_PORT,
    INT,
    LIST,
    LOGGER_LEVEL,
    LONG,
    LOW,
    MEDIUM,
    STRING,
    broker_key,
)

METRIC_FAMILIES = ("odradek", "jmx", "kafka_exporter")

UNSUPPORTED_FEATURES = {
    "acls": "ACLs are not enforced, so every client has full access",
    "other-brokers": "there is no replication, so records that only other brokers hold are unavailable",
    "tiered-storage": "tiered storage is not supported, so remote records are unavailable",
}
"""The values of `odradek.allow.unsupported`, and the consequence that each one accepts."""

KEYS: tuple[ConfigKey, ...] = (
    broker_key(
        "odradek.http.listener",
        STRING,
        "127.0.0.1:9404",
        HOST_AND_PORT,
        MEDIUM,
        "Address of the HTTP server for metrics and health checks. An empty value disables the server.",
    ),
    broker_key(
        "odradek.metrics.families",
        LIST,
        METRIC_FAMILIES,
        ListOf(METRIC_FAMILIES),
        LOW,
        "Metric naming schemes to expose: odradek (native), jmx (as the JMX exporter) and kafka_exporter.",
        CLUSTER_WIDE,
    ),
    broker_key(
        "odradek.metrics.per.partition",
        BOOLEAN,
        True,
        None,
        LOW,
        "Whether the metrics endpoint includes per-partition series.",
        CLUSTER_WIDE,
    ),
    broker_key(
        "odradek.cluster.id",
        STRING,
        None,
        PatternValidator(r"[ -\ud7ff]{1,1024}", "1 to 1024 printable characters"),
        LOW,
        "Cluster ID to use when no log directory is formatted yet. Random if not set. An existing ID is never changed.",
    ),
    broker_key(
        "odradek.allow.unsupported",
        LIST,
        (),
        ListOf(tuple(UNSUPPORTED_FEATURES)),
        HIGH,
        "Unsupported Kafka features that only cause a warning. By default, the broker does not start if its config or "
        "cluster metadata uses one of them.",
    ),
    broker_key(
        "odradek.logger.levels",
        LIST,
        (),
        LOGGER_LEVEL,
        LOW,
        "Logger levels at startup, for example root=WARN,odradek.broker.coordinator=DEBUG. Unknown logger names are "
        "ignored.",
    ),
    broker_key(
        "odradek.http.status.page",
        BOOLEAN,
        True,
        None,
        MEDIUM,
        "Whether the HTTP server serves the status page at /.",
    ),
    broker_key(
        "odradek.shutdown.timeout.ms",
        INT,
        20_000,
        Range(1),
        HIGH,
        "Time allowed at shutdown for draining requests, flushing logs and writing checkpoints before the "
        "process exits.",
    ),
    broker_key(
        "odradek.log.flush.on.append",
        BOOLEAN,
        False,
        None,
        HIGH,
        "Whether every append is flushed to disk with fsync before it is acknowledged.",
    ),
    broker_key(
        "odradek.log.validate.on.open",
        BOOLEAN,
        True,
        None,
        MEDIUM,
        "Whether every batch in the active segment is validated when a log is opened, even after a clean shutdown.",
    ),
    broker_key(
        "odradek.log.read.buffer.cap.bytes",
        INT,
        4_194_304,
        Range(1),
        LOW,
        "Maximum initial buffer size for reading a segment into memory. The buffer grows if needed.",
    ),
    broker_key(
        "odradek.log.read.ahead.max.bytes",
        INT,
        4_194_304,
        Range(0),
        LOW,
        "Maximum number of bytes that the kernel is asked to prefetch beyond the end of a read.",
    ),
    broker_key(
        "odradek.log.timestamp.scan.window.bytes",
        INT,
        65_536,
        Range(1),
        LOW,
        "Read size used when scanning a segment for a timestamp.",
    ),
    broker_key(
        "odradek.log.tail.cache.bytes",
        INT,
        8_388_608,
        Range(0),
        LOW,
        "Size of the in-memory cache of recent appends for a segment that is written with direct I/O (O_DIRECT).",
    ),
    broker_key(
        "odradek.log.writeback.window.bytes",
        INT,
        8_388_608,
        Range(0),
        LOW,
        "Number of appended bytes that triggers background writeback. 0 leaves writeback to the kernel.",
    ),
    broker_key(
        "odradek.log.page.cache.budget.bytes",
        LONG,
        None,
        Range(-1),
        LOW,
        "Maximum amount of written data to keep in the page cache across all logs. -1 disables eviction by the "
        "broker. Defaults to half of the memory available to the process.",
    ),
    broker_key(
        "odradek.log.delivery.clock.uncertainty.ms",
        LONG,
        250,
        Range(1),
        LOW,
        "Extra delay before a scheduled record becomes visible, so that a fast broker clock does not deliver it early.",
    ),
)
