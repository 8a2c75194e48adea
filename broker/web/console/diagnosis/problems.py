"""The table of problems, and the rules for who may see them.

Each Prometheus alert in docker/prometheus/ belongs to a `Problem` or to UNDECIDABLE_ALERTS. A check reports
its problem no later than the alert fires.

A cause in the table must follow from the check that reports the problem, whose message is then the evidence. Any other
cause is `unknown`, unless the check supplies an `Explanation`. No next step discards data unconditionally.
"""

from __future__ import annotations

from enum import Enum
from typing import NamedTuple

from odradek.broker.network import loopback
from odradek.broker.security.acl import GROUP_DESCRIBE, TOPIC_DESCRIBE, TRANSACTIONAL_ID_DESCRIBE
from odradek.broker.web.console.model import HealthIssue, HealthLevel, Visibility
from odradek.broker.web.server import HttpUser

UNDECIDABLE_ALERTS = {
    "OdradekDown": "Only Prometheus knows whether it can reach the broker.",
    "OdradekRestarting": "A process does not know how many have run before it.",
}

_ERROR, _WARNING = HealthLevel.ERROR, HealthLevel.WARNING


def unknown(hint: str) -> str:
    """Return the text of a cause without evidence. `hint` lists the possibilities, or what the check waits for."""
    return f"Not known yet. {hint}"


class Explanation(NamedTuple):
    """A cause, the observations that support it, and the next step. Empty fields default to those of the problem."""

    cause: str = ""
    evidence: str = ""
    next_step: str = ""


class ProblemType(NamedTuple):
    """The severity of a problem, its default cause and next step, and the alerts without their prefix "Odradek"."""

    level: HealthLevel
    alerts: str
    cause: str
    next_step: str


