"""Input series for the alert rule tests: a healthy baseline, and overrides that trigger each rule.

Series use promtool's notation with one value per minute: `1x9` is ten 1s, and `0+6x9` starts at 0 and increases by 6.
Each case gives the minute at which its alert first fires; nothing may fire in the preceding minute.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

DURATION_MINUTES = 150
BROKER_LABELS = 'job="odradek", instance="b:9404"'
REQUEST, SYNC = "odradek_network_request_seconds", "odradek_log_dir_sync_seconds"
LOOP = "odradek_event_loop_lag_seconds"
LATENESS = "odradek_delivery_activation_lateness_seconds"


def series(name: str, labels: str = "") -> str:
    """Return a series name with the broker's labels."""
    return f"{name}{{{', '.join(filter(None, (BROKER_LABELS, labels)))}}}"


def constant(value: float) -> str:
    """Return a constant series."""
    return f"{value}x{DURATION_MINUTES}"


def growing(by: float) -> str:
    """Return a series that increases by `by` each minute."""
    return f"0+{by}x{DURATION_MINUTES}"


def step_change(minutes: int, before: float, after: float) -> str:
    """Return a series that changes from `before` to `after` at the given minute."""
    return f"{before}x{minutes - 1} {after}x{DURATION_MINUTES}"


def growing_from(minutes: int, by: float) -> str:
    """Return a series that is 0 for `minutes` and then increases by `by` each minute."""
    return f"0x{minutes - 1} {by}+{by}x{DURATION_MINUTES}"


def buckets(name: str, labels: str, fast: str, slow: str) -> dict[str, str]:
    """Return histogram buckets: `fast` counts observations up to 10 ms and `slow` counts all."""
    return {
        series(f"{name}_bucket", ", ".join(filter(None, (labels, f'le="{bound}"')))): values
        for bound, values in (("0.01", fast), ("2.5", slow), ("+Inf", slow))
    }


PRODUCE, DIRECTORY = 'request="produce"', 'dir="/data"'
GROUP, ABANDONED_GROUP = 'consumergroup="g"', 'consumergroup="gone"'
LAG_SECONDS = series("odradek_consumer_group_max_lag_seconds", GROUP)
COMMITTED = series("kafka_consumergroup_current_offset_sum", f'{GROUP}, topic="t"')
SHARE_START = series("odradek_share_group_start_offset", f'{GROUP}, topic="t", partition="0"')
SHARE_LAG = series("odradek_share_group_lag", f'{GROUP}, topic="t", partition="0"')
BLOCKED_DEAD_LETTERS = series("odradek_share_dead_letter_blocked_partitions")
OLDEST = series("kafka_topic_partition_oldest_offset", 'topic="t", partition="0"')
MEMBERS = series("kafka_consumergroup_members", GROUP)
NEXT_DELIVERY_TIME = series("odradek_delivery_next_timestamp_seconds", 'topic="t", partition="0"')
CERTIFICATE_EXPIRY = series("odradek_security_certificate_expiry_timestamp_seconds", 'listener="L"')
FAILED_LOGINS = series("odradek_security_logins_total", 'listener="L", mechanism="PLAIN", result="failure"')
SUCCESSFUL_LOGINS = series("odradek_security_logins_total", 'listener="L", mechanism="PLAIN", result="success"')
DENIALS = series("odradek_security_denials_total", 'operation="READ", resource_type="TOPIC"')
JWKS_FAILURES = series("odradek_security_jwks_refresh_failures_total", 'listener="L"')
REGISTRY_FAILURES = series("odradek_schema_registry_responses_total", 'status="500"')
PEER_LOG_START = series("odradek_cluster_peer_log_start_offset", 'topic="t", partition="0"')
OPENING = series("odradek_cluster_partitions", 'state="opening"')
MERGE_FAILURES = series("odradek_cluster_store_failures_total", 'operation="merge"')
COMMITS = "odradek_cluster_wal_commit_seconds"
STATE_BUDGET = 'limit="odradek.state.memory.bytes"'
OFFSET_BYTES = series("odradek_state_bytes", 'kind="offsets"')
MIRROR_FAILED = series("odradek_mirror_failed_partitions", 'mirror="m", reason="truncated"')
MIRROR_INCOMPLETE = series("odradek_mirror_incomplete_topics", 'mirror="m"')
MIRROR_RETRYING = series("odradek_mirror_retrying_partitions", 'mirror="m"')
MIRROR_LAG = series("odradek_mirror_max_lag_seconds", 'mirror="m"')
MIRROR_ERRORS = series("odradek_mirror_sync_errors", 'mirror="m"')
DRAINING = series("odradek_mirror_partitions", 'mirror="m", state="DRAINING"')
STOPPING = series("odradek_mirror_partitions", 'mirror="m", state="STOPPING"')
DAY_S = 86_400
EARLY_DELETED = series("odradek_log_early_deleted_bytes_total", 'topic="t"')
BUDGET_DELETED = series("odradek_log_retention_deleted_bytes_total", 'reason="disk_budget"')
LOG_SIZE = series("odradek_log_dir_size_bytes", DIRECTORY)
USABLE = series("odradek_log_dir_usable_bytes", DIRECTORY)


