"""Many partitions under a low file descriptor limit, and recovery reporting."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.brokers.process import BrokerProcess, is_reference_run
from tests.support.clients.raw_client import RawClient, fetch_row, fetch_values, produce_values
from tests.support.formats import batches

pytestmark = pytest.mark.skipif(is_reference_run(), reason="tests Odradek-specific process behaviour")

PARTITIONS = 400
DESCRIPTORS = 512


class FdLimitedBroker(BrokerProcess):
    """A broker with a low hard limit on open files."""

    descriptors = DESCRIPTORS

    def command(self) -> list[str]:
        return ["sh", "-c", f'ulimit -n {self.descriptors} && exec "$@"', "sh", *super().command()]


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[FdLimitedBroker]:
    broker = FdLimitedBroker(tmp_path, {"index.interval.bytes": "0", "log.index.interval.bytes": "0"})
    broker.start()
    yield broker
    broker.close()
    assert broker.logged_errors() == []


def produce_to_all(client: RawClient, value: str) -> None:
    """Write one batch into every partition, with one request."""
    batch = batches.from_values(value)
    client.send("produce", 9, **produce_values("many", dict.fromkeys(range(PARTITIONS), batch)))
    responses = client.receive("produce", 9)[1].responses[0].partition_responses
    assert [response.error_code for response in responses] == [0] * PARTITIONS


def values_in(client: RawClient, partition: int) -> list[bytes | None]:
    fetched = batches.parse(client.fetch_all("many", partition=partition))
    return [record.value for batch in fetched for record in batch.records()]


def test_partition_count_is_not_limited_by_file_descriptors(broker: FdLimitedBroker) -> None:
    with RawClient((broker.host, broker.port)) as client:
        client.create_topic("many", partitions=PARTITIONS)
        for value in ("one", "two", "three"):
            produce_to_all(client, value)
        assert len(os.listdir(f"/proc/{broker.pid}/fd")) < DESCRIPTORS // 2
        for partition in range(0, PARTITIONS, 7):
            assert values_in(client, partition) == [b"one", b"two", b"three"]
    broker.kill()
    broker.start()
    loaded = re.search(
        r"logs loaded dir=\S+ count=(\d+) clean=False scanned_bytes=(\d+) truncated_bytes=0", broker.log_text()
    )
    assert loaded is not None
    assert int(loaded[1]) == PARTITIONS
    size = (broker.data_directory / "many-0/00000000000000000000.log").stat().st_size
    assert int(loaded[2]) == PARTITIONS * size
    metrics = broker.http_get("/metrics")
    label = f'dir="{broker.data_directory}"'
    assert f"kafka_log_logmanager_remaininglogstorecover{{{label}}} 0\n" in metrics
    for thread in (0, 1):
        name = "kafka_log_logmanager_remainingsegmentstorecover"
        assert f'{name}{{{label},threadNum="{thread}"}} 0\n' in metrics
    assert f"odradek_log_recovery_bytes{{{label}}} {PARTITIONS * size}\n" in metrics
    assert f"odradek_log_recovery_expected_bytes{{{label}}} {PARTITIONS * size}\n" in metrics
    assert f"odradek_log_recovery_cut_bytes{{{label}}} 0\n" in metrics
    with RawClient((broker.host, broker.port)) as client:
        produce_to_all(client, "four")
        assert values_in(client, PARTITIONS - 1) == [b"one", b"two", b"three", b"four"]
    assert broker.stop() == 0
    broker.start()
    assert re.search(rf"logs loaded dir=\S+ count={PARTITIONS} clean=True", broker.log_text())


def test_more_partitions_than_descriptors_are_flushed_and_fetched_without_errors(tmp_path: Path) -> None:
    broker = FdLimitedBroker(tmp_path, {"log.flush.interval.messages": "1"})
    broker.descriptors = PARTITIONS - 50
    broker.start()
    try:
        with RawClient((broker.host, broker.port)) as client:
            client.create_topic("many", PARTITIONS)
            produce_to_all(client, "v")
            unread = set(range(PARTITIONS))
            while unread:
                topics = [{"topic": "many", "partitions": [fetch_row(index, 0) for index in unread]}]
                results = client.request("fetch", 11, **fetch_values(topics, version=11)).responses[0].partitions
                assert {result.error_code for result in results} == {0}
                assert any(result.records for result in results)
                unread -= {result.partition_index for result in results if result.records}
    finally:
        broker.close()
    assert broker.logged_errors() == []