class Problem(Enum):
    """The kinds of problems, in the order in which those of one severity are listed."""

    NOT_SERVING = ProblemType(
        _ERROR,
        "NotServing",
        unknown("The other problems on this page may explain it."),
        "Fix those problems, and read the broker log.",
    )
    BROKER_SILENT = ProblemType(
        _WARNING,
        "",
        unknown("It may be down, overloaded or starting, run another version, or have its console disabled."),
        "Check that it is running, and open its console.",
    )
    CLUSTER_SHRANK = ProblemType(
        _WARNING,
        "ClusterShrank",
        "It has lost its session without a shutdown.",
        "Start it. If it is running, check its log and its access to PostgreSQL and the object store. If you have "
        "removed it on purpose, unregister it with kafka-cluster.sh.",
    )

    # Storage
    LOG_DIR_OFFLINE = ProblemType(
        _ERROR,
        "LogDirOffline",
        "A disk operation has failed, so the directory's partitions are unavailable.",
        "Check the disk, its mount and its permissions, then restart the broker.",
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
        unknown("The file system may have run out of space or inodes, or a quota may be exhausted."),
        "Check df, df -i and du -x, or enlarge the disk. The broker resumes by itself.",
    )
    LOW_DISK = ProblemType(
        _WARNING,
        "DiskAlmostFull",
        unknown("The broker has yet to measure its own share of the used space."),
        "Run du -x on the file system to see what uses the space, or enlarge the disk.",
    )
    DISK_FILLS_SOON = ProblemType(
        _WARNING,
        "DiskFillsSoon",
        unknown("The broker has yet to measure its own share of the used space."),
        "Run du -x on the file system to see what uses the space, or enlarge the disk.",
    )
    EARLY_DELETION = ProblemType(
        _WARNING,
        "EarlyDeletion",
        "The topics' retention needs more space than the disk budget allows.",
        "If the effective retention is too short, raise the budget, and enlarge the disk if necessary.",
    )
    PARTITIONS_OFFLINE = ProblemType(
        _ERROR,
        "PartitionsOffline",
        "The broker cannot open the log, so clients can neither produce nor consume.",
        "Check the log directory and its mount first. If the log is damaged, see the guide “Recover from corruption” "
        "for odradek repair. Then restart.",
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
        unknown("The disk, the memory or another program may have changed stored data. No records were lost."),
        "Search the broker log for “restored damaged batch” and check the hardware. A restart clears this warning.",
    )
    SLOW_DISK = ProblemType(
        _WARNING,
        "SlowSync ProducersWaitForDisk",
        unknown("The disk may be slow or shared, or producers may write faster than it can sync."),
        "Check the disk with iostat -x. If this broker saturates it, add a log directory or set producer quotas.",
    )
    MOVE_STALLED = ProblemType(
        _WARNING,
        "MoveFails",
        "The latest attempt to copy the log has failed.",
        "Check both directories, or redirect or cancel the move.",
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
        unknown("The log cleaner may be throttled, busy with a large log, or slower than the producers."),
        "Check compaction under background jobs. If it is always running, increase log.cleaner.threads, "
        "log.cleaner.dedupe.buffer.size or log.cleaner.io.max.bytes.per.second.",
    )

    # Groups
    GROUP_LOSES_RECORDS = ProblemType(
        _ERROR,
        "GroupLosesRecords",
        "The records were deleted before the group committed them.",
        "The group resumes according to auto.offset.reset. Unless they were deleted on purpose, increase the topic's "
        "retention, or the disk budget if the topic has early deletions.",
    )
    GROUP_AHEAD = ProblemType(
        _WARNING,
        "",
        unknown("The log may have lost its latest records, or a client may have committed a wrong offset."),
        "Stop the group and reset its offsets. Otherwise, it may skip the new records below its offset.",
    )
    GROUP_NOT_READY = ProblemType(
        _WARNING,
        "StreamsGroupNotReady",
        unknown("The coordinator checks the topics of the topology on the next heartbeat."),
        "Read the logs of the application.",
    )
    GROUP_STUCK = ProblemType(
        _WARNING,
        "GroupStuck ShareGroupStuck",
        unknown("The coordinator must first observe the same members for 2 minutes without an interruption."),
        "Read the logs of the consumers.",
    )
    DEAD_LETTERS_BLOCKED = ProblemType(
        _WARNING,
        "DeadLettersBlocked",
        "Writes to the dead-letter topic fail. The share group stops at its lock limit.",
        "Fix the error in the message, and the broker continues.",
    )
    GROUP_NEVER_COMMITTED = ProblemType(
        _WARNING,
        "",
        unknown(
            "Its members may be stuck on their first record, still process their first batch, or never commit. With "
            "read_committed, they have nothing to read if the records belong to aborted or open transactions."
        ),
        "Read the logs of the consumers.",
    )
    GROUP_ABANDONED = ProblemType(
        _WARNING,
        "GroupLost",
        unknown("The coordinator must first observe 75 seconds without members and commits."),
        "Start the application, unless it runs on a schedule. If it is running, read its log.",
    )
    GROUP_BEHIND = ProblemType(
        _WARNING,
        "GroupLags",
        unknown("A diagnosis needs 3 minutes with the same members, advancing offsets and a steady lag trend."),
        "Watch the lag on the group's page, and read the logs of the consumers.",
    )
    REBALANCE_LOOP = ProblemType(
        _WARNING,
        "GroupRebalances",
        unknown("No reason accounts for most of the rebalances."),
        "Read the rebalances on the group's page, and the logs of the consumers.",
    )
    COORDINATOR_FAILED = ProblemType(
        _ERROR,
        "CoordinatorFailed",
        "The coordinator cannot read or write its internal topic.",
        "Search the broker log for “coordinator”. Fix the error that it reports, then restart the broker.",
    )
    COORDINATOR_LOADING = ProblemType(
        _WARNING, "", "The coordinator is reading its state after a startup or a failover.", "Wait. Clients retry."
    )

    # Transactions
    HANGING_TRANSACTION = ProblemType(
        _ERROR,
        "",
        unknown("Its coordinator may have lost it, or may be unable to write its marker."),
        "It blocks read_committed consumers and compaction. Aborting it discards its records, so do that only if "
        "kafka-transactions.sh find-hanging also lists it:",
    )
    LONG_TRANSACTION = ProblemType(
        _WARNING,
        "",
        "Its producer has neither committed nor aborted it. Consumers with read_committed wait for it.",
        "Check the producer. Restarting it aborts the transaction. Only if the transaction's records are not needed, "
        "you can also run:",
    )
    MARKERS_WAITING = ProblemType(
        _WARNING,
        "MarkersWait",
        unknown("A partition may be offline, unreachable or on a full disk."),
        "Search the broker log for “failed to write transaction marker”, and fix that partition.",
    )

    # Scheduled delivery
    DELIVERY_STUCK = ProblemType(
        _ERROR,
        "DeliveryStuck",
        unknown("The log may be unreadable, or the clock may have jumped."),
        "Search the broker log for “cannot read log”, check the disk and the clock, and run odradek verify.",
    )
    DELIVERY_BLOCKED = ProblemType(
        _WARNING,
        "DeliveryBlocked",
        "Records become visible in order, and the first pending one has a timestamp in the far future.",
        "Check that the producer's timestamps are in milliseconds. See the guide “Unblock a scheduled partition”.",
    )
    DELIVERY_LATE = ProblemType(
        _WARNING,
        "DeliveryLate",
        unknown("They may wait behind records that are due later, or the broker may be overloaded."),
        "Use one topic per delay, and check the event loop utilization.",
    )

    # Mirrors
    MIRROR_FAILED = ProblemType(
        _ERROR,
        "MirrorFailed",
        "Copying has met an error that a retry cannot fix. The local records are kept, and nothing more is copied.",
        "Choose how to continue. The Mirrors page lists the commands.",
    )
    MIRROR_INCOMPLETE = ProblemType(
        _WARNING,
        "MirrorIncomplete",
        "The source removed records before they were copied. Copying continues.",
        "If deleted keys may remain, copy the topic again before you promote it. The Mirrors page shows the command. "
        "If a group has missed records, check its application, because a new copy cannot restore them.",
    )
    MIRROR_FETCH_FAILING = ProblemType(
        _ERROR,
        "MirrorFetchFailing",
        unknown("The source may be unreachable or reject the requests, or this broker may be unable to write."),
        "Find the error on the Mirrors page. The mirror keeps retrying.",
    )
    MIRROR_BEHIND = ProblemType(
        _WARNING,
        "MirrorLags",
        unknown("The first copy may still be running, fetches may fail, or copying may be too slow."),
        "Unless the lag in records shrinks, check the network, mirror.max.bytes.per.second and the source's quotas.",
    )
    MIRROR_SYNC_FAILING = ProblemType(
        _WARNING,
        "MirrorSyncFailing",
        "Attempts to copy new topics and partitions, topic configs, group offsets or ACLs fail.",
        "Find the error on the Mirrors page. The mirror keeps retrying.",
    )
    MIRROR_PROMOTION_STUCK = ProblemType(
        _WARNING,
        "MirrorPromotionStuck",
        unknown("The source may still have clients or an open transaction, or a partition may be unavailable."),
        "The Mirrors page shows what the promotion is waiting for. Fix that, or cancel the promotion.",
    )

    # Requests and the process
    LOOPBACK_ADVERTISED = ProblemType(
        _WARNING,
        "",
        "The listener advertises a loopback address, which leads a client to its own machine or container.",
        loopback.REMEDY,
    )
    REQUESTS_FAIL = ProblemType(
        _WARNING,
        "RequestsFail",
        unknown("A request may have been malformed or over a limit, or an internal error may have occurred."),
        "See the recent request errors. If the broker log has a traceback after “request failed”, report a bug.",
    )
    SCHEMA_REGISTRY_FAILS = ProblemType(
        _WARNING,
        "SchemaRegistryFails",
        unknown("The topic _schemas may be unavailable or used by another registry, or requests may time out."),
        "Search the logs of this broker and of the leader of _schemas for “schema registry request failed”.",
    )
    SERVER_ERRORS = ProblemType(
        _WARNING,
        "ServerErrors",
        unknown("Possible causes are a storage fault, an internal error and corrupt batches from a producer."),
        "Find the topic and the client in the recent request errors, and read the broker log.",
    )
    MANY_ERRORS = ProblemType(
        _WARNING,
        "ManyErrors",
        unknown("A client may be sending invalid requests, or partitions may be unavailable."),
        "Find the error, the topic and the client in the recent request errors.",
    )
    SLOW_PRODUCE = ProblemType(
        _WARNING,
        "SlowProduce ProduceTimeouts",
        unknown("Slow storage, a quota or a busy event loop may delay producers."),
        "Check the sync times in odradek_log_dir_sync_seconds, the quotas, and the event loop utilization.",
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
        unknown("The broker may be overloaded, paused or waiting for a disk, or other processes may take its CPU."),
        "Check the machine's CPU usage. If the broker uses a full core, set a request_percentage quota.",
    )
    SLOW_SCRAPES = ProblemType(
        _WARNING,
        "ScrapeSlow",
        unknown("There may be too many series, or the event loop may be busy."),
        "Set odradek.metrics.per.partition=false, or remove a family from odradek.metrics.families.",
    )
    LOW_MEMORY = ProblemType(
        _WARNING,
        "MemoryNearLimit",
        unknown("Large requests, groups, producers and partitions all use memory."),
        "Raise the memory limit, at which the kernel kills the broker, or lower the broker's own limits.",
    )
    FEW_DESCRIPTORS = ProblemType(
        _WARNING,
        "FileDescriptors",
        unknown("Both connections and segments use file descriptors. At the limit, new connections wait."),
        "Raise ulimit -n or LimitNOFILE, and look for a client that leaks connections.",
    )
    STATE_NEAR_BUDGET = ProblemType(
        _WARNING,
        "StateNearBudget",
        "Topics, segments, groups, offsets and schemas use memory. At the budget, the broker rejects new ones.",
        "See what is growing under Limits on that broker's overview. Fix that application, or raise "
        "odradek.state.memory.bytes.",
    )
    RESOURCE_LIMIT = ProblemType(
        _WARNING,
        "LimitNear LimitReached",
        "The limit protects the broker's memory. At the limit, the broker delays or rejects clients.",
        "See what uses it under Limits on that broker's overview. Fix that application, or raise the limit.",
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
        "The broker has not loaded a newer certificate. After this one expires, clients cannot open connections.",
        "Renew it and replace the keystore. No restart is needed.",
    )
    LOGINS_FAILING = ProblemType(
        _WARNING,
        "LoginsFailing",
        unknown("A client may have outdated credentials, or an attacker may be guessing passwords."),
        "Find the user, the address and the reason under failed logins.",
    )
    OPERATIONS_DENIED = ProblemType(
        _WARNING,
        "OperationsDenied",
        unknown("A client may lack an ACL, or may be probing resources."),
        "Find the principal under recent denials. Add the missing ACL, or revoke its credentials.",
    )
    JWKS_FAILING = ProblemType(
        _WARNING,
        "JwksRefreshFailing",
        unknown("The identity provider may be unreachable or return invalid keys. New keys will be rejected."),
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
        "ObjectStoreUnavailable",
        unknown("Another broker may have claimed the prefix, or this one may run from an outdated backup."),
        "Stop the wrong broker. If this one is to continue, take over the store as the restore guide describes.",
    )
    CATALOG_FAILED = ProblemType(
        _ERROR,
        "ObjectStoreUnavailable",
        "The catalog topic cannot be read or written, so no segment is copied or deleted.",
        "Check its disk. If the topic is damaged, rebuild the catalog from the object store.",
    )
    REMOTE_SEGMENT_DAMAGED = ProblemType(
        _ERROR,
        "RemoteSegmentDamaged",
        "An object is missing or fails validation. Consumers cannot read past it.",
        "Check the bucket's lifecycle rules, and put the object back. Skip the segment only if no copy exists.",
    )
    COPY_FAILING = ProblemType(
        _ERROR,
        "RemoteCopyFailing",
        unknown("The store may reject the uploads, or a local segment may be damaged."),
        "Search the broker log for “cannot copy segment”, and check the bucket's permissions.",
    )
    UPLOAD_BACKLOG = ProblemType(
        _WARNING,
        "RemoteCopyLagging",
        unknown("Uploads may fail or be slower than the producers, or an open transaction may hold them back."),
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
        "The broker cannot commit records, for the reason in the message.",
        "Fix that. The broker recovers by itself.",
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
        unknown("Offloads may be failing, or producers may be faster than the object store."),
        "Check the object store. If offloads succeed, add a broker or set quotas.",
    )
    OFFLOADS_STALLED = ProblemType(
        _ERROR,
        "OffloadsStalled",
        unknown("The object store, PostgreSQL or a disk may be failing. Meanwhile the write-ahead log grows."),
        "Search the broker log for “offload failed”, and check the object store.",
    )
    PARTITIONS_NOT_OPENING = ProblemType(
        _ERROR,
        "PartitionsNotOpening",
        unknown("The previous leader may be unable to offload its last records, or this broker to download them."),
        "Check the object store from both brokers.",
    )
    BROKER_FENCED = ProblemType(
        _WARNING,
        "BrokerFenced",
        unknown("It may have been paused, or cut off from PostgreSQL or the object store."),
        "Search the broker log for “restarting”. Look for pauses, CPU throttling and network faults.",
    )
    SLOW_COMMITS = ProblemType(
        _WARNING,
        "SlowCommits",
        unknown("PostgreSQL, the network or this broker may be slow. This delays every produce request."),
        "Check the database's disk, CPU and synchronous standby, and look for long transactions that block vacuum.",
    )
    PEERS_FAILING = ProblemType(
        _WARNING,
        "PeerRequestsFailing",
        unknown("Another broker may be unreachable or reject this one. This delays transactions."),
        "Search the broker log for “inter-broker”. Check the listener's address, the credentials and the ACLs.",
    )
    STORE_MAINTENANCE_FAILING = ProblemType(
        _WARNING,
        "StoreMaintenanceFailing",
        unknown("The object store or PostgreSQL may be rejecting requests."),
        "Check that the broker may list, read, write and delete objects. The broker log has the reason.",
    )
    SNAPSHOT_OVERDUE = ProblemType(
        _WARNING,
        "SnapshotOverdue",
        unknown("Snapshots may be failing. A restore would lose all changes since the latest one."),
        "Find “cluster snapshot failed” in the logs of the brokers, and fix the cause.",
    )
    UNKNOWN_OBJECTS = ProblemType(
        _WARNING,
        "UnknownObjects",
        unknown("The database may have been restored from a backup, or may be the wrong one."),
        "Keep the objects, which may hold the only copy of newer records. The broker log names their writer.",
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
        explanation: What the check has found out about the cause.
        transactional_id: Shown, like `command`, only to users who may describe it.
        command: A shell command that carries out the next step.
        record: The partition and offset of a record of `topic` that is worth inspecting.
        label: The label of the series in which a trend was found.
    """

    problem: Problem
    message: str
    visibility: Visibility = Visibility.RESOURCES
    topic: str | None = None
    group_id: str | None = None
    detail: str = ""
    explanation: Explanation = Explanation()
    transactional_id: str | None = None
    command: str = ""
    record: tuple[int, int] | None = None
    label: str = ""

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
        problem_type, (cause, evidence, next_step) = self.problem.value, self.explanation
        if self.visibility is visibility is Visibility.CLUSTER:
            evidence = ""  # it can include the sizes of topics that the user may not describe
        return HealthIssue(
            level=problem_type.level,
            message=message,
            kind=self.problem.name.lower(),
            cause=cause or problem_type.cause,
            evidence=evidence,
            next_step=next_step or problem_type.next_step,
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
