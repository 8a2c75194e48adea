"""Every API that makes an administrative change records who made it, with the old and the new value."""

import json
import shlex
import urllib.request

import pytest

from odradek.broker.api.admin.deleted_topics import DeletedTopicsApi
from odradek.broker.api.admin.mirrors import MirrorsApi
from odradek.broker.api.audit_changes import DESCRIBERS
from odradek.broker.api.routes import ROUTES
from odradek.broker.security.acl import AclOperation
from odradek.protocol.api_keys import ApiKey
from tests.support.brokers import log_dirs
from tests.support.clients import admin, cli
from tests.support.clients.offsets import commit
from tests.support.clients.raw_client import eventually
from tests.support.clients.transactional_producer import RawProducer
from tests.support.formats import batches

pytestmark = pytest.mark.single_node("reads one broker's log")

SECRET = "correct-horse"
PROPERTIES = {
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "super.users": "User:ANONYMOUS",
    "offsets.topic.num.partitions": "1",
    "transaction.state.log.num.partitions": "1",
    "share.coordinator.state.topic.num.partitions": "1",
}
CHANGING = {AclOperation.CREATE, AclOperation.DELETE, AclOperation.ALTER, AclOperation.ALTER_CONFIGS}
CREATE_TOPICS_IMPLICITLY = {ApiKey.METADATA, ApiKey.STREAMS_GROUP_HEARTBEAT}
CHANGE_NOTHING = {
    ApiKey.ADD_RAFT_VOTER,
    ApiKey.REMOVE_RAFT_VOTER,
    ApiKey.UNREGISTER_CONTROLLER,
    ApiKey.DESCRIBE_MIRRORS,
}
NEED_A_CLUSTER = {ApiKey.ELECT_LEADERS, ApiKey.ALTER_PARTITION_REASSIGNMENTS, ApiKey.UNREGISTER_BROKER}


def assert_recorded(broker, event, /, **fields):
    def find():
        lines = [line.partition(f" odradek.audit {event} ")[2] for line in broker.log_text().splitlines()]
        entries = [dict(word.split("=", 1) for word in shlex.split(line)) for line in lines if "host=" in line]
        wanted = {"principal": "User:ANONYMOUS", "host": "127.0.0.1", "confirmed": None, **fields}
        return any(all(each.get(k) == (v if v is None else str(v)) for k, v in wanted.items()) for each in entries)

    eventually(find, timeout_s=5, what=f"{event} {fields}")


def test_every_route_that_needs_a_changing_right_is_audited():
    routes = ROUTES | MirrorsApi(None, "peers").routes() | DeletedTopicsApi(None, None, None).routes()
    changing = {key for key, route in routes.items() if CHANGING & {each.operation for each in route.permissions}}
    resets = {ApiKey.OFFSET_COMMIT, ApiKey.ALTER_SHARE_GROUP_OFFSETS}
    assert (changing | resets) - CREATE_TOPICS_IMPLICITLY - CHANGE_NOTHING == DESCRIBERS.keys()


def test_each_audited_api_has_its_line(broker_factory, tmp_path):
    first, second = log_dirs.new_directories(tmp_path, 2)
    broker, covered = broker_factory(PROPERTIES | log_dirs.log_dirs(first, second)), set()
    source = broker_factory()

    def run(command):
        return cli.run(*shlex.split(command), bootstrap=broker.bootstrap)

    def check(api, event, **fields):
        covered.add(ApiKey[api])
        assert_recorded(broker, event, **fields)

    with broker.connect() as client:
        log_dirs.create_in(client, "t", first, retention_ms="-1")
        check("CREATE_TOPICS", "topic created", topic="t", partitions=1)
        check("CREATE_TOPICS", "config changed", resource="t", key="retention.ms", old=None, new=-1)
        client.metadata(["implicit"], create=True)
        assert_recorded(broker, "topic created", topic="implicit")
        client.append("t", batches.from_values("a", "b", "c"))
        run("topics alter t --partitions 2")
        check("CREATE_PARTITIONS", "partitions added", topic="t", old=1, new=2, client_id="odradek")
        admin.delete_records(client, "t", 1)
        check("DELETE_RECORDS", "records deleted", topic="t", partition=0, old=0, new=1)
        log_dirs.move(client, second, "t")
        check("ALTER_REPLICA_LOG_DIRS", "log directory move started", topic="t", old=first, new=second)

        admin.alter_configs(client, "t", {"segment.ms": "60000"})
        check("ALTER_CONFIGS", "config changed", resource="t", key="retention.ms", old=-1, new=None)
        admin.set_configs(client, "t", segment_ms="70000")
        check("INCREMENTAL_ALTER_CONFIGS", "config changed", key="segment.ms", old=60000, new=70000)
        admin.incremental_alter_configs(client, "1", [("plugin.token", admin.SET, SECRET)], resource_type=admin.BROKER)
        assert_recorded(broker, "config changed", resource_type="broker", key="plugin.token", new="[hidden]")
        admin.incremental_alter_configs(client, "1", [("odradek.storage", admin.SET, "WARN")], resource_type=8)
        assert_recorded(broker, "log level changed", logger="odradek.storage", old="INFO", new="WARN")
        update = {"feature": "transaction.version", "max_version_level": 1, "upgrade_type": 2}
        assert not client.request("update_features", 2, feature_updates=[update], timeout_ms=5000).error_code
        check("UPDATE_FEATURES", "feature changed", feature="transaction.version", old=2, new=1)

        run("acls add --topic t --operation Read --allow-principal User:bob")
        check("CREATE_ACLS", "acl added", resource="t", operation="READ", acl_principal="User:bob")
        run("acls remove --topic t --force")
        check("DELETE_ACLS", "acl removed", resource="t", permission="ALLOW", acl_principal="User:bob")
        for action in ("added", "replaced"):
            run(f"configs alter --user bob --add-config SCRAM-SHA-512=[password={SECRET}]")
            check("ALTER_USER_SCRAM_CREDENTIALS", f"credential {action}", user="bob", mechanism="SCRAM-SHA-512")
        for rate in (1000, 2000):
            run(f"configs alter --user bob --add-config producer_byte_rate={rate}")
        check("ALTER_CLIENT_QUOTAS", "quota changed", entity="user=bob", old=1000.0, new=2000.0)

        for offset in (3, 2):
            run(f"groups reset-offsets g --topic t:0 --to-offset {offset} --execute")
        check("OFFSET_COMMIT", "offset set", group="g", topic="t", partition=0, old=3, new=2)
        commit(client, "g", "t", 0, partition=1)
        run("groups --delete-offsets --group g --topic t:1")
        check("OFFSET_DELETE", "offset deleted", group="g", partition=1, old=0)
        run("groups delete g")
        check("DELETE_GROUPS", "group deleted", group="g")
        assert_recorded(broker, "offset deleted", group="g", partition=0, old=2)
        run("share-groups --reset-offsets --group s --topic t:0 --to-latest --execute")
        check("ALTER_SHARE_GROUP_OFFSETS", "offset set", group="s", topic="t", new=3)
        run("share-groups --delete-offsets --group s --topic t")
        check("DELETE_SHARE_GROUP_OFFSETS", "offset deleted", group="s", topic="t")

        producer = RawProducer(client, "id").init()
        producer.add_partitions("t", 1)
        producer.send("t", "open", partition=1)
        marker = {"producer_id": producer.producer_id, "topics": [{"name": "t", "partition_indexes": [1]}]}
        client.request("write_txn_markers", 1, markers=[marker | {"producer_epoch": producer.epoch}])
        check("WRITE_TXN_MARKERS", "transaction ended manually", producer_id=producer.producer_id, new="abort")

    (config := tmp_path / "source").write_text(f"bootstrap.servers={source.bootstrap}\nssl.key.password={SECRET}\n")
    run(f"mirrors create m --source-config {config} --topics absent")
    check("ALTER_MIRROR", "mirror changed", mirror="m", operation="CREATE")
    run("topics delete t")
    check("DELETE_TOPICS", "topic deleted", topic="t", partitions=2)
    run("topics undelete t --as u")
    check("ALTER_DELETED_TOPIC", "topic undeleted", topic="t", new="u")
    run("topics delete u --permanently")
    assert_recorded(broker, "deleted topic erased", topic="u")
    assert covered == DESCRIBERS.keys() - NEED_A_CLUSTER and SECRET not in broker.log_text()


