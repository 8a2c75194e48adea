"""The `odradek_*` family: metrics with no Kafka MBean equivalent, and Prometheus histograms.

Some metrics describe features that Kafka does not have:

- Writeback is a background fdatasync that starts after every `odradek.log.writeback.window.bytes` appended bytes.
- The page cache budget (`odradek.log.page.cache.budget.bytes`) limits how much written log data stays cached.
- Scheduled delivery (`delivery.mode=scheduled`) hides a record from consumers until the time in its timestamp.
  The delivery watermark is the first hidden offset, and the records from there on are called pending.
"""

from __future__ import annotations

from functools import partial

from odradek.broker.monitoring.metrics.catalog.definition import Metric, MetricFamily, MetricType

_metric = partial(Metric, MetricFamily.ODRADEK)

REJECTED_FRAMES = _metric(
    "odradek_network_refused_frames",
    MetricType.COUNTER,
    "Request frames rejected for an unknown API, unsupported version or malformed header",
)
SHARE_SESSIONS = _metric("odradek_share_sessions", MetricType.GAUGE, "Open share sessions")
SHARE_PARTITIONS = _metric(
    "odradek_share_partitions", MetricType.GAUGE, "Share-partitions that this broker has loaded as their leader"
)
SHARE_DELIVERED_RECORDS = _metric(
    "odradek_share_delivered_records", MetricType.COUNTER, "Records acquired by share consumers, including redeliveries"
)
SHARE_REDELIVERED_RECORDS = _metric(
    "odradek_share_redelivered_records", MetricType.COUNTER, "Records acquired with a delivery count above 1"
)
SHARE_ACKNOWLEDGED_RECORDS = _metric(
    "odradek_share_acknowledged_records",
    MetricType.COUNTER,
    "Records acknowledged by share consumers, by type: gap, accept, release, reject or renew",
    ("type",),
)
SHARE_EXPIRED_LOCKS = _metric(
    "odradek_share_expired_locks", MetricType.COUNTER, "Records whose acquisition lock has expired"
)
SHARE_UNDELIVERABLE_RECORDS = _metric(
    "odradek_share_undeliverable_records",
    MetricType.COUNTER,
    "Records archived because they reached the delivery count limit",
)
DIR_LOG_COUNT = _metric(
    "odradek_log_dir_logs", MetricType.GAUGE, "Logs in the log directory, including future logs", ("dir",)
)
DIR_SIZE_BYTES = _metric(
    "odradek_log_dir_size_bytes",
    MetricType.GAUGE,
    "Total size of the log segments in the log directory, including future logs",
    ("dir",),
)
DIR_CORDONED = _metric(
    "odradek_log_dir_cordoned",
    MetricType.GAUGE,
    "1 if the log directory is cordoned (accepts no new partitions), otherwise 0",
    ("dir",),
)
DIR_FULL = _metric(
    "odradek_log_dir_full",
    MetricType.GAUGE,
    "1 if the log directory rejects produce requests for lack of disk space, otherwise 0",
    ("dir",),
)
DIR_STALLED = _metric(
    "odradek_log_dir_stalled",
    MetricType.GAUGE,
    "1 if an operation on the log directory has exceeded odradek.log.dir.stall.timeout.ms, otherwise 0",
    ("dir",),
)
DIR_TOTAL_BYTES = _metric(
    "odradek_log_dir_total_bytes",
    MetricType.GAUGE,
    "Capacity of the log directory's file system, sampled every 2 s",
    ("dir",),
)
DIR_USABLE_BYTES = _metric(
    "odradek_log_dir_usable_bytes",
    MetricType.GAUGE,
    "Space available to the broker on the log directory's file system, sampled every 2 s",
    ("dir",),
)
FSYNC_SECONDS = _metric(
    "odradek_log_dir_sync_seconds",
    MetricType.HISTOGRAM,
    "Duration of fsync and fdatasync calls in the log directory, excluding those of log cleaner processes",
    ("dir",),
)
OLDEST_TIMESTAMP = _metric(
    "odradek_log_oldest_timestamp_seconds",
    MetricType.GAUGE,
    "Timestamp of the oldest retained record in the partition, taken from its batch",
    ("topic", "partition"),
)
DIRECT_WRITE_SECONDS = _metric(
    "odradek_log_direct_write_seconds",
    MetricType.HISTOGRAM,
    "Duration of direct (O_DIRECT) writes to preallocated logs, excluding queue time",
)
WRITEBACK_SECONDS = _metric(
    "odradek_log_writeback_seconds",
    MetricType.HISTOGRAM,
    "Duration of background fdatasync calls (writebacks); one starts each time a log has grown by "
    "odradek.log.writeback.window.bytes",
)
WRITEBACKS_RUNNING = _metric(
    "odradek_log_writebacks_running", MetricType.GAUGE, "Background fdatasync calls (writebacks) in progress"
)
WRITEBACK_WAITS = _metric(
    "odradek_log_writeback_waits",
    MetricType.COUNTER,
    "Number of times appends to a partition waited for a background fdatasync",
)
WRITEBACK_WAIT_SECONDS = _metric(
    "odradek_log_writeback_wait_seconds",
    MetricType.COUNTER,
    "Total time that appends waited for a background fdatasync, summed over partitions",
)
PAGE_CACHE_BYTES = _metric(
    "odradek_log_page_cache_bytes",
    MetricType.GAUGE,
    "Flushed log bytes kept in the page cache; limited by odradek.log.page.cache.budget.bytes",
)
PAGE_CACHE_DROPPED_BYTES = _metric(
    "odradek_log_page_cache_dropped_bytes",
    MetricType.COUNTER,
    "Bytes that the broker asked the kernel to evict from the page cache",
)
TRANSACTIONAL_IDS = _metric(
    "odradek_transaction_transactional_ids",
    MetricType.GAUGE,
    "Transactional ids by transaction state",
    ("state",),
)
TRANSACTIONS_COMPLETING = _metric(
    "odradek_transaction_completing", MetricType.GAUGE, "Transactions whose commit or abort markers are being written"
)
TRANSACTION_MARKERS_WAITING = _metric(
    "odradek_transaction_markers_waiting",
    MetricType.GAUGE,
    "Transaction markers awaiting retry after a failed write",
)
TRANSACTIONS_TIMED_OUT = _metric(
    "odradek_transaction_timed_out", MetricType.COUNTER, "Transactions aborted for exceeding their timeout"
)
COORDINATOR_PARTITIONS = _metric(
    "odradek_coordinator_partitions",
    MetricType.GAUGE,
    "Partitions of the group, transaction and share coordinators by state: loading, active or failed",
    ("coordinator", "state"),
)
_COORDINATOR_LABELS = ("coordinator",)
COORDINATOR_LOAD_SECONDS = _metric(
    "odradek_coordinator_load_seconds",
    MetricType.HISTOGRAM,
    "Time taken to load a coordinator partition",
    _COORDINATOR_LABELS,
)
COORDINATOR_FAILED_LOADS = _metric(
    "odradek_coordinator_failed_loads",
    MetricType.COUNTER,
    "Coordinator partitions that failed to load",
    _COORDINATOR_LABELS,
)
COORDINATOR_QUEUE_SECONDS = _metric(
    "odradek_coordinator_queue_seconds",
    MetricType.HISTOGRAM,
    "Time that coordinator operations spent queued, excluding those that ran immediately",
    _COORDINATOR_LABELS,
)
COORDINATOR_WRITE_SECONDS = _metric(
    "odradek_coordinator_write_seconds",
    MetricType.HISTOGRAM,
    "Time taken to append and replay a coordinator operation's records, including any configured flush",
    _COORDINATOR_LABELS,
)
RECOVERY_SECONDS = _metric(
    "odradek_log_recovery_seconds", MetricType.GAUGE, "Time taken to load and recover the logs at startup"
)
RECOVERY_BYTES = _metric(
    "odradek_log_recovery_bytes", MetricType.GAUGE, "Bytes scanned by log recovery at startup", ("dir",)
)
RECOVERY_BYTES_EXPECTED = _metric(
    "odradek_log_recovery_expected_bytes",
    MetricType.GAUGE,
    "Bytes to scan after an unclean shutdown: the segment containing the recovery point and all later segments",
    ("dir",),
)
RECOVERY_TRUNCATED_BYTES = _metric(
    "odradek_log_recovery_cut_bytes",
    MetricType.GAUGE,
    "Incomplete or corrupt bytes truncated by log recovery at startup",
    ("dir",),
)
LOG_DAMAGED = _metric(
    "odradek_log_damaged",
    MetricType.GAUGE,
    "1 for each partition that needs `odradek repair`. `detail` has the file, position and offsets of its first damage",
    ("topic", "partition", "detail"),
)
RESTORED_BATCHES = _metric(
    "odradek_log_restored_batches",
    MetricType.COUNTER,
    "Damaged batch headers and transaction markers that were corrected without loss",
)
SCRUBBED_BYTES = _metric(
    "odradek_log_scrubbed_bytes",
    MetricType.COUNTER,
    "Bytes of inactive segments checked for damage in the background",
)
DELETED_SEGMENTS = _metric(
    "odradek_log_retention_deleted_segments",
    MetricType.COUNTER,
    "Segments deleted by retention, by reason: log_start, size or time",
    ("reason",),
)
DELETED_BYTES = _metric(
    "odradek_log_retention_deleted_bytes",
    MetricType.COUNTER,
    "Record batch bytes deleted by retention, by reason",
    ("reason",),
)
RETENTION_RUN_SECONDS = _metric(
    "odradek_log_retention_run_seconds", MetricType.GAUGE, "Time taken by the last retention pass over all logs"
)
CLEANER_RUNNING = _metric("odradek_log_cleaner_running", MetricType.GAUGE, "Cleaner passes in progress")
CLEANER_CURRENT_PASS_READ_BYTES = _metric(
    "odradek_log_cleaning_read_bytes",
    MetricType.GAUGE,
    "Bytes read so far by the current cleaner pass, for building the offset map and for copying",
    ("topic", "partition"),
)
CLEANER_CURRENT_PASS_REMAINING_BYTES = _metric(
    "odradek_log_cleaning_left_bytes",
    MetricType.GAUGE,
    "Bytes remaining to be read by the current cleaner pass",
    ("topic", "partition"),
)
CLEANER_WAITING = _metric("odradek_log_cleaner_waiting", MetricType.GAUGE, "Logs queued for cleaning")
CLEANER_LONGEST_WAIT_SECONDS = _metric(
    "odradek_log_cleaner_oldest_waiting_seconds",
    MetricType.GAUGE,
    "Longest current wait among the logs queued for cleaning",
)
CLEANER_PASSES = _metric("odradek_log_cleaner_passes", MetricType.COUNTER, "Completed cleaner passes")
CLEANER_FAILURES = _metric("odradek_log_cleaner_failures", MetricType.COUNTER, "Failed cleaner passes")
CLEANER_ABORTED = _metric(
    "odradek_log_cleaner_aborted",
    MetricType.COUNTER,
    "Cleaner passes aborted because the log or its cleanup policy changed",
)
CLEANER_READ_BYTES = _metric(
    "odradek_log_cleaner_read_bytes", MetricType.COUNTER, "Bytes read by completed cleaner passes"
)
CLEANER_WRITTEN_BYTES = _metric(
    "odradek_log_cleaner_written_bytes", MetricType.COUNTER, "Bytes written by completed cleaner passes"
)
CLEANER_REMOVED_RECORDS = _metric(
    "odradek_log_cleaner_removed_records", MetricType.COUNTER, "Records removed by completed cleaner passes"
)
CLEANER_SECONDS = _metric(
    "odradek_log_cleaner_seconds", MetricType.COUNTER, "Total duration of completed cleaner passes"
)
MOVES_RUNNING = _metric("odradek_log_dir_moves_running", MetricType.GAUGE, "Log directory moves in progress")
MOVES_COMPLETED = _metric("odradek_log_dir_moves_completed", MetricType.COUNTER, "Completed log directory moves")
MOVES_COPIED_BYTES = _metric(
    "odradek_log_dir_moves_copied_bytes", MetricType.COUNTER, "Bytes copied by log directory moves"
)
MOVES_THROTTLE_RATE = _metric(
    "odradek_log_dir_moves_limit_bytes_per_second",
    MetricType.GAUGE,
    "Throttle rate shared by all log directory moves; 9223372036854775807 means unlimited",
)
_MOVE_LABELS = ("topic", "partition", "from", "to")
MOVE_DONE_BYTES = _metric("odradek_log_dir_move_done_bytes", MetricType.GAUGE, "Size of the future log", _MOVE_LABELS)
MOVE_REMAINING_BYTES = _metric(
    "odradek_log_dir_move_left_bytes", MetricType.GAUGE, "Bytes remaining to be copied to the future log", _MOVE_LABELS
)
MOVE_LAG = _metric("odradek_log_dir_move_lag", MetricType.GAUGE, "Offset lag of the future log", _MOVE_LABELS)
MOVE_RATE = _metric(
    "odradek_log_dir_move_bytes_per_second",
    MetricType.GAUGE,
    "Recent copy rate of the log directory move",
    _MOVE_LABELS,
)
MOVE_REMAINING_SECONDS = _metric(
    "odradek_log_dir_move_left_seconds",
    MetricType.GAUGE,
    "Estimated time remaining at the current copy rate; absent while the move is stalled",
    _MOVE_LABELS,
)
CLIENT_METRIC = _metric(
    "odradek_client_metric",
    MetricType.GAUGE,
    "Latest value of a metric pushed by a client (KIP-714); if the client pushes deltas, their running total. "
    "Limited to "
    "2,000 series",
    ("client_instance_id", "client_id", "metric", "attributes"),
)
CLIENT_METRICS_CLIENTS = _metric("odradek_client_metrics_clients", MetricType.GAUGE, "Clients with stored telemetry")
CLIENT_METRICS_PUSHES = _metric(
    "odradek_client_metrics_pushes", MetricType.COUNTER, "Telemetry pushes received from clients"
)
CLIENT_METRICS_DROPPED = _metric(
    "odradek_client_metrics_dropped",
    MetricType.COUNTER,
    "Client telemetry data points dropped because a limit was reached",
)
_QUOTA_LABELS = ("kind", "user", "client_id")
QUOTA_USAGE = _metric(
    "odradek_quota_level",
    MetricType.GAUGE,
    "Current usage of the quota: bytes per second for produce and fetch quotas, and percent of broker time for "
    "request quotas. For controller mutation quotas, the number of partition mutations still allowed. Limited to the "
    "200 most throttled entities per quota type",
    _QUOTA_LABELS,
)
QUOTA_LIMIT = _metric(
    "odradek_quota_limit", MetricType.GAUGE, "Quota that applies to the user and client id", _QUOTA_LABELS
)
QUOTA_THROTTLED = _metric(
    "odradek_quota_throttled", MetricType.COUNTER, "Requests throttled by the quota", _QUOTA_LABELS
)
QUOTA_THROTTLE_SECONDS = _metric(
    "odradek_quota_throttle_seconds", MetricType.COUNTER, "Total throttle time imposed by the quota", _QUOTA_LABELS
)
QUOTA_ENTITIES = _metric(
    "odradek_quota_uses",
    MetricType.GAUGE,
    "Users, client ids and (user, client id) pairs whose quota usage is tracked",
    ("kind",),
)
CONNECTION_THROTTLE_SECONDS = _metric(
    "odradek_connection_throttle_seconds",
    MetricType.COUNTER,
    "Total time that new connections were throttled; the cause label shows which connection rate limit was exceeded",
    ("listener", "cause"),
)

