# Recording rules that alias the broker's metrics to the names used by Confluent's dashboards, Grafana's kafka-mixin
# and kafka_exporter forks. Labels are preserved.
groups:
  - name: odradek-kafka-names-topics
    rules:
      - {record: kafka_server_brokertopicmetrics_bytesinpersec, expr: 'kafka_server_brokertopicmetrics_bytesin_total{job="odradek"}'}
      - {record: kafka_server_brokertopicmetrics_bytesoutpersec, expr: 'kafka_server_brokertopicmetrics_bytesout_total{job="odradek"}'}
      - {record: kafka_server_brokertopicmetrics_messagesinpersec, expr: 'kafka_server_brokertopicmetrics_messagesin_total{job="odradek"}'}
      - {record: kafka_server_brokertopicmetrics_bytesrejectedpersec, expr: 'kafka_server_brokertopicmetrics_bytesrejected_total{job="odradek"}'}
      - {record: kafka_server_brokertopicmetrics_totalproducerequestspersec, expr: 'kafka_server_brokertopicmetrics_totalproducerequests_total{job="odradek"}'}
      - {record: kafka_server_brokertopicmetrics_totalfetchrequestspersec, expr: 'kafka_server_brokertopicmetrics_totalfetchrequests_total{job="odradek"}'}
      - {record: kafka_server_brokertopicmetrics_failedproducerequestspersec, expr: 'kafka_server_brokertopicmetrics_failedproducerequests_total{job="odradek"}'}
      - {record: kafka_server_brokertopicmetrics_failedfetchrequestspersec, expr: 'kafka_server_brokertopicmetrics_failedfetchrequests_total{job="odradek"}'}
      - {record: kafka_server_brokertopicmetrics_producemessageconversionspersec, expr: 'kafka_server_brokertopicmetrics_producemessageconversions_total{job="odradek"}'}
      - {record: kafka_server_brokertopicmetrics_fetchmessageconversionspersec, expr: 'kafka_server_brokertopicmetrics_fetchmessageconversions_total{job="odradek"}'}
      - {record: kafka_server_brokertopicmetrics_replicationbytesinpersec, expr: 'kafka_server_brokertopicmetrics_replicationbytesin_total{job="odradek"}'}
      - {record: kafka_server_brokertopicmetrics_replicationbytesoutpersec, expr: 'kafka_server_brokertopicmetrics_replicationbytesout_total{job="odradek"}'}

  - name: odradek-kafka-names-requests
    rules:
      - {record: kafka_network_requestmetrics_requestspersec, expr: 'kafka_network_requestmetrics_requests_total{job="odradek"}'}
      - {record: kafka_network_requestmetrics_errorspersec, expr: 'kafka_network_requestmetrics_errors_total{job="odradek"}'}
      - {record: kafka_network_socketserver_networkprocessoravgidlepercent, expr: 'kafka_network_socketserver_networkprocessoravgidle_percent{job="odradek"}'}
      - {record: kafka_server_kafkarequesthandlerpool_requesthandleravgidlepercent_oneminuterate, expr: 'kafka_server_kafkarequesthandlerpool_requesthandleravgidle_percent{job="odradek"}'}
      - {record: kafka_server_fetchsessioncache_incrementalfetchsessionevictionspersec, expr: 'kafka_server_fetchsessioncache_incrementalfetchsessionevictions_total{job="odradek"}'}
      - {record: kafka_server_socketservermetrics_connection_creation_rate, expr: 'rate(kafka_server_socketservermetrics_connection_creation_total{job="odradek"}[1m])'}
      - {record: kafka_server_produce_byte_rate, expr: 'sum without (kind) (odradek_quota_level{job="odradek", kind="produce"})'}
      - {record: kafka_server_fetch_byte_rate, expr: 'sum without (kind) (odradek_quota_level{job="odradek", kind="fetch"})'}
      - {record: kafka_server_request_request_time, expr: 'sum without (kind) (odradek_quota_level{job="odradek", kind="request"})'}

  - name: odradek-kafka-names-groups
    rules:
      - {record: kafka_consumer_lag_millis, expr: 'odradek_consumer_group_lag_seconds{job="odradek"} * 1000'}
      - {record: kafka_consumergroup_uncommitted_offsets, expr: 'kafka_consumergroup_lag{job="odradek"}'}
      - record: kafka_coordinator_group_groupmetadatamanager_numgroupsstable
        expr: |
          sum without (state) (kafka_coordinator_group_groupmetadatamanager_numgroups{job="odradek", state="Stable"})
          or 0 * sum without (state) (kafka_coordinator_group_groupmetadatamanager_numgroups{job="odradek"})
      - record: kafka_coordinator_group_groupmetadatamanager_numgroupsempty
        expr: |
          sum without (state) (kafka_coordinator_group_groupmetadatamanager_numgroups{job="odradek", state="Empty"})
          or 0 * sum without (state) (kafka_coordinator_group_groupmetadatamanager_numgroups{job="odradek"})
      - record: kafka_coordinator_group_groupmetadatamanager_numgroupsdead
        expr: |
          sum without (state) (kafka_coordinator_group_groupmetadatamanager_numgroups{job="odradek", state="Dead"})
          or 0 * sum without (state) (kafka_coordinator_group_groupmetadatamanager_numgroups{job="odradek"})
      - record: kafka_coordinator_group_groupmetadatamanager_numgroupspreparingrebalance
        expr: |
          sum without (state) (kafka_coordinator_group_groupmetadatamanager_numgroups{job="odradek", state="PreparingRebalance"})
          or 0 * sum without (state) (kafka_coordinator_group_groupmetadatamanager_numgroups{job="odradek"})
      - record: kafka_coordinator_group_groupmetadatamanager_numgroupscompletingrebalance
        expr: |
          sum without (state) (kafka_coordinator_group_groupmetadatamanager_numgroups{job="odradek", state="CompletingRebalance"})
          or 0 * sum without (state) (kafka_coordinator_group_groupmetadatamanager_numgroups{job="odradek"})

  - name: odradek-kafka-names-cluster
    rules:
      - {record: kafka_server_replicamanager_isrexpandspersec, expr: 'kafka_server_replicamanager_isrexpands_total{job="odradek"}'}
      - {record: kafka_server_replicamanager_isrshrinkspersec, expr: 'kafka_server_replicamanager_isrshrinks_total{job="odradek"}'}
      - {record: kafka_controller_controllerstats_uncleanleaderelectionspersec, expr: 'kafka_controller_controllerstats_uncleanleaderelections_total{job="odradek"}'}