@pytest.mark.external
def test_the_apis_of_a_cluster_have_their_lines(cluster_factory):
    cluster = cluster_factory({"auto.leader.rebalance.enable": "false"}, size=2)
    cluster.create_topic("t", replication_factor=2)
    leader = cluster.leader_of("t")
    with cluster.connect(1) as client:
        topics = [{"name": "t", "partitions": [{"partition_index": 0, "replicas": [3 - leader, leader]}]}]
        client.request("alter_partition_reassignments", 0, topics=topics, timeout_ms=30_000)
        assert_recorded(cluster[1], "partition reassigned", old=[leader, 3 - leader], new=[3 - leader, leader])
        client.request("elect_leaders", 2, topic_partitions=[{"topic": "t", "partitions": [0]}], timeout_ms=30_000)
        assert_recorded(cluster[1], "leader elected", topic="t", old=leader, new=3 - leader)
        cluster[2].stop()
        assert not client.request("unregister_broker", 0, broker_id=2).error_code
        assert_recorded(cluster[1], "broker unregistered", broker=2)


def test_only_changes_are_recorded(broker, client, unique):
    client.create_topic(unique)
    commit(client, unique, unique, 1)
    start = len(eventually(lambda: f"group={unique}" in (text := broker.log_text()) and text))
    for offset in range(2, 20):  # a consumer that assigns its own partitions
        commit(client, unique, unique, offset)
    admin.alter_configs(client, unique, {"segment.ms": "60000"}, validate_only=True)
    admin.alter_configs(client, unique, {"segment.ms": "invalid"})
    client.request("delete_topics", 5, topic_names=["missing"], timeout_ms=5000)
    client.create_topic(f"{unique}-last")
    assert_recorded(broker, "topic created", topic=f"{unique}-last")
    assert broker.log_text()[start:].count(" odradek.audit ") == 1


def test_a_client_that_does_not_wait_is_recorded(broker, client, unique):
    client.create_topic(unique)
    with broker.connect() as hasty:
        hasty.send("delete_topics", 5, topic_names=[unique], timeout_ms=5000)
    assert_recorded(broker, "topic deleted", topic=unique)


def test_schema_changes(broker_factory):
    broker = broker_factory(start=False)
    url = broker.enable_schema_registry()
    broker.start()

    def call(method, path, **body):
        headers = {"Content-Type": "application/json"}
        urllib.request.urlopen(urllib.request.Request(url + path, json.dumps(body).encode(), headers, method=method))

    call("POST", "/subjects/s/versions", schema='"string"')
    assert_recorded(broker, "schema registered", subject="s", version=1, id=1)
    for level in ("NONE", "FULL"):
        call("PUT", "/config/s", compatibility=level)
    assert_recorded(broker, "schema setting changed", subject="s", key="compatibilityLevel", old="NONE", new="FULL")
    for query, event in (("", "schema deleted"), ("?permanent=true", "schema deleted permanently")):
        call("DELETE", f"/subjects/s{query}")
        assert_recorded(broker, event, subject="s", version=1)
