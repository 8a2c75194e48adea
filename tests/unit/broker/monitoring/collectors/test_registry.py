"""Every declared metric is exported exactly once, with a valid name and the expected value."""

from __future__ import annotations

import re

import pytest
from prometheus_client.exposition import generate_latest
from prometheus_client.parser import text_string_to_metric_families

from odradek.broker.api.telemetry.otlp import DataPoint
from odradek.broker.background.cleaner.state import CleaningPassSummary
from odradek.broker.monitoring.collectors.process import broker_state
from odradek.broker.monitoring.collectors.registry import list_metrics
from odradek.broker.monitoring.metrics.exposition import LINES_PER_CHUNK, render_exposition
from odradek.broker.monitoring.metrics.table import MetricFamily, MetricType
from odradek.broker.runtime.instruments import LATENCY_BOUNDS_SECONDS, Histogram
from odradek.config.keys.extensions import METRIC_FAMILIES
from odradek.config.views import MetricsConfig
from odradek.storage.errors import StorageFailure
from odradek.storage.remote.metadata import RemoteLog
from tests.support.harnesses.metrics import MetricsHarness


@pytest.mark.linux
def test_every_metric_exported_once_with_type_labels_and_help(exported: MetricsHarness) -> None:
    exported.create_scheduled_topic(5_000).log.attach_remote_log(RemoteLog())
    families = {family.name: family for family in exported.registry.collect()}
    assert len(families) == len(list_metrics())
    for metric in list_metrics():
        family = families[metric.name]
        assert (family.type, family.documentation) == (metric.kind.value, metric.help)
        assert family.samples, metric.name
        assert set(family.samples[-1].labels) - {"le"} == set(metric.labels)


@pytest.mark.linux
def test_names_are_legal_and_counters_end_in_total(exported: MetricsHarness) -> None:
    exported.create_scheduled_topic(5_000).log.attach_remote_log(RemoteLog())
    names = {
        sample.name
        for family in text_string_to_metric_families(generate_latest(exported.registry).decode())
        for sample in family.samples
    }
    for metric in list_metrics():
        assert re.fullmatch(r"(kafka|odradek)_[a-z0-9_]+", metric.name)
        assert not metric.name.endswith("_total"), "the _total suffix is added during rendering"
        expected = f"{metric.name}_bucket" if metric.kind is MetricType.HISTOGRAM else metric.exported_name
        assert expected in names


def test_uncleanable_logs_are_counted_by_directory(exported: MetricsHarness) -> None:
    directory = exported.host.logs.dirs[0].path
    name = "kafka_log_logcleanermanager_uncleanable"
    assert exported.value(f"{name}_partitions_count", logDirectory=directory) == 0
    log = exported.host.manager.get("t", 1).log
    exported.cleaner.failure_tracker.mark_uncleanable(log, "bad batch")
    assert exported.value(f"{name}_partitions_count", logDirectory=directory) == 1
    assert exported.value(f"{name}_bytes", logDirectory=directory) == log.size_bytes


def test_cleaner_pass_progress(exported: MetricsHarness) -> None:
    labels = {"topic": "t", "partition": "1"}
    assert exported.value("odradek_log_cleaning_read_bytes", **labels) == 70
    assert exported.value("odradek_log_cleaning_left_bytes", **labels) == 30
    assert exported.value("odradek_log_cleaner_running") == 1


def test_fsync_latency_is_exported_per_log_dir(exported: MetricsHarness) -> None:
    directory = exported.host.logs.dirs[0].path
    assert exported.value("odradek_log_dir_sync_seconds_count", dir=directory) == 0


def test_recopy_percent_uses_bytes_read_for_copying(exported: MetricsHarness) -> None:
    exported.cleaner.stats.record_pass(CleaningPassSummary(read_bytes=300, copy_read_bytes=200, written_bytes=150), 0)
    assert exported.value("kafka_log_logcleaner_cleaner_recopy_percent") == 75


def test_buffer_utilization_rounds_to_load_factor(exported: MetricsHarness) -> None:
    slots = 5_592_405
    exported.cleaner.stats.record_pass(CleaningPassSummary(offset_map_utilization=int(slots * 0.9) / slots), 0)
    assert exported.value("kafka_log_logcleaner_max_buffer_utilization_percent") == 90


