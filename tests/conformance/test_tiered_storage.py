"""Tiered storage gives the same records, offsets and errors as Apache Kafka with its LocalTieredStorage plugin."""

from __future__ import annotations

import shutil
import time
from collections.abc import Iterator
from contextlib import closing
from hashlib import sha256
from pathlib import Path
from struct import Struct
from typing import Any

import pytest

from odradek.broker.metadata.topic_names import REMOTE_LOG_METADATA
from odradek.protocol.errors import ErrorCode
from odradek.protocol.stored.framing import encode_metadata_record
from odradek.protocol.stored.remote_log import RemotePartitionDeleteMetadataRecord
from odradek.storage.remote import layout
from tests.support.brokers import log_dirs
from tests.support.brokers.pair import PROPERTIES, BrokerPair
from tests.support.brokers.process import BrokerProcess, BrokerStartupError, KafkaProcess
from tests.support.brokers.tiered import local_base_offsets, remote_objects, tiered_properties
from tests.support.clients import cli
from tests.support.clients.admin import (
    DELETE,
    SET,
    delete_records,
    describe_configs,
    incremental_alter_configs,
    set_configs,
)
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.tool_host import ToolHost
from tests.support.clients.transactional_producer import RawProducer, wait_for_markers
from tests.support.clients.transactions import read_committed
from tests.support.formats import batches
from tests.support.formats.batches import Record
from tests.support.harnesses.catalog import PARTITION, generate_catalog

pytestmark = pytest.mark.jvm

START = int(time.time() * 1000) - 3_600_000
MINUTE_MS = 60_000
LATEST, EARLIEST, MAX_TIMESTAMP, EARLIEST_LOCAL, LATEST_TIERED, EARLIEST_PENDING = SENTINELS = range(-1, -7, -1)
BATCH_RECORDS = 2
SEGMENT_RECORDS = 4
SMALL_SEGMENTS = {"internal_segment_bytes": "2400", "retention_ms": "-1"}
TIERED = {**SMALL_SEGMENTS, "remote_storage_enable": "true"}
HISTORY = "history"
"""A topic with several leader epochs and transactions, which both brokers inherit."""
HISTORY_MINUTES = ((0, 1, 5), (3, 50, 7, 8), (), (9, 2, 11, 12))
"""The timestamps of its plain batches in each leader epoch."""


def make_batch(minute: int, **options: Any) -> bytes:
    """Return a batch of two records. Two of these fill a segment."""
    timestamps = (START + minute * MINUTE_MS + delta for delta in range(BATCH_RECORDS))
    return batches.build([Record(b"v" * 500, b"%02d" % minute, timestamp=time) for time in timestamps], **options)


SEGMENT_BYTES = 2 * len(make_batch(0))


def write_history(broker: BrokerProcess) -> None:
    for epoch, minutes in enumerate(HISTORY_MINUTES):
        broker.start()
        with RawClient((broker.host, broker.port)) as client:
            if not epoch:
                client.create_topic(HISTORY, **SMALL_SEGMENTS)
            for minute in minutes:
                client.append(HISTORY, make_batch(minute))
        assert broker.stop() == 0


class TieredKafkaClient(RawClient):
    """Repeats a ListOffsets request that Kafka has failed because of a race.

    DelayedRemoteListOffsets.tryComplete checks twice whether the remote lookup is done. If the lookup ends between the
    checks, Kafka immediately sends its initial response, which is REQUEST_TIMED_OUT.
    """

    def list_offset(self, *arguments: Any, **options: Any) -> Any:
        for _ in range(3):
            result = super().list_offset(*arguments, **options)
            if result.error_code != ErrorCode.REQUEST_TIMED_OUT:
                break
        return result