CONSOLE_ACTIONS = _metric(
    "odradek_console_actions", MetricType.COUNTER, "Actions submitted in the console", ("action", "result")
)
SCRAPE_SECONDS = _metric("odradek_metrics_scrape_seconds", MetricType.HISTOGRAM, "Duration of metrics scrapes")
SCRAPE_BUSY_SECONDS = _metric(
    "odradek_metrics_scrape_busy_seconds", MetricType.COUNTER, "Total event loop time spent on scrapes"
)
SCRAPE_LONGEST_SLICE_SECONDS = _metric(
    "odradek_metrics_scrape_longest_slice_seconds",
    MetricType.GAUGE,
    "Longest time that the last scrape blocked the event loop",
)
REQUEST_SECONDS = _metric(
    "odradek_network_request_seconds",
    MetricType.HISTOGRAM,
    "Time from receiving the complete request to responding, including time in purgatory",
    ("request",),
)
REQUEST_BYTES = _metric("odradek_network_request_bytes", MetricType.COUNTER, "Bytes of requests received", ("request",))
REQUEST_FAILURES = _metric(
    "odradek_network_failed_requests",
    MetricType.COUNTER,
    "Requests that failed and closed the connection",
    ("request",),
)
REQUEST_MALFORMED = _metric(
    "odradek_network_malformed_requests", MetricType.COUNTER, "Requests that could not be decoded", ("request",)
)
FLUSH_SECONDS = _metric(
    "odradek_log_flush_seconds",
    MetricType.HISTOGRAM,
    "Duration of log flushes (segments, indexes and directory entries), excluding queue time",
)
VERIFICATION_SECONDS = _metric(
    "odradek_transaction_verification_seconds",
    MetricType.HISTOGRAM,
    "Time taken to verify that partitions belong to a transaction",
)
VERIFICATION_FAILURES = _metric(
    "odradek_transaction_verification_failures",
    MetricType.COUNTER,
    "Partitions that failed transaction verification",
)
REQUEST_WAIT_SECONDS = _metric(
    "odradek_network_request_wait_seconds",
    MetricType.HISTOGRAM,
    "Time that delayed requests waited for data, a flush or other group members",
    ("request",),
)
RESPONSE_ERRORS = _metric(
    "odradek_network_errors",
    MetricType.COUNTER,
    "Error codes returned to clients, by API and code; a response can contain several",
    ("request", "error"),
)
DELAYED_REQUESTS = _metric(
    "odradek_network_waiting_requests", MetricType.GAUGE, "Requests currently waiting in purgatory", ("request",)
)
BUFFERED_REQUEST_BYTES = _metric(
    "odradek_network_received_bytes_held",
    MetricType.GAUGE,
    "Buffered bytes of requests that are incomplete or queued after a delayed request",
)
RECEIVE_BUFFER_BYTES = _metric(
    "odradek_network_receive_buffer_bytes",
    MetricType.GAUGE,
    "Size of the buffers currently allocated for receiving large requests",
)
UNSENT_BYTES = _metric(
    "odradek_network_unsent_bytes",
    MetricType.GAUGE,
    "Response bytes not yet written to sockets, including record data to be sent directly from segment files",
)
LIMIT_USED = _metric(
    "odradek_limit_used", MetricType.GAUGE, "Usage of a broker-wide limit, in the unit of that limit", ("limit",)
)
LIMIT_MAX = _metric("odradek_limit_max", MetricType.GAUGE, "Value of a broker-wide limit", ("limit",))
LIMIT_HITS = _metric(
    "odradek_limit_hits",
    MetricType.COUNTER,
    "Operations rejected or delayed, and connections closed, by a broker-wide limit",
    ("limit",),
)
BUILD_INFO = _metric(
    "odradek_build_info",
    MetricType.GAUGE,
    "Always 1; the labels give the broker version, build type (compiled with mypyc, or pure Python) and Python version",
    ("version", "form", "python"),
)
LOOP_LAG = _metric(
    "odradek_event_loop_lag_seconds", MetricType.HISTOGRAM, "Event loop timer delay, sampled ten times per second"
)
LOOP_BUSY_RATIO = _metric(
    "odradek_event_loop_busy_ratio",
    MetricType.GAUGE,
    "CPU utilization of the event loop thread, as a one-minute moving average",
)
MEMORY_LIMIT = _metric(
    "odradek_memory_limit_bytes",
    MetricType.GAUGE,
    "Memory available to the process: the cgroup limit, or physical memory",
)
PAGE_CACHE_BUDGET = _metric(
    "odradek_log_page_cache_budget_bytes",
    MetricType.GAUGE,
    "Limit on written log data kept in the page cache (odradek.log.page.cache.budget.bytes); -1 means unlimited",
)