def test_topic_and_log_metrics(exported: MetricsHarness) -> None:
    assert exported.value("kafka_server_brokertopicmetrics_messagesin_total", topic="t") == 3
    sizes = [entry.log.size_bytes for entry in exported.host.manager]
    assert exported.value("kafka_server_brokertopicmetrics_bytesin_total", topic="t") == sum(sizes)
    for index, size in enumerate(sizes):
        assert exported.value("kafka_log_log_size", topic="t", partition=str(index)) == size
    assert exported.value("kafka_log_log_logstartoffset", topic="t", partition="0") == 1
    assert exported.value("kafka_log_log_logendoffset", topic="t", partition="0") == 2
    assert exported.value("kafka_log_log_numlogsegments", topic="t", partition="0") == 1


def test_log_dir_usage_and_offline_state(exported: MetricsHarness) -> None:
    logs, path = exported.host.logs, exported.host.logs.dirs[0].path
    assert exported.value("odradek_log_dir_logs", dir=path) == 2
    assert exported.value("odradek_log_dir_size_bytes", dir=path) == sum(log.size_bytes for log in logs.logs.values())
    assert exported.value("odradek_log_dir_total_bytes", dir=path) == 900
    assert exported.value("odradek_log_dir_usable_bytes", dir=path) == 400
    assert exported.value("odradek_log_dir_cordoned", dir=path) == 0
    logs.cordoned_paths = frozenset({path})
    assert exported.value("odradek_log_dir_cordoned", dir=path) == 1
    assert exported.value("kafka_log_logmanager_offlinelogdirectorycount") == 0
    assert exported.value("kafka_log_logmanager_logdirectoryoffline", logDirectory=path) == 0
    exported.host.manager.handle_storage_failure(StorageFailure("I/O error", path))
    assert exported.value("kafka_log_logmanager_offlinelogdirectorycount") == 1
    assert exported.value("kafka_log_logmanager_logdirectoryoffline", logDirectory=path) == 1
    assert exported.value("kafka_server_replicamanager_offlinereplicacount") == 2
    assert exported.value("odradek_log_dir_size_bytes", dir=path) is None, "an offline log directory has no size"


def test_scalar_metrics_are_read_from_components(exported: MetricsHarness) -> None:
    assert exported.value("kafka_server_kafkaserver_brokerstate") == 3
    assert exported.value("kafka_server_socketservermetrics_connection_count", listener="PLAINTEXT") == 2
    assert exported.value("kafka_server_socketservermetrics_connection_creation_total") == 9
    assert exported.value("kafka_server_replicamanager_partitioncount") == 2
    assert exported.value("kafka_server_replicamanager_leadercount") == 2
    assert exported.value("kafka_server_replicamanager_offlinereplicacount") == 0
    assert exported.value("kafka_server_fetchsessioncache_numincrementalfetchsessions") == 3
    assert exported.value("kafka_server_fetchsessioncache_numincrementalfetchpartitionscached") == 30
    assert exported.value("kafka_server_fetchsessioncache_incrementalfetchsessionevictions_total") == 1
    assert exported.value("kafka_coordinator_group_groupmetadatamanager_numgroups", state="Stable") == 2
    assert exported.value("odradek_transaction_transactional_ids", state="Ongoing") == 3
    assert exported.value("odradek_transaction_completing") == 5
    assert exported.value("odradek_transaction_markers_waiting") == 2
    assert exported.value("odradek_transaction_timed_out_total") == 7
    assert exported.value("odradek_log_recovery_seconds") == 0
    assert exported.value("odradek_log_retention_run_seconds") == 0.25
    assert exported.value("kafka_log_logmanager_remaininglogstorecover", dir=exported.host.logs.dirs[0].path) == 0
    assert exported.value("odradek_network_refused_frames_total") == 2