class TieredPair(BrokerPair):
    """Both brokers start from copies of one directory, which saves restarting Kafka to get leader epochs."""

    def __init__(self, directory: Path) -> None:
        self.kafka_store = directory / "kafka-store"
        common = {**PROPERTIES, "remote.log.manager.task.interval.ms": "100"}
        self.ours = BrokerProcess(directory / "ours", tiered_properties(directory / "store") | common)
        plugin = {
            "remote.log.storage.system.enable": "true",
            "remote.log.storage.manager.class.name": "org.apache.kafka.server.log.remote.storage.LocalTieredStorage",
            "rsm.config.dir": str(self.kafka_store),
            "remote.log.metadata.manager.listener.name": "PLAINTEXT",
            "rlmm.config.remote.log.metadata.topic.num.partitions": "1",
            "rlmm.config.remote.log.metadata.topic.replication.factor": "1",
            "rlmm.config.remote.log.metadata.topic.min.isr": "1",
            "log.retention.ms": "-1",
            # Kafka cancels a remote read that takes longer, so on a loaded machine every retry could fail too.
            "remote.fetch.max.wait.ms": "10000",
            "broker.session.timeout.ms": "6000",  # a missed heartbeat would raise the leader epochs
        }
        self.kafka = KafkaProcess(directory / "kafka", common | plugin)
        self.kafka_store.mkdir()
        write_history(self.ours)
        shutil.copytree(self.ours.data_directory, self.kafka.data_directory)
        self.kafka.start()
        self.ours.start()

    def connect(self, broker: BrokerProcess) -> RawClient:
        return TieredKafkaClient((broker.host, broker.port)) if broker is self.kafka else super().connect(broker)


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TieredPair]:
    brokers = TieredPair(tmp_path_factory.mktemp("tiered"))
    yield brokers
    brokers.close()


def lookup(client: RawClient, topic: str, timestamp: int, isolation: int = 0) -> tuple[int, int, int, int]:
    result = client.list_offset(topic, timestamp, version=11, isolation=isolation)
    return result.error_code, result.offset, result.timestamp, result.leader_epoch


def wait_for(client: RawClient, topic: str, sentinel: int, offset: int) -> None:
    eventually(lambda: lookup(client, topic, sentinel)[:2] == (0, offset), timeout_s=30, what=f"{sentinel}: {offset}")


def fill(client: RawClient, topic: str, segments: int = 4, *, local_segments: int = 2) -> None:
    """Create a topic with full segments, one minute per batch. Wait until the sealed ones have been tiered."""
    client.create_topic(topic, **TIERED, local_retention_bytes=str(local_segments * SEGMENT_BYTES))
    for minute in range(2 * segments):
        client.append(topic, make_batch(minute))
    wait_for(client, topic, LATEST_TIERED, (segments - 1) * SEGMENT_RECORDS - 1)
    wait_for(client, topic, EARLIEST_LOCAL, (segments - local_segments) * SEGMENT_RECORDS)


def fetch(client: RawClient, topic: str, offset: int, **options: Any) -> dict[str, Any]:
    result = client.fetch_across_tiers(topic, offset, **options)
    return {
        "error": result.error_code,
        "offsets": (result.log_start_offset, result.last_stable_offset, result.high_watermark),
        "batches": [
            (batch.base_offset, sha256(batch.raw).hexdigest()[:8]) for batch in batches.parse(result.records or b"")
        ],
    }


def observe(client: RawClient, topic: str) -> dict[Any, Any]:
    """Return the results of a fetch at each offset and of ListOffsets for each sentinel and minute."""
    end_offset = client.end_offset(topic)
    timestamps = (*SENTINELS, 0, *(START + minute * MINUTE_MS + 1 for minute in (*range(13), 49, 51)))
    return {
        **{("fetch", offset): fetch(client, topic, offset) for offset in range(end_offset + 2)},
        **{("list", timestamp - START * (timestamp > 0)): lookup(client, topic, timestamp) for timestamp in timestamps},
    }


def stored_segments(pair: TieredPair, broker: BrokerProcess, topic: str) -> list[Path]:
    """Return the `.log` objects of a topic's first partition."""
    if broker is pair.ours:
        return remote_objects(broker, topic, "0/*.log")
    return sorted(pair.kafka_store.glob(f"*/{topic}-0-*/*.log"), key=lambda path: path.name)


