"""Limits on coordinator and producer state, and running out of file descriptors."""

import itertools
import json
import resource
import time

import pytest

from odradek.broker.tools.cli import groups as groups_command
from odradek.protocol.errors import ErrorCode
from tests.support.brokers.process import is_reference_run
from tests.support.clients.admin import BROKER, alter_configs
from tests.support.clients.groups import RawClassicMember, find_coordinator
from tests.support.clients.raw_client import RawClient, eventually, produce_values
from tests.support.clients.share_queue import join_share_group
from tests.support.clients.transactional_producer import RawProducer, fetch_offset, init_producer_id, write_marker
from tests.support.formats import batches

pytestmark = pytest.mark.skipif(is_reference_run(), reason="Kafka has no such limits")

REJECTED = ErrorCode.POLICY_VIOLATION


def connect(broker, source_host="127.0.0.1"):
    return RawClient((broker.host, broker.port), source_host=source_host)


def produce_as(client, producer_id, *, sequence=0, partition=0):
    batch = batches.from_values(
        "v", timestamp=int(time.time() * 1000), producer_id=producer_id, producer_epoch=0, base_sequence=sequence
    )
    return client.produce("t", batch, partition)


def join_consumer_group(client, group):
    return client.request(
        "consumer_group_heartbeat",
        1,
        group_id=group,
        member_id="m",
        member_epoch=0,
        rebalance_timeout_ms=30_000,
        subscribed_topic_names=["t"],
        topic_partitions=[],
    )


def test_state_above_the_limits_is_loaded_and_usable_but_cannot_grow(broker_factory):
    broker = broker_factory()
    with connect(broker) as client:
        client.create_topic("t", 2)
        client.create_topic("other")
        find_coordinator(client, "g")
        member = RawClassicMember(client, "g")
        member.become_stable()
        assert member.commit("t", 5) == join_consumer_group(client, "c").error_code == 0
        RawProducer(client, "old").init()
        for producer_id in range(100, 140):
            assert produce_as(client, producer_id).error_code == 0
    for name in ("groups", "group.members", "group.offsets", "transactional.ids", "open.transactions"):
        broker.properties[f"odradek.{name}.max.bytes"] = "1"
    broker.properties["odradek.max.producer.ids"] = "1"
    broker.restart()
    with connect(broker) as client:
        member.client = client
        for group in ("g", "c", "new"):
            find_coordinator(client, group)
        assert 5 in fetch_offset(client, "g", "t", stable=False)
        member.become_stable()
        assert member.commit("t", 6) == join_consumer_group(client, "c").error_code == 0
        assert member.commit("other", 6) == REJECTED
        assert RawClassicMember(client, "g").try_join().error_code == ErrorCode.GROUP_MAX_SIZE_REACHED
        assert RawClassicMember(client, "new").try_join().error_code == REJECTED
        assert "odradek.groups.max.bytes" in join_consumer_group(client, "new").error_message

        producer = RawProducer(client, "old").init()
        assert init_producer_id(client, "new").error_code == REJECTED
        response = client.request(
            "add_offsets_to_txn",
            3,
            transactional_id="old",
            producer_id=producer.producer_id,
            producer_epoch=producer.epoch,
            group_id="g",
        )
        assert response.error_code == ErrorCode.COORDINATOR_NOT_AVAILABLE

        assert produce_as(client, 139).base_offset == 39  # still detected as a duplicate
        assert produce_as(client, 139, sequence=1).base_offset == 40
        assert "odradek.max.producer.ids" in produce_as(client, 140).error_message
        assert write_marker(client, "t", 141, 0) == REJECTED
        assert produce_as(client, 100, partition=1).error_code == REJECTED