# --- scheduled delivery ---

_PARTITION_LABELS = ("topic", "partition")

DELIVERY_WATERMARK = _metric(
    "odradek_delivery_watermark",
    MetricType.GAUGE,
    "First offset that scheduled delivery still hides from consumers, or the log end offset if there is none",
    _PARTITION_LABELS,
)
DELIVERY_PENDING_RECORDS = _metric(
    "odradek_delivery_pending_records",
    MetricType.GAUGE,
    "Number of offsets between the delivery watermark and the log end offset of a partition with scheduled delivery",
    _PARTITION_LABELS,
)
DELIVERY_NEXT_DUE_TIMESTAMP = _metric(
    "odradek_delivery_next_timestamp_seconds",
    MetricType.GAUGE,
    "Unix time at which the delivery watermark is next due to advance; absent if unknown or nothing is pending",
    _PARTITION_LABELS,
)
DELIVERY_LATENESS = _metric(
    "odradek_delivery_activation_lateness_seconds",
    MetricType.HISTOGRAM,
    "How long after it was due (its timestamp plus the clock uncertainty) a scheduled batch was released",
)
DELIVERY_WAKEUPS = _metric("odradek_delivery_scheduler_wakeups", MetricType.COUNTER, "Runs of the delivery scheduler")
DELIVERY_CLOCK_UNCERTAINTY = _metric(
    "odradek_delivery_clock_uncertainty_seconds",
    MetricType.GAUGE,
    "Safety margin for clock error that is added to every delivery time (odradek.log.delivery.clock.uncertainty.ms)",
)

