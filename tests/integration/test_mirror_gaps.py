"""A mirror continues after the source deletes records or topics, and `--recopy` replaces a copy."""

from collections.abc import Iterator

import pytest

from odradek.broker.client.mirrors import AlterMirrorError
from odradek.config.keys.security import STANDARD_AUTHORIZER
from odradek.protocol.messages.alter_mirror import MirrorOperation
from tests.support.brokers.mirrors import MirrorAdmin
from tests.support.brokers.process import BrokerFactory, BrokerProcess, is_reference_run
from tests.support.clients import cli
from tests.support.clients.admin import delete_records
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.formats import batches
from tests.support.harnesses.clocks import now_ms

pytestmark = pytest.mark.skipif(is_reference_run(), reason="Apache Kafka has no mirrors")

SETTINGS = {
    "offsets.topic.num.partitions": "1",
    "log.retention.check.interval.ms": "100",
    "log.initial.task.delay.ms": "0",
}


@pytest.fixture
def source_broker(broker_factory: BrokerFactory) -> BrokerProcess:
    return broker_factory(SETTINGS)


@pytest.fixture
def source(source_broker: BrokerProcess) -> Iterator[RawClient]:
    with source_broker.connect() as client:
        yield client


def append(client: RawClient, topic: str, count: int) -> None:
    for _ in range(count):
        client.append(topic, batches.from_values("v", timestamp=now_ms()))


def commit(broker: BrokerProcess, topic: str, offset: int) -> None:
    arguments = "--reset-offsets", "--group=g", f"--topic={topic}", f"--to-offset={offset}", "--execute"
    cli.run("groups", *arguments, bootstrap=broker.bootstrap)


def get_offsets(broker: BrokerProcess) -> dict[str, int]:
    with broker.connect() as client:
        topics = client.request("offset_fetch", 5, group_id="g", topics=None).topics
    return {topic.name: topic.partitions[0].committed_offset for topic in topics}


def run(broker: BrokerProcess, *arguments: str) -> dict:
    return cli.run_json("mirrors", "--mirror=m", *arguments, bootstrap=broker.bootstrap)


@pytest.mark.parametrize("is_cluster", [False, pytest.param(True, marks=pytest.mark.external)])
def test_only_a_gap_that_a_group_needs_causes_a_warning(source_broker, source, broker_factory, request, is_cluster):
    broker = request.getfixturevalue("cluster_factory")(SETTINGS, size=1)[1] if is_cluster else broker_factory(SETTINGS)
    topics = "purged", "abandoned", "unread", "recopied"
    for topic in topics:
        source.create_topic(topic)
        append(source, topic, 2)
        commit(source_broker, topic, 2)
    mirror = MirrorAdmin(broker.bootstrap, "m").create(source_broker.bootstrap, ".*")
    eventually(lambda: get_offsets(broker) == dict.fromkeys(topics, 2))
    commit(source_broker, "abandoned", 0)
    delete_records(source, "abandoned", 1)
    with broker.connect() as client:
        eventually(lambda: client.start_offset("abandoned") == 1)
    broker.stop()
    for topic in topics:
        append(source, topic, 4)
        delete_records(source, topic, 5)
    commit(source_broker, "purged", 5)  # like Kafka Streams, which purges only what it has processed
    broker.start()
    for topic in topics:
        assert mirror.wait_until_copied(topic, 6).gap_end_offset == 5
    for topic in topics[2:]:
        mirror.wait_for(topic, lambda status: status.warning)
    commit(source_broker, "unread", 6)
    broker.restart()
    run(broker, "--describe", "--wait", "--timeout=60000")
    eventually(lambda: 'odradek_mirror_incomplete_topics{mirror="m"} 2' in broker.http_get("/metrics"))
    assert len(run(broker, "--promote", "--dry-run")["warnings"]) == 2

    run(broker, "--recopy", "--topics=recopied")
    result = run(broker, "--promote", "--timeout=60000")
    assert [each["topic"] for each in result["partitions"] if each["warning"]] == ["unread"]
    assert get_offsets(broker) == get_offsets(source_broker)
    broker.restart()
    with broker.connect() as client:
        for topic in topics:
            client.wait_for_topic(topic, 1)
            assert client.fetch_all(topic, offset=5) == source.fetch_all(topic, offset=5)


@pytest.mark.full
@pytest.mark.external
def test_the_alert_survives_a_leader_change(source_broker, source, cluster_factory):
    cluster, alert = cluster_factory(SETTINGS, size=2), 'odradek_mirror_incomplete_topics{mirror="m"} 1'
    source.create_topic("t")
    append(source, "t", 2)
    commit(source_broker, "t", 2)
    mirror = MirrorAdmin(cluster.bootstrap, "m").create(source_broker.bootstrap, "t")
    mirror.wait_until_copied("t", 2)
    mirror.alter(MirrorOperation.PAUSE)
    leader = cluster[cluster.leader_of("t")]
    MirrorAdmin(leader.bootstrap, "m").wait_for("t", state="PAUSED")
    append(source, "t", 4)
    delete_records(source, "t", 5)
    mirror.alter(MirrorOperation.RESUME)
    eventually(lambda: alert in leader.http_get("/metrics"))
    leader.stop()
    [successor] = cluster.running.values()
    eventually(lambda: alert in successor.http_get("/metrics"))
    run(successor, "--recopy", "--topics=t")
    assert not MirrorAdmin(successor.bootstrap, "m").wait_until_copied("t", 6).warning
    eventually(lambda: alert not in successor.http_get("/metrics"))


