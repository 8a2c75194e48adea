"""The procedures of the migration guide, with Apache Kafka on the other side."""

from __future__ import annotations

from pathlib import Path

import pytest
from confluent_kafka import Producer

from odradek.storage.producers.times import NO_TIMES
from odradek.storage.segment.names import PRODUCER_TIMES_FILE
from tests.support.brokers.process import BrokerProcess, BrokerSwitcher, KafkaProcess
from tests.support.checkers.guides import Terminal
from tests.support.clients import tool_host
from tests.support.clients.admin import SET, describe_configs, set_configs
from tests.support.clients.consumer_groups import RawConsumerMember
from tests.support.clients.groups import RawClassicMember, find_coordinator
from tests.support.clients.offsets import commit, fetch_committed
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.formats import batches
from tests.support.formats.batches import Record
from tests.support.services.mirror_maker import build_reverse_config, guide_code, running_mirror_maker

pytestmark = pytest.mark.jvm

PROPERTIES = {
    "offsets.topic.num.partitions": "1",
    "share.coordinator.state.topic.num.partitions": "1",
    "broker.session.timeout.ms": "3000",
    "broker.heartbeat.interval.ms": "200",
    "log.cleaner.backoff.ms": "100",
    "log.initial.task.delay.ms": "100",
    "log.segment.delete.delay.ms": "100",
    "metadata.log.max.record.bytes.between.snapshots": "100",
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "super.users": "User:ANONYMOUS",
}
OFFSETS = "__consumer_offsets"
GROUP_RESOURCE = 32


def connect(broker: BrokerProcess) -> RawClient:
    return RawClient((broker.host, broker.port))


def create_empty_streams_group(client: RawClient, group: str) -> None:
    unused = ("source_topic_regex", "state_changelog_topics", "repartition_sink_topics", "repartition_source_topics")
    subtopology = {"subtopology_id": "0", "source_topics": ["in"], "copartition_groups": []} | dict.fromkeys(unused, ())
    response = client.request(
        "streams_group_heartbeat",
        0,
        group_id=group,
        member_id="m",
        member_epoch=0,
        endpoint_information_epoch=0,
        rebalance_timeout_ms=60_000,
        topology={"epoch": 0, "subtopologies": [subtopology]},
        active_tasks=[],
        standby_tasks=[],
        warmup_tasks=[],
        process_id="p",
    )
    assert response.error_code == 0, response
    leave = {"group_id": group, "member_id": "m", "member_epoch": -1, "endpoint_information_epoch": 0}
    response = client.request("streams_group_heartbeat", 0, **leave)
    assert response.error_code == 0, response


def describe_state(broker: BrokerProcess) -> list[str]:
    commands = (
        "kafka-acls --list",
        "kafka-configs --describe --entity-type users",
        "kafka-share-groups --describe --group share",
    )
    return [tool_host.run(*command.split(), "--bootstrap-server", broker.bootstrap) for command in commands]


