"""`odradek repair` and `odradek cluster repair` distinguish copied batches from local ones."""

import pytest

from odradek.protocol.messages.alter_mirror import MirrorOperation
from tests.support.brokers.cluster import ClusterFactory
from tests.support.brokers.fake_source import FakeSource, FakeTopic
from tests.support.brokers.mirrors import MirrorAdmin
from tests.support.brokers.process import BrokerFactory, is_reference_run
from tests.support.clients import cli
from tests.support.clients.raw_client import eventually
from tests.support.clients.transactional_producer import RawProducer, committed_records
from tests.support.faults.damage import METADATA, repair
from tests.support.formats import batches
from tests.support.formats.mirror_batches import TRANSACTIONAL
from tests.support.harnesses.clocks import now_ms
from tests.support.runner.sweeps import sized

pytestmark = pytest.mark.skipif(is_reference_run(), reason="Apache Kafka has no mirrors")

CLUSTER_PROPERTIES = {
    "transaction.state.log.num.partitions": "1",
    "odradek.cluster.offload.interval.ms": "3600000",
}


def copy(topic: FakeTopic, bootstrap: str, *, is_promoted: bool) -> None:
    """Mirror a topic as `t`, and then promote or pause it."""
    with FakeSource({"t": topic}) as source:
        mirror = MirrorAdmin(bootstrap, "m").create(source.brokers[0].address, "t", {"mirror.groups.include": ""})
        mirror.wait_until_copied("t", topic.end)
        mirror.alter(MirrorOperation.FORCE_PROMOTE if is_promoted else MirrorOperation.PAUSE)
        mirror.wait_for("t", state="STOPPED" if is_promoted else "PAUSED")


@pytest.mark.parametrize(("is_promoted", "gap"), [(True, 2**40), *sized([], full=[(False, 0)])])
def test_wal_repair_keeps_copied_producers_apart(cluster_factory: ClusterFactory, is_promoted: bool, gap: int) -> None:
    cluster = cluster_factory(CLUSTER_PROPERTIES, size=1)
    config, topic = str(cluster[1].properties_path), FakeTopic(configs={"retention.ms": "-1"}, last_stable_offset=0)
    with cluster.connect_routing() as client:
        client.create_topic("local")
        local = RawProducer(client, "local").init()
        producer = {"producer_epoch": local.epoch, "base_sequence": 0, "timestamp": now_ms()}
        local.send("local", "committed", version=12)
        assert local.finish(commit=True, version=5) == 0
        topic.append("undecided", attributes=TRANSACTIONAL, producer_id=local.producer_id, **producer)
        topic.append("<damaged>")
        topic.append("before the gap")
        topic.end += gap
        topic.append("idempotent", producer_id=local.producer_id + 1, **producer)
        copy(topic, cluster.bootstrap, is_promoted=is_promoted)
        eventually(lambda: client.end_offset("t") >= topic.end)
    cluster.kill(wipe=True)
    position = "position('<damaged>' IN payload)"
    cluster.query(
        f"UPDATE odradek.wal SET payload = overlay(payload PLACING '????' FROM {position}) WHERE {position} > 0"
    )

    cli.run("cluster", "repair", config, "--execute")
    cli.run("cluster", "verify", config, "--download")
    cluster.start()
    with cluster.connect_to_leader("t") as client:
        records = [(record.offset, record.value) for record in committed_records(client, "t")]
        assert records == [(2, b"before the gap"), (3 + gap, b"idempotent")]
        response = client.request("describe_producers", 0, topics=[{"name": "t", "partition_indexes": [0]}])
        assert [(row.error_code, row.active_producers) for row in response.topics[0].partitions] == [(0, [])]


def test_a_recovered_partition_of_a_promoted_topic_keeps_its_producers(broker_factory: BrokerFactory) -> None:
    broker = broker_factory()
    topic = FakeTopic(epoch=50)
    topic.append("copied")
    copy(topic, broker.bootstrap, is_promoted=True)
    [segment] = (broker.data_directory / METADATA).glob("*.log")
    position = segment.stat().st_size
    cli.run("topics", "--alter", "--topic=t", "--partitions=2", bootstrap=broker.bootstrap)
    with broker.connect() as client:
        client.wait_for_topic("t", 2)
        client.create_topic("later")
    broker.stop()
    with segment.open("r+b") as file:  # damages the record of the new partition
        file.seek(position + 70)
        file.write(b"?" * 20)
    (broker.data_directory / "t-1" / "leader-epoch-checkpoint").unlink(missing_ok=True)
    assert repair(broker.data_directory, "--execute", "--accept-metadata-loss")[0] == 0

    retried = batches.from_values("v", timestamp=now_ms(), producer_id=7, producer_epoch=0, base_sequence=0)
    for _ in range(2):
        broker.start()
        with broker.connect() as client:
            assert client.append("t", retried, 1) == 0
        broker.kill()