def test_recopy_needs_the_permission_to_delete_the_topic(source_broker, source, broker_factory):
    broker = broker_factory(
        {**SETTINGS, "authorizer.class.name": STANDARD_AUTHORIZER, "allow.everyone.if.no.acl.found": "true"}
    )
    allow = "acls", "--add", "--allow-principal=User:ANONYMOUS", "--topic=t"
    cli.run(*allow, "--operation=Describe", bootstrap=broker.bootstrap)
    source.create_topic("t")
    append(source, "t", 1)
    mirror = MirrorAdmin(broker.bootstrap, "m").create(source_broker.bootstrap, "t")
    mirror.wait_until_copied("t", 1)
    mirror.alter(MirrorOperation.PAUSE)
    with pytest.raises(AlterMirrorError):
        mirror.alter(MirrorOperation.RECOPY, topics="t")
    mirror.wait_for("t", end_offset=1)
    cli.run(*allow, "--operation=Delete", bootstrap=broker.bootstrap)
    mirror.alter(MirrorOperation.RECOPY, topics="t")
    mirror.wait_for("t", end_offset=0)


def test_a_recreated_topic_replaces_a_copy_without_records(source_broker, source, tmp_path, request):
    broker, topics = BrokerProcess(tmp_path / "copy", SETTINGS), ("kept", "unused", "purged")  # it logs the divergences
    request.addfinalizer(broker.close)
    broker.start()
    mirror = MirrorAdmin(broker.bootstrap, "m").create(source_broker.bootstrap, ".*")
    for topic, count in zip(topics, (3, 0, 3), strict=True):
        source.create_topic(topic, 2)
        append(source, topic, count)
        mirror.wait_until_copied(topic, count)
    delete_records(source, "purged", 3)
    with broker.connect() as client:
        eventually(lambda: client.start_offset("purged") == 3)
    for topic in topics:
        source.delete_topic(topic)
        source.create_topic(topic)
        append(source, topic, 1)
        mirror.wait_for("kept", partition=1, state="FAILED")
    for topic in topics[1:]:
        mirror.wait_until_copied(topic, 1)
    mirror.wait_for("kept", state="FAILED", end_offset=3)


def test_retention_overtakes_the_first_copy(source_broker, source, broker_factory):
    broker, partitions = broker_factory(SETTINGS), range(4)

    def roll(count: int) -> None:
        for index in [*partitions] * count:
            source.append("t", batches.from_values("x" * 600_000, timestamp=now_ms()), index)

    source.create_topic("t", len(partitions), **{"retention.bytes": "1048576", "segment.bytes": "1048576"})
    roll(2)
    mirror = MirrorAdmin(broker.bootstrap, "m").create(
        source_broker.bootstrap, "t", {"mirror.max.bytes.per.second": "1000"}
    )
    eventually(lambda: any(status.end_offset > 0 for status in mirror.describe().partitions))
    roll(3)
    eventually(lambda: all(source.start_offset("t", index) == 3 for index in partitions))
    mirror.alter(MirrorOperation.ALTER, configs={"mirror.max.bytes.per.second": "0"})
    with broker.connect() as client:
        for index in partitions:
            assert not mirror.wait_until_copied("t", 5, index).warning
            assert client.fetch_all("t", index, 3) == source.fetch_all("t", index, 3)
        eventually(lambda: all(client.start_offset("t", index) == 3 for index in partitions))


def test_a_deleted_topic_is_kept_and_a_recreated_one_is_replaced_on_request(source_broker, source, tmp_path, request):
    broker, topics = BrokerProcess(tmp_path / "copy", SETTINGS), ("deleted", "recreated")  # it may log the divergence
    request.addfinalizer(broker.close)
    broker.start()
    mirror = MirrorAdmin(broker.bootstrap, "m").create(source_broker.bootstrap, ".*")
    for topic in topics:
        source.create_topic(topic)
        append(source, topic, 3)
        commit(source_broker, topic, 2)
        mirror.wait_until_copied(topic, 3)
    eventually(lambda: get_offsets(broker) == dict.fromkeys(topics, 2))
    for topic in topics:
        source.delete_topic(topic)
        mirror.wait_for(topic, state="SOURCE_DELETED", error="")
    source.create_topic("recreated", 2)
    append(source, "recreated", 1)
    with pytest.raises(AlterMirrorError):
        mirror.alter(MirrorOperation.RECOPY, topics=".*")
    run(broker, "--recopy", "--topics=recreated", "--dry-run")
    mirror.wait_for("recreated", state="FAILED", end_offset=3)
    run(broker, "--recopy", "--topics=recreated")
    run(broker, "--describe", "--wait", "--timeout=60000")
    assert len(run(broker, "--promote", "--timeout=60000")["partitions"]) == 3
    assert get_offsets(broker) == {"deleted": 2}
    with broker.connect() as client:
        assert [client.end_offset(topic) for topic in topics] == [3, 1]