def test_coordinator_metrics(exported: MetricsHarness) -> None:
    exported.group_stats.rebalances["consumer"] += 2
    exported.group_stats.offset_commits = 11
    exported.runtime_stats.load_seconds.observe(0.003)
    assert exported.value("kafka_server_groupcoordinatormetrics_group_count", protocol="consumer", state="Stable") == 1
    assert exported.value("kafka_server_groupcoordinatormetrics_rebalance_count_total", protocol="consumer") == 2
    assert exported.value("kafka_server_groupcoordinatormetrics_rebalance_count_total", protocol="classic") == 0
    assert exported.value("kafka_server_groupcoordinatormetrics_offset_commit_count_total") == 11
    assert exported.value("odradek_coordinator_partitions", coordinator="transaction", state="loading") == 1
    assert exported.value("odradek_coordinator_partitions", coordinator="transaction", state="failed") == 0
    assert exported.value("odradek_coordinator_load_seconds_count", coordinator="group") == 1
    assert exported.value("odradek_coordinator_load_seconds_count", coordinator="transaction") == 0
    assert exported.value("odradek_transaction_verification_failures_total") == 4


def test_schema_registry_metrics(exported: MetricsHarness) -> None:
    assert exported.value("odradek_schema_registry_responses_total", status="500") == 4
    for name, expected in {"subjects": 2, "schemas": 1, "skipped_records": 3}.items():
        assert exported.value(f"odradek_schema_registry_{name}") == expected


def test_log_dir_move_progress(exported: MetricsHarness) -> None:
    labels = {"topic": "t", "partition": "0", "from": "/a", "to": "/b"}
    values = {"done_bytes": 300, "left_bytes": 100, "lag": 7, "bytes_per_second": 50, "left_seconds": 2}
    for name, expected in values.items():
        assert exported.value(f"odradek_log_dir_move_{name}", **labels) == expected
    assert exported.value("kafka_server_replicaalterlogdirsmanager_maxlag") == 7
    assert exported.value("kafka_server_replicaalterlogdirsmanager_failedpartitionscount") == 1
    assert exported.value("odradek_log_dir_moves_running") == 1
    assert exported.value("odradek_log_dir_moves_completed_total") == 5
    assert exported.value("odradek_log_dir_moves_copied_bytes_total") == 900
    assert exported.value("odradek_log_dir_moves_limit_bytes_per_second") == 1000


def test_retention_deletions_are_counted_by_reason(exported: MetricsHarness) -> None:
    exported.host.logs.stats.record_segment_deletion("time", 70)
    exported.host.logs.stats.record_segment_deletion("time", 30)
    for reason, segments, size_bytes in (("time", 2, 100), ("size", 0, 0), ("log_start", 0, 0)):
        assert exported.value("odradek_log_retention_deleted_segments_total", reason=reason) == segments
        assert exported.value("odradek_log_retention_deleted_bytes_total", reason=reason) == size_bytes


def test_latency_buckets_are_cumulative(exported: MetricsHarness) -> None:
    name = "odradek_network_request_seconds"
    assert exported.value(f"{name}_bucket", request="produce", le="0.0005") == 1
    assert exported.value(f"{name}_bucket", request="produce", le="0.005") == 2
    assert exported.value(f"{name}_bucket", request="produce", le="30.0") == 3
    assert exported.value(f"{name}_bucket", request="produce", le="+Inf") == 4
    assert exported.value(f"{name}_count", request="produce") == 4
    assert exported.value(f"{name}_sum", request="produce") == pytest.approx(99.2035)


def test_first_scrape_reports_same_quantiles_for_fetch_and_fetch_consumer(exported: MetricsHarness) -> None:
    stats = exported.stats.for_api("fetch")
    stats.received_bytes += 1
    stats.latency.observe(0.01)
    [family] = [family for family in exported.registry.collect() if family.name.endswith("_totaltimems")]
    fetch, fetch_consumer = (
        [sample.value for sample in family.samples if sample.labels["request"] == name]
        for name in ("Fetch", "FetchConsumer")
    )
    assert fetch and fetch == fetch_consumer


def test_bucket_upper_bound_is_inclusive() -> None:
    histogram = Histogram()
    histogram.observe(LATENCY_BOUNDS_SECONDS[2])
    assert histogram.counts.index(1) == 2