# --- consumer groups ---

_GROUP_LABELS = ("consumergroup",)

GROUP_LAG_SECONDS = _metric(
    "odradek_consumer_group_lag_seconds",
    MetricType.GAUGE,
    "Age of the oldest record at or after the group's committed offset; 0 if the group is caught up",
    ("consumergroup", "topic", "partition"),
)
GROUP_MAX_LAG_SECONDS = _metric(
    "odradek_consumer_group_max_lag_seconds",
    MetricType.GAUGE,
    "Maximum odradek_consumer_group_lag_seconds of the group, including partitions not exported because of the "
    "series limit",
    _GROUP_LABELS,
)
GROUP_MAX_LAG = _metric(
    "odradek_consumer_group_max_lag",
    MetricType.GAUGE,
    "Maximum kafka_consumergroup_lag of the group, including partitions not exported because of the series limit",
    _GROUP_LABELS,
)
SHARE_GROUP_START_OFFSET = _metric(
    "odradek_share_group_start_offset",
    MetricType.GAUGE,
    "Offset of the oldest record that the share group has not accepted, rejected or archived",
    ("consumergroup", "topic", "partition"),
)
SHARE_GROUP_LAG = _metric(
    "odradek_share_group_lag",
    MetricType.GAUGE,
    "Offsets that the share group has not accepted, rejected or archived; exported for up to 20,000 share-partitions",
    ("consumergroup", "topic", "partition"),
)
GROUP_STATE = _metric(
    "odradek_consumer_group_state",
    MetricType.GAUGE,
    "Always 1; the labels give the group's type and current state",
    ("consumergroup", "type", "state"),
)
GROUP_EPOCH = _metric(
    "odradek_consumer_group_epoch",
    MetricType.GAUGE,
    "Generation id of a classic group or epoch of a consumer group; increases with every rebalance",
    _GROUP_LABELS,
)
GROUP_LAST_COMMIT = _metric(
    "odradek_consumer_group_last_commit_timestamp_seconds",
    MetricType.GAUGE,
    "Unix time of the group's most recent offset commit, ignoring expired and deleted offsets",
    _GROUP_LABELS,
)
GROUP_OMITTED_SERIES = _metric(
    "odradek_consumer_group_series_left_out",
    MetricType.GAUGE,
    "Series omitted because of the limits of 5,000 groups, 20,000 (group, topic) and 20,000 (group, partition) pairs",
    ("of",),
)

