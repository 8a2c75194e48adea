"""Short scenarios, each of which concentrates on one mechanism and makes it run constantly."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

SHORT_SETTINGS = {
    "log.cleaner.backoff.ms": 500,
    "log.initial.task.delay.ms": 0,
    "log.retention.check.interval.ms": 700,
    "odradek.cluster.maintenance.interval.ms": 1_500,
    "odradek.cluster.offload.interval.ms": 700,
    "odradek.cluster.session.timeout.ms": 3_000,
    "remote.log.manager.task.interval.ms": 700,
}
SHORT_CONSTANTS = {
    "broker.cluster.catalog.compaction.MERGE_COUNT": 3,
    "broker.cluster.catalog.merge.MERGE_FACTOR": 3,
    "broker.cluster.catalog.merge.SIMILAR_SIZE_RATIO": 2,
}

RESTARTS = ("kill", "restart", "move", "wiped-disk")
POWER_FAILURES = ("power-failure", "power-failure-after-response", "torn-append")
CRASHES = (*RESTARTS, *POWER_FAILURES, "kill-at-file-operation", "write-error")
UPLOAD_FAULTS = (*RESTARTS, "kill-at-store-write", "damaged-pack-copies", "torn-snapshots")
OUTAGES = (*RESTARTS, "power-failure-after-response", "failover", "pause", "client", "flaky-peer")

TIERED = {"remote.storage.enable": "true", "local.retention.bytes": 1}
COMPACTED = {"cleanup.policy": "compact", "min.cleanable.dirty.ratio": 0.01, "segment.ms": 2_000}


class Focus(NamedTuple):
    """The choices of a short scenario.

    Attributes:
        cluster_sizes: A seed takes one. 0 is a single node.
        faults: A seed takes up to three of those that apply to its deployment.
        workloads: A seed takes one.
        topic_configs: For the topic of the workload `model`.
        operation: An operation that the workload `model` performs more often.
    """

    cluster_sizes: Sequence[int]
    faults: Sequence[str]
    workloads: Sequence[str] = ("model",)
    topic_configs: Mapping[str, object] = {}
    operation: str = "produce"


FOCUSES = {
    "merges": Focus((1, 1, 2), UPLOAD_FAULTS, topic_configs=TIERED, operation="transact"),
    "fetch-sessions": Focus((0,), ("move",), operation="poll"),
    "compaction": Focus((0,), (*CRASHES, "kill-cleaner"), topic_configs=COMPACTED),
    "recovery": Focus((0,), (*CRASHES, "torn-indexes"), operation="transact"),
    "tiered-reads": Focus((0,), UPLOAD_FAULTS, topic_configs=TIERED),
    "leader-changes": Focus((2,), RESTARTS),
    "delete-records": Focus((0, 0, 1), CRASHES, topic_configs={"retention.bytes": 4_000}, operation="delete_records"),
    "group-offsets": Focus((0, 0, 1), CRASHES, operation="commit_offset"),
    "cluster-compaction": Focus((1, 1, 2), UPLOAD_FAULTS, topic_configs=COMPACTED),
    "idempotence": Focus((0, 2, 2), OUTAGES, ("idempotent",)),
    "transactions": Focus((0, 0, 2), OUTAGES, ("transactions", "transactions", "exactly-once")),
    "rebalances": Focus((0,), OUTAGES, ("classic-group", "consumer-group", "migrating-group")),
    "share-groups": Focus((0, 0, 0, 2), OUTAGES, ("share",)),
    "expiry": Focus((0, 0, 0, 1), CRASHES, ("retention", "retention", "compaction", "scheduled")),
    "metadata": Focus((0,), CRASHES, ("administration",)),
    "undeletion": Focus((0, 0, 2), (*CRASHES, "failover"), ("undeletion",)),
    "journal": Focus((0,), (*CRASHES, "power-failure-during-sync", "full-disk", "slow-disk"), ("journal",)),
}
