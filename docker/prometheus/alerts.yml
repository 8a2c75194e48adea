# Alerts for outages and threats to data, for the Prometheus job "odradek". optional-alerts.yml has more.
# critical: page an operator. warning: investigate within a day. Runbook: docs/how-to/alerts.md.
groups:
  - name: odradek-availability
    rules:
      - alert: OdradekDown
        expr: up{job="odradek"} == 0 or absent(up{job="odradek"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: '{{ or $labels.instance "Odradek" }} is not responding to scrapes'
          description: "The broker is down or unreachable, or Prometheus has no target in the odradek job."
          runbook: docs/how-to/alerts.md#odradekdown
      - alert: OdradekNotServing
        expr: kafka_server_kafkaserver_brokerstate{job="odradek"} != 3
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has been starting or stopping for over 5 minutes"
          description: "The broker is not serving clients. Its state is {{ $value }} (1 starting, 2 recovering, 6 shutting down)."
          runbook: docs/how-to/alerts.md#odradeknotserving

  - name: odradek-storage
    rules:
      - alert: OdradekPartitionsOffline
        expr: kafka_server_replicamanager_offlinereplicacount{job="odradek"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} partitions on {{ $labels.instance }} are offline"
          description: "Clients cannot produce to or consume from the offline partitions."
          runbook: docs/how-to/alerts.md#odradekpartitionsoffline
      - alert: OdradekLogDamaged
        expr: odradek_log_damaged{job="odradek"} > 0
        labels: {severity: critical}
        annotations:
          summary: "Partition {{ $labels.topic }}-{{ $labels.partition }} on {{ $labels.instance }} is damaged"
          description: "Consumers stop at the damage until the loss is accepted: {{ $labels.detail }}."
          runbook: docs/how-to/alerts.md#odradeklogdamaged
      - alert: OdradekDiskStalled
        expr: odradek_log_dir_stalled{job="odradek"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.dir }} on {{ $labels.instance }} is stalled"
          description: "The disk is very slow or not responding, so requests for its partitions fail or wait."
          runbook: docs/how-to/alerts.md#odradekdiskstalled
      - alert: OdradekDiskFull
        expr: odradek_log_dir_full{job="odradek"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.dir }} on {{ $labels.instance }} is full"
          description: "The log directory rejects produce requests until space is freed or its disk budget is raised."
          runbook: docs/how-to/alerts.md#odradekdiskfull
      - alert: OdradekDiskAlmostFull
        expr: odradek_log_dir_usable_bytes{job="odradek"} / odradek_log_dir_total_bytes{job="odradek"} < 0.05
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.dir }} on {{ $labels.instance }} has {{ $value | humanizePercentage }} free space"
          description: "Less than 5% of the disk is free. A full disk rejects produce requests."
          runbook: docs/how-to/alerts.md#odradekdiskalmostfull

  - name: odradek-coordinators
    rules:
      - alert: OdradekGroupLosesRecords
        # A group that has read everything can be one offset behind, because a transaction ends with a marker.
        expr: |
          count by (instance, consumergroup, topic) (
            (kafka_consumergroup_current_offset{job="odradek"} >= 0) + 1
            < on (instance, topic, partition) group_left ()
              (kafka_topic_partition_oldest_offset{job="odradek"} or odradek_cluster_peer_log_start_offset{job="odradek"}))
          and on (instance, consumergroup)
            time() - odradek_consumer_group_last_commit_timestamp_seconds{job="odradek"} < 86400
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Records in {{ $labels.topic }} were deleted before group {{ $labels.consumergroup }} read them"
          description: "The committed offset is below the log start offset in {{ $value }} partitions."
          runbook: docs/how-to/alerts.md#odradekgrouplosesrecords
      - alert: OdradekCoordinatorFailed
        expr: odradek_coordinator_partitions{job="odradek", state="failed"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The {{ $labels.coordinator }} coordinator on {{ $labels.instance }} failed to load {{ $value }} partitions"
          description: "Groups or transactional IDs in the failed partitions are unavailable."
          runbook: docs/how-to/alerts.md#odradekcoordinatorfailed

  - name: odradek-security
    rules:
      - alert: OdradekCertificateExpiring
        expr: (odradek_security_certificate_expiry_timestamp_seconds{job="odradek"} - time()) < 14 * 86400 >= 86400
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.listener }} on {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: "Clients will reject the certificate after it expires."
          runbook: docs/how-to/alerts.md#odradekcertificateexpiring
      - alert: OdradekCertificateExpiryImminent
        expr: odradek_security_certificate_expiry_timestamp_seconds{job="odradek"} - time() < 86400
        labels: {severity: critical}
        annotations:
          summary: "The certificate of {{ $labels.listener }} on {{ $labels.instance }} has expired or expires within a day"
          description: "Clients cannot open new connections with an expired certificate."
          runbook: docs/how-to/alerts.md#odradekcertificateexpiryimminent

  - name: odradek-mirrors
    rules:
      - alert: OdradekMirrorFailed
        expr: odradek_mirror_failed_partitions{job="odradek"} > 0
        for: 10s  # a topic without records is replaced sooner
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} partitions of mirror {{ $labels.mirror }} on {{ $labels.instance }} have failed ({{ $labels.reason }})"
          description: "They have diverged from the source, and are not copied until an operator chooses how to continue."
          runbook: docs/how-to/alerts.md#odradekmirrorfailed
      - alert: OdradekMirrorIncomplete
        expr: odradek_mirror_incomplete_topics{job="odradek"} > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} topics of mirror {{ $labels.mirror }} on {{ $labels.instance }} have missed records"
          description: "The source removed tombstones or unread records before they were copied. Copying continues."
          runbook: docs/how-to/alerts.md#odradekmirrorincomplete
      - alert: OdradekMirrorFetchFailing
        expr: odradek_mirror_retrying_partitions{job="odradek"} > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Mirror {{ $labels.mirror }} on {{ $labels.instance }} cannot copy {{ $value }} partitions"
          description: "The source is unreachable or rejects the mirror's requests, or the broker cannot write."
          runbook: docs/how-to/alerts.md#odradekmirrorfetchfailing
      - alert: OdradekMirrorSyncFailing
        expr: odradek_mirror_sync_errors{job="odradek"} > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Mirror {{ $labels.mirror }} on {{ $labels.instance }} keeps failing to synchronise"
          description: "New topics and partitions, topic configs, group offsets or ACLs are not being copied."
          runbook: docs/how-to/alerts.md#odradekmirrorsyncfailing

  - name: odradek-tiered-storage
    rules:
      - alert: OdradekObjectStoreUnavailable
        expr: |
          label_replace(odradek_remote_store_available{job="odradek"} == 0, "reason", "requests_failing", "", "")
          or label_replace(odradek_remote_store_fenced{job="odradek"} == 1, "reason", "fenced", "", "")
          or label_replace(odradek_remote_catalog_failed{job="odradek"} == 1, "reason", "catalog_failed", "", "")
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot use its object store ({{ $labels.reason }})"
          description: "Remote records may be unreadable, and the local disk or a cluster's write-ahead log fills."
          runbook: docs/how-to/alerts.md#odradekobjectstoreunavailable
      - alert: OdradekRemoteSegmentDamaged
        expr: odradek_remote_damaged_segments{job="odradek"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} remote segments of {{ $labels.instance }} are missing or corrupt"
          description: "Consumers get an error at these segments until the loss is accepted."
          runbook: docs/how-to/alerts.md#odradekremotesegmentdamaged

  # These fire within 30 s: a broker reports after at most 12 s, and is scraped every 15 s.
  - name: odradek-cluster-availability
    interval: 2s
    rules:
      - alert: OdradekWritesFailing
        expr: odradek_cluster_writes_failing{job="odradek"} == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot write ({{ $labels.reason }})"
          description: "Produce requests and offset commits wait or fail."
          runbook: docs/how-to/alerts.md#odradekwritesfailing
      - alert: OdradekPartitionsUnavailable
        expr: odradek_cluster_offline_partitions{job="odradek"} > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} sees {{ $value }} offline partitions ({{ $labels.reason }})"
          description: "Their leaders cannot open them, so clients can neither produce nor consume."
          runbook: docs/how-to/alerts.md#odradekpartitionsunavailable

  - name: odradek-cluster
    rules:
      - alert: OdradekSnapshotOverdue
        expr: odradek_cluster_snapshot_overdue_seconds{job="odradek"} > 60
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reports that the cluster snapshot is overdue"
          description: "A restore from the object store would lose all changes since the latest snapshot."
          runbook: docs/how-to/alerts.md#odradeksnapshotoverdue
