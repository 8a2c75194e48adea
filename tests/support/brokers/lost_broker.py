"""A stopped broker with tiered topics, on copies of which the offline tools are tested."""

from __future__ import annotations

import json
import shutil
import time
from pathlib import Path
from typing import Any, NamedTuple

from confluent_kafka import Producer

from tests.support.brokers.process import BrokerFactory, BrokerProcess
from tests.support.brokers.tiered import (
    create_tiered_topic,
    remote_base_offsets,
    remote_objects,
    store_directory,
    tiered_properties,
    wait_until_remote_only,
)
from tests.support.clients import cli
from tests.support.clients.admin import delete_records
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.transactional_producer import RawProducer, wait_for_markers
from tests.support.formats import batches

SMALL_SEGMENTS = {"internal_segment_bytes": "1024"}
PROPERTIES = {"transaction.state.log.num.partitions": "1", "offsets.topic.num.partitions": "1"}


class Original(NamedTuple):
    """The stopped broker, and what clients saw of it.

    Its topics:
        events: Three partitions. Stock clients wrote to the first two, and offsets below 4 of the second are deleted.
        plain: Offsets 0 to 5 of `producer_id`, one per segment. All but the last are only in the remote tier.
        open: Offsets 0 and 1 are uploaded. They belong to transactions that were committed and aborted afterwards.
        scheduled: One record per segment. Offset 2 is pending, and offsets 0 to 3 are uploaded.
        untiered: One record.
    """

    broker: BrokerProcess
    cluster_id: str
    topic_ids: dict[str, bytes]
    producer_id: int
    events: dict[int, list[batches.Batch]]


def filler(label: object) -> str:
    """Return a value of which only one fits into a small segment."""
    return f"{label}:".ljust(600, "x")


def plain_batch(producer_id: int, sequence: int) -> bytes:
    """Return the batch with this sequence number, and offset, of the topic `plain`."""
    options = {"producer_id": producer_id, "producer_epoch": 0, "base_sequence": sequence}
    return batches.from_values(filler(sequence), timestamp=int(time.time() * 1000), **options)


def write_with_stock_clients(broker: BrokerProcess, topic: str, label: str) -> None:
    """Write idempotent records and committed and aborted transactions to partitions 0 and 1, then roll both."""
    idempotent = Producer({"bootstrap.servers": broker.bootstrap, "enable.idempotence": True})
    transactional = Producer({"bootstrap.servers": broker.bootstrap, "transactional.id": "stock"})
    transactional.init_transactions(30)
    for outcome in ("committed", "aborted", "committed"):
        transactional.begin_transaction()
        for producer, kind in ((transactional, outcome), (idempotent, "idempotent"), (transactional, outcome)):
            for partition in (0, 1):
                producer.produce(topic, filler(f"{label}-{kind}"), partition=partition)
            assert producer.flush(30) == 0
        (transactional.abort_transaction if outcome == "aborted" else transactional.commit_transaction)(30)
    with RawClient((broker.host, broker.port)) as client:
        for partition in (0, 1):
            wait_for_markers(client, topic, partition)
            offset = client.append(topic, batches.from_values(filler(f"{label}-tail")), partition)
            wait_until_remote_only(broker, topic, offset, partition)


