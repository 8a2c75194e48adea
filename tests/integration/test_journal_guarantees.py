"""Which requests wait for the journal, on a broker that holds back the journal syncs of one of two directories."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from typing import Any

import pytest

from tests.support.brokers.log_dirs import create_in, log_dirs, move, wait_until_only_in
from tests.support.brokers.process import BrokerProcess
from tests.support.clients.admin import delete_records
from tests.support.clients.metrics_scraper import scrape
from tests.support.clients.offsets import commit, fetch_committed
from tests.support.clients.raw_client import eventually, produce_values
from tests.support.clients.schema_ids import register_schema
from tests.support.clients.share_queue import ACCEPT, ShareQueue
from tests.support.clients.transactional_producer import RawProducer, fetch_markers
from tests.support.faults.disk import fetch_record_values, newest_file, partition_dir
from tests.support.faults.injected_disk import InjectedDisk
from tests.support.formats.batches import Record, build, from_values

pytestmark = pytest.mark.linux

SILENCE_S = 0.15
MAX_TIMESTAMP = -3
PROPERTIES = {
    "offsets.topic.num.partitions": "1",
    "transaction.state.log.num.partitions": "1",
    "share.coordinator.state.topic.num.partitions": "1",
}
INTERNAL_TOPICS = ("__consumer_offsets", "__transaction_state", "__share_group_state", "_schemas")


class Node:
    """A broker whose internal topics are on `disk`."""

    def __init__(self, directory, properties: dict[str, str]) -> None:
        self.disk, self.other_path = InjectedDisk(directory / "held"), directory / "other"
        self.broker = BrokerProcess(directory / "broker", properties | log_dirs(self.other_path, self.disk.path))
        self.registry_url = self.broker.enable_schema_registry()
        self.disk.attach(self.broker)
        self.broker.start()
        self.client = self.broker.connect()
        for topic in INTERNAL_TOPICS:
            move(self.client, self.disk.path, topic)

    def create_topic(self, name: str, **configs: str) -> None:
        create_in(self.client, name, self.disk.path, **configs)
        self.client.append(name, from_values("first"))

    def assert_waits(self, request: Callable[[], Any], check_meanwhile: Callable[[], bool] = lambda: True) -> Any:
        """Check that a request completes only after the journal's sync, and return its result."""
        with ThreadPoolExecutor() as pool, self.disk.hold_journal_syncs():
            result = pool.submit(request)
            assert not wait([result], SILENCE_S).done, result.result()
            assert check_meanwhile()
        return result.result()

    def close(self) -> None:
        self.client.close()
        self.broker.close()
        assert not self.broker.logged_errors()


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    properties = PROPERTIES | {"log.flush.offset.checkpoint.interval.ms": "3600000"}
    node = Node(tmp_path_factory.mktemp("journal"), properties)
    yield node
    node.close()


def test_acks_all_waits(node, unique):
    node.create_topic(unique)
    assert node.assert_waits(lambda: node.client.append(unique, from_values("second"))) == 1


def test_acks_1_does_not_wait_but_consumers_do(node, unique):
    node.create_topic(unique)
    with node.disk.hold_journal_syncs():
        assert node.client.append(unique, from_values("second"), acks=1) == 1
        fetched = node.client.fetch(unique, 1)
        assert (fetched.error_code, fetched.high_watermark) == (0, 1) and not fetched.records
    assert node.client.fetch(unique, 1, max_wait_ms=10_000).records


@pytest.mark.parametrize("api", ["ListOffsets", "DeleteRecords"])
def test_the_end_offset_includes_records_acknowledged_with_acks_1(node, unique, api):
    def append_and_find_end() -> int:
        node.client.append(unique, from_values("second"), acks=1)
        if api == "ListOffsets":
            return node.client.end_offset(unique)
        return delete_records(node.client, unique, -1).low_watermark

    node.create_topic(unique)
    assert node.assert_waits(append_and_find_end) == 2


def test_the_max_timestamp_is_found_while_its_record_awaits_the_sync(node, unique):
    node.create_topic(unique)
    timestamp = node.client.list_offset(unique, MAX_TIMESTAMP, version=7).timestamp + 1
    segment = newest_file(node.disk.path / f"{unique}-0", ".log")
    size = segment.stat().st_size

    def append_and_look_up() -> int:
        producer.send("produce", 9, **produce_values(unique, {0: build([Record(b"second", timestamp=timestamp)])}))
        eventually(lambda: segment.stat().st_size > size)
        return node.client.list_offset(unique, MAX_TIMESTAMP, version=7).offset

    with node.broker.connect() as producer:
        assert node.assert_waits(append_and_look_up) == 1


def test_a_topic_that_opts_out_does_not_wait(node, unique):
    node.create_topic(unique, journal_enable="false")
    with node.disk.hold_journal_syncs():
        node.client.append(unique, from_values("second"))
        assert fetch_record_values(node.client, unique) == [b"first", b"second"]