def wait_for_store(pair: TieredPair, broker: BrokerProcess, topic: str, base_offsets: list[int]) -> None:
    def has_settled() -> bool:
        return [int(path.name[:20]) for path in stored_segments(pair, broker, topic)] == base_offsets

    eventually(has_settled, timeout_s=30, what=f"remote segments {base_offsets} of {broker}")


def test_reads_and_lookups_across_both_tiers(pair: TieredPair, unique: str) -> None:
    def run(broker: BrokerProcess, client: RawClient) -> Any:
        client.create_topic(f"{unique}-empty", **TIERED)
        fill(client, unique)
        return {
            "empty": observe(client, f"{unique}-empty"),
            "filled": observe(client, unique),
            "limits": [fetch(client, unique, 1, partition_max_bytes=size) for size in (1, 1500, SEGMENT_BYTES)],
            "sizes": [replica.size for replica in log_dirs.replica_locations(client, unique).values()],
            "catalog is internal": client.topic(REMOTE_LOG_METADATA).is_internal,
        }

    pair.assert_same(run)


def test_leader_epochs_of_remote_segments(pair: TieredPair) -> None:
    def observe_history(client: RawClient) -> Any:
        observed = observe(client, HISTORY)
        del observed["list", LATEST], observed["list", MAX_TIMESTAMP]  # Kafka's startup raises the current epoch twice
        rows = [[{"partition": 0, "current_leader_epoch": -1, "leader_epoch": epoch}] for epoch in range(4)]
        requests = [{"replica_id": -1, "topics": [{"topic": HISTORY, "partitions": row}]} for row in rows]
        results = [
            client.request("offset_for_leader_epoch", 4, **values).topics[0].partitions[0] for values in requests
        ]
        return observed, [(result.error_code, result.leader_epoch, result.end_offset) for result in results]

    def run(broker: BrokerProcess, client: RawClient) -> Any:
        client.wait_for_topic(HISTORY, 1)
        set_configs(client, HISTORY, remote_storage_enable="true", local_retention_bytes="1")
        wait_for(client, HISTORY, EARLIEST_LOCAL, 20)
        before = observe_history(client)
        delete_records(client, HISTORY, 9)
        wait_for_store(pair, broker, HISTORY, [8, 12, 16])
        return before, observe_history(client)

    pair.assert_same(run)
    # Kafka ignores the remote tier when it looks for the largest timestamp.
    assert pair.run_on_both(lambda broker, client: lookup(client, HISTORY, MAX_TIMESTAMP)[1]) == (9, 21)


TRANSACTION_STEPS = "a b a b- c a c+ b a+ b c a b- a c- b b+ c a-"
"""A producer's batch, commit (+) or abort (-)."""


def write_transactions(client: RawClient, topic: str) -> None:
    """Write interleaved transactions whose markers are in later segments, and leave one open."""
    producers = {name: RawProducer(client, f"{topic}-{name}").init() for name in "abc"}
    for minute, step in enumerate(TRANSACTION_STEPS.split()):
        producer = producers[step[0]]
        if len(step) == 1:
            assert producer.add_partitions(topic, 0) == [0]
            sequence = producer.sequences.get((topic, 0), 0)
            producer.sequences[topic, 0] = sequence + BATCH_RECORDS
            ids = {"producer_id": producer.producer_id, "producer_epoch": producer.epoch, "base_sequence": sequence}
            assert producer.produce(topic, make_batch(minute, attributes=batches.TRANSACTIONAL, **ids)).error_code == 0
        else:
            end_offset = client.end_offset(topic)
            assert producer.finish(commit=step[1] == "+") == 0
            wait_for(client, topic, LATEST, end_offset + 1)


