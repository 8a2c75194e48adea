"""Broker configs for tiered storage."""

from __future__ import annotations

from odradek.config.constants import LONG_MAX
from odradek.config.definition import ConfigKey, NonEmpty, Range
from odradek.config.keys.helpers import BOOLEAN, CLUSTER_WIDE, DOUBLE, INT, LONG, STRING, broker_key, ignored_key

KEYS: tuple[ConfigKey, ...] = (
    broker_key(
        "remote.log.storage.system.enable",
        BOOLEAN,
        False,
        None,
        "Whether topics may set remote.storage.enable. Requires odradek.object.store.url.",
    ),
    broker_key(
        "remote.log.storage.manager.class.name",
        STRING,
        None,
        NonEmpty(),
        "Class name of a Java RemoteStorageManager. Plugins are never loaded: set odradek.object.store.url instead. If "
        "this key is set, odradek.allow.unsupported must include tiered-storage.",
    ),
    broker_key(
        "remote.log.index.file.cache.ttl.ms",
        LONG,
        900_000,
        Range(-1),
        "Time before unused data is evicted from the cache of the remote tier. -1 disables expiration.",
        internal=True,
    ),
    broker_key(
        "remote.log.index.file.cache.total.size.bytes",
        LONG,
        1_073_741_824,
        Range(1),
        "Disk space for records downloaded from the remote tier, in the remote-log-index-cache directory of a log "
        "directory. The cache shrinks if the disk is nearly full. In a cluster, up to a quarter of it holds copies of "
        "the broker's small uploads.",
        CLUSTER_WIDE,
    ),
    broker_key(
        "remote.log.manager.copier.thread.pool.size",
        INT,
        10,
        Range(1),
        "Maximum number of partitions that copy a segment to the remote tier at the same time. To bound memory, at "
        "most two of them upload a segment that is larger than 2 MiB.",
        CLUSTER_WIDE,
    ),
    broker_key(
        "remote.log.manager.expiration.thread.pool.size",
        INT,
        10,
        Range(1),
        "Maximum number of topics whose remote segments are deleted at the same time.",
        CLUSTER_WIDE,
    ),
    broker_key(
        "remote.log.manager.task.interval.ms",
        LONG,
        30_000,
        Range(1),
        "Interval between checks for expired remote segments, and between attempts to delete them. A segment is "
        "copied as soon as it rolls; if it has an ongoing transaction, by the first check after that has ended.",
    ),
    broker_key(
        "remote.log.manager.task.retry.backoff.ms",
        LONG,
        500,
        Range(1),
        "Initial backoff before retrying a failed copy or the startup check of the object store.",
        internal=True,
    ),
    broker_key(
        "remote.log.manager.task.retry.backoff.max.ms",
        LONG,
        30_000,
        Range(1),
        "Maximum backoff before retrying a failed copy or the startup check of the object store.",
        internal=True,
    ),
    broker_key(
        "remote.log.manager.task.retry.jitter",
        DOUBLE,
        0.2,
        Range(0, 0.5),
        "Random jitter applied to the backoff before retrying a failed copy.",
        internal=True,
    ),
    broker_key(
        "remote.log.manager.copy.max.bytes.per.second",
        LONG,
        LONG_MAX,
        Range(1),
        "Maximum combined rate of copying segments to the remote tier.",
        CLUSTER_WIDE,
    ),
    broker_key(
        "remote.log.manager.copy.quota.window.num", INT, 11, Range(1), "Number of samples retained for the copy quota."
    ),
    broker_key(
        "remote.log.manager.copy.quota.window.size.seconds", INT, 1, Range(1), "Duration of each copy quota sample."
    ),
    broker_key(
        "remote.log.manager.fetch.max.bytes.per.second",
        LONG,
        LONG_MAX,
        Range(1),
        "Maximum rate of downloads from the remote tier for Fetch and ListOffsets requests, including read-ahead.",
        CLUSTER_WIDE,
    ),
    broker_key(
        "remote.log.manager.fetch.quota.window.num",
        INT,
        11,
        Range(1),
        "Number of samples retained for the fetch quota.",
    ),
    broker_key(
        "remote.log.manager.fetch.quota.window.size.seconds", INT, 1, Range(1), "Duration of each fetch quota sample."
    ),
    broker_key(
        "remote.log.reader.threads",
        INT,
        10,
        Range(1),
        "Maximum number of concurrent downloads from the remote tier. Each holds about 4 MiB of memory.",
        CLUSTER_WIDE,
    ),
    broker_key(
        "remote.log.reader.max.pending.tasks",
        INT,
        100,
        Range(1),
        "Maximum number of queued downloads of one tenant. One Fetch request fills at most half of the queue, and its "
        "further partitions wait.",
    ),
    broker_key(
        "remote.fetch.max.wait.ms",
        INT,
        500,
        Range(1),
        "Time that a Fetch request without records waits for remote data, even if its own maximum wait is lower. The "
        "download continues afterwards.",
        CLUSTER_WIDE,
    ),
    broker_key(
        "remote.list.offsets.request.timeout.ms",
        LONG,
        30_000,
        Range(1),
        "Maximum time a ListOffsets request waits for remote data, unless the request has its own timeout.",
        CLUSTER_WIDE,
    ),
    ignored_key("remote.log.storage.manager.class.path", STRING, None),
    ignored_key("remote.log.storage.manager.impl.prefix", STRING, "rsm.config.", NonEmpty()),
    ignored_key(
        "remote.log.metadata.manager.class.name",
        STRING,
        "org.apache.kafka.server.log.remote.metadata.storage.TopicBasedRemoteLogMetadataManager",
        NonEmpty(),
    ),
    ignored_key("remote.log.metadata.manager.class.path", STRING, None),
    ignored_key("remote.log.metadata.manager.impl.prefix", STRING, "rlmm.config.", NonEmpty()),
    ignored_key("remote.log.metadata.manager.listener.name", STRING, None, NonEmpty()),
    ignored_key("remote.log.metadata.custom.metadata.max.bytes", INT, 128, Range(0)),
    ignored_key("remote.log.manager.thread.pool.size", INT, 2, Range(1)),
    ignored_key("remote.log.manager.follower.thread.pool.size", INT, 2, Range(1), CLUSTER_WIDE),
)