def test_restarts_give_a_tenant_no_new_share_of_the_producer_ids(broker_factory):
    broker, producer_ids = broker_factory({"odradek.max.producer.ids": "400"}), itertools.count()

    def fill(client, partitions):
        """Return how many new producers the partitions accept."""
        codes = [produce_as(client, next(producer_ids), partition=index).error_code for index in partitions * 100]
        return codes.count(0)

    with connect(broker, "127.0.0.2") as heavy:
        heavy.create_topic("t", 5)
        assert fill(heavy, [0]) == 90  # its share of the partition's quarter
        eventually(lambda: (broker.data_directory / "t-0/producer-tenants").read_bytes().endswith(b"}"))
    broker.kill()
    broker.start()
    for expected_count in (270, 0, 0):
        with connect(broker, "127.0.0.2") as heavy:
            eventually(lambda: 'limit="odradek.max.producer.ids",tenant="127.0.0.2"' in broker.http_get("/metrics"))
            assert (fill(heavy, [0]), fill(heavy, [1, 2, 3, 4])) == (0, expected_count)
        broker.restart()
    with connect(broker) as light:
        assert fill(light, [0]) == 9


def test_segments_count_towards_the_tenant_of_the_configs_also_after_a_restart(broker_factory):
    broker = broker_factory({"odradek.max.small.segments": "500"})
    usage = 'odradek_limit_tenant_used{limit="odradek.max.small.segments",tenant="127.0.0.2"} 10\n'
    with connect(broker) as creator, connect(broker, "127.0.0.2") as heavy:
        creator.create_topic("t")
        alter_configs(heavy, "t", {"segment.ms": "1", "retention.ms": "-1"})
    for start in (0, 20):
        with connect(broker) as client:
            for offset in range(start, start + 20):
                assert client.produce("t", batches.from_values("v", timestamp=10 * offset)).base_offset == offset
        assert len(list(broker.data_directory.glob("t-0/*.log"))) == 11
        broker.restart()
        eventually(lambda: usage in broker.http_get("/metrics"))


def test_group_limit_is_reported_and_deletion_frees_it(broker_factory):
    broker = broker_factory({"odradek.groups.max.bytes": "15000"})
    with connect(broker) as client:
        client.create_topic("t")
        first, second = (RawClassicMember(client, letter * 10_000) for letter in "ab")
        find_coordinator(client, first.group)
        assert (first.commit("t", 0), second.commit("t", 0)) == (0, REJECTED)
        metrics = broker.http_get("/metrics")
        assert 'odradek_limit_hits_total{limit="odradek.groups.max.bytes"} 1\n' in metrics
        assert "a" * 200 in metrics and first.group not in metrics
        client.request("delete_groups", 1, groups_names=[first.group])
        eventually(lambda: second.commit("t", 0) == 0, what="free space")
    eventually(lambda: "limit reached odradek.groups.max.bytes=15000" in broker.log_text(), what="warning")
    eventually(lambda: "odradek.groups.max.bytes" in broker.http_get("/"), what="health issue")


def test_operator_finds_the_heaviest_tenant_and_raises_its_share_or_the_limit(broker_factory):
    limit, overrides = "odradek.groups.max.bytes", "odradek.tenant.share.percent.overrides"
    broker = broker_factory({limit: "30000", "odradek.tenant.share.percent": "50"})
    with connect(broker) as client:
        client.create_topic("t")
        first, second, third = (RawClassicMember(client, letter * 10_000) for letter in "abc")
        find_coordinator(client, first.group)
        assert (first.commit("t", 0), second.commit("t", 0)) == (0, REJECTED)
        assert f'odradek_limit_tenant_used{{limit="{limit}",tenant="127.0.0.1"}} 11' in broker.http_get("/metrics")
        eventually(lambda: "tenant='127.0.0.1'" in broker.log_text(), what="warning")
        [row] = [row for row in json.loads(broker.http_get("/status.json"))["tenant_usage"] if row["limit"] == limit]
        assert (row["tenant"], row["allowed"]) == ("127.0.0.1", 15_000)
        assert '"Tenant" class="text">127.0.0.1</td>' in broker.http_get("/")

        assert alter_configs(client, "", {overrides: "127.0.0.1:101"}, resource_type=BROKER).error_code != 0
        assert (
            alter_configs(
                client, "", {overrides: "User:CN=a,O=b:5; ::1:7; 127.0.0.1:95"}, resource_type=BROKER
            ).error_code
            == 0
        )
        assert (second.commit("t", 0), third.commit("t", 0)) == (0, REJECTED)
        assert alter_configs(client, "", {limit: "100000"}, resource_type=BROKER).error_code == 0
        assert third.commit("t", 0) == 0


