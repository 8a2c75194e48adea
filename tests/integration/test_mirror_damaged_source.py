"""A source whose files were lost, damaged or restored from a backup does not damage the copy."""

import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from odradek.protocol.messages.alter_mirror import MirrorOperation
from tests.support.brokers.fake_source import FakeSource, FakeTopic
from tests.support.brokers.mirrors import MirrorAdmin
from tests.support.brokers.process import BrokerProcess, is_reference_run
from tests.support.clients.offsets import commit
from tests.support.clients.raw_client import eventually
from tests.support.clients.transactional_producer import fetch_offset
from tests.support.formats import batches

pytestmark = pytest.mark.skipif(is_reference_run(), reason="Apache Kafka has no mirrors")


@pytest.fixture
def destination(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BrokerProcess]:
    with closing(BrokerProcess(tmp_path_factory.mktemp("destination"))) as process:
        process.start()
        yield process


def write_and_commit(source: BrokerProcess, value: str, committed_offset: int) -> None:
    with source.connect() as client:
        client.append("orders", batches.from_values(value, value, value))
        commit(client, "readers", "orders", committed_offset)


def test_a_restored_source_fails_partitions_and_moves_no_group(destination: BrokerProcess, tmp_path: Path) -> None:
    with closing(BrokerProcess(tmp_path)) as source, destination.connect() as client:
        source.start()
        with source.connect() as source_client:
            source_client.create_topic("orders")
            shutil.copytree(source.data_directory, tmp_path / "backup")
            source_client.request("create_partitions", 3, topics=[{"name": "orders", "count": 2, "assignments": None}])
        write_and_commit(source, "lost", 1)
        mirror = MirrorAdmin(destination.bootstrap, "restored").create(source.bootstrap, "orders")
        mirror.wait_until_copied("orders", 0, partition=1)
        eventually(lambda: fetch_offset(client, "readers", "orders", stable=False) == (1, 0))
        mirror.alter(MirrorOperation.PAUSE)
        source.kill()
        shutil.rmtree(source.data_directory)
        (tmp_path / "backup").rename(source.data_directory)
        source.start()
        write_and_commit(source, "other", 3)
        mirror.alter(MirrorOperation.RESUME)
        mirror.wait_for("orders", state="FAILED")
        assert fetch_offset(client, "readers", "orders", stable=False) == (1, 0)
        mirror.wait_for("orders", partition=1, state="FAILED")


def test_a_damaged_base_offset_is_not_copied(destination: BrokerProcess) -> None:
    offsets = {"with-successor": 3, "ends-segment": 3, "ends-response": 3, "at-log-end": 5, "beyond-log-end": 1 << 20}
    topics = {name: FakeTopic() for name in offsets}
    for name, topic in topics.items():
        for offset in range(5):
            topic.append(f"value {offset}")
        intact = dict(topic.log)
        topic.log[1] = offsets[name].to_bytes(8) + intact[1][8:]
    topics["with-successor"].log[1] += intact[2]
    topics["ends-response"].log[3] = topics["with-successor"].log[1]  # a scan for offset 3 finds the damaged batch
    with FakeSource(topics) as source:
        mirror = MirrorAdmin(destination.bootstrap, "damaged")
        mirror.create(source.brokers[0].address, ".*", {"mirror.groups.include": ""})
        for name, topic in topics.items():
            assert mirror.wait_for(name, state="FAILED").end_offset == 1, name
            topic.log = intact
        mirror.alter(MirrorOperation.RESUME)
        for name in topics:
            mirror.wait_until_copied(name, 5)


def test_deleted_records_stay_deleted_after_a_crash_without_the_source(destination: BrokerProcess) -> None:
    topics = {"orders": FakeTopic(), "later": FakeTopic()}
    with FakeSource(topics) as source, destination.connect() as client:
        mirror = MirrorAdmin(destination.bootstrap, "lost")
        mirror.create(source.brokers[0].address, ".*", {"mirror.groups.include": ""})
        for name, topic in topics.items():  # the second deletion shows that the first has completed
            topic.append("deleted")
            topic.append("kept")
            mirror.wait_until_copied(name, 2)
            topic.start = 1
            eventually(lambda name=name: client.start_offset(name) == 1)
        mirror.alter(MirrorOperation.PAUSE)
    destination.kill()
    destination.start()
    with destination.connect() as client:
        assert client.start_offset("orders") == 1
