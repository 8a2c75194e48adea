"""A migration from Kafka 2.8 with ZooKeeper, the oldest supported source."""

from contextlib import closing
from functools import partial

import pytest

from tests.support.brokers.process import BrokerProcess, KafkaProcess
from tests.support.clients import cli
from tests.support.clients.admin import describe_configs
from tests.support.clients.mirror_workload import (
    MIRROR,
    PARTITIONS,
    TransactionWriter,
    create_mirror,
    promote,
    read_values,
)
from tests.support.clients.offsets import commit, fetch_committed
from tests.support.formats import batches
from tests.support.harnesses.clocks import now_ms
from tests.support.services import java

pytestmark = [pytest.mark.jvm, pytest.mark.timeout(600)]


class OldKafka(BrokerProcess):
    start_timeout_s = KafkaProcess.start_timeout_s
    log_name = KafkaProcess.log_name
    main_class = "kafka.Kafka"
    ready_line = "[KafkaServer id=1] started"

    def command(self) -> list[str]:
        return java.command_line(
            self.main_class, str(self.properties_path), classpath_file=java.ZOOKEEPER_CLASSPATH_FILE
        )

    def close(self) -> None:
        if self.process is not None:
            self.kill()


class ZooKeeper(OldKafka):
    main_class = "org.apache.zookeeper.server.ZooKeeperServerMain"
    ready_line = "Snapshotting"

    def default_properties(self) -> dict[str, str]:
        address = {"clientPortAddress": self.host, "clientPort": str(self.port)}
        return {**address, "dataDir": str(self.data_directory), "admin.enableServer": "false"}


@pytest.fixture
def kafka(tmp_path):
    zookeeper = ZooKeeper(tmp_path / "zookeeper")
    properties = {
        "broker.id": "1",
        "zookeeper.connect": zookeeper.bootstrap,
        "zookeeper.session.timeout.ms": "60000",
        "log.cleaner.enable": "false",
        "log.segment.bytes": "100000",
        "log.retention.bytes": "5000000",
        "offsets.topic.num.partitions": "1",
        "offsets.topic.replication.factor": "1",
        "transaction.state.log.num.partitions": "1",
        "transaction.state.log.replication.factor": "1",
        "transaction.state.log.min.isr": "1",
    }
    with closing(zookeeper), closing(OldKafka(tmp_path / "kafka", properties)) as node:
        zookeeper.start()
        node.start()
        yield node


@pytest.fixture
def destination(tmp_path):
    with closing(BrokerProcess(tmp_path / "destination", {"offsets.topic.num.partitions": "3"})) as broker:
        broker.start()
        yield broker
    assert not broker.logged_errors()


def test_records_configs_and_groups_move_from_kafka_2_8(kafka, destination, tmp_path):
    at_source = partial(cli.run, bootstrap=kafka.bootstrap)
    mirrors = partial(cli.run_json, "mirrors", "--mirror", MIRROR, bootstrap=destination.bootstrap)
    at_source("topics", "--create", "--topic=t", f"--partitions={PARTITIONS}")
    at_source("topics", "--create", "--topic=limited", "--config=message.timestamp.difference.max.ms=5000")
    writer = TransactionWriter(kafka.bootstrap, "t", "writer", "kafka")
    for number in range(3):
        writer.write(number)
    offsets = {"billing": 7, "audit": 2, "deleted": 1}
    with kafka.connect() as client:
        for group, offset in offsets.items():
            commit(client, group, "t", offset)

    create_mirror(tmp_path, kafka.bootstrap, destination.bootstrap, ".*")
    mirrors("--describe", "--wait")
    with destination.connect() as client:
        assert {group: fetch_committed(client, group, "t")[0] for group in offsets} == offsets
    report = mirrors("--promote", "--dry-run")
    assert (report["topics"], report["neededBytes"]) == (["limited", "t"], 0)
    assert ["segment.bytes" in warning for warning in report["warnings"]] == [True], report
    at_source("groups", "--delete", "--group=deleted")
    promote(destination.bootstrap)

    assert writer.committed and sorted(read_values(destination.bootstrap, "t").values()) == sorted(writer.committed)
    assert read_values(destination.bootstrap, "t", "read_uncommitted") == read_values(
        kafka.bootstrap, "t", "read_uncommitted"
    )
    with destination.connect() as client:
        assert [fetch_committed(client, group, "t")[0] for group in offsets] == [7, 2, -1]
        expected = {
            "segment.bytes": "1048576",
            "retention.bytes": "5000000",
            "message.timestamp.before.max.ms": "5000",
            "message.timestamp.after.max.ms": "5000",
        }
        assert {key: value for key, (value, _) in describe_configs(client, "limited", *expected).items()} == expected
        client.append("t", batches.build([batches.Record(b"tomorrow", timestamp=now_ms() + 86_400_000)]))
