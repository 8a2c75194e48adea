"""Apache Kafka's DumpLogSegments reports no errors for files written by the broker."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition

from tests.support.brokers.process import BrokerProcess, broker_class
from tests.support.clients import tool_host
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.formats.segment_files import CODECS

pytestmark = pytest.mark.jvm

# DumpLogSegments prints these and still exits with 0.
ERROR_PATTERN = re.compile(
    r"Mismatches in|Non-consecutive offsets|should be less than|not valid|isvalid: false|Exception"
)
RECORD_COUNT = 3_000
# The minimum segment size in Kafka 4.
SEGMENT_BYTES = 1024 * 1024


def dump(*arguments: str) -> str:
    output = tool_host.run("kafka-dump-log", *arguments)
    assert not ERROR_PATTERN.search(output), output[-5000:]
    return output


def files(directory: Path, suffix: str) -> str:
    """Return a non-empty, comma-separated list of the files with a suffix."""
    paths = sorted(str(path) for path in directory.glob(f"*{suffix}"))
    assert paths, f"no {suffix} file in {directory}"
    return ",".join(paths)


@pytest.fixture(scope="module")
def stopped_broker(tmp_path_factory: pytest.TempPathFactory) -> BrokerProcess:
    """A cleanly stopped broker with records in every codec and committed offsets."""
    properties = {"log.segment.bytes": str(SEGMENT_BYTES), "metadata.log.max.record.bytes.between.snapshots": "100"}
    broker = broker_class()(tmp_path_factory.mktemp("dumped"), properties)
    broker.start()
    try:
        with RawClient((broker.host, broker.port)) as client:
            client.create_topic("codecs")
            client.create_topic("gone")
            client.delete_topic("gone")
        for codec in CODECS:
            produce(broker.bootstrap, codec)
        commit(broker.bootstrap)
    finally:
        broker.close()
    return broker


def commit(bootstrap: str) -> None:
    """Join a group so that its metadata is stored, then commit an offset."""
    consumer = Consumer({"bootstrap.servers": bootstrap, "group.id": "readers", "auto.offset.reset": "earliest"})
    consumer.subscribe(["codecs"])
    eventually(lambda: consumer.poll(0.1), timeout_s=60)
    consumer.commit(offsets=[TopicPartition("codecs", 0, 1234)], asynchronous=False)
    consumer.close()


def produce(bootstrap: str, codec: str) -> None:
    config = {"bootstrap.servers": bootstrap, "compression.type": codec, "enable.idempotence": True}
    producer = Producer({**config, "batch.size": 16384})
    for number in range(RECORD_COUNT):
        producer.produce("codecs", key=str(number), value=f"{codec}-{number}-".ljust(300, "v"), headers={"h": "x"})
    assert producer.flush(20) == 0


def test_segments_hold_every_record_in_valid_batches(stopped_broker: BrokerProcess) -> None:
    directory = stopped_broker.data_directory / "codecs-0"
    output = dump("--deep-iteration", "--files", files(directory, ".log"))
    offsets = [int(offset) for offset in re.findall(r"^\| offset: (\d+) ", output, re.MULTILINE)]
    assert offsets == list(range(len(CODECS) * RECORD_COUNT))
    assert set(re.findall(r"compresscodec: (\w+)", output)) == set(CODECS)
    assert set(re.findall(r"isvalid: (\w+)", output)) == {"true"}
    assert len(list(directory.glob("*.log"))) > 1


@pytest.mark.parametrize("suffix", [".index", ".timeindex"])
def test_indexes_pass_the_sanity_check_and_match_the_log(stopped_broker: BrokerProcess, suffix: str) -> None:
    directory = stopped_broker.data_directory / "codecs-0"
    checked = dump("--index-sanity-check", "--files", files(directory, suffix))
    assert checked.count("passed sanity check") == len(list(directory.glob(f"*{suffix}")))
    dump("--verify-index-only", "--files", files(directory, suffix))
    listed = dump("--files", files(directory, suffix))
    assert len(re.findall(r"\boffset: \d+\b", listed)) > 10


def test_producer_snapshot_contains_every_producer(stopped_broker: BrokerProcess) -> None:
    newest = max((stopped_broker.data_directory / "codecs-0").glob("*.snapshot"))
    output = dump("--files", str(newest))
    assert len(set(re.findall(r"producerId: (\d+)", output))) == len(CODECS)


def test_committed_offsets_are_decoded(stopped_broker: BrokerProcess) -> None:
    segments = [
        str(path)
        for directory in stopped_broker.data_directory.glob("__consumer_offsets-*")
        for path in directory.glob("*.log")
        if path.stat().st_size
    ]
    output = dump("--offsets-decoder", "--files", ",".join(segments))
    assert re.search(r'"group":"readers","topic":"codecs","partition":0\b', output), output
    assert re.search(r'"offset":1234,', output), output


def test_metadata_log_is_decoded(stopped_broker: BrokerProcess) -> None:
    directory = stopped_broker.data_directory / "__cluster_metadata-0"
    output = dump("--cluster-metadata-decoder", "--files", files(directory, ".log"))
    assert re.search(r'"type":"TOPIC_RECORD","version":0,"data":\{"name":"codecs"', output), output
    for record_type in ("REGISTER_BROKER_RECORD", "PARTITION_RECORD", "FEATURE_LEVEL_RECORD", "REMOVE_TOPIC_RECORD"):
        assert f'"type":"{record_type}"' in output


def test_metadata_snapshots_are_decoded(stopped_broker: BrokerProcess) -> None:
    directory = stopped_broker.data_directory / "__cluster_metadata-0"
    output = dump("--cluster-metadata-decoder", "--files", files(directory, ".checkpoint"))
    assert "FEATURE_LEVEL_RECORD" in output