def test_read_committed_across_both_tiers(pair: TieredPair, unique: str) -> None:
    def run(broker: BrokerProcess, client: RawClient) -> Any:
        client.create_topic(unique, **TIERED, local_retention_bytes="1")
        write_transactions(client, unique)
        results = []
        for minute in range(20, 24):
            client.append(unique, make_batch(minute))
        for _ in range(2):  # while a transaction is open, and after its abort
            stable_offset = lookup(client, unique, LATEST, isolation=1)[1]
            local_start_offset = max(base for base in local_base_offsets(broker, unique) if base <= stable_offset)
            wait_for(client, unique, EARLIEST_LOCAL, local_start_offset)
            results.append([lookup(client, unique, sentinel)[:2] for sentinel in SENTINELS[3:]])
            results.append([[r.offset for r in read_committed(client, unique, at)] for at in range(stable_offset)])
            results.append([lookup(client, unique, START + n * MINUTE_MS, isolation=1)[:2] for n in range(20)])
            RawProducer(client, f"{unique}-c").init()
            wait_for_markers(client, unique)
        return results

    pair.assert_same(run)


@pytest.mark.parametrize(("offset", "remaining"), [(2, [0, 4, 8]), (4, [4, 8]), (5, [4, 8]), (10, [8]), (-1, [])])
def test_delete_records(pair: TieredPair, unique: str, offset: int, remaining: list[int]) -> None:
    def run(broker: BrokerProcess, client: RawClient) -> Any:
        fill(client, unique)
        result = delete_records(client, unique, offset)
        wait_for_store(pair, broker, unique, remaining)
        return result.error_code, result.low_watermark, observe(client, unique)

    pair.assert_same(run)


@pytest.mark.parametrize(
    ("configs", "start_offset"),
    [
        ({"retention_bytes": str(3 * SEGMENT_BYTES)}, 4),
        ({"retention_bytes": str(2 * SEGMENT_BYTES + 1)}, 4),
        ({"retention_bytes": str(2 * SEGMENT_BYTES)}, 8),
        ({"retention_ms": "3"}, 4),
        ({"retention_ms": "7"}, 12),
    ],
    ids=str,
)
def test_total_retention(pair: TieredPair, unique: str, configs: dict[str, str], start_offset: int) -> None:
    """A retention.ms is given as the minute of the oldest batch to keep."""

    def run(broker: BrokerProcess, client: RawClient) -> Any:
        fill(client, unique)
        changes = dict(configs)
        if "retention_ms" in changes:
            changes["retention_ms"] = str(
                int(time.time() * 1000) - START - int(changes["retention_ms"]) * MINUTE_MS + 50_000
            )
        set_configs(client, unique, **changes)
        wait_for_store(pair, broker, unique, list(range(start_offset, 12, SEGMENT_RECORDS)))
        wait_for(client, unique, EARLIEST, start_offset)
        return observe(client, unique)

    pair.assert_same(run)


def test_copy_disable_keeps_remote_segments_readable(pair: TieredPair, unique: str) -> None:
    def run(broker: BrokerProcess, client: RawClient) -> Any:
        fill(client, unique)
        set_configs(client, unique, remote_log_copy_disable="true", local_retention_bytes="-2")
        fill(client, f"{unique}-clock")  # Kafka stops its copy task asynchronously
        for minute in range(8, 12):
            client.append(unique, make_batch(minute))
        fill(client, f"{unique}-clock-2")
        disabled = observe(client, unique)
        set_configs(client, unique, remote_log_copy_disable="false", local_retention_bytes="1")
        wait_for(client, unique, EARLIEST_LOCAL, 20)
        return disabled, observe(client, unique)

    pair.assert_same(run)


def test_delete_on_disable_and_enable_again(pair: TieredPair, unique: str) -> None:
    def run(broker: BrokerProcess, client: RawClient) -> Any:
        # Kafka would not upload a local segment again that it uploaded before, and would then lose it.
        fill(client, unique, local_segments=1)
        set_configs(client, unique, remote_storage_enable="false", remote_log_delete_on_disable="true")
        wait_for_store(pair, broker, unique, [])
        wait_for(client, unique, EARLIEST, 12)
        disabled = observe(client, unique)
        set_configs(client, unique, remote_storage_enable="true", local_retention_bytes="1")
        for minute in range(8, 12):
            client.append(unique, make_batch(minute))
        wait_for(client, unique, EARLIEST_LOCAL, 20)
        wait_for_store(pair, broker, unique, [12, 16])
        return disabled, observe(client, unique)

    pair.assert_same(run)


