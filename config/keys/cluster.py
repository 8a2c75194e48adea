"""Broker configs for the node's ID and roles, the metadata quorum and topic management."""

from __future__ import annotations

from odradek.config.constants import LONG_MAX
from odradek.config.definition import ConfigKey, ListOf, Range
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
    broker_key("node.id", INT, 1, Range(0), "ID of this node in the cluster."),
    broker_key("broker.id", INT, -1, None, "Legacy name for node.id. If both are set, they must be equal."),
    broker_key(
        "broker.rack", STRING, None, None, "Rack of this broker, reported to clients for rack-aware replica selection."
    ),
    broker_key(
        "process.roles",
        LIST,
        None,
        ListOf(("broker", "controller"), allow_empty=False),
        "Roles of this process. If set, it must be broker,controller. Cluster mode also accepts broker, and has no "
        "controller-only nodes.",
    ),
    broker_key(
        "controller.listener.names",
        LIST,
        None,
        ListOf(allow_empty=False),
        "Names of the listeners used by the controller. They are not advertised to clients.",
    ),
    broker_key(
        "controller.quorum.voters",
        LIST,
        (),
        ListOf(),
        "Voters of the metadata quorum, as id@host:port. A single node may only list itself. Ignored in "
        "cluster mode, where PostgreSQL holds the metadata.",
    ),
    broker_key(
        "metadata.log.dir",
        STRING,
        None,
        None,
        "Directory that stores the metadata log. Defaults to the first log directory.",
    ),
    broker_key(
        "metadata.log.segment.bytes", INT, 1_073_741_824, Range(8_388_608), "Maximum size of a metadata log segment."
    ),
    broker_key(
        "internal.metadata.log.segment.bytes",
        INT,
        None,
        None,
        "Test-only override of metadata.log.segment.bytes that has no minimum.",
        internal=True,
    ),
    broker_key(
        "metadata.log.segment.ms",
        LONG,
        604_800_000,
        None,
        "Maximum age of the active metadata log segment before a new one is rolled.",
    ),
    broker_key(
        "metadata.log.max.record.bytes.between.snapshots",
        LONG,
        20_971_520,
        Range(1),
        "Number of bytes appended to the metadata log that triggers a new snapshot.",
    ),
    broker_key(
        "metadata.log.max.snapshot.interval.ms",
        LONG,
        3_600_000,
        Range(0),
        "Maximum time before a metadata record is included in a snapshot. 0 disables time-based snapshots.",
    ),
    broker_key(
        "metadata.max.retention.bytes",
        LONG,
        104_857_600,
        None,
        "Maximum combined size of the metadata log and snapshots before old segments and snapshots are deleted.",
    ),
    broker_key(
        "metadata.max.retention.ms", LONG, 604_800_000, None, "Time to retain old metadata log segments and snapshots."
    ),
    broker_key(
        "internal.metadata.delete.delay.millis",
        LONG,
        60_000,
        None,
        "Delay between marking a metadata segment as deleted and removing its files.",
        internal=True,
    ),
    broker_key(
        "controlled.shutdown.enable",
        BOOLEAN,
        True,
        None,
        "Whether the broker transfers partition leadership before shutting down.",
    ),
    broker_key(
        "config.providers",
        LIST,
        (),
        ListOf(),
        "Names of the config providers that resolve variables in the static config. Kafka's file, directory and "
        "environment variable providers are supported. A dynamic value has no effect.",
        CLUSTER_WIDE,
    ),
    broker_key(
        "auto.create.topics.enable",
        BOOLEAN,
        True,
        None,
        "Whether a Metadata request for an unknown topic can create it automatically.",
    ),
    broker_key("delete.topic.enable", BOOLEAN, True, None, "Whether topics can be deleted."),
    broker_key("num.partitions", INT, 1, Range(1), "Default number of partitions for new topics."),
    broker_key("default.replication.factor", INT, 1, None, "Default replication factor for new topics."),
    broker_key(
        "create.topic.policy.class.name",
        CLASS,
        None,
        NO_JAVA_CLASS,
        "Policy class that validates topic creation requests. Setting it stops startup.",
    ),
    broker_key(
        "alter.config.policy.class.name",
        CLASS,
        None,
        NO_JAVA_CLASS,
        "Policy class that validates config changes. Setting it stops startup.",
    ),
    broker_key(
        "auto.leader.rebalance.enable",
        BOOLEAN,
        True,
        None,
        "Whether leadership is automatically moved back to preferred replicas.",
    ),
    broker_key(
        "min.insync.replicas",
        INT,
        1,
        Range(1),
        "Minimum number of in-sync replicas required to accept a write with acks=all.",
        CLUSTER_WIDE,
    ),
    ignored_key("controller.quorum.bootstrap.servers", LIST, (), ListOf()),
    ignored_key("controller.quorum.append.linger.ms", INT, 25, Range(0)),
    ignored_key("controller.quorum.auto.join.enable", BOOLEAN, False),
    ignored_key("controller.quorum.election.backoff.max.ms", INT, 1000, Range(0)),
    ignored_key("controller.quorum.election.timeout.ms", INT, 1000, Range(0)),
    ignored_key("controller.quorum.fetch.max.bytes", INT, 1_048_576, Range(1)),
    ignored_key("controller.quorum.fetch.snapshot.max.bytes", INT, 1_048_576, Range(1)),
    ignored_key("controller.quorum.fetch.timeout.ms", INT, 2000, Range(0)),
    ignored_key("controller.quorum.request.timeout.ms", INT, 2000, Range(0)),
    ignored_key("controller.quorum.retry.backoff.ms", INT, 20, Range(0)),
    ignored_key("controller.performance.always.log.threshold.ms", LONG, 2000, Range(0), internal=True),
    ignored_key("controller.performance.sample.period.ms", LONG, 60_000, Range(100), internal=True),
    ignored_key("controller.socket.timeout.ms", INT, 30_000),
    ignored_key("broker.heartbeat.interval.ms", INT, 2000),
    ignored_key("broker.session.timeout.ms", INT, 9000),
    ignored_key("initial.broker.registration.timeout.ms", INT, 60_000),
    ignored_key("server.max.startup.time.ms", LONG, LONG_MAX, Range(0), internal=True),
    ignored_key("metadata.max.idle.interval.ms", INT, 500, Range(0)),
    ignored_key("internal.metadata.max.batch.size.in.bytes", INT, 8_388_608, internal=True),
    ignored_key("unstable.api.versions.enable", BOOLEAN, False, internal=True),
    ignored_key("unstable.feature.versions.enable", BOOLEAN, False, internal=True),
    ignored_key("leader.imbalance.check.interval.seconds", LONG, 300, Range(1)),
    ignored_key("unclean.leader.election.enable", BOOLEAN, False, None, CLUSTER_WIDE),
    ignored_key("unclean.leader.election.interval.ms", LONG, 300_000, Range(1), internal=True),
)
