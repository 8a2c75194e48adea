"""Per-topic configs and the broker keys that supply their defaults."""

from __future__ import annotations

from odradek.config.constants import LONG_MAX
from odradek.config.definition import ConfigKey, ListOf, OneOf, PatternValidator, Range, RangeOrSentinel, Synonym
from odradek.config.keys.helpers import (
    BOOLEAN,
    DOUBLE,
    HOUR_MS,
    IGNORED,
    INT,
    LIST,
    LONG,
    MINUTE_MS,
    STRING,
    THROTTLED_REPLICAS,
    topic_key,
)

KEYS: tuple[ConfigKey, ...] = (
    topic_key(
        "cleanup.policy",
        LIST,
        ("delete",),
        ListOf(("compact", "delete"), allow_duplicates=True),
        "How old records are removed: delete applies time and size retention, and compact keeps the latest record "
        "for each key. Both can be listed. An empty list retains everything, though a tiered topic "
        "still applies local retention.",
        (Synonym("log.cleanup.policy"),),
    ),
    topic_key(
        "compression.type",
        STRING,
        "producer",
        OneOf(("uncompressed", "zstd", "lz4", "snappy", "gzip", "producer")),
        "Compression codec for stored batches. The value producer keeps the codec chosen by the producer.",
        (Synonym("compression.type"),),
    ),
    topic_key(
        "compression.gzip.level",
        INT,
        -1,
        RangeOrSentinel(1, 9, -1),
        "Compression level used when the broker compresses batches with gzip.",
        (Synonym("compression.gzip.level"),),
    ),
    topic_key(
        "compression.lz4.level",
        INT,
        9,
        Range(1, 17),
        "Compression level used when the broker compresses batches with lz4.",
        (Synonym("compression.lz4.level"),),
    ),
    topic_key(
        "compression.zstd.level",
        INT,
        3,
        Range(-131_072, 22),
        "Compression level used when the broker compresses batches with zstd.",
        (Synonym("compression.zstd.level"),),
    ),
    topic_key(
        "delete.retention.ms",
        LONG,
        86_400_000,
        Range(0),
        "Time to retain tombstones and transaction markers after compaction.",
        (Synonym("log.cleaner.delete.retention.ms"),),
    ),
    topic_key(
        "errors.deadletterqueue.group.enable",
        BOOLEAN,
        False,
        None,
        "Whether share groups may use this topic as their dead-letter queue. They need no ACL to write to it.",
    ),
    topic_key(
        "file.delete.delay.ms",
        LONG,
        60_000,
        Range(0),
        "Delay between marking a segment as deleted and removing its files.",
        (Synonym("log.segment.delete.delay.ms"),),
    ),
    topic_key(
        "flush.messages",
        LONG,
        LONG_MAX,
        Range(1),
        "Number of records appended to a partition before it is flushed to disk with fsync.",
        (Synonym("log.flush.interval.messages"),),
    ),
    topic_key(
        "flush.ms",
        LONG,
        LONG_MAX,
        Range(0),
        "Maximum time before appended records are flushed to disk with fsync.",
        (Synonym("log.flush.interval.ms"), Synonym("log.flush.scheduler.interval.ms")),
    ),
    topic_key("follower.replication.throttled.replicas", LIST, (), THROTTLED_REPLICAS, IGNORED),
    topic_key("leader.replication.throttled.replicas", LIST, (), THROTTLED_REPLICAS, IGNORED),
    topic_key(
        "index.interval.bytes",
        INT,
        4096,
        Range(0),
        "Number of log bytes between index entries. Smaller values speed up lookups but enlarge the indexes.",
        (Synonym("log.index.interval.bytes"),),
    ),
    topic_key(
        "internal.segment.bytes",
        INT,
        None,
        None,
        "Test-only override of segment.bytes that has no minimum.",
        internal=True,
    ),
    topic_key(
        "local.retention.bytes",
        LONG,
        -2,
        Range(-2),
        "Maximum local size of a partition with tiered storage or in a cluster. Only uploaded segments are deleted, "
        "so a partition can be larger. -2 uses retention.bytes, which this value must not exceed.",
        (Synonym("log.local.retention.bytes"),),
    ),
    topic_key(
        "local.retention.ms",
        LONG,
        -2,
        Range(-2),
        "Time to retain records on local disk with tiered storage or in a cluster. Only uploaded segments are "
        "deleted, and an active segment of this age is rolled for upload. -2 uses retention.ms, which this value must "
        "not exceed.",
        (Synonym("log.local.retention.ms"),),
    ),
    topic_key(
        "max.compaction.lag.ms",
        LONG,
        LONG_MAX,
        Range(1),
        "Age at which an uncompacted record makes its log eligible for compaction regardless of the dirty ratio.",
        (Synonym("log.cleaner.max.compaction.lag.ms"),),
    ),
    topic_key(
        "max.message.bytes",
        INT,
        1_048_588,
        Range(0),
        "Maximum size of a record batch, including its header. A value above 1/16 of the memory, or above 16 MiB in "
        "cluster mode, takes effect only up to the broker's message.max.bytes.",
        (Synonym("message.max.bytes"),),
    ),
    topic_key(
        "message.timestamp.after.max.ms",
        LONG,
        3_600_000,
        Range(0),
        "Maximum amount by which a CreateTime timestamp can be later than the broker's clock.",
        (Synonym("log.message.timestamp.after.max.ms"),),
    ),
    topic_key(
        "message.timestamp.before.max.ms",
        LONG,
        LONG_MAX,
        Range(0),
        "Maximum amount by which a CreateTime timestamp can be earlier than the broker's clock.",
        (Synonym("log.message.timestamp.before.max.ms"),),
    ),
    topic_key(
        "message.timestamp.type",
        STRING,
        "CreateTime",
        OneOf(("CreateTime", "LogAppendTime")),
        "Source of record timestamps: CreateTime keeps the producer's timestamp, LogAppendTime uses the "
        "broker's clock.",
        (Synonym("log.message.timestamp.type"),),
    ),
    topic_key(
        "min.cleanable.dirty.ratio",
        DOUBLE,
        0.5,
        Range(0, 1),
        "Ratio of uncompacted bytes to total bytes above which a log is eligible for compaction.",
        (Synonym("log.cleaner.min.cleanable.ratio"),),
    ),
    topic_key(
        "min.compaction.lag.ms",
        LONG,
        0,
        Range(0),
        "Minimum age of a record before it can be compacted.",
        (Synonym("log.cleaner.min.compaction.lag.ms"),),
    ),
    topic_key(
        "min.insync.replicas",
        INT,
        1,
        Range(1),
        "Minimum number of in-sync replicas required to accept a write with acks=all.",
        (Synonym("min.insync.replicas"),),
    ),
    topic_key(
        "preallocate",
        BOOLEAN,
        False,
        None,
        "Whether disk space is preallocated for each new segment.",
        (Synonym("log.preallocate"),),
    ),
    topic_key(
        "remote.copy.lag.bytes",
        LONG,
        -1,
        Range(-1),
        "Size of the newer records at which a sealed segment is copied to the remote tier, unless remote.copy.lag.ms "
        "is reached first. 0 copies immediately, and -1 uses the local retention size. It has no effect in a cluster.",
        (Synonym("log.remote.copy.lag.bytes"),),
    ),
    topic_key(
        "remote.copy.lag.ms",
        LONG,
        0,
        Range(-1),
        "Age of its newest record at which a sealed segment is copied to the remote tier, unless "
        "remote.copy.lag.bytes is reached first. 0 copies immediately, and -1 uses the local retention time. It has "
        "no effect in a cluster.",
        (Synonym("log.remote.copy.lag.ms"),),
    ),
    topic_key(
        "remote.log.copy.disable",
        BOOLEAN,
        False,
        None,
        "Whether a tiered topic stops copying segments to the remote tier. Remote records stay readable until they "
        "expire. The local retention must be -2 or equal to the total retention.",
    ),
    topic_key(
        "remote.log.delete.on.disable",
        BOOLEAN,
        False,
        None,
        "Whether remote data is deleted when tiered storage is disabled for the topic. Disabling requires it, and "
        "loses the records that are no longer on local disk.",
    ),
    topic_key(
        "remote.storage.enable",
        BOOLEAN,
        False,
        None,
        "Whether sealed segments are copied to the remote tier, so that local retention can delete them. Requires "
        "remote.log.storage.system.enable. A tiered topic cannot be compacted, even by a later change of "
        "log.cleanup.policy. Internal topics ignore this key.",
    ),
    topic_key(
        "retention.bytes",
        LONG,
        -1,
        None,
        "Maximum size of a partition, including its remote tier, before its oldest segments are deleted. A negative "
        "value means no limit.",
        (Synonym("log.retention.bytes"),),
    ),
    topic_key(
        "retention.ms",
        LONG,
        604_800_000,
        Range(-1),
        "Time to retain records before they can be deleted, or -1 for no limit.",
        (
            Synonym("log.retention.ms", floor=-1),
            Synonym("log.retention.minutes", MINUTE_MS, floor=-1),
            Synonym("log.retention.hours", HOUR_MS, floor=-1),
        ),
    ),
    topic_key(
        "segment.bytes",
        INT,
        1_073_741_824,
        Range(1_048_576),
        "Maximum size of a log segment. A new segment is rolled when the active one is full.",
        (Synonym("log.segment.bytes"),),
    ),
    topic_key(
        "segment.index.bytes",
        INT,
        10_485_760,
        Range(4),
        "Maximum size of a segment's offset index and of its time index.",
        (Synonym("log.index.size.max.bytes"),),
    ),
    topic_key(
        "segment.jitter.ms",
        LONG,
        0,
        Range(0),
        "Maximum random jitter subtracted from segment.ms, so that segments do not all roll together.",
        (Synonym("log.roll.jitter.ms"), Synonym("log.roll.jitter.hours", HOUR_MS)),
    ),
    topic_key(
        "segment.ms",
        LONG,
        604_800_000,
        Range(1),
        "Maximum age of the active segment before a new one is rolled, even if it is not full.",
        (Synonym("log.roll.ms"), Synonym("log.roll.hours", HOUR_MS)),
    ),
    topic_key(
        "unclean.leader.election.enable", BOOLEAN, False, None, IGNORED, (Synonym("unclean.leader.election.enable"),)
    ),
    topic_key(
        "max.decompressed.message.bytes",
        INT,
        2_147_483_639,
        Range(1),
        "Maximum decompressed size of a single record in a compressed batch. By default, only "
        "odradek.log.max.decompressed.batch.bytes applies. A value above that limit raises it, up to "
        "socket.request.max.bytes and 1/16 of the memory.",
        (Synonym("max.decompressed.message.bytes"),),
    ),
    topic_key(
        "journal.enable",
        BOOLEAN,
        True,
        None,
        "Whether records are synced to the journal before consumers read them and acks=all acknowledges them. If "
        "false, a power failure can lose about a minute of them. It has no effect in a cluster. "
        "Odradek-specific: set it with kafka-configs.sh, because kafka-topics.sh does not recognize it.",
        (Synonym("odradek.log.journal.enable"),),
    ),
    topic_key(
        "retention.strict",
        BOOLEAN,
        False,
        None,
        "Whether retention.ms and retention.bytes are also upper bounds. If true, a record is unreadable after 1.1 "
        "times retention.ms plus a few seconds, and a partition stays within 1.1 times retention.bytes plus a batch. "
        "Odradek-specific: set it with kafka-configs.sh, because kafka-topics.sh does not recognize it.",
        (Synonym("odradek.log.retention.strict"),),
    ),
    topic_key(
        "delivery.mode",
        STRING,
        "immediate",
        OneOf(("immediate", "scheduled")),
        "When records become visible to consumers: immediately, or (scheduled) once their timestamp is reached. "
        "Scheduled delivery cannot be combined with compaction or message.timestamp.type=LogAppendTime. "
        "Odradek-specific: set it with kafka-configs.sh, because kafka-topics.sh does not recognize it.",
    ),
    topic_key(
        "delivery.max.delay.ms",
        LONG,
        604_800_000,
        Range(-1),
        "Maximum delivery delay if delivery.mode=scheduled. Records scheduled further ahead are rejected. -1 means no "
        "limit, and 0 accepts only records that are already due. Odradek-specific.",
    ),
    topic_key(
        "delivery.schedule.monotonic",
        BOOLEAN,
        False,
        None,
        "Whether scheduled records must be produced in delivery time order. If true, a record that is due earlier "
        "than one already in the partition is rejected. Odradek-specific.",
    ),
    topic_key(
        "lost.offsets.accepted",
        LIST,
        (),
        PatternValidator(r"[0-9]{1,10}:[0-9]{1,19}-[0-9]{1,19}", "partition:first-last,..."),
        "The offsets that consumers skip if their records are lost. At any other lost offset, a fetch fails. "
        "Readable records are never skipped. `odradek status` prints the value to set. Odradek-specific.",
        internal=True,
    ),
    topic_key(
        "mirror.name",
        STRING,
        "",
        None,
        "The mirror that copies this topic, which is read-only until it is promoted. Only the broker can set it. "
        "Odradek-specific.",
        internal=True,
    ),
    topic_key(
        "mirror.promotion.epoch",
        INT,
        0,
        Range(0),
        "The leader epoch in which a mirror topic was promoted. Only the broker can set it, and DescribeConfigs omits "
        "it. Odradek-specific.",
        internal=True,
    ),
    *(
        topic_key(
            f"confluent.{field}.schema.validation",
            BOOLEAN,
            False,
            None,
            f"Whether each {field} that is not null must start with the id of a schema that is registered under the "
            f"subject TOPIC-{field}. Needs a schema registry. Apache Kafka does not have this config.",
        )
        for field in ("key", "value")
    ),
)