# --- security ---

LOGINS = _metric(
    "odradek_security_logins",
    MetricType.COUNTER,
    "Logins by result (success or failure). The mechanism SSL is a TLS handshake; every HTTP request is a login",
    ("listener", "mechanism", "result"),
)
REAUTHENTICATIONS = _metric(
    "odradek_security_reauthentications",
    MetricType.COUNTER,
    "SASL re-authentications of open connections (KIP-368) by result (success or failure)",
    ("listener", "mechanism", "result"),
)
DENIALS = _metric(
    "odradek_security_denials",
    MetricType.COUNTER,
    "Operations that the authorizer denied, excluding resources that are only omitted from a listing",
    ("operation", "resource_type"),
)
SUPPRESSED_AUDIT_EVENTS = _metric(
    "odradek_security_suppressed_audit_events",
    MetricType.COUNTER,
    "Events that the rate limit kept out of the audit log; the other counters include them",
)
ACLS = _metric("odradek_security_acls", MetricType.GAUGE, "ACLs that the authorizer enforces")
CERTIFICATE_EXPIRY = _metric(
    "odradek_security_certificate_expiry_timestamp_seconds",
    MetricType.GAUGE,
    "Unix time at which the listener's certificate expires",
    ("listener",),
)
JWKS_REFRESH_FAILURES = _metric(
    "odradek_security_jwks_refresh_failures",
    MetricType.COUNTER,
    "Failed attempts to refresh the keys that verify OAUTHBEARER tokens",
    ("listener",),
)