def group(label: str, *, lag: str, committed: str, members: int, lag_seconds: str, last_commit: str) -> dict[str, str]:
    """Return the series of a group that consumes one topic."""
    topic = f'{label}, topic="t"'
    return {
        series("kafka_consumergroup_current_offset", f'{topic}, partition="0"'): committed,
        series("odradek_consumer_group_epoch", label): constant(3),
        series("odradek_consumer_group_state", f'{label}, state="Stable"'): constant(1),
        series("kafka_consumergroup_lag_sum", topic): lag,
        series("kafka_consumergroup_current_offset_sum", topic): committed,
        series("kafka_consumergroup_members", label): constant(members),
        series("odradek_consumer_group_max_lag_seconds", label): lag_seconds,
        series("odradek_consumer_group_last_commit_timestamp_seconds", label): last_commit,
    }


# Every series that the rules query, for a busy, healthy broker with one active and one empty group.
HEALTHY: Mapping[str, str] = {
    CERTIFICATE_EXPIRY: constant(90 * DAY_S),
    SUCCESSFUL_LOGINS: growing(600),
    FAILED_LOGINS: growing(1),
    DENIALS: growing(1),
    JWKS_FAILURES: constant(0),
    REGISTRY_FAILURES: step_change(5, 0, 50),  # a failover
    series("odradek_schema_registry_responses_total", 'status="404"'): growing(60),
    series("odradek_limit_max", STATE_BUDGET): constant(100),
    series("odradek_limit_used", STATE_BUDGET): constant(95),  # ids expire early
    series("odradek_state_bytes", 'kind="transactional ids"'): step_change(15, 85, 0),
    series("odradek_state_bytes", 'kind="producer ids"'): step_change(15, 0, 85),
    series("odradek_state_bytes", 'kind="groups"'): constant(9),
    OFFSET_BYTES: constant(1),
    SHARE_START: growing(10),
    SHARE_LAG: constant(5),
    BLOCKED_DEAD_LETTERS: "0x20 1x2 0x130",  # a leader change must not trigger an alert
    series("odradek_remote_store_available"): "1x20 0x2 1x130",  # a short outage must not trigger an alert
    series("odradek_remote_store_fenced"): constant(0),
    series("odradek_remote_catalog_failed"): constant(0),
    series("odradek_remote_damaged_segments"): constant(0),
    series("odradek_remote_copy_failing_partitions"): constant(0),
    series("odradek_remote_copy_lag_seconds"): constant(20),
    MIRROR_INCOMPLETE: constant(0),
    MIRROR_FAILED: constant(0),
    series("odradek_mirror_partitions", 'mirror="m", state="PAUSED"'): constant(4),
    # A restart of the source and a short promotion must not trigger an alert.
    MIRROR_RETRYING: "0x7 4x2 0x150",
    MIRROR_LAG: "0x7 60+60x2 0x150",
    MIRROR_ERRORS: "0x7 1x2 0x150",
    DRAINING: "0x7 4x2 0x150",
    # A rolling restart must not trigger an alert.
    series("odradek_cluster_live_brokers"): "3x5 2x2 3x150",
    OPENING: "0x5 9x1 0x150",
    series("odradek_cluster_peer_failures_total"): step_change(6, 0, 3),
    series("odradek_cluster_postgres_available"): constant(1),
    series("odradek_cluster_restarts_total"): constant(0),
    series("odradek_cluster_wal_full"): constant(0),
    series("odradek_cluster_writes_failing", 'reason="postgres"'): constant(0),
    series("odradek_cluster_offline_partitions", 'reason="loading"'): constant(0),
    series("odradek_cluster_clock_skewed"): constant(0),
    series("odradek_cluster_offload_age_seconds"): constant(25),
    series("odradek_cluster_snapshot_overdue_seconds"): constant(10),
    series("odradek_cluster_unknown_objects"): constant(0),
    MERGE_FAILURES: constant(0),
    PEER_LOG_START: constant(0),
    **buckets(COMMITS, "", growing(60), growing(60)),
    series("up"): constant(1),
    series("kafka_server_kafkaserver_brokerstate"): constant(3),
    series("process_start_time_seconds"): constant(1_700_000_000),
    series("scrape_duration_seconds"): constant(0.05),
    series("kafka_log_logmanager_logdirectoryoffline", 'logDirectory="/data"'): constant(0),
    series("kafka_server_replicamanager_offlinereplicacount"): constant(0),
    series("odradek_log_dir_total_bytes", DIRECTORY): constant(1e12),
    series("odradek_log_dir_stalled", DIRECTORY): constant(0),
    series("odradek_log_dir_full", DIRECTORY): constant(0),
    series("odradek_log_early_deleted_bytes_total"): constant(0),
    BUDGET_DELETED: constant(0),
    LOG_SIZE: growing(2e9),
    USABLE: f"4e11-1e8x{DURATION_MINUTES}",
    **buckets(SYNC, DIRECTORY, growing(60), growing(60)),
    series("odradek_log_writeback_wait_seconds_total"): growing(0.6),
    series("kafka_server_replicaalterlogdirsmanager_failedpartitionscount"): constant(0),
    series("odradek_log_damaged", 'topic="t",partition="0",detail="d"'): constant(0),
    series("odradek_log_restored_batches_total"): constant(0),
    series("kafka_log_logcleanermanager_uncleanable_partitions_count", 'logDirectory="/data"'): constant(0),
    series("odradek_log_cleaner_oldest_waiting_seconds"): constant(20),
    series("kafka_log_logcleaner_max_compaction_delay_secs"): constant(0),
    series("kafka_log_logcleaner_deadthreadcount"): constant(0),
    **group(
        GROUP, lag=constant(100), committed=growing(6000), members=2, lag_seconds=constant(2), last_commit=growing(60)
    ),
    **group(
        ABANDONED_GROUP,
        lag=growing(60),
        committed=constant(4),
        members=0,
        lag_seconds=growing(60),
        last_commit=constant(-90_000),
    ),
    # The abandoned group lost records long ago, which must not trigger an alert.
    OLDEST: constant(6),
    series("odradek_coordinator_partitions", 'coordinator="group", state="failed"'): constant(0),
    series("odradek_transaction_markers_waiting"): constant(0),
    series("odradek_delivery_pending_records", 'topic="t", partition="0"'): constant(5),
    NEXT_DELIVERY_TIME: f"600+60x{DURATION_MINUTES}",
    **buckets(LATENESS, "", growing(60), growing(60)),
    series("odradek_network_failed_requests_total", PRODUCE): constant(3),
    **buckets(REQUEST, PRODUCE, growing(60_000), growing(60_000)),
    series(f"{REQUEST}_count", PRODUCE): growing(60_000),
    series("odradek_network_errors_total", f'{PRODUCE}, error="NOT_LEADER_OR_FOLLOWER"'): growing(60),
    series("odradek_quota_throttle_seconds_total", 'kind="produce", user="u", client_id="c"'): growing(6),
    **buckets(LOOP, "", growing(600), growing(600)),
    series("process_resident_memory_bytes"): constant(1e8),
    series("odradek_memory_limit_bytes"): constant(1e9),
    series("process_open_fds"): constant(200),
    series("process_max_fds"): constant(20_000),
    series("odradek_limit_used", 'limit="l"'): constant(1),
    series("odradek_limit_max", 'limit="l"'): constant(10),
    series("odradek_limit_hits_total", 'limit="l"'): constant(0),
}