def test_operator_finds_and_frees_the_state_of_one_tenant(broker_factory, capsys):
    broker = broker_factory({"odradek.max.producer.ids": "400", "offsets.topic.num.partitions": "1"})
    with connect(broker) as light, connect(broker, "127.0.0.2") as heavy:
        light.create_topic("t")
        find_coordinator(light, "g")
        assert produce_as(heavy, 1000).error_code == 0
        assert "'127.0.0.2'" in [produce_as(heavy, 1001 + index) for index in range(100)][-1].error_message
        assert produce_as(light, 7).error_code == 0
        for name, client in (("light", light), ("heavy", heavy)):
            member = RawClassicMember(client, f"{name}-classic")
            member.become_stable()
            assert member.commit("t", 5) == join_consumer_group(client, f"{name}-consumer").error_code == 0
            join_share_group(client, f"{name}-share", "t", "m")
            RawProducer(client, name).init()
        groups_command.run(["--bootstrap-server", f"{broker.host}:{broker.port}", "--list", "--tenant", "127.0.0.2"])
        assert capsys.readouterr().out.split() == ["heavy-classic", "heavy-consumer"]

        configs = [{"name": "odradek.tenant.retention.ms.overrides", "value": "127.0.0.2:0"}]
        resources = [{"resource_type": 4, "resource_name": "", "configs": configs}]
        assert light.request("incremental_alter_configs", 1, resources=resources).responses[0].error_code == 0
        kept = {"light-classic", "light-consumer", "light-share"}
        eventually(lambda: {group.group_id for group in light.request("list_groups", 4).groups} == kept, timeout_s=60)
        eventually(lambda: len(light.request("list_transactions", 0).transaction_states) == 1)
        response = light.request("describe_producers", 0, topics=[{"name": "t", "partition_indexes": [0]}])
        assert [producer.producer_id for producer in response.topics[0].partitions[0].active_producers] == [7]
        assert 5 in fetch_offset(light, "light-classic", "t", stable=False)
        assert produce_as(heavy, 2000).error_code == 0


@pytest.mark.linux
def test_broker_recovers_from_having_no_descriptors(broker_factory):
    broker = broker_factory(
        {
            "log.flush.offset.checkpoint.interval.ms": "20",
            "log.retention.check.interval.ms": "20",
            "log.initial.task.delay.ms": "0",
            "log.cleaner.backoff.ms": "20",
        }
    )

    def record(index):
        return batches.build([batches.Record(b"v", key=b"%d" % index, timestamp=1_000 * (index + 1))])

    with connect(broker) as client, connect(broker) as admin, connect(broker) as other:
        client.create_topic("t", **{"segment.ms": "1", "cleanup.policy": "compact", "flush.ms": "1"})
        for index in range(3):
            client.append("t", record(index))
        client.fetch_all("t")
        limits = resource.prlimit(broker.pid, resource.RLIMIT_NOFILE)
        resource.prlimit(broker.pid, resource.RLIMIT_NOFILE, (3, limits[1]))
        try:
            assert client.produce("t", record(3)).error_code == ErrorCode.KAFKA_STORAGE_ERROR
            admin.send(
                "create_topics",
                7,
                topics=[{"name": "new", "num_partitions": 1, "replication_factor": 1}],
                timeout_ms=30_000,
            )
            late = connect(broker)
            other.send("produce", 9, **produce_values("t", {0: batches.from_values("v", codec=batches.LZ4)}))
            other.expect_close()  # the compression library cannot be imported
            eventually(lambda: client.fetch("t", 0).error_code == ErrorCode.KAFKA_STORAGE_ERROR, what="failed fetch")
            eventually(lambda: "limit reached file.descriptors" in broker.log_text(), what="warning")
        finally:
            resource.prlimit(broker.pid, resource.RLIMIT_NOFILE, limits)
        assert admin.receive("create_topics", 7)[1].topics[0].error_code == 0
        with late:
            assert late.append("new", batches.from_values("v", codec=batches.LZ4)) == 0
        assert client.append("t", record(3)) == 3
        assert len(batches.parse_records(client.fetch_all("t"))) == 4
    assert broker.stop() == 0
