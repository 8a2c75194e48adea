"""The table of problems, and the rules for who may see them.

Each Prometheus alert in docker/prometheus/alerts.yml belongs to a `Problem` or to UNDECIDABLE_ALERTS. A check reports
its problem no later than the alert fires.
"""

from __future__ import annotations

from enum import Enum
from typing import NamedTuple

from odradek.broker.security.acl import GROUP_DESCRIBE, TOPIC_DESCRIBE, TRANSACTIONAL_ID_DESCRIBE
from odradek.broker.web.console.model import HealthIssue, HealthLevel, Visibility
from odradek.broker.web.server import HttpUser

UNDECIDABLE_ALERTS = {
    "OdradekDown": "Only Prometheus knows whether it can reach the broker.",
    "OdradekAbsent": "It concerns the configuration of Prometheus.",
    "OdradekRestarting": "A process does not know how many have run before it.",
}

_ERROR, _WARNING = HealthLevel.ERROR, HealthLevel.WARNING


class ProblemType(NamedTuple):
    """The severity of a problem, its usual cause and next step, and the alerts without their prefix "Odradek"."""

    level: HealthLevel
    alerts: str
    cause: str
    next_step: str


class Problem(Enum):
    """The kinds of problems, in the order in which those of one severity are listed."""

    NOT_SERVING = ProblemType(
        _ERROR,
        "NotServing",
        "The broker is running, but cannot serve clients.",
        "Fix the other problems on this page, and read the broker log.",
    )
    BROKER_SILENT = ProblemType(
        _WARNING, "", "That broker did not respond, or is not ready.", "Check that it is running, and open its console."
    )

    # Storage
    LOG_DIR_OFFLINE = ProblemType(
        _ERROR,
        "LogDirOffline",
        "A disk operation has failed, so the directory's partitions are unavailable.",
        "Repair or replace the disk, then restart the broker.",
    )
    DISK_STALLED = ProblemType(
        _ERROR,
        "DiskStalled",
        "A disk operation has not returned.",
        "Check the disk or network mount with iostat and dmesg. The broker resumes when the disk responds.",
    )
    DISK_FULL = ProblemType(
        _ERROR,
        "DiskFull",
        "The file system has no space left.",
        "Delete records or topics, lower retention or enlarge the disk. The broker resumes by itself.",
    )
    LOW_DISK = ProblemType(
        _WARNING,
        "DiskAlmostFull",
        "Logs or other files are filling the file system. A full disk rejects produce requests.",
        "Lower retention.ms or retention.bytes of the largest topics, delete topics, or enlarge the disk.",
    )
    DISK_FILLS_SOON = ProblemType(
        _WARNING,
        "DiskFillsSoon",
        "Data is written faster than retention deletes it.",
        "Sort the topics by bytes in, and lower the retention of the busiest ones or enlarge the disk.",
    )
    PARTITIONS_OFFLINE = ProblemType(
        _ERROR,
        "PartitionsOffline",
        "The log is in an offline directory, missing or damaged, so clients can neither produce nor consume.",
        "Fix the log directory, or run odradek repair as the guide “Recover from corruption” describes. Then restart.",
    )
    PARTITION_DAMAGED = ProblemType(
        _ERROR,
        "LogDamaged",
        "Part of the log is corrupt. Consumers skip the damaged offsets, and the log cannot be compacted or moved.",
        "Check the disk, then run odradek repair as the guide “Recover from corruption” describes.",
    )
    BATCHES_RESTORED = ProblemType(
        _WARNING,
        "BatchesRestored",
        "The disk or the memory has changed stored data. No records were lost.",
        "Search the broker log for “restored damaged batch” and check the hardware. A restart clears this warning.",
    )
    SLOW_DISK = ProblemType(
        _WARNING,
        "SlowSync ProducersWaitForDisk",
        "The disk is slow, or producers write faster than it can sync.",
        "Check the disk with iostat -x. Add a log directory, or set producer quotas.",
    )
    MOVE_STALLED = ProblemType(
        _WARNING,
        "MoveFails",
        "The copy keeps failing, usually because the destination is full or offline.",
        "Fix the destination, or redirect or cancel the move.",
    )
    CLEANER_STOPPED = ProblemType(
        _ERROR,
        "CleanerStopped",
        "An internal error has occurred, so compacted topics keep growing.",
        "Save the traceback after “log cleaner scan failed” in the broker log, then restart the broker.",
    )
    UNCLEANABLE = ProblemType(
        _WARNING,
        "UncleanablePartitions",
        "The log cleaner has failed on this log and skips it, so it keeps growing.",
        "Search the broker log for “uncleanable”, and check the log with odradek verify.",
    )
    CLEANER_BEHIND = ProblemType(
        _WARNING,
        "CleanerBehind",
        "Compacted topics are written faster than the log cleaner works.",
        "Increase log.cleaner.threads, log.cleaner.dedupe.buffer.size or log.cleaner.io.max.bytes.per.second.",
    )

    # Groups. The check replaces the cause and the next step if it finds a more specific one.
    GROUP_LOSES_RECORDS = ProblemType(
        _ERROR,
        "GroupLosesRecords",
        "Retention or a DeleteRecords request has removed records before the group read them.",
        "The group resumes according to auto.offset.reset. Reset its offsets, and increase the topic's retention.",
    )
    GROUP_NOT_READY = ProblemType(
        _WARNING,
        "StreamsGroupNotReady",
        "The coordinator has not yet checked the topics of the topology. It does so on the next heartbeat.",
        "Read the logs of the application.",
    )
    GROUP_STUCK = ProblemType(
        _WARNING,
        "GroupStuck ShareGroupStuck",
        "The group has members, but its offsets do not advance.",
        "Read the logs of the consumers.",
    )
    DEAD_LETTERS_BLOCKED = ProblemType(
        _WARNING,
        "DeadLettersBlocked",
        "The dead-letter topic is missing, not enabled or unavailable. The share group stops at its lock limit.",
        "Fix the cause in the message, and the broker continues. To discard the dead letters instead, delete the "
        "group's errors.deadletterqueue.topic.name.",
    )
    GROUP_NEVER_COMMITTED = ProblemType(
        _WARNING,
        "",
        "Its members are stuck on their first record, never commit, or wait for new records because "
        "auto.offset.reset is latest.",
        "Read the logs of the consumers. To read the existing records, set auto.offset.reset=earliest.",
    )
    GROUP_ABANDONED = ProblemType(
        _WARNING,
        "GroupLost",
        "The group has no members: its consumers have stopped or cannot join.",
        "Start the application. If it is no longer needed, delete the group with odradek groups --delete.",
    )
    GROUP_BEHIND = ProblemType(
        _WARNING,
        "GroupLags",
        "The consumers commit offsets, but process records more slowly than they are produced.",
        "Add consumers, up to one per partition, or speed up processing. If one partition lags, look for a hot key.",
    )
    REBALANCE_LOOP = ProblemType(
        _WARNING,
        "GroupRebalances",
        "Members keep joining and leaving.",
        "Find out from the consumer's log why it restarts, or why it is created again and again.",
    )
    COORDINATOR_FAILED = ProblemType(
        _ERROR,
        "CoordinatorFailed",
        "The coordinator cannot read or write its internal topic.",
        "Search the broker log for “coordinator”. Fix the disk or repair the partition, then restart the broker.",
    )
    COORDINATOR_LOADING = ProblemType(
        _WARNING, "", "The coordinator is reading its state after a startup or a failover.", "Wait. Clients retry."
    )

    # Transactions
    HANGING_TRANSACTION = ProblemType(
        _ERROR,
        "",
        "No coordinator is going to end it, so read_committed consumers and compaction cannot get past it.",
        "Confirm this with kafka-transactions.sh find-hanging, then abort it:",
    )
    LONG_TRANSACTION = ProblemType(
        _WARNING,
        "",
        "Its producer has neither committed nor aborted it. Consumers with read_committed wait for it.",
        "Check the producer. Restarting it aborts the transaction, as does Kafka's transaction tool.",
    )
    MARKERS_WAITING = ProblemType(
        _WARNING,
        "MarkersWait",
        "A partition is offline or its disk is full. Consumers with read_committed wait for the markers.",
        "Search the broker log for “failed to write transaction marker”, and fix that partition.",
    )

    # Scheduled delivery
    DELIVERY_STUCK = ProblemType(
        _ERROR,
        "DeliveryStuck",
        "The broker cannot read the delivery time of the next batch, or has not released it when it was due.",
        "Search the broker log for “cannot read log”, check the disk and the clock, and run odradek verify.",
    )
    DELIVERY_BLOCKED = ProblemType(
        _WARNING,
        "DeliveryBlocked",
        "Records become visible in order. A producer may have used microseconds or nanoseconds as a timestamp.",
        "Fix the producer, then follow the guide “Unblock a scheduled partition”.",
    )
    DELIVERY_LATE = ProblemType(
        _WARNING,
        "DeliveryLate",
        "They wait behind records that are due later, or the broker is overloaded.",
        "Use one topic per delay, and check the event loop utilization.",
    )

    # Mirrors
    MIRROR_FAILED = ProblemType(
        _ERROR,
        "MirrorFailed",
        "The source no longer matches the copy. The local records are kept, and nothing more is copied.",
        "Choose how to continue. The Mirrors page lists the commands.",
    )
    MIRROR_FETCH_FAILING = ProblemType(
        _ERROR,
        "MirrorFetchFailing",
        "The source is unreachable or rejects the mirror's requests, or this broker cannot write.",
        "Find the error on the Mirrors page. The mirror keeps retrying. If the source is lost, force a promotion.",
    )
    MIRROR_BEHIND = ProblemType(
        _WARNING,
        "MirrorLags",
        "The first copy is still running, fetches fail, or the source is written faster than it is copied.",
        "Unless the lag in records shrinks, check the network, mirror.max.bytes.per.second and the source's quotas.",
    )
    MIRROR_SYNC_FAILING = ProblemType(
        _WARNING,
        "MirrorSyncFailing",
        "New topics and partitions, topic configs, group offsets or ACLs are not being copied.",
        "Find the error on the Mirrors page. The mirror keeps retrying.",
    )
    MIRROR_PROMOTION_STUCK = ProblemType(
        _WARNING,
        "MirrorPromotionStuck",
        "Clients still use the source, a transaction is open there, or a broker or partition is unavailable.",
        "The Mirrors page shows what the promotion is waiting for. Fix that, or cancel or force the promotion.",
    )

    # Requests and the process
    REQUESTS_FAIL = ProblemType(
        _WARNING,
        "RequestsFail",
        "A request was malformed or exceeded a limit, or an internal error has occurred. Its connection was closed.",
        "See the recent request errors. If the broker log has a traceback after “request failed”, report a bug.",
    )
    SCHEMA_REGISTRY_FAILS = ProblemType(
        _WARNING,
        "SchemaRegistryFails",
        "The topic _schemas is unavailable, another registry is using it, or requests time out.",
        "Search the logs of this broker and of the leader of _schemas for “schema registry request failed”.",
    )
    SERVER_ERRORS = ProblemType(
        _WARNING,
        "ServerErrors",
        "A disk has failed, an internal error has occurred, or a producer sends corrupt batches.",
        "Find the topic and the client in the recent request errors, and read the broker log.",
    )
    MANY_ERRORS = ProblemType(
        _WARNING,
        "ManyErrors",
        "A client keeps sending requests that the broker rejects.",
        "Find the error, the topic and the client in the recent request errors.",
    )
    SLOW_PRODUCE = ProblemType(
        _WARNING,
        "SlowProduce ProduceTimeouts",
        "A slow disk, a quota or a busy event loop delays producers.",
        "Check the flush times under background jobs, the quotas, and the event loop utilization.",
    )
    THROTTLING = ProblemType(
        _WARNING,
        "Throttling",
        "Clients exceed their quota.",
        "The metric odradek_quota_throttle_seconds_total names them. Raise the quota if this is not intended.",
    )
    EVENT_LOOP_LAGS = ProblemType(
        _WARNING,
        "EventLoopLags",
        "The broker is overloaded, or other processes take its CPU. This delays every request.",
        "Check the machine's CPU usage. If the broker uses a full core, set a request_percentage quota.",
    )
    SLOW_SCRAPES = ProblemType(
        _WARNING,
        "ScrapeSlow",
        "There are too many series, or the event loop is busy.",
        "Set odradek.metrics.per.partition=false, or remove a family from odradek.metrics.families.",
    )
    LOW_MEMORY = ProblemType(
        _WARNING,
        "MemoryNearLimit",
        "Large requests, groups, producers and partitions use memory. At the limit, the kernel kills the broker.",
        "Raise the memory limit, or lower the broker's own limits.",
    )
    FEW_DESCRIPTORS = ProblemType(
        _WARNING,
        "FileDescriptors",
        "Connections and segments use file descriptors. At the limit, new connections wait.",
        "Raise ulimit -n or LimitNOFILE, and look for a client that leaks connections.",
    )
    RESOURCE_LIMIT = ProblemType(
        _WARNING,
        "LimitNear LimitReached",
        "The limit protects the broker's memory. At the limit, the broker delays or rejects clients.",
        "Find the tenant under Limits on that broker's overview. Free what it holds, or raise its share or the limit.",
    )

    # Security
    CERTIFICATE_EXPIRED = ProblemType(
        _ERROR,
        "CertificateExpiryImminent",
        "Clients cannot open connections to a listener whose certificate has expired.",
        "Replace the keystore now. No restart is needed.",
    )
    CERTIFICATE_EXPIRING = ProblemType(
        _WARNING,
        "CertificateExpiring",
        "The certificate has not been renewed. After it expires, clients cannot open connections.",
        "Renew it and replace the keystore. No restart is needed.",
    )
    LOGINS_FAILING = ProblemType(
        _WARNING,
        "LoginsFailing",
        "A client has outdated credentials, or an attacker is guessing passwords.",
        "Find the user and the address under failed logins. Update the credentials, or block the address.",
    )
    OPERATIONS_DENIED = ProblemType(
        _WARNING,
        "OperationsDenied",
        "A client lacks an ACL, or is probing resources.",
        "Find the principal under recent denials. Add the missing ACL, or revoke its credentials.",
    )
    JWKS_FAILING = ProblemType(
        _WARNING,
        "JwksRefreshFailing",
        "The identity provider is unreachable. Logins will fail once it rotates its keys.",
        "Check sasl.oauthbearer.jwks.endpoint.url. The broker log has the reason.",
    )

    # Remote tier and cluster
    STORE_UNAVAILABLE = ProblemType(
        _ERROR,
        "ObjectStoreUnavailable",
        "Requests to the object store fail, so remote records are unreadable and local data piles up.",
        "Check the network, the credentials and the bucket. The broker recovers by itself.",
    )
    STORE_FENCED = ProblemType(
        _ERROR,
        "ObjectStoreFenced",
        "Another broker has claimed the prefix, or this one was started from an outdated backup.",
        "Stop the wrong broker. If this one is to continue, take over the store as the restore guide describes.",
    )
    CATALOG_FAILED = ProblemType(
        _ERROR,
        "RemoteCatalogFailed",
        "The catalog topic cannot be read or written, so no segment is copied or deleted.",
        "Fix its disk, or rebuild the catalog from the object store.",
    )
    REMOTE_SEGMENT_DAMAGED = ProblemType(
        _ERROR,
        "RemoteSegmentDamaged",
        "An object was deleted or changed, for example by a lifecycle rule. Consumers cannot read past it.",
        "Put the object back, or skip the segment.",
    )
    COPY_FAILING = ProblemType(
        _ERROR,
        "RemoteCopyFailing",
        "The store rejects the uploads, or a local segment is damaged. Local retention cannot free disk space.",
        "Search the broker log for “cannot copy segment”, and check the bucket's permissions.",
    )
    UPLOAD_BACKLOG = ProblemType(
        _WARNING,
        "RemoteCopyLagging",
        "Uploads fail or are slower than the producers, or an open transaction holds back the segments.",
        "Check the object store, the network and remote.log.manager.copy.max.bytes.per.second.",
    )
    DATABASE_UNAVAILABLE = ProblemType(
        _ERROR,
        "PostgresUnavailable",
        "Calls to PostgreSQL fail. The broker needs them to accept records and to coordinate groups.",
        "Check the primary, its disk, its connection limit and the network. The broker recovers by itself.",
    )
    WRITES_FAILING = ProblemType(
        _ERROR,
        "WritesFailing",
        "PostgreSQL does not commit, the write-ahead log is full, or a log directory is full or stalled.",
        "Fix the cause in the message. The broker recovers by itself.",
    )
    PARTITIONS_UNAVAILABLE = ProblemType(
        _ERROR,
        "PartitionsUnavailable",
        "The leader cannot open them, so they are offline: clients can neither produce nor consume.",
        "Run odradek topics --describe --unavailable-partitions for each reason. The leader keeps retrying.",
    )
    CLOCK_SKEW = ProblemType(
        _ERROR,
        "ClockSkew",
        "The clocks of the broker and PostgreSQL disagree, so retention and garbage collection are suspended.",
        "Synchronize the broker's clock or, if all brokers report this, the database's.",
    )
    WAL_FULL = ProblemType(
        _ERROR,
        "WalFull",
        "Offloads fail, or producers are faster than the object store.",
        "Restore access to the object store, add a broker, or set quotas.",
    )
    OFFLOADS_STALLED = ProblemType(
        _ERROR,
        "OffloadsStalled",
        "Uploads to the object store fail, so the write-ahead log grows until producers are rejected.",
        "Search the broker log for “offload failed”, and check the object store.",
    )
    PARTITIONS_NOT_OPENING = ProblemType(
        _ERROR,
        "PartitionsNotOpening",
        "The previous leader cannot offload its last records, or this broker cannot download them.",
        "Check the object store from both brokers.",
    )
    CLUSTER_SHRANK = ProblemType(
        _WARNING,
        "ClusterShrank",
        "A broker has stopped or lost its session. The others serve its partitions.",
        "Find it under Cluster and start it. If you have removed it on purpose, this warning ends after an hour.",
    )
    BROKER_FENCED = ProblemType(
        _WARNING,
        "BrokerFenced",
        "It did not reach PostgreSQL or the object store in time, so other brokers took over its partitions.",
        "Search the broker log for “restarting”. Look for pauses, CPU throttling and network faults.",
    )
    SLOW_COMMITS = ProblemType(
        _WARNING,
        "SlowCommits",
        "PostgreSQL is slow, which delays every produce request.",
        "Check its disk, CPU and synchronous standby, and end long transactions that block vacuum.",
    )
    PEERS_FAILING = ProblemType(
        _WARNING,
        "PeerRequestsFailing",
        "Another broker is unreachable or rejects this one, so transactions cannot complete.",
        "Search the broker log for “inter-broker”. Check the listener's address, the credentials and the ACLs.",
    )
    STORE_MAINTENANCE_FAILING = ProblemType(
        _WARNING,
        "StoreMaintenanceFailing",
        "The object store rejects requests, so it or the database grows.",
        "Check that the broker may list, read, write and delete objects. The broker log has the reason.",
    )
    SNAPSHOT_OVERDUE = ProblemType(
        _WARNING,
        "SnapshotOverdue",
        "A restore from the object store would lose all changes since the latest cluster snapshot.",
        "Find “cluster snapshot failed” in the logs of the brokers, and fix the cause.",
    )
    UNKNOWN_OBJECTS = ProblemType(
        _WARNING,
        "UnknownObjects",
        "The database is older than the object store, which is expected after restoring a backup.",
        "Delete the objects of the writer that the broker log names, once you will not return to the newer database.",
    )