# --- tiered storage ---

_OPERATION_LABELS = ("operation",)
REMOTE_STORE_AVAILABLE = _metric(
    "odradek_remote_store_available",
    MetricType.GAUGE,
    "1 if the last request to the object store succeeded, otherwise 0",
)
REMOTE_STORE_FENCED = _metric(
    "odradek_remote_store_fenced",
    MetricType.GAUGE,
    "1 if another data directory of this cluster has claimed the object store, otherwise 0",
)
REMOTE_CATALOG_FAILED = _metric(
    "odradek_remote_catalog_failed",
    MetricType.GAUGE,
    "1 if the catalog of remote segments cannot be loaded or changed, otherwise 0",
)
REMOTE_DAMAGED_SEGMENTS = _metric(
    "odradek_remote_damaged_segments",
    MetricType.GAUGE,
    "Remote segments that reads since startup have found to be missing or corrupt, up to 1,024",
)
REMOTE_COPY_FAILING_PARTITIONS = _metric(
    "odradek_remote_copy_failing_partitions", MetricType.GAUGE, "Partitions whose last copy to the remote tier failed"
)
REMOTE_COPY_LAG_SECONDS = _metric(
    "odradek_remote_copy_lag_seconds",
    MetricType.GAUGE,
    "Time for which the oldest sealed segment has been waiting to be copied, counted from startup at most",
)
REMOTE_CACHE_BYTES = _metric(
    "odradek_remote_cache_bytes", MetricType.GAUGE, "Size of the local cache of remote records"
)
REMOTE_PENDING_READS = _metric(
    "odradek_remote_pending_reads", MetricType.GAUGE, "Queued downloads, excluding read-ahead"
)
REMOTE_ORPHANS_DELETED = _metric(
    "odradek_remote_orphans_deleted",
    MetricType.COUNTER,
    "Objects left by interrupted requests that the orphan sweep has deleted",
)
REMOTE_UNKNOWN_OBJECTS = _metric(
    "odradek_remote_unknown_objects",
    MetricType.GAUGE,
    "Objects that the last orphan sweep kept because this cluster did not write them",
)
REMOTE_REQUESTS = _metric(
    "odradek_remote_requests",
    MetricType.COUNTER,
    "Attempts to copy or delete a segment, and downloads (fetch)",
    _OPERATION_LABELS,
)
REMOTE_ERRORS = _metric(
    "odradek_remote_errors", MetricType.COUNTER, "Failed copies, deletions and downloads (fetch)", _OPERATION_LABELS
)
REMOTE_TRANSFERRED_BYTES = _metric(
    "odradek_remote_transferred_bytes",
    MetricType.COUNTER,
    "Bytes of copied segments and of downloads (fetch)",
    _OPERATION_LABELS,
)
REMOTE_THROTTLE_TIME = _metric(
    "odradek_remote_throttle_seconds",
    MetricType.COUNTER,
    "Time for which the copy or fetch quota of the remote tier was exceeded",
    _OPERATION_LABELS,
)
REMOTE_LOG_SIZE = _metric(
    "odradek_remote_log_size_bytes",
    MetricType.GAUGE,
    "Size of the partition's remote segments, without indexes",
    ("topic", "partition"),
)
REMOTE_LOG_SEGMENTS = _metric(
    "odradek_remote_log_segments", MetricType.GAUGE, "Remote segments of the partition", ("topic", "partition")
)
REMOTE_COPY_LAG_BYTES = _metric(
    "odradek_remote_copy_lag_bytes",
    MetricType.GAUGE,
    "Size of the partition's sealed segments that are not copied yet",
    ("topic", "partition"),
)
REMOTE_LOCAL_LOG_START_OFFSET = _metric(
    "odradek_remote_local_log_start_offset",
    MetricType.GAUGE,
    "First offset of a tiered partition that is stored locally",
    ("topic", "partition"),
)
