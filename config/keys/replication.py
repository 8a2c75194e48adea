"""Broker configs for replication, quotas and metrics."""

from __future__ import annotations

from odradek.config.definition import ConfigKey, ListOf, Range, Synonym
from odradek.config.keys.helpers import (
    BOOLEAN,
    CLASS,
    CLUSTER_WIDE,
    INT,
    LIST,
    LONG,
    NO_JAVA_CLASS,
    STRING,
    broker_key,
    ignored_key,
)

KEYS: tuple[ConfigKey, ...] = (
    broker_key(
        "replica.fetch.backoff.ms", INT, 1000, Range(0), "Backoff after a failed follower fetch or log directory move."
    ),
    broker_key(
        "replica.fetch.max.bytes",
        INT,
        1_048_576,
        Range(0),
        "Maximum number of bytes per partition in a follower fetch, and per read in a log directory move.",
    ),
    broker_key(
        "replica.high.watermark.checkpoint.interval.ms",
        LONG,
        5000,
        None,
        "Interval at which high watermarks are checkpointed to disk.",
    ),
    broker_key(
        "num.replica.alter.log.dirs.threads",
        INT,
        None,
        None,
        "Number of threads that move replicas between log directories. Defaults to the number of log directories.",
        synonyms=(Synonym("num.replica.alter.movelog.dirs.threads"),),
    ),
    broker_key(
        "num.replica.alter.movelog.dirs.threads",
        INT,
        None,
        None,
        "KIP-113 synonym for num.replica.alter.log.dirs.threads, which takes precedence.",
        internal=True,
    ),
    broker_key(
        "replica.alter.log.dirs.io.max.bytes.per.second",
        LONG,
        None,
        Range(0),
        "Maximum combined rate of all log directory moves. Can only be set dynamically.",
        CLUSTER_WIDE,
        internal=True,
        synonyms=(Synonym("intra.broker.throttled.rate"),),
    ),
    broker_key(
        "intra.broker.throttled.rate",
        LONG,
        None,
        Range(0),
        "KIP-113 synonym for replica.alter.log.dirs.io.max.bytes.per.second, which takes precedence.",
        CLUSTER_WIDE,
        internal=True,
    ),
    broker_key("quota.window.num", INT, 11, Range(1), "Number of samples retained for client quotas."),
    broker_key("quota.window.size.seconds", INT, 1, Range(1), "Duration of each client quota sample."),
    broker_key(
        "controller.quota.window.num", INT, 11, Range(1), "Number of samples retained for controller mutation quotas."
    ),
    broker_key(
        "controller.quota.window.size.seconds", INT, 1, Range(1), "Duration of each controller mutation quota sample."
    ),
    broker_key(
        "client.quota.callback.class",
        CLASS,
        None,
        NO_JAVA_CLASS,
        "Callback class that determines client quota limits. Setting it stops startup.",
    ),
    broker_key(
        "telemetry.max.bytes",
        INT,
        1_048_576,
        Range(1),
        "Maximum size of the metrics payload in a PushTelemetry request.",
    ),
    ignored_key("follower.fetch.last.tiered.offset.enable", BOOLEAN, False, None, CLUSTER_WIDE),
    ignored_key("replica.fetch.min.bytes", INT, 1),
    ignored_key("replica.fetch.response.max.bytes", INT, 10_485_760, Range(0)),
    ignored_key("replica.fetch.wait.max.ms", INT, 500),
    ignored_key("replica.lag.time.max.ms", LONG, 30_000),
    ignored_key("replica.selector.class", STRING, None),
    ignored_key("replica.socket.receive.buffer.bytes", INT, 65_536),
    ignored_key("replica.socket.timeout.ms", INT, 30_000),
    ignored_key("num.replica.fetchers", INT, 1, Range(1), CLUSTER_WIDE),
    ignored_key("background.threads", INT, 10, Range(1), CLUSTER_WIDE),
    ignored_key("leader.replication.throttled.rate", LONG, None, Range(0), CLUSTER_WIDE, internal=True),
    ignored_key("follower.replication.throttled.rate", LONG, None, Range(0), CLUSTER_WIDE, internal=True),
    ignored_key("replication.quota.window.num", INT, 11, Range(1)),
    ignored_key("replication.quota.window.size.seconds", INT, 1, Range(1)),
    ignored_key("alter.log.dirs.replication.quota.window.num", INT, 11, Range(1)),
    ignored_key("alter.log.dirs.replication.quota.window.size.seconds", INT, 1, Range(1)),
    ignored_key("metric.reporters", LIST, ("org.apache.kafka.common.metrics.JmxReporter",), ListOf(), CLUSTER_WIDE),
    ignored_key("kafka.metrics.reporters", LIST, (), ListOf()),
    ignored_key("kafka.metrics.polling.interval.secs", INT, 10, Range(1)),
    ignored_key("metrics.num.samples", INT, 2, Range(1)),
    ignored_key("metrics.recording.level", STRING, "INFO"),
    ignored_key("metrics.sample.window.ms", LONG, 30_000, Range(1)),
)
