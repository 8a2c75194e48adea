"""Random operations and faults on a tiered broker, compared with a model before and after `odradek restore`."""

from __future__ import annotations

import random
import shutil
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from odradek.storage.remote.layout import decode_topic_descriptor
from tests.support.brokers import log_dirs
from tests.support.brokers.lost_broker import PROPERTIES, restore, verify
from tests.support.brokers.process import BrokerFactory, BrokerProcess
from tests.support.brokers.tiered import (
    create_tiered_topic,
    local_base_offsets,
    remote_objects,
    store_directory,
    tiered_properties,
    wait_until_remote_only,
)
from tests.support.clients.admin import delete_records, set_configs
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.transactional_producer import RawProducer, wait_for_markers
from tests.support.formats import batches

TOPICS = ("a", "b")


@dataclass
class PartitionModel:
    """The committed values by offset, and the range that the log start offset must be in."""

    values: dict[int, bytes] = field(default_factory=dict)
    end_offset: int = 0
    min_start_offset: int = 0
    max_start_offset: int = 0


def read_committed(client: RawClient, topic: str, partition: int) -> dict[int, bytes]:
    """Filter each response by its own list of aborted transactions, as consumers do."""
    values, offset = {}, client.start_offset(topic, partition)
    while offset < client.end_offset(topic, partition):
        result = client.fetch_across_tiers(topic, offset, partition, isolation=1)
        assert result.error_code == 0 and result.records, result
        pending = {(txn.producer_id, txn.first_offset) for txn in result.aborted_transactions or ()}
        for batch in batches.parse(result.records):
            assert batch.base_offset <= offset < batch.next_offset
            aborted = {txn for txn in pending if txn[0] == batch.producer_id and txn[1] <= batch.last_offset}
            if batch.attributes & batches.CONTROL:
                pending -= aborted
            elif not aborted:
                values[offset] = batch.records()[0].value
            offset = batch.next_offset
    return values