@pytest.mark.parametrize(
    ("phase", "state"),
    [("not started", 1), ("http", 1), ("log recovery", 2), ("running", 3), ("stopping listeners", 6), ("stopped", 6)],
)
def test_broker_state_matches_kafka_values(phase: str, state: int) -> None:
    assert broker_state(phase) == state


def test_client_telemetry_is_exported(exported: MetricsHarness) -> None:
    labels = {"client_instance_id": "i", "client_id": "app", "metric": "m.x", "attributes": "node=1"}
    assert exported.value("odradek_client_metric", **labels) == 2.5
    assert exported.value("odradek_client_metrics_clients") == 1
    assert exported.value("odradek_client_metrics_pushes_total") == 1
    assert exported.value("odradek_client_metrics_dropped_total") == 0


def test_clients_may_push_telemetry_while_a_scrape_pauses(exported: MetricsHarness) -> None:
    points = [DataPoint(f"m.{number}", (), 1.0, False) for number in range(2 * LINES_PER_CHUNK)]
    exported.client_metrics.put("large", "app", points)
    text = ""
    for number, chunk in enumerate(render_exposition(exported.sources, exported.config, is_openmetrics=False)):
        text += chunk
        exported.client_metrics.remove("other")
        if number % 2:
            exported.client_metrics.put("other", "app", points[:1])
    assert text.count('client_instance_id="large"') == len(points)


def test_quota_usage_and_throttle_time(exported: MetricsHarness) -> None:
    labels = {"kind": "produce", "user": "", "client_id": "a"}
    assert exported.value("odradek_quota_level", **labels) == 200
    assert exported.value("odradek_quota_limit", **labels) == 100
    assert exported.value("odradek_quota_throttled_total", **labels) == 2
    assert exported.value("odradek_quota_throttle_seconds_total", **labels) == 20
    assert exported.value("odradek_quota_level", kind="controller_mutation", user="", client_id="a") == 17
    assert exported.value("odradek_quota_uses", kind="produce") == 2
    assert exported.value("odradek_quota_uses", kind="fetch") == 0
    assert exported.value("odradek_connection_throttle_seconds_total", listener="PLAINTEXT", cause="listener") == 1


def test_quota_series_follow_quota_changes_while_clients_are_idle(exported: MetricsHarness) -> None:
    exported.quotas.clients.update_quotas({(("client-id", "a"),): {"producer_byte_rate": 500}})
    (limits,) = (family for family in exported.registry.collect() if family.name == "odradek_quota_limit")
    assert [(sample.labels["client_id"], sample.value) for sample in limits.samples] == [("a", 500)]


def test_quota_series_limited_to_most_throttled(exported: MetricsHarness) -> None:
    for number in range(300):
        request_quotas = exported.quotas.clients.create_request_quotas("User:ann", f"c{number}", 1_000 + number, 0)
        request_quotas.record_produce(expects_response=True)
        request_quotas.record_and_get_throttle_ms()
    names = [
        sample.labels["client_id"]
        for family in exported.registry.collect()
        for sample in family.samples
        if sample.name == "odradek_quota_limit" and sample.labels["kind"] == "produce"
    ]
    assert len(names) == 200
    assert {"a", "b", "c299", "c150"} <= set(names) and "c5" not in names


def test_families_match_config_values() -> None:
    assert tuple(family.value for family in MetricFamily) == METRIC_FAMILIES


@pytest.mark.parametrize("family", MetricFamily)
def test_disabled_family_is_omitted(exported: MetricsHarness, family: MetricFamily) -> None:
    exported.config = MetricsConfig(families=tuple(entry.value for entry in MetricFamily if entry is not family))
    names = {entry.name for entry in exported.registry.collect()}
    assert names == {metric.name for metric in list_metrics() if metric.family is not family}


def test_per_partition_series_can_be_disabled(exported: MetricsHarness) -> None:
    exported.config = MetricsConfig(per_partition=False)
    labels = {name for entry in exported.registry.collect() for sample in entry.samples for name in sample.labels}
    assert "partition" not in labels and "topic" in labels
    assert exported.value("kafka_server_brokertopicmetrics_messagesin_total", topic="t") == 3
