"""Broker configs for replication, quotas and metrics.

Odradek brokers do not replicate, so many of these keys are accepted only for compatibility, and their descriptions
cover Kafka's behaviour. They are listed in docs/reference/config-no-effect.md.
"""

from __future__ import annotations

from odradek.config.definition import ConfigKey, ListOf, Range, Synonym
from odradek.config.keys.helpers import (
    BOOLEAN,
    CLASS,
    CLUSTER_WIDE,
    HIGH,
    INT,
    LIST,
    LONG,
    LOW,
    MEDIUM,
    NO_JAVA_CLASS,
    STRING,
    broker_key,
)

KEYS: tuple[ConfigKey, ...] = (
    broker_key(
        "follower.fetch.last.tiered.offset.enable",
        BOOLEAN,
        False,
        None,
        MEDIUM,
        "Whether an empty follower starts replicating after the last offset in remote storage.",
        CLUSTER_WIDE,
    ),
    broker_key(
        "replica.fetch.backoff.ms",
        INT,
        1000,
        Range(0),
        MEDIUM,
        "Backoff after a failed follower fetch or log directory move.",
    ),
    broker_key(
        "replica.fetch.max.bytes",
        INT,
        1_048_576,
        Range(0),
        MEDIUM,
        "Maximum number of bytes per partition in a follower fetch, and per read in a log directory move.",
    ),
    broker_key(
        "replica.fetch.min.bytes", INT, 1, None, HIGH, "Minimum number of bytes that a follower fetch waits for."
    ),
    broker_key(
        "replica.fetch.response.max.bytes",
        INT,
        10_485_760,
        Range(0),
        MEDIUM,
        "Maximum size of a follower fetch response.",
    ),
    broker_key("replica.fetch.wait.max.ms", INT, 500, None, HIGH, "Maximum time a follower fetch waits for data."),
    broker_key(
        "replica.high.watermark.checkpoint.interval.ms",
        LONG,
        5000,
        None,
        HIGH,
        "Interval at which high watermarks are checkpointed to disk.",
    ),
    broker_key(
        "replica.lag.time.max.ms",
        LONG,
        30_000,
        None,
        HIGH,
        "Maximum time a follower can lag before it is removed from the ISR.",
    ),
    broker_key(
        "replica.selector.class", STRING, None, None, MEDIUM, "Class that picks the replica a consumer reads from."
    ),
    broker_key("replica.socket.receive.buffer.bytes", INT, 65_536, None, HIGH, "SO_RCVBUF of a follower's connection."),
    broker_key("replica.socket.timeout.ms", INT, 30_000, None, HIGH, "Socket timeout of a follower's connection."),
    broker_key(
        "num.replica.fetchers", INT, 1, Range(1), HIGH, "Number of fetcher threads per source broker.", CLUSTER_WIDE
    ),
    broker_key(
        "num.replica.alter.log.dirs.threads",
        INT,
        None,
        None,
        HIGH,
        "Number of threads that move replicas between log directories. Defaults to the number of log directories.",
        synonyms=(Synonym("num.replica.alter.movelog.dirs.threads"),),
    ),
    broker_key(
        "num.replica.alter.movelog.dirs.threads",
        INT,
        None,
        None,
        LOW,
        "KIP-113 synonym for num.replica.alter.log.dirs.threads, which takes precedence.",
        internal=True,
    ),
    broker_key("background.threads", INT, 10, Range(1), HIGH, "Number of threads for background work.", CLUSTER_WIDE),
    broker_key(
        "leader.replication.throttled.rate",
        LONG,
        None,
        Range(0),
        MEDIUM,
        "Maximum rate, in bytes per second, at which throttled leaders send to followers. Can only be set dynamically.",
        CLUSTER_WIDE,
        internal=True,
    ),
    broker_key(
        "follower.replication.throttled.rate",
        LONG,
        None,
        Range(0),
        MEDIUM,
        "Maximum rate, in bytes per second, at which throttled followers fetch. Can only be set dynamically.",
        CLUSTER_WIDE,
        internal=True,
    ),
    broker_key(
        "replica.alter.log.dirs.io.max.bytes.per.second",
        LONG,
        None,
        Range(0),
        MEDIUM,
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
        LOW,
        "KIP-113 synonym for replica.alter.log.dirs.io.max.bytes.per.second, which takes precedence.",
        CLUSTER_WIDE,
        internal=True,
    ),
    broker_key("quota.window.num", INT, 11, Range(1), LOW, "Number of samples retained for client quotas."),
    broker_key("quota.window.size.seconds", INT, 1, Range(1), LOW, "Duration of each client quota sample."),
    broker_key(
        "replication.quota.window.num", INT, 11, Range(1), LOW, "Number of samples retained for replication quotas."
    ),
    broker_key(
        "replication.quota.window.size.seconds", INT, 1, Range(1), LOW, "Duration of each replication quota sample."
    ),
    broker_key(
        "alter.log.dirs.replication.quota.window.num",
        INT,
        11,
        Range(1),
        LOW,
        "Number of samples retained for the log directory move quota.",
    ),
    broker_key(
        "alter.log.dirs.replication.quota.window.size.seconds",
        INT,
        1,
        Range(1),
        LOW,
        "Duration of each log directory move quota sample.",
    ),
    broker_key(
        "controller.quota.window.num",
        INT,
        11,
        Range(1),
        LOW,
        "Number of samples retained for controller mutation quotas.",
    ),
    broker_key(
        "controller.quota.window.size.seconds",
        INT,
        1,
        Range(1),
        LOW,
        "Duration of each controller mutation quota sample.",
    ),
    broker_key(
        "client.quota.callback.class",
        CLASS,
        None,
        NO_JAVA_CLASS,
        LOW,
        "Callback class that determines client quota limits. Setting it stops startup.",
    ),
    broker_key(
        "metric.reporters",
        LIST,
        ("org.apache.kafka.common.metrics.JmxReporter",),
        ListOf(),
        LOW,
        "Classes that report metrics.",
        CLUSTER_WIDE,
    ),
    broker_key("kafka.metrics.reporters", LIST, (), ListOf(), LOW, "Classes that report server metrics."),
    broker_key(
        "kafka.metrics.polling.interval.secs", INT, 10, Range(1), LOW, "Polling interval for kafka.metrics.reporters."
    ),
    broker_key("metrics.num.samples", INT, 2, Range(1), LOW, "Number of samples retained for a metric."),
    broker_key("metrics.recording.level", STRING, "INFO", None, LOW, "Level of detail at which metrics are recorded."),
    broker_key("metrics.sample.window.ms", LONG, 30_000, Range(1), LOW, "Duration of each metric sample."),
    broker_key(
        "telemetry.max.bytes",
        INT,
        1_048_576,
        Range(1),
        LOW,
        "Maximum size of the metrics payload in a PushTelemetry request.",
    ),
)