class Case(NamedTuple):
    """An alert, the minute at which it first fires, and the series that differ from the baseline."""

    alert: str
    minute: int
    series: Mapping[str, str]


CASES = (
    Case("OdradekDown", 11, {series("up"): step_change(10, 1, 0)}),
    Case("OdradekDown", 6, {series("up"): "1x4 stale"}),
    Case("OdradekNotServing", 15, {series("kafka_server_kafkaserver_brokerstate"): step_change(10, 3, 2)}),
    Case("OdradekRestarting", 12, {series("process_start_time_seconds"): "1x9 2 3 4x99"}),
    Case("OdradekScrapeSlow", 20, {series("scrape_duration_seconds"): step_change(10, 0.1, 3)}),
    Case(
        "OdradekLogDirOffline",
        10,
        {series("kafka_log_logmanager_logdirectoryoffline", 'logDirectory="/data"'): step_change(10, 0, 1)},
    ),
    Case(
        "OdradekPartitionsOffline",
        11,
        {series("kafka_server_replicamanager_offlinereplicacount"): step_change(10, 0, 7)},
    ),
    Case("OdradekDiskStalled", 11, {series("odradek_log_dir_stalled", DIRECTORY): step_change(10, 0, 1)}),
    Case("OdradekDiskFull", 11, {series("odradek_log_dir_full", DIRECTORY): step_change(10, 0, 1)}),
    # Nearly full but constant, so the predictive alert does not fire.
    Case("OdradekDiskAlmostFull", 5, {USABLE: constant(4e10)}),
    Case("OdradekDiskFillsSoon", 16, {USABLE: f"4e11-2e9x{DURATION_MINUTES}"}),
    Case("OdradekDiskFillsSoon", 16, {USABLE: f"4e11-4e9x{DURATION_MINUTES}", BUDGET_DELETED: growing(1)}),
    # The logs grow between two deletions of the disk budget, which is no reason for the predictive alert.
    Case(
        "OdradekEarlyDeletion",
        20,
        {EARLY_DELETED: "_x20 5x10", USABLE: f"4e11-2e9x{DURATION_MINUTES}", BUDGET_DELETED: growing(1)},
    ),
    Case("OdradekSlowSync", 20, buckets(SYNC, DIRECTORY, growing_from(10, 60), growing_from(10, 120))),
    Case("OdradekProducersWaitForDisk", 21, {series("odradek_log_writeback_wait_seconds_total"): growing_from(10, 30)}),
    Case(
        "OdradekLogDamaged",
        10,
        {series("odradek_log_damaged", 'topic="t",partition="0",detail="d"'): step_change(10, 0, 1)},
    ),
    Case("OdradekBatchesRestored", 10, {series("odradek_log_restored_batches_total"): step_change(10, 0, 1)}),
    Case(
        "OdradekMoveFails",
        15,
        {series("kafka_server_replicaalterlogdirsmanager_failedpartitionscount"): step_change(10, 0, 1)},
    ),
    Case(
        "OdradekUncleanablePartitions",
        10,
        {
            series("kafka_log_logcleanermanager_uncleanable_partitions_count", 'logDirectory="/data"'): step_change(
                10, 0, 1
            )
        },
    ),
    Case("OdradekCleanerBehind", 25, {series("odradek_log_cleaner_oldest_waiting_seconds"): step_change(10, 0, 4000)}),
    Case(
        "OdradekCleanerBehind", 25, {series("kafka_log_logcleaner_max_compaction_delay_secs"): step_change(10, 0, 900)}
    ),
    Case("OdradekCleanerStopped", 15, {series("kafka_log_logcleaner_deadthreadcount"): step_change(10, 0, 1)}),
    Case("OdradekGroupLags", 20, {LAG_SECONDS: step_change(10, 5, 400)}),
    Case("OdradekGroupLost", 20, {MEMBERS: step_change(10, 2, 0), LAG_SECONDS: constant(400)}),
    Case("OdradekGroupStuck", 45, {COMMITTED: "0+10x19 200x99"}),
    Case("OdradekDeadLettersBlocked", 15, {BLOCKED_DEAD_LETTERS: step_change(10, 0, 1)}),
    Case("OdradekShareGroupStuck", 45, {SHARE_START: "0+10x19 200x99"}),
    Case("OdradekGroupLosesRecords", 11, {OLDEST: step_change(10, 0, 1e9)}),
    Case("OdradekGroupLosesRecords", 11, {OLDEST: "0 stale", PEER_LOG_START: step_change(10, 0, 1e9)}),
    # At first, only the transaction marker after the group's last record has been deleted.
    Case(
        "OdradekGroupLosesRecords",
        11,
        {
            series("kafka_consumergroup_current_offset", f'{GROUP}, topic="t", partition="0"'): constant(6),
            OLDEST: step_change(10, 7, 8),
        },
    ),
    Case("OdradekGroupRebalances", 29, {series("odradek_consumer_group_epoch", GROUP): f"3x9 4+1x{DURATION_MINUTES}"}),
    Case(
        "OdradekStreamsGroupNotReady",
        15,  # the first minutes in that state are too short
        {series("odradek_consumer_group_state", f'{GROUP}, state="NotReady"'): f"1x2 stale _x6 {constant(1)}"},
    ),
    Case(
        "OdradekCoordinatorFailed",
        11,
        {series("odradek_coordinator_partitions", 'coordinator="group", state="failed"'): step_change(10, 0, 1)},
    ),
    Case("OdradekMarkersWait", 20, {series("odradek_transaction_markers_waiting"): step_change(10, 0, 1)}),
    Case("OdradekDeliveryLate", 20, buckets(LATENESS, "", growing_from(10, 60), growing_from(10, 120))),
    # First case: the next due time is unknown. Second case: it passed at minute 10.
    Case("OdradekDeliveryStuck", 15, {NEXT_DELIVERY_TIME: "600+60x9 stale"}),
    Case("OdradekDeliveryStuck", 17, {NEXT_DELIVERY_TIME: constant(600)}),
    Case("OdradekDeliveryBlocked", 20, {NEXT_DELIVERY_TIME: step_change(10, 600, 1e7)}),
    Case("OdradekRequestsFail", 15, {series("odradek_network_failed_requests_total", PRODUCE): growing_from(10, 1)}),
    Case(
        "OdradekServerErrors",
        15,
        {series("odradek_network_errors_total", f'{PRODUCE}, error="KAFKA_STORAGE_ERROR"'): growing_from(10, 1)},
    ),
    Case(
        "OdradekProduceTimeouts",
        12,
        {series("odradek_network_errors_total", f'{PRODUCE}, error="REQUEST_TIMED_OUT"'): growing_from(10, 1)},
    ),
    Case(
        "OdradekManyErrors",
        26,
        {series("odradek_network_errors_total", f'{PRODUCE}, error="MESSAGE_TOO_LARGE"'): growing_from(10, 30_000)},
    ),
    Case("OdradekSlowProduce", 20, buckets(REQUEST, PRODUCE, growing_from(10, 60), growing_from(10, 120))),
    Case(
        "OdradekThrottling",
        27,
        {
            series("odradek_quota_throttle_seconds_total", 'kind="produce", user="u", client_id="c"'): growing_from(
                10, 60
            )
        },
    ),
    Case("OdradekSchemaRegistryFails", 15, {REGISTRY_FAILURES: growing_from(10, 6)}),
    Case("OdradekEventLoopLags", 20, buckets(LOOP, "", growing_from(10, 300), growing_from(10, 600))),
    Case("OdradekMemoryNearLimit", 20, {series("process_resident_memory_bytes"): step_change(10, 1e8, 9.5e8)}),
    Case(
        "OdradekLimitNear",
        20,
        {
            series("odradek_limit_used", 'limit="l"'): step_change(10, 1, 9),
            series("odradek_limit_max", 'limit="l"'): constant(10),
        },
    ),
    Case("OdradekStateNearBudget", 20, {OFFSET_BYTES: step_change(10, 1, 75)}),
    Case("OdradekLimitReached", 15, {series("odradek_limit_hits_total", 'limit="l"'): growing_from(10, 1)}),
    Case("OdradekFileDescriptors", 20, {series("process_open_fds"): step_change(10, 100, 17_000)}),
    Case("OdradekCertificateExpiring", 11, {CERTIFICATE_EXPIRY: constant(14 * DAY_S + 630)}),
    Case("OdradekCertificateExpiryImminent", 10, {CERTIFICATE_EXPIRY: step_change(10, 90 * DAY_S, 0)}),
    Case("OdradekLoginsFailing", 20, {FAILED_LOGINS: growing_from(10, 600)}),
    Case("OdradekOperationsDenied", 20, {DENIALS: growing_from(10, 600)}),
    Case("OdradekJwksRefreshFailing", 20, {JWKS_FAILURES: growing_from(10, 6)}),
    Case("OdradekObjectStoreUnavailable", 15, {series("odradek_remote_store_available"): step_change(10, 1, 0)}),
    Case("OdradekObjectStoreUnavailable", 15, {series("odradek_remote_store_fenced"): step_change(10, 0, 1)}),
    Case("OdradekObjectStoreUnavailable", 15, {series("odradek_remote_catalog_failed"): step_change(10, 0, 1)}),
    Case("OdradekRemoteSegmentDamaged", 11, {series("odradek_remote_damaged_segments"): step_change(10, 0, 1)}),
    Case("OdradekRemoteCopyFailing", 25, {series("odradek_remote_copy_failing_partitions"): step_change(10, 0, 2)}),
    Case("OdradekRemoteCopyLagging", 36, {series("odradek_remote_copy_lag_seconds"): growing(60)}),
    Case("OdradekPostgresUnavailable", 11, {series("odradek_cluster_postgres_available"): step_change(10, 1, 0)}),
    Case(
        "OdradekWritesFailing",
        10,
        {series("odradek_cluster_writes_failing", 'reason="postgres"'): step_change(10, 0, 1)},
    ),
    Case(
        "OdradekPartitionsUnavailable",
        10,
        {series("odradek_cluster_offline_partitions", 'reason="loading"'): step_change(10, 0, 2)},
    ),
    Case("OdradekMirrorFailed", 11, {MIRROR_FAILED: step_change(10, 0, 1)}),
    Case("OdradekMirrorIncomplete", 10, {MIRROR_INCOMPLETE: step_change(10, 0, 1)}),
    Case("OdradekMirrorFetchFailing", 15, {MIRROR_RETRYING: step_change(10, 0, 4)}),
    Case("OdradekMirrorLags", 12, {MIRROR_LAG: growing(60)}),
    Case("OdradekMirrorSyncFailing", 20, {MIRROR_ERRORS: step_change(10, 0, 1)}),
    Case("OdradekMirrorPromotionStuck", 10, {DRAINING: step_change(5, 4, 0), STOPPING: step_change(5, 0, 4)}),
    Case("OdradekClockSkew", 10, {series("odradek_cluster_clock_skewed"): step_change(10, 0, 1)}),
    Case("OdradekClusterShrank", 20, {series("odradek_cluster_live_brokers"): step_change(10, 3, 2)}),
    Case("OdradekBrokerFenced", 10, {series("odradek_cluster_restarts_total"): step_change(10, 0, 1)}),
    Case("OdradekSlowCommits", 20, buckets(COMMITS, "", growing_from(10, 60), growing_from(10, 120))),
    Case("OdradekWalFull", 12, {series("odradek_cluster_wal_full"): step_change(10, 0, 1)}),
    Case("OdradekOffloadsStalled", 7, {series("odradek_cluster_offload_age_seconds"): growing(60)}),
    Case("OdradekPartitionsNotOpening", 15, {OPENING: step_change(10, 0, 4)}),
    Case("OdradekPeerRequestsFailing", 20, {series("odradek_cluster_peer_failures_total"): growing_from(10, 6)}),
    Case("OdradekStoreMaintenanceFailing", 25, {MERGE_FAILURES: growing_from(10, 1)}),
    Case("OdradekSnapshotOverdue", 15, {series("odradek_cluster_snapshot_overdue_seconds"): step_change(10, 0, 90)}),
    Case("OdradekUnknownObjects", 15, {series("odradek_cluster_unknown_objects"): step_change(10, 0, 2)}),
)
