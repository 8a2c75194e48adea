"""kafka_exporter metrics for groups, brokers and partitions."""

from __future__ import annotations

import re

from prometheus_client.exposition import generate_latest

from tests.support.harnesses.clocks import NOW_MS
from tests.support.harnesses.metrics import MetricsHarness


def test_group_metrics_come_from_latest_snapshot(exported: MetricsHarness) -> None:
    group, topic = {"consumergroup": "g"}, {"consumergroup": "g", "topic": "t"}
    partition = {**topic, "partition": "0"}
    assert exported.value("kafka_consumergroup_current_offset", **partition) == 11
    assert exported.value("kafka_consumergroup_current_offset_sum", **topic) == 11
    assert exported.value("kafka_consumergroup_lag", **partition) == 5
    assert exported.value("kafka_consumergroup_lag_sum", **topic) == 5
    assert exported.value("kafka_consumergroup_members", **group) == 2
    assert exported.value("odradek_consumer_group_lag_seconds", **partition) == 0.5
    assert exported.value("odradek_consumer_group_max_lag_seconds", **group) == 0.5
    assert exported.value("odradek_consumer_group_max_lag", **group) == 5
    assert exported.value("odradek_consumer_group_state", **group, type="classic", state="Stable") == 1
    assert exported.value("odradek_consumer_group_epoch", **group) == 7
    assert exported.value("odradek_consumer_group_last_commit_timestamp_seconds", **group) == NOW_MS / 1000
    assert exported.value("odradek_consumer_group_series_left_out", of="partitions") == 3
    assert exported.value("odradek_log_oldest_timestamp_seconds", topic="t", partition="0") == NOW_MS / 1000


def test_broker_and_partition_metrics_match_metadata(exported: MetricsHarness) -> None:
    assert exported.value("kafka_brokers") == 2
    assert exported.value("kafka_broker_info", id="1", address="host1:9001") == 1
    assert exported.value("kafka_topic_partitions", topic="t") == 2
    labels = {"topic": "t", "partition": "0"}
    expected = {"current_offset": 2, "oldest_offset": 1, "leader": 1, "replicas": 1, "in_sync_replica": 1}
    expected |= {"leader_is_preferred": 1, "under_replicated_partition": 0}
    for name, value in expected.items():
        assert exported.value(f"kafka_topic_partition_{name}", **labels) == value, name


def test_leaderless_partition_omits_leader_and_offsets(exported: MetricsHarness) -> None:
    exported.host.set_leader("t", -1, 1, isr=())
    exported.coordinators.image = exported.host.current_image
    labels = {"topic": "t", "partition": "0"}
    for name in ("leader", "current_offset", "oldest_offset"):
        assert exported.value(f"kafka_topic_partition_{name}", **labels) is None, name
    expected = {"replicas": 1, "in_sync_replica": 0, "leader_is_preferred": 0, "under_replicated_partition": 1}
    for name, value in expected.items():
        assert exported.value(f"kafka_topic_partition_{name}", **labels) == value, name


def test_deleted_topic_has_no_series(exported: MetricsHarness) -> None:
    exported.host.delete("t")
    exported.coordinators.image = exported.host.current_image
    text = generate_latest(exported.registry).decode()
    assert 'kafka_topic_partition_replicas{partition="0",topic="t"}' not in text
    assert not re.search(r'^kafka_topic_.*topic="t"', text, re.MULTILINE)