@pytest.mark.full
def test_state_of_unimplemented_features_survives_a_round_trip(switch_broker: BrokerSwitcher) -> None:
    broker = switch_broker(KafkaProcess)
    with connect(broker) as client:
        client.create_topic("in")
        client.append("in", batches.from_values(*"abcde"))
        for group in ("kept", "joined", "deleted"):
            commit(client, group, "in", 2)
            create_empty_streams_group(client, group)
    for command in (
        "kafka-acls --add --allow-principal User:alice --operation Read --topic in",
        "kafka-configs --alter --user alice --add-config SCRAM-SHA-256=[password=secret]",
        "kafka-share-groups --reset-offsets --group share --topic in --to-latest --execute",
    ):
        tool_host.run(*command.split(), "--bootstrap-server", broker.bootstrap)
    before = acls, users, share_offsets = describe_state(broker)
    assert "alice" in acls and "SCRAM" in users and " 5 " in share_offsets
    broker.stop()
    metadata_dir = broker.log_directories[0] / "__cluster_metadata-0"
    kafka_snapshot = max(metadata_dir.glob("*.checkpoint"))

    broker = switch_broker(BrokerProcess)
    with connect(broker) as client:
        find_coordinator(client, "share")
        for group in ("share", "kept"):
            assert RawConsumerMember(client, group, "m").join("in").error_code == 69
        set_configs(client, OFFSETS, segment_ms="1", min_cleanable_dirty_ratio="0")
        uncompacted = client.fetch_all(OFFSETS)
        eventually(lambda: commit(client, "kept", "in", 3) or not client.fetch_all(OFFSETS).startswith(uncompacted))
        # Kafka checks the order of the following tombstones only if the records that they delete still exist.
        set_configs(client, OFFSETS, segment_ms="3600000")
        RawClassicMember(client, "joined").become_stable()
        assert client.request("delete_groups", 2, groups_names=["deleted"]).results[0].error_code == 0
        assert RawConsumerMember(client, "deleted", "m").join("in").error_code == 0
    broker.stop()
    assert max(metadata_dir.glob("*.checkpoint")) > kafka_snapshot

    broker = switch_broker(KafkaProcess)
    with connect(broker) as client:
        assert [fetch_committed(client, group, "in")[0] for group in ("kept", "joined", "deleted")] == [3, 2, -1]
        listed = client.request("list_groups", 5, states_filter=[], types_filter=[]).groups
    types = {group.group_id: group.group_type for group in listed}
    assert types == {"share": "share", "kept": "streams", "joined": "classic", "deleted": "consumer"}
    assert describe_state(broker) == before


@pytest.mark.full
@pytest.mark.parametrize("source", ["log", "snapshot"])
def test_kafka_serves_a_directory_with_large_metadata_and_producer_times(
    switch_broker: BrokerSwitcher, source: str
) -> None:
    broker = switch_broker(BrokerProcess)
    groups, key = [f"{index:032000}" for index in range(300)], "consumer.session.timeout.ms"  # over 8 MiB in total
    with connect(broker) as client:
        client.create_topic("t", retention_ms="1234567890123")
        growth = {"name": "t", "count": 2, "assignments": None}
        assert client.request("create_partitions", 3, topics=[growth], timeout_ms=30_000).results[0].error_code == 0
        for producer_id in range(12):
            client.append("t", batches.from_values("v", producer_id=producer_id, producer_epoch=0, base_sequence=0))
        records = client.fetch_all("t")
        configs = [{"name": key, "config_operation": SET, "value": "50000"}]
        for half in (groups[:150], groups[150:]):
            resources = [{"resource_type": GROUP_RESOURCE, "resource_name": name, "configs": configs} for name in half]
            response = client.request("incremental_alter_configs", 1, resources=resources, validate_only=False)
            assert not any(result.error_code for result in response.responses)
    broker.stop()
    (times_file,) = (path / PRODUCER_TIMES_FILE for each in broker.log_directories for path in each.glob("t-0"))
    times_file.write_bytes(NO_TIMES.encode())
    metadata_dir = broker.log_directories[0] / "__cluster_metadata-0"
    if source == "log":
        for path in sorted(metadata_dir.glob("*.checkpoint"))[1:]:
            path.unlink()
    content = max(metadata_dir.glob("*.log" if source == "log" else "*.checkpoint")).read_bytes()
    assert groups[-1].encode() in content

    with connect(switch_broker(KafkaProcess)) as client:
        client.wait_for_topic("t", 2)
        assert describe_configs(client, "t", "retention.ms")["retention.ms"][0] == "1234567890123"
        for group in (groups[0], groups[-1]):
            assert describe_configs(client, group, key, resource_type=GROUP_RESOURCE)[key][0] == "50000"
        assert client.fetch_all("t") == records and times_file.exists()
        assert client.append("t", batches.from_values("v", producer_id=0, producer_epoch=0, base_sequence=1)) == 12
        client.delete_topic("t")
        eventually(lambda: not any(path for each in broker.log_directories for path in each.glob("t-*")))


