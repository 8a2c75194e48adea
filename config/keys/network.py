"""Broker configs for listeners, sockets, and request and fetch limits."""

from __future__ import annotations

from odradek.config.constants import INT_MAX
from odradek.config.definition import ConfigKey, ListOf, OneOf, Range
from odradek.config.keys.helpers import (
    CLUSTER_WIDE,
    INT,
    LIST,
    LONG,
    PER_BROKER,
    PER_IP_LIMITS,
    PROTOCOL_MAP,
    STRING,
    broker_key,
    ignored_key,
)

KEYS: tuple[ConfigKey, ...] = (
    broker_key(
        "listeners",
        LIST,
        ("PLAINTEXT://:9092",),
        ListOf(allow_empty=False),
        "Addresses to accept connections on, as NAME://host:port; an empty host or 0.0.0.0 means every interface. "
        "If only advertised.listeners is set, its ports are used, on loopback for a listener without a login except "
        "in the container image. Unlike in Kafka, a change needs a restart.",
        PER_BROKER,
    ),
    broker_key(
        "advertised.listeners",
        LIST,
        None,
        ListOf(allow_empty=False),
        "Addresses that clients should connect to, as NAME://host:port. Defaults to the addresses in listeners.",
    ),
    broker_key(
        "listener.security.protocol.map",
        STRING,
        "SASL_SSL:SASL_SSL,PLAINTEXT:PLAINTEXT,SSL:SSL,SASL_PLAINTEXT:SASL_PLAINTEXT",
        PROTOCOL_MAP,
        "Maps listener names to security protocols.",
        PER_BROKER,
    ),
    broker_key(
        "inter.broker.listener.name", STRING, None, None, "Name of the listener used for traffic between brokers."
    ),
    broker_key(
        "security.inter.broker.protocol",
        STRING,
        "PLAINTEXT",
        OneOf(("PLAINTEXT", "SSL", "SASL_PLAINTEXT", "SASL_SSL")),
        "Security protocol used between brokers. Cannot be combined with inter.broker.listener.name.",
    ),
    broker_key(
        "socket.request.max.bytes",
        INT,
        104_857_600,
        Range(1),
        "Maximum size of a request. A connection that sends a larger request is closed.",
    ),
    broker_key(
        "socket.listen.backlog.size",
        INT,
        50,
        Range(1),
        "Maximum number of pending connections in a listener's accept queue.",
    ),
    broker_key(
        "connections.max.idle.ms",
        LONG,
        600_000,
        None,
        "Time after which an idle connection is closed. -1 disables the timeout.",
    ),
    broker_key(
        "connection.failed.authentication.delay.ms",
        INT,
        100,
        Range(0),
        "Delay before closing a connection that failed authentication.",
    ),
    broker_key(
        "max.connections", INT, INT_MAX, Range(0), "Maximum number of open connections to this broker.", CLUSTER_WIDE
    ),
    broker_key(
        "max.connections.per.ip",
        INT,
        INT_MAX,
        Range(0),
        "Maximum number of open connections per IP address.",
        CLUSTER_WIDE,
    ),
    broker_key(
        "max.connections.per.ip.overrides",
        STRING,
        "",
        PER_IP_LIMITS,
        "Per-host overrides of max.connections.per.ip, as comma-separated host:count pairs.",
        CLUSTER_WIDE,
    ),
    broker_key(
        "max.connection.creation.rate",
        INT,
        INT_MAX,
        Range(0),
        "Maximum number of new connections accepted per second.",
        CLUSTER_WIDE,
    ),
    broker_key(
        "queued.max.request.bytes",
        LONG,
        -1,
        None,
        "Maximum memory for requests that are being received or processed. At the limit, large requests wait and small "
        "ones continue. With -1, only odradek.request.memory.bytes limits this memory.",
    ),
    broker_key(
        "fetch.max.bytes",
        INT,
        57_671_680,
        Range(1024),
        "Maximum number of record bytes in a Fetch response. The first batch is returned even if it is larger.",
    ),
    broker_key(
        "max.incremental.fetch.session.cache.slots",
        INT,
        1000,
        Range(0),
        "Maximum number of cached incremental fetch sessions. 0 disables fetch sessions.",
    ),
    broker_key(
        "max.request.partition.size.limit",
        INT,
        2000,
        Range(1),
        "Maximum number of partitions in a DescribeTopicPartitions response.",
    ),
    ignored_key("early.start.listeners", LIST, None, ListOf()),
    ignored_key("socket.send.buffer.bytes", INT, 102_400),
    ignored_key("socket.receive.buffer.bytes", INT, 102_400),
    ignored_key("socket.connection.setup.timeout.ms", LONG, 10_000),
    ignored_key("socket.connection.setup.timeout.max.ms", LONG, 30_000),
    ignored_key("num.network.threads", INT, 3, Range(1), CLUSTER_WIDE),
    ignored_key("num.io.threads", INT, 8, Range(1), CLUSTER_WIDE),
    ignored_key("queued.max.requests", INT, 500, Range(1)),
    ignored_key("request.timeout.ms", INT, 30_000),
    ignored_key("fetch.purgatory.purge.interval.requests", INT, 1000),
    ignored_key("producer.purgatory.purge.interval.requests", INT, 1000),
    ignored_key("delete.records.purgatory.purge.interval.requests", INT, 1),
    ignored_key("share.fetch.purgatory.purge.interval.requests", INT, 1000),
)