def test_an_offset_commit_does_not_wait_and_is_visible(node, unique):
    node.create_topic(unique)
    commit(node.client, unique, unique, 0)
    with node.disk.hold_journal_syncs():
        commit(node.client, unique, unique, 1)
        assert fetch_committed(node.client, unique, unique)[0] == 1


def test_a_share_acknowledgement_does_not_wait(node, unique):
    with ShareQueue(node.broker, unique) as queue:
        queue.append(1)
        consumer = queue.consumer()
        assert consumer.fetch().acquired
        with node.disk.hold_journal_syncs():
            assert consumer.acknowledge((0, 0, ACCEPT)) == 0


def test_with_flush_on_append_every_write_waits(tmp_path, request):
    node = Node(tmp_path, PROPERTIES | {"odradek.log.flush.on.append": "true"})
    request.addfinalizer(node.close)
    node.create_topic("t")
    node.assert_waits(lambda: node.client.append("t", from_values("second"), acks=1))
    commit(node.client, "group", "t", 0)
    node.assert_waits(lambda: commit(node.client, "group", "t", 1))
    with ShareQueue(node.broker, "queue") as queue:
        queue.append(1)
        consumer = queue.consumer()
        assert consumer.fetch().acquired
        assert node.assert_waits(lambda: consumer.acknowledge((0, 0, ACCEPT))) == 0


def test_a_schema_waits(node):
    first_id = register_schema(node.registry_url, "first")
    assert node.assert_waits(lambda: register_schema(node.registry_url, "second")) > first_id


@pytest.mark.parametrize("is_commit", [True, False])
def test_each_step_of_a_transaction_waits_before_the_next_reaches_another_directory(node, unique, is_commit):
    create_in(node.client, unique, node.other_path)
    commit(node.client, unique, unique, 0)
    producer = RawProducer(node.client, unique).init()
    assert node.assert_waits(lambda: producer.add_partitions(unique, 0)) == [0]
    with node.disk.hold_journal_syncs():  # the other directory has its own journal
        producer.send(unique, "first")
        producer.send(unique, "second")
    assert node.assert_waits(lambda: producer.add_group(unique)) == 0
    assert node.assert_waits(lambda: producer.commit_offsets(unique, [(unique, 0, 1)])) == [0]
    with node.broker.connect() as reader:
        assert node.assert_waits(lambda: producer.end(commit=is_commit), lambda: not fetch_markers(reader, unique)) == 0
        eventually(lambda: fetch_markers(reader, unique))


def test_a_transaction_completes_only_after_its_marker_in_another_directory_is_durable(node, unique, request):
    def move_coordinator(path) -> None:
        assert move(node.client, path, "__transaction_state") == 0
        wait_until_only_in(node.client, path, "__transaction_state")

    def get_state() -> str:
        [row] = node.client.request("describe_transactions", 0, transactional_ids=[unique]).transaction_states
        return row.transaction_state

    node.create_topic(unique)
    with node.broker.connect() as client:
        producer = RawProducer(client, unique).init()
        move_coordinator(node.other_path)
        request.addfinalizer(lambda: move_coordinator(node.disk.path))
        producer.add_partitions(unique, 0)
        producer.send(unique, "second")
        assert node.assert_waits(lambda: producer.end(commit=True), lambda: get_state() != "CompleteCommit") == 0
    eventually(lambda: get_state() == "CompleteCommit")


def test_the_first_records_of_new_partitions_share_their_syncs(broker_factory):
    broker = broker_factory({"log.initial.task.delay.ms": "3600000"})

    def count_syncs() -> float:
        return sum(scrape(broker)["odradek_log_dir_sync_seconds_count"].values())

    with broker.connect() as client:
        before = count_syncs()
        client.create_topic("t", 100)
        response = client.request("produce", 9, **produce_values("t", dict.fromkeys(range(100), from_values("first"))))
        assert [each.error_code for each in response.responses[0].partition_responses] == [0] * 100
        assert 0 < count_syncs() - before < 20


def test_a_broker_with_the_journal_switched_off_replays_it_first(broker_factory):
    broker = broker_factory()
    with broker.connect() as client:
        client.create_topic("t")
        client.append("t", from_values("first"))
        segment = newest_file(partition_dir(broker, "t"), ".log")
        flushed = segment.read_bytes()
        client.append("t", from_values("second"))
    broker.kill()
    segment.write_bytes(flushed)
    directories = {path.name for path in broker.data_directory.iterdir() if path.is_dir()}
    assert directories == {"__cluster_metadata-0", "t-0"}  # Kafka rejects any other
    broker.properties["odradek.log.journal.enable"] = "false"
    broker.start()
    with broker.connect() as client:
        client.append("t", from_values("third"))
        client.append("t", from_values("fourth"))
        assert fetch_record_values(client, "t") == [b"first", b"second", b"third", b"fourth"]
    assert not list(broker.data_directory.glob("*.journal*"))
