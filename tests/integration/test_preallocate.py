"""Topics with preallocate=true across segment rolls, restarts and crashes."""

import itertools
from pathlib import Path

import pytest

from tests.integration.conftest import address
from tests.support.brokers.process import BrokerProcess, is_reference_run
from tests.support.clients.admin import set_configs
from tests.support.clients.raw_client import RawClient
from tests.support.clients.stock import librdkafka
from tests.support.clients.stock.base import ProducerRecord
from tests.support.faults.disk import newest_file, partition_dir, start
from tests.support.formats import batches

SEGMENT_BYTES = 1 << 20
TOPIC = "preallocated"


def produce(broker: BrokerProcess, numbers: range) -> None:
    """Produce one 10 KB record per number and wait for all acknowledgements."""
    with librdkafka.CLIENT.producer(broker.bootstrap, enable_idempotence=True) as producer:
        producer.send_records([ProducerRecord(TOPIC, b"%d." % number + bytes(10_000), 0) for number in numbers])


def consume(broker: BrokerProcess, count: int) -> list[int]:
    """Read the topic from its start."""
    return [int(record.value.partition(b".")[0]) for record in librdkafka.CLIENT.read(broker.bootstrap, TOPIC, count)]


def stat_active_segment(broker: BrokerProcess) -> tuple[int, Path]:
    """Return the length of the newest segment and its path."""
    path = newest_file(partition_dir(broker, TOPIC), ".log")
    return path.stat().st_size, path


@pytest.mark.parametrize("stop", ["kill", "stop"])
@pytest.mark.linux
def test_preallocated_topic_survives_rolls_and_restarts(broker_factory, stop: str) -> None:
    broker: BrokerProcess = broker_factory({})
    with RawClient(address(broker)) as client:
        client.create_topic(TOPIC, preallocate="true", segment_bytes=str(SEGMENT_BYTES))
    for end in itertools.count(250, 250):
        produce(broker, range(end - 250, end))
        assert consume(broker, end) == list(range(end))
        length, path = stat_active_segment(broker)
        if is_reference_run():
            assert length == SEGMENT_BYTES
        else:
            assert path.stat().st_blocks * 512 >= min(SEGMENT_BYTES, length)
        sealed = sorted(path.parent.glob("*.log"))[:-1]
        assert len(sealed) >= 2
        with RawClient(address(broker)) as client:
            stored = client.fetch_all(TOPIC)
        in_sealed = sum(entry.stat().st_size for entry in sealed)
        assert stored.startswith(b"".join(entry.read_bytes() for entry in sealed))
        assert path.read_bytes()[: len(stored) - in_sealed] == stored[in_sealed:]
        if end == 500:
            return
        broker.kill() if stop == "kill" else broker.stop()
        if stop == "stop":
            assert stat_active_segment(broker)[0] == len(stored) - in_sealed
        start(broker, TOPIC).close()
        assert consume(broker, end) == list(range(end))


def test_preallocate_can_be_toggled_between_appends(broker_factory) -> None:
    broker: BrokerProcess = broker_factory({})
    with RawClient(address(broker)) as client:
        client.create_topic(TOPIC, segment_bytes=str(SEGMENT_BYTES))
        end = 0
        for value in ("true", "false", "true"):
            for _ in range(5):
                assert client.append(TOPIC, batches.from_values(f"{end}")) == end
                end += 1
            set_configs(client, TOPIC, preallocate=value)
        assert client.append(TOPIC, batches.from_values(f"{end}")) == end
        found = [record.value for record in batches.parse_records(client.fetch_all(TOPIC))]
    assert found == [b"%d" % number for number in range(end + 1)]