@pytest.mark.full
def test_mirror_maker_config_copies_records_and_group_offsets(
    switch_broker: BrokerSwitcher, broker_factory, tmp_path: Path, now: int
) -> None:
    old, new = switch_broker(KafkaProcess), broker_factory({})
    [config] = guide_code("migrate", "properties", "Copy topics", old, new)
    records = [Record(b"\xff\t\n", b"a", timestamp=now, headers=((b"h", b"v"),)), Record(None, b"b", timestamp=now)]
    with connect(old) as source, new.connect() as target:
        source.create_topic("orders", cleanup_policy="compact")
        source.append("orders", batches.build(records))
        commit(source, "billing", "orders", 2)
        with running_mirror_maker(config, tmp_path):
            eventually(lambda: fetch_committed(target, "billing", "orders")[0] == 2, timeout_s=120, interval_s=0.2)
        assert batches.parse_records(target.fetch_all("orders")) == batches.parse_records(source.fetch_all("orders"))
        assert describe_configs(target, "orders", "cleanup.policy")["cleanup.policy"][0] == "compact"


def test_live_migration_and_the_way_back(
    switch_broker: BrokerSwitcher, broker_factory, tmp_path: Path, now: int
) -> None:
    old, new, terminal = switch_broker(KafkaProcess), broker_factory({}), Terminal(tmp_path)
    delete_topics, describe_groups, _, set_timestamp_type = guide_code("live-migration", "sh", "Go back", old, new)
    [compare] = guide_code("migrate", "sh", "Copy topics", old, new)
    terminal.save("source.properties", f"bootstrap.servers={old.bootstrap}\n")
    with connect(old) as kafka, new.connect() as odradek:
        kafka.create_topic("orders")
        kafka.create_topic("payments", max_message_bytes="5000000", message_timestamp_type="LogAppendTime")
        kafka.append("orders", batches.from_values("migrated", timestamp=now))
        commit(kafka, "billing", "orders", 1)
        for heading in ("Copy the topics", "Switch the applications"):
            terminal.run(*guide_code("live-migration", "sh", heading, old, new))
        assert fetch_committed(odradek, "billing", "orders")[0] == 1

        producer = Producer({"bootstrap.servers": new.bootstrap, "transactional.id": "checkout"})
        producer.init_transactions(60)
        producer.begin_transaction()
        producer.produce("orders", b"aborted")
        assert producer.flush(60) == 0
        producer.abort_transaction(60)
        last_offset = odradek.append("orders", batches.from_values("new", timestamp=now))
        commit(odradek, "billing", "orders", last_offset + 1)
        odradek.append("payments", batches.from_values("x" * 2_000_000, timestamp=now))

        terminal.run(delete_topics)
        with running_mirror_maker(build_reverse_config(old, new), tmp_path):
            eventually(lambda: fetch_committed(kafka, "billing", "orders")[0] >= 2, timeout_s=180, interval_s=0.2)
            eventually(lambda: "match" in terminal.run(f"{compare.strip()} || true"), timeout_s=120)
        assert len(kafka.fetch_all("payments")) > 2_000_000

        # A record that is not copied causes no lag, so only the comparison reveals it.
        odradek.append("orders", batches.from_values("new", timestamp=now + 1))
        assert "billing orders 0 2 2 0" in " ".join(terminal.run(describe_groups).split())
        assert "differ" in terminal.run(compare, status=1)

        terminal.run(set_timestamp_type)
        key = "message.timestamp.type"
        eventually(lambda: describe_configs(kafka, "payments", key)[key][0] == "LogAppendTime")
    consume = f"odradek consume --bootstrap-server {old.bootstrap} --topic orders --from-beginning --max-messages 2"
    assert terminal.run(consume) == "migrated\nnew\n"