class Finding(NamedTuple):
    """An occurrence of a problem, before ACLs are applied.

    Attributes:
        problem: Its kind.
        message: One sentence, which may lack its period. Like the other text, it names no topic or group other than
            `topic` and `group_id`.
        visibility: The access that a user needs, in addition to describing `topic` and `group_id`.
        topic: The affected topic.
        group_id: The affected group.
        detail: Continues the message for users who may describe everything.
        cause: Replaces the problem's usual cause.
        next_step: Replaces the problem's usual next step.
        transactional_id: Shown, like `command`, only to users who may describe it.
        command: A shell command that carries out the next step.
        record: The partition and offset of a record of `topic` that is worth inspecting.
    """

    problem: Problem
    message: str
    visibility: Visibility = Visibility.RESOURCES
    topic: str | None = None
    group_id: str | None = None
    detail: str = ""
    cause: str = ""
    next_step: str = ""
    transactional_id: str | None = None
    command: str = ""
    record: tuple[int, int] | None = None

    def to_issue(self, user: HttpUser, visibility: Visibility) -> HealthIssue | None:
        """Return the issue that `user`, who has `visibility`, sees, or None if the user may not know of it."""
        if visibility is not Visibility.EVERYTHING and not (
            self.visibility in (Visibility.RESOURCES, visibility)
            and (self.topic is None or user.is_authorized(TOPIC_DESCRIBE, self.topic))
            and (self.group_id is None or user.is_authorized(GROUP_DESCRIBE, self.group_id))
        ):
            return None
        if self.detail and visibility is Visibility.EVERYTHING:
            message = f"{self.message.removesuffix('.')}: {self.detail}"
        else:
            message = self.message.removesuffix(".") + "."
        shows_id = self.transactional_id is None or user.is_authorized(TRANSACTIONAL_ID_DESCRIBE, self.transactional_id)
        problem_type = self.problem.value
        return HealthIssue(
            level=problem_type.level,
            message=message,
            kind=self.problem.name.lower(),
            cause=self.cause or problem_type.cause,
            next_step=self.next_step or problem_type.next_step,
            topic=self.topic,
            group_id=self.group_id,
            transactional_id=self.transactional_id if shows_id else None,
            command=self.command if shows_id else "",
            record_partition=None if self.record is None else self.record[0],
            record_offset=None if self.record is None else self.record[1],
        )


def get_visibility(user: HttpUser) -> Visibility:
    """Return how much `user` may see beyond the topics and groups that the user may describe."""
    if not user.may_describe_cluster():
        return Visibility.RESOURCES
    return Visibility.EVERYTHING if user.may_describe_everything else Visibility.CLUSTER