def test_recreated_topic_has_no_remote_records(pair: TieredPair, unique: str) -> None:
    def run(broker: BrokerProcess, client: RawClient) -> Any:
        fill(client, unique)
        client.delete_topic(unique)
        wait_for_store(pair, broker, unique, [])
        fill(client, unique, 2, local_segments=1)
        return observe(client, unique)

    pair.assert_same(run)


CONFIG_CHANGES: list[dict[str, str | None]] = [
    {"cleanup.policy": "compact"},
    {"cleanup.policy": "compact,delete"},
    {"cleanup.policy": ""},
    {"remote.storage.enable": "false"},
    {"remote.storage.enable": None},
    {"remote.storage.enable": "false", "remote.log.delete.on.disable": "true"},
    {"remote.storage.enable": "false", "remote.log.delete.on.disable": "true", "cleanup.policy": "compact"},
    {"local.retention.ms": "-3"},
    *({"retention.ms": "1000", "local.retention.ms": value} for value in ("-2", "-1", "1000", "1001")),
    *({"retention.bytes": "1000", "local.retention.bytes": value} for value in ("-2", "-1", "1000", "1001")),
    *({"remote.log.copy.disable": "true", "local.retention.ms": value} for value in ("-2", "-1", "1")),
    *({"remote.log.copy.disable": "true", "local.retention.bytes": value} for value in ("-2", "-1", "1")),
    {"remote.log.copy.disable": "true", "retention.ms": "5", "local.retention.ms": "5"},
]


def test_config_errors(pair: TieredPair, unique: str) -> None:
    def run(broker: BrokerProcess, client: RawClient) -> Any:
        client.create_topic(unique, **TIERED)
        keys = (
            "local.retention.ms",
            "local.retention.bytes",
            "remote.log.copy.disable",
            "remote.log.delete.on.disable",
        )
        codes: dict[str, Any] = {"defaults": describe_configs(client, unique, *keys)}
        for configs in CONFIG_CHANGES:
            changes = [(key, DELETE if value is None else SET, value) for key, value in configs.items()]
            rows = [
                {"name": key, "value": value} for key, value in ({"remote.storage.enable": "true"} | configs).items()
            ]
            topic = {"name": f"{unique}-new", "num_partitions": 1, "replication_factor": 1, "configs": rows}
            created = client.request("create_topics", 7, topics=[topic], timeout_ms=15000, validate_only=True)
            altered = incremental_alter_configs(client, unique, changes, validate_only=True)
            codes[str(configs)] = created.topics[0].error_code, altered.error_code
        return codes

    pair.assert_same(run)


TXN_ENTRY_WITHOUT_PRODUCER_ID = Struct(">h8xqqq")
"""Kafka's own metadata producer uses up a producer id."""
KAFKA_SUFFIXES = {
    "offset": ".index",
    "timestamp": ".timeindex",
    "producer_snapshot": ".snapshot",
    "leader_epoch": ".leader_epoch_checkpoint",
    "transaction": ".txnindex",
}


