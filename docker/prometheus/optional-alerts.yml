# Optional additions to alerts.yml: early warnings, more specific causes, and alerts that depend on the workload.
# Load the whole file, or copy the rules that you want and adjust their thresholds.
groups:
  - name: odradek-optional-availability
    rules:
      - alert: OdradekRestarting
        expr: changes(process_start_time_seconds{job="odradek"}[15m]) > 2
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} restarted {{ $value }} times in 15 minutes"
          description: "The broker is restarting repeatedly."
          runbook: docs/how-to/alerts.md#optional-alerts
      - alert: OdradekScrapeSlow
        expr: scrape_duration_seconds{job="odradek"} > 2
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Scraping {{ $labels.instance }} takes {{ $value | humanizeDuration }}"
          description: "There are too many series, or the event loop is busy."
          runbook: docs/how-to/alerts.md#optional-alerts

  - name: odradek-optional-storage
    rules:
      - alert: OdradekLogDirOffline
        expr: kafka_log_logmanager_logdirectoryoffline{job="odradek"} == 1
        labels: {severity: critical}
        annotations:
          summary: "Log directory {{ $labels.logDirectory }} on {{ $labels.instance }} is offline"
          description: "The directory's partitions are unavailable until it is repaired and the broker restarts."
          runbook: docs/how-to/alerts.md#optional-alerts
      - alert: OdradekBatchesRestored
        expr: odradek_log_restored_batches_total{job="odradek"} > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} damaged batches on {{ $labels.instance }} were restored"
          description: "No records were lost, but the disk or memory has changed stored data."
          runbook: docs/how-to/alerts.md#optional-alerts
      - alert: OdradekDiskFillsSoon
        # While a disk budget limits the logs, only the growth of other files counts.
        expr: |
          predict_linear(odradek_log_dir_usable_bytes{job="odradek"}[1h], 4 * 3600) < 0
          and odradek_log_dir_usable_bytes{job="odradek"} / odradek_log_dir_total_bytes{job="odradek"} < 0.5
          unless (
            predict_linear(odradek_log_dir_usable_bytes{job="odradek"}[1h], 4 * 3600)
              + deriv(odradek_log_dir_size_bytes{job="odradek"}[1h]) * 4 * 3600 > 0
            and on (instance)
              increase(odradek_log_retention_deleted_bytes_total{job="odradek", reason="disk_budget"}[6h]) > 0)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.dir }} on {{ $labels.instance }} may be full within 4 hours"
          description: "At the last hour's growth rate, the disk will fill within 4 hours."
          runbook: docs/how-to/alerts.md#optional-alerts
      - alert: OdradekEarlyDeletion
        # A topic's series appears with its first loss, which increase() misses.
        expr: |
          increase(odradek_log_early_deleted_bytes_total{job="odradek", topic!=""}[1h]) > 0
          or (odradek_log_early_deleted_bytes_total{job="odradek", topic!=""}
            unless last_over_time(odradek_log_early_deleted_bytes_total{job="odradek"}[1h] offset 1h))
        labels: {severity: warning}
        annotations:
          summary: "The disk budget on {{ $labels.instance }} deleted {{ $value | humanize1024 }}B of {{ $labels.topic }} early"
          description: "The console and the broker log show the effective retention, and the groups that missed records."
          runbook: docs/how-to/alerts.md#optional-alerts
      - alert: OdradekSlowSync
        expr: |
          histogram_quantile(0.99, sum by (instance, dir, le) (
            rate(odradek_log_dir_sync_seconds_bucket{job="odradek"}[5m]))) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "p99 sync latency of {{ $labels.dir }} on {{ $labels.instance }} is {{ $value | humanizeDuration }}"
          description: "The disk is slow or overloaded."
          runbook: docs/how-to/alerts.md#optional-alerts
      - alert: OdradekProducersWaitForDisk
        expr: rate(odradek_log_writeback_wait_seconds_total{job="odradek"}[5m]) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Appends on {{ $labels.instance }} are waiting for the disk"
          description: "Appends wait {{ $value | humanizeDuration }} per second for writeback, summed over all partitions."
          runbook: docs/how-to/alerts.md#optional-alerts
      - alert: OdradekMoveFails
        expr: kafka_server_replicaalterlogdirsmanager_failedpartitionscount{job="odradek"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} log directory moves on {{ $labels.instance }} are failing"
          description: "The broker keeps retrying a failed partition move."
          runbook: docs/how-to/alerts.md#optional-alerts

  - name: odradek-optional-compaction
    rules:
      - alert: OdradekUncleanablePartitions
        expr: kafka_log_logcleanermanager_uncleanable_partitions_count{job="odradek"} > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} partitions in {{ $labels.logDirectory }} on {{ $labels.instance }} cannot be compacted"
          description: "The log cleaner skips partitions that it cannot read, so they keep growing."
          runbook: docs/how-to/alerts.md#optional-alerts
      - alert: OdradekCleanerBehind
        expr: |
          odradek_log_cleaner_oldest_waiting_seconds{job="odradek"} > 3600
          or kafka_log_logcleaner_max_compaction_delay_secs{job="odradek"} > 600
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Compaction on {{ $labels.instance }} is falling behind"
          description: "A log has waited over an hour for compaction, or 10 minutes beyond max.compaction.lag.ms."
          runbook: docs/how-to/alerts.md#optional-alerts
      - alert: OdradekCleanerStopped
        expr: kafka_log_logcleaner_deadthreadcount{job="odradek"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The log cleaner on {{ $labels.instance }} has stopped"
          description: "The scan for logs to compact is failing."
          runbook: docs/how-to/alerts.md#optional-alerts

  - name: odradek-optional-coordinators
    rules:
      - alert: OdradekGroupLags
        expr: |
          odradek_consumer_group_max_lag_seconds{job="odradek"} > 300
          and on (instance, consumergroup) kafka_consumergroup_members{job="odradek"} > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Group {{ $labels.consumergroup }} is {{ $value | humanizeDuration }} behind"
          description: "The group's lag exceeds 5 minutes."
          runbook: docs/how-to/alerts.md#optional-alerts
      - alert: OdradekGroupStuck
        expr: |
          kafka_consumergroup_lag_sum{job="odradek"} > 0
          and changes(kafka_consumergroup_current_offset_sum{job="odradek"}[15m]) == 0
          and on (instance, consumergroup) kafka_consumergroup_members{job="odradek"} > 0
          unless on (instance, consumergroup) odradek_consumer_group_max_lag_seconds{job="odradek"} == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Group {{ $labels.consumergroup }} is making no progress on {{ $labels.topic }}"
          description: "The group has members and a lag of {{ $value }}, but its offsets have not changed for 15 minutes."
          runbook: docs/how-to/alerts.md#optional-alerts
      - alert: OdradekShareGroupStuck
        expr: |
          odradek_share_group_lag{job="odradek"} > 0
          and changes(odradek_share_group_start_offset{job="odradek"}[15m]) == 0
          and on (instance, consumergroup) kafka_consumergroup_members{job="odradek"} > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Share group {{ $labels.consumergroup }} is making no progress on {{ $labels.topic }}"
          description: "The group has members and a lag of {{ $value }}, but its start offset is unchanged for 15 minutes."
          runbook: docs/how-to/alerts.md#optional-alerts
      - alert: OdradekDeadLettersBlocked
        expr: odradek_share_dead_letter_blocked_partitions{job="odradek"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot write dead letters"
          description: "{{ $value }} share-partitions keep retrying. They stop delivering records at their lock limit."
          runbook: docs/how-to/alerts.md#optional-alerts
      - alert: OdradekGroupLost
        expr: |
          kafka_consumergroup_members{job="odradek"} == 0
          and on (instance, consumergroup) odradek_consumer_group_max_lag_seconds{job="odradek"} > 300
          and on (instance, consumergroup)
            time() - odradek_consumer_group_last_commit_timestamp_seconds{job="odradek"} < 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Group {{ $labels.consumergroup }} has no members"
          description: "The group committed within the last day and has unread records, but no members."
          runbook: docs/how-to/alerts.md#optional-alerts
      - alert: OdradekGroupRebalances
        expr: changes(odradek_consumer_group_epoch{job="odradek"}[10m]) >= 10
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Group {{ $labels.consumergroup }} is rebalancing frequently"
          description: "The group rebalanced {{ $value }} times in 10 minutes."
          runbook: docs/how-to/alerts.md#optional-alerts
      - alert: OdradekStreamsGroupNotReady
        expr: odradek_consumer_group_state{job="odradek", state="NotReady"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Streams group {{ $labels.consumergroup }} is not ready"
          description: "Its members get no tasks, because topics are missing or have the wrong partition count."
          runbook: docs/how-to/alerts.md#optional-alerts
      - alert: OdradekMarkersWait
        expr: odradek_transaction_markers_waiting{job="odradek"} > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} transaction markers on {{ $labels.instance }} cannot be written"
          description: "Incomplete transactions are blocking read_committed consumers."
          runbook: docs/how-to/alerts.md#optional-alerts

  - name: odradek-optional-delivery
    rules:
      - alert: OdradekDeliveryLate
        expr: |
          histogram_quantile(0.99, sum by (instance, le) (
            rate(odradek_delivery_activation_lateness_seconds_bucket{job="odradek"}[5m]))) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "p99 lateness of scheduled records on {{ $labels.instance }} is {{ $value | humanizeDuration }}"
          description: "The broker is overloaded, or records are blocked by preceding records that are due later."
          runbook: docs/how-to/alerts.md#optional-alerts
      - alert: OdradekDeliveryStuck
        expr: |
          (odradek_delivery_pending_records{job="odradek"} > 0
            unless odradek_delivery_next_timestamp_seconds{job="odradek"})
          or time() - odradek_delivery_next_timestamp_seconds{job="odradek"} > 60
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Scheduled delivery is stuck for {{ $labels.topic }}-{{ $labels.partition }} on {{ $labels.instance }}"
          description: "The next batch is overdue, or the broker cannot read its delivery time."
          runbook: docs/how-to/alerts.md#optional-alerts
      - alert: OdradekDeliveryBlocked
        expr: |
          odradek_delivery_next_timestamp_seconds{job="odradek"} - time() > 30 * 86400
          and odradek_delivery_pending_records{job="odradek"} > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.topic }}-{{ $labels.partition }} on {{ $labels.instance }} is blocked for the next {{ $value | humanizeDuration }}"
          description: "A record that is due in over 30 days is holding back later records."
          runbook: docs/how-to/alerts.md#optional-alerts

  - name: odradek-optional-requests
    rules:
      - alert: OdradekRequestsFail
        expr: |
          sum by (instance, request) (rate(odradek_network_failed_requests_total{job="odradek"}[5m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.request }} requests to {{ $labels.instance }} are failing"
          description: "An internal error is causing the broker to close connections."
          runbook: docs/how-to/alerts.md#optional-alerts
      - alert: OdradekSchemaRegistryFails
        expr: rate(odradek_schema_registry_responses_total{job="odradek", status="500"}[2m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Schema registry requests to {{ $labels.instance }} are failing"
          description: "Clients may be unable to register schemas, or to read those that they have not cached."
          runbook: docs/how-to/alerts.md#optional-alerts
      - alert: OdradekServerErrors
        expr: |
          sum by (instance, request, error) (rate(odradek_network_errors_total{
            job="odradek", error=~"UNKNOWN_SERVER_ERROR|KAFKA_STORAGE_ERROR|CORRUPT_MESSAGE"}[5m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is returning {{ $labels.error }} for {{ $labels.request }} requests"
          description: "Responses report storage errors, internal errors or corrupt batches."
          runbook: docs/how-to/alerts.md#optional-alerts
      - alert: OdradekProduceTimeouts
        expr: |
          rate(odradek_network_errors_total{job="odradek", request="produce", error="REQUEST_TIMED_OUT"}[5m]) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Produce requests are timing out on {{ $labels.instance }}"
          description: "Batches were appended but did not become durable within the request timeout."
          runbook: docs/how-to/alerts.md#optional-alerts
      - alert: OdradekManyErrors
        expr: |
          sum by (instance, request) (rate(odradek_network_errors_total{job="odradek", request=~"produce|fetch"}[5m]))
          / sum by (instance, request) (rate(odradek_network_request_seconds_count{job="odradek"}[5m])) > 0.2
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is returning {{ $value | humanize }} errors per {{ $labels.request }} request"
          description: "The produce or fetch error rate is high."
          runbook: docs/how-to/alerts.md#optional-alerts
      - alert: OdradekSlowProduce
        expr: |
          histogram_quantile(0.99, sum by (instance, le) (
            rate(odradek_network_request_seconds_bucket{job="odradek", request="produce"}[5m]))) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "p99 produce latency on {{ $labels.instance }} is {{ $value | humanizeDuration }}"
          description: "Produce requests are delayed by the disk, quotas or a busy event loop."
          runbook: docs/how-to/alerts.md#optional-alerts
      - alert: OdradekThrottling
        expr: sum by (instance, kind) (rate(odradek_quota_throttle_seconds_total{job="odradek"}[5m])) > 0.5
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.kind }} quotas on {{ $labels.instance }} are throttling clients"
          description: "Clients are throttled for a total of {{ $value | humanizeDuration }} per second."
          runbook: docs/how-to/alerts.md#optional-alerts

  - name: odradek-optional-process
    rules:
      - alert: OdradekEventLoopLags
        expr: |
          histogram_quantile(0.99, sum by (instance, le) (
            rate(odradek_event_loop_lag_seconds_bucket{job="odradek"}[5m]))) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "p99 event loop lag on {{ $labels.instance }} is {{ $value | humanizeDuration }}"
          description: "The event loop is overloaded, which delays every request."
          runbook: docs/how-to/alerts.md#optional-alerts
      - alert: OdradekMemoryNearLimit
        expr: process_resident_memory_bytes{job="odradek"} / odradek_memory_limit_bytes{job="odradek"} > 0.9
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is using {{ $value | humanizePercentage }} of its memory limit"
          description: "The kernel will kill the broker if it reaches its memory limit."
          runbook: docs/how-to/alerts.md#optional-alerts
      - alert: OdradekFileDescriptors
        expr: process_open_fds{job="odradek"} / process_max_fds{job="odradek"} > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is using {{ $value | humanizePercentage }} of its file descriptors"
          description: "At the file descriptor limit, the broker cannot accept connections or open segments."
          runbook: docs/how-to/alerts.md#optional-alerts
      # Idle transactional ids and producer ids expire early, so they may keep the budget nearly full.
      - alert: OdradekStateNearBudget
        expr: |
          sum without (kind) (odradek_state_bytes{job="odradek", kind!~"transactional ids|producer ids"})
            / ignoring (limit) odradek_limit_max{job="odradek", limit="odradek.state.memory.bytes"} > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "State that cannot expire early uses {{ $value | humanizePercentage }} of its budget on {{ $labels.instance }}"
          description: "At odradek.state.memory.bytes, the broker will reject new topics, groups and offsets."
          runbook: docs/how-to/alerts.md#optional-alerts
      - alert: OdradekLimitNear
        expr: |
          odradek_limit_used{job="odradek", limit!~"odradek.state.memory.bytes|max.incremental.fetch.session.cache.slots"}
            / odradek_limit_max{job="odradek"} > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is using {{ $value | humanizePercentage }} of {{ $labels.limit }}"
          description: "At this limit, the broker will delay or reject clients."
          runbook: docs/how-to/alerts.md#optional-alerts
      - alert: OdradekLimitReached
        expr: rate(odradek_limit_hits_total{job="odradek"}[2m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has reached the limit {{ $labels.limit }}"
          description: "The broker is delaying or rejecting clients."
          runbook: docs/how-to/alerts.md#optional-alerts

  - name: odradek-optional-security
    rules:
      - alert: OdradekLoginsFailing
        expr: sum by (job, instance, listener) (rate(odradek_security_logins_total{job="odradek", result="failure"}[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanize }} logins per second fail on {{ $labels.listener }} of {{ $labels.instance }}"
          description: "A client has outdated credentials, or an attacker is guessing passwords."
          runbook: docs/how-to/alerts.md#optional-alerts
      - alert: OdradekOperationsDenied
        expr: sum by (job, instance) (rate(odradek_security_denials_total{job="odradek"}[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} denies {{ $value | humanize }} operations per second"
          description: "A client lacks an ACL, or is probing resources that it may not access."
          runbook: docs/how-to/alerts.md#optional-alerts
      - alert: OdradekJwksRefreshFailing
        expr: rate(odradek_security_jwks_refresh_failures_total{job="odradek"}[2m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot refresh the token signing keys of {{ $labels.listener }}"
          description: "The broker still uses its previous keys, so it rejects tokens signed with newer ones."
          runbook: docs/how-to/alerts.md#optional-alerts

  - name: odradek-optional-mirrors
    rules:
      - alert: OdradekMirrorLags
        expr: odradek_mirror_max_lag_seconds{job="odradek"} > 60
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Mirror {{ $labels.mirror }} on {{ $labels.instance }} is {{ $value | humanizeDuration }} behind"
          description: "A forced promotion would lose the records of that period."
          runbook: docs/how-to/alerts.md#optional-alerts
      - alert: OdradekMirrorPromotionStuck
        expr: sum without (state) (odradek_mirror_partitions{job="odradek", state=~"DRAINING|STOPPING"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A promotion in mirror {{ $labels.mirror }} on {{ $labels.instance }} is not finishing"
          description: "{{ $value }} partitions are still read-only."
          runbook: docs/how-to/alerts.md#optional-alerts

  - name: odradek-optional-tiered-storage
    rules:
      - alert: OdradekRemoteCopyFailing
        expr: odradek_remote_copy_failing_partitions{job="odradek"} > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot copy the segments of {{ $value }} partitions"
          description: "Local retention cannot delete segments that are not copied."
          runbook: docs/how-to/alerts.md#optional-alerts
      - alert: OdradekRemoteCopyLagging
        expr: odradek_remote_copy_lag_seconds{job="odradek"} > 1800
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A segment on {{ $labels.instance }} has waited {{ $value | humanizeDuration }} to be copied"
          description: "Copies are falling behind, so local disk usage grows."
          runbook: docs/how-to/alerts.md#optional-alerts

  - name: odradek-optional-cluster
    rules:
      - alert: OdradekPostgresUnavailable
        expr: odradek_cluster_postgres_available{job="odradek"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot reach PostgreSQL"
          description: "The broker accepts no records and coordinates no groups."
          runbook: docs/how-to/alerts.md#optional-alerts
      - alert: OdradekClockSkew
        expr: odradek_cluster_clock_skewed{job="odradek"} == 1
        labels: {severity: critical}
        annotations:
          summary: "The clocks of {{ $labels.instance }} and PostgreSQL disagree"
          description: "The broker applies no retention, and cannot join the cluster."
          runbook: docs/how-to/alerts.md#optional-alerts
      - alert: OdradekClusterShrank
        expr: odradek_cluster_live_brokers{job="odradek"} < max_over_time(odradek_cluster_live_brokers{job="odradek"}[1h])
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} sees only {{ $value }} live brokers"
          description: "A broker has left within the last hour and has not returned."
          runbook: docs/how-to/alerts.md#optional-alerts
      - alert: OdradekBrokerFenced
        expr: increase(odradek_cluster_restarts_total{job="odradek"}[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} was fenced and has restarted"
          description: "The broker was running, but did not reach PostgreSQL or the object store in time."
          runbook: docs/how-to/alerts.md#optional-alerts
      - alert: OdradekSlowCommits
        expr: |
          histogram_quantile(0.99, sum by (instance, le) (
            rate(odradek_cluster_wal_commit_seconds_bucket{job="odradek"}[5m]))) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "p99 commit latency on {{ $labels.instance }} is {{ $value | humanizeDuration }}"
          description: "PostgreSQL is slow, which delays every produce request."
          runbook: docs/how-to/alerts.md#optional-alerts
      - alert: OdradekWalFull
        expr: odradek_cluster_wal_full{job="odradek"} == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The write-ahead log of {{ $labels.instance }} is full"
          description: "Produce requests are delayed, and rejected after 10 seconds."
          runbook: docs/how-to/alerts.md#optional-alerts
      - alert: OdradekOffloadsStalled
        expr: odradek_cluster_offload_age_seconds{job="odradek"} > 300
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has completed no offload for {{ $value | humanizeDuration }}"
          description: "The write-ahead log grows until producers are rejected."
          runbook: docs/how-to/alerts.md#optional-alerts
      - alert: OdradekPartitionsNotOpening
        expr: odradek_cluster_partitions{job="odradek", state="opening"} > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} partitions on {{ $labels.instance }} are not served yet"
          description: "The broker leads partitions that it cannot acquire or open."
          runbook: docs/how-to/alerts.md#optional-alerts
      - alert: OdradekPeerRequestsFailing
        expr: rate(odradek_cluster_peer_failures_total{job="odradek"}[2m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot reach other brokers"
          description: "Transactions cannot complete, and consumer lag is incomplete."
          runbook: docs/how-to/alerts.md#optional-alerts
      - alert: OdradekStoreMaintenanceFailing
        expr: rate(odradek_cluster_store_failures_total{job="odradek", operation!="offload"}[5m]) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.operation }} requests of {{ $labels.instance }} to the object store are failing"
          description: "The database or the object store grows, or partitions are not compacted."
          runbook: docs/how-to/alerts.md#optional-alerts
      - alert: OdradekUnknownObjects
        expr: odradek_cluster_unknown_objects{job="odradek"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has found {{ $value }} objects of unknown writers"
          description: "The database may be older than the object store."
          runbook: docs/how-to/alerts.md#optional-alerts