def create_original(directory: Path) -> Original:
    """Run a broker with two log directories until everything is uploaded, and stop it."""
    log_dirs = {"log.dirs": f"{directory / 'data' / 'disk-0'},{directory / 'data' / 'disk-1'}"}
    broker = BrokerProcess(directory, tiered_properties(directory / "store") | PROPERTIES | log_dirs)
    broker.start()
    try:
        with RawClient((broker.host, broker.port)) as client:
            topic_ids = {
                "events": create_tiered_topic(client, "events", 3, max_message_bytes="5000", **SMALL_SEGMENTS),
                "plain": create_tiered_topic(client, "plain", **SMALL_SEGMENTS),
                "open": create_tiered_topic(client, "open", **SMALL_SEGMENTS),
                "scheduled": create_tiered_topic(client, "scheduled", delivery_mode="scheduled", **SMALL_SEGMENTS),
            }
            client.create_topic("untiered")
            client.append("untiered", batches.from_values("local"))
            producer_id = client.producer_id()
            for sequence in range(3):
                client.append("plain", plain_batch(producer_id, sequence))
        broker.restart()  # starts another leader epoch
        with RawClient((broker.host, broker.port)) as client:
            for sequence in range(3, 6):
                client.append("plain", plain_batch(producer_id, sequence))
            _write_open_transactions(client)
            now_ms = int(time.time() * 1000)
            for offset, delay_ms in enumerate((-60_000, -60_000, 86_400_000, -60_000, -60_000)):
                client.append("scheduled", batches.from_values(filler(offset), timestamp=now_ms + delay_ms))
            write_with_stock_clients(broker, "events", "old")
            assert delete_records(client, "events", 4, 1).error_code == 0
            eventually(lambda: remote_base_offsets(broker, "events", 1)[0] == 4, what="remote deletion")
            eventually(lambda: len(remote_objects(broker, "events", f"1/{0:019d}[012]-*")) == 0, what="remote deletion")
            eventually(lambda: remote_base_offsets(broker, "scheduled") == [0, 1, 2, 3], what="upload")
            for topic, offset in (("plain", 5), ("open", 2), ("scheduled", 2)):
                wait_until_remote_only(broker, topic, offset)
            events = {
                index: batches.parse(client.fetch_all("events", index, start)) for index, start in ((0, 0), (1, 4))
            }
            cluster_id = client.metadata([]).cluster_id
        assert broker.stop() == 0
    finally:
        broker.close()
    assert not broker.logged_errors()
    return Original(broker, cluster_id, topic_ids, producer_id, events)


def _write_open_transactions(client: RawClient) -> None:
    committing, aborting = RawProducer(client, "committing").init(), RawProducer(client, "aborting").init()
    for producer, value in ((committing, "committed"), (aborting, filler("aborted"))):
        assert producer.add_partitions("open", 0) == [0]
        producer.send("open", value)
    committing.send("open", filler("tail"))
    assert (committing.finish(commit=True), aborting.finish(commit=False)) == (0, 0)
    wait_for_markers(client, "open")


def copy_broker(original: Original, broker_factory: BrokerFactory, *, is_disk_lost: bool) -> BrokerProcess:
    """Return a stopped broker with a copy of the store and, unless they are lost, of the log directories."""
    broker = broker_factory(PROPERTIES, start=False)
    shutil.copytree(store_directory(original.broker), broker.directory / "store")
    if not is_disk_lost:
        shutil.copytree(original.broker.data_directory, broker.data_directory)
    broker.properties |= tiered_properties(broker.directory / "store")
    broker.properties["log.dirs"] = f"{broker.data_directory / 'disk-0'},{broker.data_directory / 'disk-1'}"
    broker.prepare()
    return broker


def segment_object(broker: BrokerProcess, topic: str, base_offset: int, suffix: str) -> Path:
    """Return an object of partition 0."""
    [path] = remote_objects(broker, topic, f"0/{base_offset:020d}-*{suffix}")
    return path


def read_tree(directory: Path) -> dict[Path, bytes]:
    """Return the contents of all files under a directory."""
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


class Report(NamedTuple):
    """The exit status and the JSON lines of an offline command."""

    code: int
    lines: list[dict[str, Any]]

    def offsets(self, kind: str) -> list[tuple[int, int]]:
        """Return the first and last offset of each line of a type."""
        return [(line.get("firstOffset"), line.get("lastOffset")) for line in self.lines if line["type"] == kind]

    def findings(self) -> list[tuple[str, str]]:
        """Return the severity and kind of each finding of `verify`."""
        return [(line["type"], line["kind"]) for line in self.lines if "kind" in line]


def _run(command: str, *arguments: str) -> Report:
    result = cli.run_unchecked(command, *arguments, "--json")
    return Report(result.code, [json.loads(line) for line in result.out.splitlines()])


def restore(broker: BrokerProcess, *arguments: str) -> Report:
    """Run `odradek restore` with a broker's properties."""
    broker.prepare()
    return _run("restore", str(broker.properties_path), *arguments)


def verify(broker: BrokerProcess, *arguments: str) -> Report:
    """Run `odradek verify` on a broker's log directories and its store."""
    directories = map(str, broker.log_directories)
    return _run("verify", *directories, *arguments, "--jobs", "1", "--config", str(broker.properties_path))


def repair(broker: BrokerProcess, *arguments: str) -> Report:
    """Run `odradek repair` on a broker's log directories."""
    return _run("repair", *map(str, broker.log_directories), "--jobs", "1", *arguments)