def test_uploaded_batches_and_indexes_equal_kafkas_files(pair: TieredPair, unique: str) -> None:
    def read_sections(broker: BrokerProcess, path: Path) -> dict[str, bytes]:
        if broker is pair.kafka:
            paths = {name: path.with_suffix(suffix) for name, suffix in KAFKA_SUFFIXES.items()}
            return {name: path.read_bytes() if path.exists() else b"" for name, path in paths.items()}
        sections = layout.decode_manifest(path.with_suffix(layout.MANIFEST_SUFFIX).read_bytes()).sections
        indexes = path.with_suffix(layout.INDEXES_SUFFIX).read_bytes()
        return {name: indexes[sections[name].position :][: sections[name].size] for name in KAFKA_SUFFIXES}

    def run(broker: BrokerProcess, client: RawClient) -> Any:
        client.create_topic(unique, **TIERED | {"internal_segment_bytes": str(6 * SEGMENT_BYTES)})
        for number in range(25):
            client.append(
                unique, make_batch(number * 7 % 25, producer_id=77, producer_epoch=0, base_sequence=2 * number)
            )
        wait_for(client, unique, LATEST_TIERED, 47)
        files = [
            {"log": path.read_bytes(), **read_sections(broker, path)} for path in stored_segments(pair, broker, unique)
        ]
        # The timestamps of the markers differ, so only the transaction indexes can be equal.
        client.create_topic(topic := f"{unique}-transactions", **TIERED)
        write_transactions(client, topic)
        wait_for(client, topic, LATEST_TIERED, 24)
        indexes = [read_sections(broker, path)["transaction"] for path in stored_segments(pair, broker, topic)]
        return files, [list(TXN_ENTRY_WITHOUT_PRODUCER_ID.iter_unpack(index)) for index in indexes]

    files, transaction_indexes = pair.assert_same(run)
    assert len(files) == 2 and all(files[1][name] for name in KAFKA_SUFFIXES.keys() - {"transaction"})
    assert any(transaction_indexes)


def test_both_tools_decode_both_catalogs(pair: TieredPair, tool_host: ToolHost, unique: str, tmp_path: Path) -> None:
    def run(broker: BrokerProcess, client: RawClient) -> None:
        fill(client, unique)
        client.delete_topic(unique)
        wait_for_store(pair, broker, unique, [])

    pair.run_on_both(run)
    contents = [(b.data_directory / f"{REMOTE_LOG_METADATA}-0" / f"{0:020}.log").read_bytes() for b in pair.brokers]
    partition_deletion = encode_metadata_record(RemotePartitionDeleteMetadataRecord(remote_partition_delete_state=1))
    generated = b"".join((*generate_catalog([PARTITION], 16), batches.from_values(partition_deletion)))
    for content in (*contents, generated):  # the last one has a snapshot
        (path := tmp_path / f"{0:020}.log").write_bytes(content)
        arguments = ("--remote-log-metadata-decoder", "--files", str(path))
        output = cli.run("dump-log", *arguments)
        assert output.splitlines() == tool_host.run_unchecked("kafka-dump-log", *arguments).out.splitlines()
        assert "state=DELETE_SEGMENT_STARTED" in output and "Error" not in output


def test_kafkas_directory_is_rejected_unless_allowed(pair: TieredPair, unique: str, tmp_path: Path) -> None:
    """This test stops Kafka, so it must be the last."""
    with RawClient((pair.kafka.host, pair.kafka.port)) as client:
        fill(client, unique)
    pair.kafka.stop()
    catalog = pair.kafka.data_directory / f"{REMOTE_LOG_METADATA}-0" / f"{0:020}.log"
    content = catalog.read_bytes()
    broker = BrokerProcess(pair.kafka.directory, tiered_properties(tmp_path / "store"))
    with closing(broker):
        with pytest.raises(BrokerStartupError, match="add tiered-storage to"):
            broker.start()
        broker.properties["odradek.allow.unsupported"] = "tiered-storage"
        for is_enabled in ("true", "false"):
            broker.properties["remote.log.storage.system.enable"] = is_enabled
            broker.start()
            with RawClient((broker.host, broker.port)) as client:
                assert client.start_offset(unique) == 0
                assert client.fetch(unique, 0).error_code not in (ErrorCode.NONE, ErrorCode.OFFSET_OUT_OF_RANGE)
                assert len(batches.parse_records(client.fetch_all(unique, offset=8))) == 8
            assert broker.stop() == 0
    assert catalog.read_bytes() == content