class Scenario:
    """A broker, its model, and one method for each operation."""

    def __init__(self, broker: BrokerProcess, seed: int) -> None:
        self.broker, self.rng = broker, random.Random(seed)
        self.client = RawClient((broker.host, broker.port))
        self.topics: dict[str, list[PartitionModel]] = {}
        for topic in TOPICS:
            self.recreate(topic, 0)
        self.upload_everything()  # before its first upload, a broker would start a new store during an outage

    def run_step(self) -> None:
        operations = [self.produce] * 8 + [self.transact] * 3 + [self.toggle_store] * 2
        operations += [self.delete_records, self.shorten_retention, self.toggle_copying, self.disable_and_enable]
        operations += [self.recreate, self.add_partition, self.move, self.kill]
        topic, operation = self.rng.choice(TOPICS), self.rng.choice(operations)
        partition = self.rng.randrange(len(self.topics[topic]))
        print(operation.__name__, topic, partition)
        operation(topic, partition)

    def _value(self) -> str:
        return self.rng.randbytes(self.rng.randrange(10, 300)).hex()

    def produce(self, topic: str, partition: int, value: str = "") -> None:
        model = self.topics[topic][partition]
        for text in [value] if value else [self._value() for _ in range(self.rng.randint(1, 6))]:
            assert self.client.append(topic, batches.from_values(text), partition) == model.end_offset
            model.values[model.end_offset] = text.encode()
            model.end_offset += 1

    def transact(self, topic: str, partition: int) -> None:
        model, commit = self.topics[topic][partition], self.rng.random() < 0.5
        producer = RawProducer(self.client, "id").init()
        assert producer.add_partitions(topic, partition) == [0]
        for _ in range(self.rng.randint(1, 3)):
            value = self._value()
            assert producer.send(topic, value, partition=partition) == model.end_offset
            if commit:
                model.values[model.end_offset] = value.encode()
            model.end_offset += 1
            self.produce(topic, partition)
        assert producer.finish(commit=commit) == 0
        model.end_offset = wait_for_markers(self.client, topic, partition)

    def toggle_store(self, *_: object) -> None:
        store = store_directory(self.broker)
        unmounted = store.with_name("unmounted")
        store.rename(unmounted) if store.exists() else unmounted.rename(store)

    def delete_records(self, topic: str, partition: int) -> None:
        model = self.topics[topic][partition]
        offset = self.rng.randint(0, model.end_offset)
        assert delete_records(self.client, topic, offset, partition).error_code == 0
        model.min_start_offset = max(model.min_start_offset, offset)
        model.max_start_offset = max(model.max_start_offset, offset)

    def shorten_retention(self, topic: str, partition: int) -> None:
        set_configs(
            self.client, topic, retention_bytes="4000", local_retention_bytes="1", remote_log_copy_disable="false"
        )
        self.transact(topic, partition)
        set_configs(self.client, topic, retention_bytes="-1")
        self._accept_start_offsets(topic)

    def _accept_start_offsets(self, topic: str) -> None:
        for index, model in enumerate(self.topics[topic]):
            model.max_start_offset = max(model.max_start_offset, self.client.start_offset(topic, index))

    def toggle_copying(self, topic: str, _: int, is_disabled: bool | None = None) -> None:
        is_disabled = self.rng.random() < 0.5 if is_disabled is None else is_disabled
        configs = {"remote_log_copy_disable": str(is_disabled), "local_retention_bytes": "-2" if is_disabled else "1"}
        set_configs(self.client, topic, **configs)

    def disable_and_enable(self, topic: str, partition: int) -> None:
        set_configs(self.client, topic, remote_storage_enable="false", remote_log_delete_on_disable="true")
        self._accept_start_offsets(topic)
        self.rng.choice([self.produce, self.produce, self.kill])(topic, partition)
        set_configs(self.client, topic, remote_storage_enable="true", remote_log_delete_on_disable="false")

    def recreate(self, topic: str, _: int) -> None:
        if topic in self.topics:
            RawProducer(self.client, "id").init()  # or a marker in progress could be retried on the new topic
            self.client.delete_topic(topic)
        create_tiered_topic(self.client, topic, internal_segment_bytes="1024")
        self.topics[topic] = [PartitionModel()]

    def add_partition(self, topic: str, _: int) -> None:
        self.topics[topic].append(PartitionModel())
        request = [{"name": topic, "count": len(self.topics[topic]), "assignments": None}]
        assert self.client.request("create_partitions", 3, topics=request, timeout_ms=15000).results[0].error_code == 0
        self.client.wait_for_topic(topic, len(self.topics[topic]))

    def move(self, topic: str, partition: int) -> None:
        assert log_dirs.move(self.client, self.rng.choice(self.broker.log_directories), topic, partition) == 0

    def kill(self, *_: object) -> None:
        self.broker.kill()
        self.start()
        RawProducer(self.client, "id").init()  # waits for the coordinator, which may write the last marker again
        for topic, models in self.topics.items():
            for index, model in enumerate(models):
                repeated = batches.parse(self.client.fetch_all(topic, index, model.end_offset))
                assert all(batch.attributes & batches.CONTROL for batch in repeated)
                model.end_offset += len(repeated)

    def start(self) -> None:
        self.client.close()
        self.broker.start()
        self.client = RawClient((self.broker.host, self.broker.port))

    def upload_everything(self) -> None:
        """Wait until only one record of each partition is local, and the store has nothing that was deleted."""
        store = store_directory(self.broker)
        if not store.exists():
            self.toggle_store()
        for topic, models in self.topics.items():
            self.toggle_copying(topic, 0, is_disabled=False)
            for index, model in enumerate(models):
                eventually(lambda t=topic, i=index: len(log_dirs.replica_locations(self.client, t, i)) == 1)
                for _ in range(2):
                    self.produce(topic, index, "x" * 900)
                wait_until_remote_only(self.broker, topic, model.end_offset - 1, index)
            starts = tuple(self.client.start_offset(topic, index) for index in range(len(models)))
            eventually(lambda t=topic, s=starts: self._stored_start_offsets(t) == [s], what="topic.json")

    def _stored_start_offsets(self, topic: str) -> list[tuple[int, ...]]:
        try:
            paths = remote_objects(self.broker, topic, "topic.json")
            return [decode_topic_descriptor(path.read_bytes()).log_start_offsets for path in paths]
        except FileNotFoundError:
            return []

    def check(self) -> None:
        for topic, models in self.topics.items():
            for index, model in enumerate(models):
                start_offset = self.client.start_offset(topic, index)
                assert model.min_start_offset <= start_offset <= model.max_start_offset, (topic, index)
                model.min_start_offset = model.max_start_offset = start_offset
                assert self.client.end_offset(topic, index) == model.end_offset
                expected = {offset: value for offset, value in model.values.items() if offset >= start_offset}
                assert read_committed(self.client, topic, index) == expected, (topic, index)


@pytest.mark.sampled(one_in=2)
@pytest.mark.parametrize(("seed", "step_count"), [(1, 30), (4, 120)])
def test_both_tiers_and_a_restore_match_the_model(
    broker_factory: BrokerFactory, tmp_path: Path, seed: int, step_count: int
):
    directories = log_dirs.new_directories(tmp_path, 2)
    broker = broker_factory(tiered_properties(tmp_path / "store") | PROPERTIES | log_dirs.log_dirs(*directories))
    scenario = Scenario(broker, seed)
    for _ in range(step_count):
        scenario.run_step()
    scenario.upload_everything()
    scenario.check()

    def has_no_garbage() -> bool:
        assert broker.stop() == 0
        report = verify(broker, "--download")
        assert report.code == 0, report
        remote_findings = [kind for _, kind in report.findings() if kind.startswith("remote-")]
        assert "remote-unknown" not in remote_findings
        if remote_findings:
            scenario.start()
        return not remote_findings

    eventually(has_no_garbage)
    for topic, models in scenario.topics.items():
        for index, model in enumerate(models):
            [model.end_offset] = local_base_offsets(broker, topic, index)
            del model.values[model.end_offset]
    for directory in directories:
        shutil.rmtree(directory)
    assert restore(broker).code == 0
    scenario.start()
    with scenario.client:
        scenario.check()
