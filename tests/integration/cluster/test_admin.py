"""Admin requests may go to any broker of a cluster, and take effect on all of them."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path

import pytest

from odradek.broker.metadata.features import ELR_VERSION, default_levels
from odradek.protocol.errors import ErrorCode
from odradek.testing.certificates import CertificateAuthority
from tests.support.brokers.cluster import TIMEOUT_S, Cluster, ClusterFactory
from tests.support.brokers.process import BrokerStartupError
from tests.support.clients import cli, tool_host
from tests.support.clients.admin import BROKER, DELETE, SET, describe_configs, incremental_alter_configs, set_configs
from tests.support.clients.raw_client import RawClient, eventually, produce_values
from tests.support.clients.tls import store_properties
from tests.support.formats import batches
from tests.support.runner.ports import free_port

Clients = dict[int, RawClient]
RACKS = {1: "a", 2: "a", 3: "b"}
PROPERTIES = {
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "allow.everyone.if.no.acl.found": "true",
    "auto.leader.rebalance.enable": "false",
    "default.replication.factor": "5",
    "min.insync.replicas": "4",
    "odradek.cluster.session.timeout.ms": "60000",
    "odradek.release.version": "4.2",
}


@pytest.fixture(scope="module")
def cluster(module_cluster_factory: ClusterFactory) -> Cluster:
    cluster = module_cluster_factory(PROPERTIES, size=0, start=False)
    for rack in RACKS.values():
        cluster.add({"broker.rack": rack}, start=False)
    cluster.start()
    return cluster


@pytest.fixture
def clients(cluster: Cluster) -> Iterator[Clients]:
    with ExitStack() as stack:
        yield {node_id: stack.enter_context(cluster.connect(node_id)) for node_id in RACKS}


def create_assigned(client: RawClient, name: str, *replicas: Sequence[int]) -> None:
    assignments = [{"partition_index": index, "broker_ids": list(ids)} for index, ids in enumerate(replicas)]
    topic = {"name": name, "num_partitions": -1, "replication_factor": -1, "assignments": assignments}
    assert client.request("create_topics", 7, topics=[topic], timeout_ms=30_000).topics[0].error_code == 0


def wait_for_leaders(cluster: Cluster, topic: str, leaders: list[int]) -> None:
    for node_id in RACKS:
        eventually(lambda: cluster.leaders(topic, via=node_id) == leaders, timeout_s=TIMEOUT_S)  # noqa: B023


def set_broker_config(client: RawClient, node_id: int, key: str, value: str | None) -> int:
    change = (key, DELETE if value is None else SET, value)
    return incremental_alter_configs(client, str(node_id), [change], resource_type=BROKER).error_code


def test_every_broker_describes_the_cluster(clients: Clients) -> None:
    quorum = [{"topic_name": "__cluster_metadata", "partitions": [{"partition_index": 0}]}]
    for node_id, client in clients.items():
        described, listed = client.request("describe_cluster", 2, endpoint_type=1), client.metadata(None)
        assert {broker.broker_id: broker.rack for broker in described.brokers} == RACKS
        assert {broker.node_id: broker.rack for broker in listed.brokers} == RACKS
        assert described.controller_id == listed.controller_id == node_id
        [state] = client.request("describe_quorum", 2, topics=quorum).topics[0].partitions
        assert sorted(replica.replica_id for replica in (*state.current_voters, *state.observers)) == [1, 2, 3]


def test_new_partitions_are_spread_over_brokers_and_racks(cluster: Cluster, clients: Clients) -> None:
    cluster.create_topic("spread", 4, replication_factor=2)
    growth = {"name": "spread", "count": 6, "assignments": None}
    assert clients[2].request("create_partitions", 3, topics=[growth], timeout_ms=30_000).results[0].error_code == 0

    request = {"topics": [{"name": "spread"}], "response_partition_limit": 100, "cursor": None}
    eventually(lambda: len(cluster.leaders("spread", via=3)) == 6)
    partitions = clients[3].request("describe_topic_partitions", 0, **request).topics[0].partitions
    assert Counter(partition.leader_id for partition in partitions) == {1: 2, 2: 2, 3: 2}
    for partition in partitions:
        assert sorted(RACKS[replica] for replica in partition.replica_nodes) == ["a", "b"]
        assert (partition.isr_nodes, partition.offline_replicas) == (partition.replica_nodes, [])


def test_replication_settings_beyond_the_cluster_size_are_accepted(cluster: Cluster, clients: Clients) -> None:
    [topic] = clients[2].metadata(["automatic"], create=True).topics
    assert sorted(topic.partitions[0].replica_nodes) == [1, 2, 3]
    with cluster.connect_to_leader("automatic") as leader:
        assert leader.append("automatic", batches.from_values("a"), acks=-1) == 0
    clients[3].metadata(["__consumer_offsets"], create=True)
    assert describe_configs(clients[3], "__consumer_offsets")["segment.bytes"][0] == str(4 << 20)


def test_reassignments_and_elections_move_the_records(cluster: Cluster, clients: Clients) -> None:
    create_assigned(clients[3], "moved", [1])
    with cluster.connect_to_leader("moved") as leader:
        leader.append("moved", batches.from_values("a"))
    for replicas, leader_id in (([2, 3], 2), ([3, 2], 2)):
        topics = [{"name": "moved", "partitions": [{"partition_index": 0, "replicas": replicas}]}]
        response = clients[1].request("alter_partition_reassignments", 0, topics=topics, timeout_ms=30_000)
        assert response.responses[0].partitions[0].error_code == 0
        assert cluster.leaders("moved", via=1) == [leader_id]
    topics = [{"topic": "moved", "partitions": [0]}]
    response = clients[2].request("elect_leaders", 2, election_type=0, topic_partitions=topics, timeout_ms=30_000)
    assert response.replica_election_results[0].partition_result[0].error_code == 0
    wait_for_leaders(cluster, "moved", [3])

    response = clients[1].request("produce", 10, **produce_values("moved", {0: batches.from_values("b")}, -1, None))
    [result] = response.responses[0].partition_responses
    assert (result.error_code, result.current_leader.leader_id) == (ErrorCode.NOT_LEADER_OR_FOLLOWER, 3)
    assert [(endpoint.node_id, endpoint.port) for endpoint in response.node_endpoints] == [(3, cluster[3].port)]
    with cluster.connect_to_leader("moved") as leader:
        assert leader.append("moved", batches.from_values("b")) == 1

    def has_log(client: RawClient) -> bool:
        response = client.request("describe_log_dirs", 4, topics=topics)
        return any(topic.partitions for directory in response.results for topic in directory.topics)

    eventually(lambda: [has_log(client) for client in clients.values()] == [False, False, True], timeout_s=TIMEOUT_S)


def test_acls_are_enforced_by_every_broker(cluster: Cluster, clients: Clients) -> None:
    cluster.create_topic("secret")
    acl = {"resource_type": 2, "resource_name": "secret", "resource_pattern_type": 3, "principal": "User:alice"}
    acl |= {"host": "*", "operation": 2, "permission_type": 3}
    assert all("secret" in client.topic_names() for client in clients.values())
    assert clients[1].request("create_acls", 3, creations=[acl]).results[0].error_code == 0
    eventually(lambda: not any("secret" in client.topic_names() for client in clients.values()))
    match_all = {"resource_type_filter": 1, "pattern_type_filter": 1, "operation": 1, "permission_type": 1}
    match_all |= dict.fromkeys(("resource_name_filter", "principal_filter", "host_filter"))
    assert len(clients[2].request("delete_acls", 3, filters=[match_all]).filter_results[0].matching_acls) == 1
    eventually(lambda: all("secret" in client.topic_names() for client in clients.values()))


def test_a_quota_is_enforced_by_another_broker(cluster: Cluster, clients: Clients) -> None:
    create_assigned(clients[2], "throttled", [2])
    cluster.connect_to_leader("throttled", via=2).close()
    entity = [{"entity_type": "client-id", "entity_name": "limited"}]
    quota = {"entity": entity, "ops": [{"key": "producer_byte_rate", "value": 1024.0, "remove": False}]}
    assert clients[1].request("alter_client_quotas", 1, entries=[quota]).entries[0].error_code == 0
    values = produce_values("throttled", {0: batches.from_values("x" * 20_000)}, -1, None)
    with cluster.connect(2, client_id="limited") as client:
        eventually(lambda: client.request("produce", 9, **values).throttle_time_ms)


def test_configs_apply_to_one_broker_or_to_all(cluster: Cluster, clients: Clients) -> None:
    create_assigned(clients[3], "configured", [3])
    key = "log.retention.ms"
    for node_id, name, value in ((1, "", "111111111"), (2, "2", "222222222")):
        result = incremental_alter_configs(clients[node_id], name, [(key, SET, value)], resource_type=BROKER)
        assert result.error_code == 0
    set_configs(clients[1], "configured", max_message_bytes="100")

    def values() -> list[str | None]:
        return [describe_configs(client, str(id), key, resource_type=BROKER)[key][0] for id, client in clients.items()]

    eventually(lambda: values() == ["111111111", "222222222", "111111111"])
    batch = batches.from_values("x" * 200)
    eventually(lambda: clients[3].produce("configured", batch).error_code == ErrorCode.MESSAGE_TOO_LARGE)


def test_features_and_producer_ids_are_shared(cluster: Cluster, clients: Clients) -> None:
    def levels(node_id: int) -> dict[str, int]:
        features = cli.run_json("features", "describe", bootstrap=cluster[node_id].bootstrap)["features"]
        return {name: feature["finalizedVersionLevel"] for name, feature in features.items()}

    assert levels(1) == default_levels(29) | {ELR_VERSION: 0}
    cli.run("features", "upgrade", "--release-version", "4.4", bootstrap=cluster[2].bootstrap)
    eventually(lambda: all(levels(node_id) == default_levels(33) for node_id in clients))
    assert len({client.producer_id() for client in clients.values() for _ in range(2)}) == 6


def test_only_a_stopped_broker_can_be_unregistered(cluster: Cluster, clients: Clients) -> None:
    node_id, client = cluster.add(), clients[1]
    create_assigned(client, "abandoned", [node_id, 2])
    assert client.request("unregister_broker", 0, broker_id=node_id).error_code == ErrorCode.INVALID_REQUEST
    assert cluster[node_id].stop() == 0
    eventually(lambda: cluster.live_ids(via=1) == {1, 2, 3}, timeout_s=TIMEOUT_S)
    [partition] = cluster.partitions("abandoned", via=1)
    assert (partition.leader_id, partition.isr_nodes, partition.offline_replicas) == (2, [2], [node_id])

    def registered() -> dict[int, bool]:
        response = client.request("describe_cluster", 2, endpoint_type=1, include_fenced_brokers=True)
        return {broker.broker_id: broker.is_fenced for broker in response.brokers}

    assert registered()[node_id]
    assert client.request("unregister_broker", 0, broker_id=node_id).error_code == 0
    assert registered() == dict.fromkeys(RACKS, False)


@pytest.mark.jvm
def test_kafka_tools_reassign_partitions_and_elect_leaders(cluster: Cluster, clients: Clients, tmp_path: Path) -> None:
    def run(tool: str, *arguments: object) -> str:
        return tool_host.run(f"kafka-{tool}", "--bootstrap-server", cluster[1].bootstrap, *map(str, arguments))

    create_assigned(clients[1], "tools", [1, 2], [1, 2])
    topics, plan = tmp_path / "topics.json", tmp_path / "plan.json"
    topics.write_text(json.dumps({"version": 1, "topics": [{"topic": "tools"}]}))
    proposal = run("reassign-partitions", "--generate", "--topics-to-move-json-file", topics, "--broker-list", "2,3")
    assert "Proposed partition reassignment" in proposal
    rows = [{"topic": "tools", "partition": index, "replicas": ids} for index, ids in enumerate(([3, 2], [2, 1]))]
    plan.write_text(json.dumps({"version": 1, "partitions": rows}))
    assert "Successfully started" in run(
        "reassign-partitions", "--execute", "--reassignment-json-file", plan, "--throttle", 1000
    )
    wait_for_leaders(cluster, "tools", [3, 1])
    eventually(
        lambda: run("reassign-partitions", "--verify", "--reassignment-json-file", plan).count("is completed") == 2
    )
    run("leader-election", "--election-type", "preferred", "--topic", "tools", "--partition", 1)
    wait_for_leaders(cluster, "tools", [3, 2])
    # The rollback plan names the log directories of the former leaders.
    plan.write_text(next(line for line in proposal.splitlines() if line.startswith("{")))
    assert "Successfully started moving" in run("reassign-partitions", "--execute", "--reassignment-json-file", plan)
    wait_for_leaders(cluster, "tools", [1, 2])
    assert "LeaderId" in run("metadata-quorum", "describe", "--status")


@pytest.mark.sampled(one_in=2)
@pytest.mark.parametrize(("release", "is_static"), [("4.4", True), ("4.2", False)])
def test_a_cordoned_broker_gets_no_new_partitions(
    cluster_factory: ClusterFactory, release: str, is_static: bool
) -> None:
    key = "cordoned.log.dirs"
    properties = {"odradek.release.version": release, "odradek.cluster.session.timeout.ms": "60000"}
    cluster = cluster_factory(properties | {"offsets.topic.num.partitions": "2"}, size=1, start=False)
    cluster.add({key: "*"}, start=False)  # before 4.3, only the dynamic value has an effect
    cluster.start()
    with cluster.connect(1) as first, cluster.connect(2) as second:

        def validate_topic(*replicas: int) -> int:
            assignments = [{"partition_index": 0, "broker_ids": list(replicas)}] if replicas else []
            topic = {"name": "new", "num_partitions": -1, "replication_factor": -1, "assignments": assignments}
            return (
                first.request("create_topics", 7, topics=[topic], timeout_ms=30_000, validate_only=True)
                .topics[0]
                .error_code
            )

        if not is_static:
            assert set_broker_config(second, 2, key, "*") == 0
        cluster.create_topic("t", 2, replication_factor=2)
        growth = {"name": "t", "count": 4, "assignments": None}
        assert second.request("create_partitions", 3, topics=[growth], timeout_ms=30_000).results[0].error_code == 0
        topics = second.metadata(["t", "automatic", "__consumer_offsets"], create=True).topics
        assert [{tuple(p.replica_nodes) for p in topic.partitions} for topic in topics] == [{(1,)}] * 3
        assert validate_topic(1, 2) == ErrorCode.INVALID_REPLICA_ASSIGNMENT
        moves = [{"name": "t", "partitions": [{"partition_index": 0, "replicas": [2]}]}]
        response = first.request("alter_partition_reassignments", 0, topics=moves, timeout_ms=30_000)
        assert response.responses[0].partitions[0].error_code == ErrorCode.INVALID_REPLICA_ASSIGNMENT

        assert set_broker_config(first, 1, key, cluster[1].properties["log.dirs"] if is_static else "*") == 0
        eventually(lambda: validate_topic() == ErrorCode.INVALID_REPLICATION_FACTOR, timeout_s=TIMEOUT_S)
        assert set_broker_config(first, 1, key, None) == set_broker_config(second, 2, key, "") == 0
        cluster.wait_until_balanced()


@pytest.mark.sampled(one_in=2)
@pytest.mark.parametrize("tool", ["odradek", pytest.param("kafka", marks=pytest.mark.jvm)])
def test_a_dynamic_config_of_a_stopped_broker_can_be_deleted(
    cluster_factory: ClusterFactory, tmp_path: Path, tool: str
) -> None:
    authority, key = CertificateAuthority(), "listener.name.ssl.ssl.keystore.location"
    cluster = cluster_factory({"odradek.cluster.session.timeout.ms": "60000"}, size=2, start=False)
    controller = f"127.0.0.1:{free_port()}"
    cluster[1].properties["listeners"] += f",CONTROLLER://{controller}"
    cluster[1].properties["controller.listener.names"] = "CONTROLLER"
    cluster[2].properties["listeners"] += f",SSL://127.0.0.1:{free_port()}"
    cluster[2].properties |= store_properties(tmp_path, authority) | {"odradek.ssl.reload.interval.ms": "0"}
    cluster.start()
    path = authority.issue_server().write_keystore(tmp_path / "new.pem")

    def alter(*change: str) -> None:
        arguments = ("--alter", "--entity-type", "brokers", "--entity-name", "2", *change)
        if tool == "kafka":
            tool_host.run("kafka-configs", "--bootstrap-controller", controller, *arguments)
        else:
            cli.run("configs", *arguments, bootstrap=cluster[1].bootstrap)

    with cluster.connect(1) as client:
        assert set_broker_config(client, 2, key, str(path)) == ErrorCode.INVALID_REQUEST
    alter("--add-config", f"{key}={path}")
    assert cluster[2].stop() == 0
    path.unlink()
    with pytest.raises(BrokerStartupError, match=f"dynamic.*--entity-name 2 --delete-config {key}"):
        cluster.start(2)
    eventually(lambda: cluster.live_ids(via=1) == {1}, timeout_s=TIMEOUT_S)
    alter("--delete-config", key)
    cluster.start(2)
