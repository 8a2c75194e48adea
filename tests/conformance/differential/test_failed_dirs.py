"""Log directory moves and descriptions match Kafka while one of three directories is offline.

test_lost_dirs.py compares what clients see of the affected partitions.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.brokers.log_dirs import KAFKA_STORAGE_ERROR, REPLICA_NOT_AVAILABLE, create_in, describe, move
from tests.support.brokers.pair import BrokerPair, normalize_log_dirs_response
from tests.support.brokers.process import BrokerProcess
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.wire import Struct
from tests.support.formats import batches

pytestmark = pytest.mark.jvm

LONG_TOPIC = "n" * 240
NO_LEADER = -1
FREQUENT_CHECKPOINTS = {
    "log.retention.ms": "-1",
    "log.flush.offset.checkpoint.interval.ms": "500",
    "log.flush.start.offset.checkpoint.interval.ms": "500",
    "replica.high.watermark.checkpoint.interval.ms": "500",
}


def partition_metadata(client: RawClient, partition: int) -> Struct:
    [row] = [row for row in client.topic("t").partitions if row.partition_index == partition]
    return row


def _prepare(broker: BrokerProcess) -> None:
    """Put a partition with a record on each disk."""
    with RawClient((broker.host, broker.port)) as client:
        create_in(client, "t", *broker.log_directories)
        for partition in range(3):
            client.append("t", batches.from_values("v"), partition)


def _wait_until_offline(broker: BrokerProcess, remove: bool) -> None:
    disk = broker.log_directories[2]
    with RawClient((broker.host, broker.port)) as client:

        def is_offline() -> bool:
            if remove:
                shutil.rmtree(disk, ignore_errors=True)
            client.produce("t", batches.from_values("?"), 2)
            failed = describe(client)[str(disk)].error_code == KAFKA_STORAGE_ERROR
            return failed and partition_metadata(client, 2).leader_id == NO_LEADER

        eventually(is_offline, what="the disk's partitions have no leader")
        eventually(lambda: client.list_offset("t", -1).error_code == 0)


@pytest.fixture(scope="module", params=[pytest.param("at startup", marks=pytest.mark.full), "at runtime"])
def degraded_pair(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[BrokerPair]:
    """Start both brokers and take their third log directory offline."""
    broker_pair = BrokerPair(tmp_path_factory.mktemp("disks"), disks=3, properties=FREQUENT_CHECKPOINTS)
    try:
        for broker in broker_pair.brokers:
            _prepare(broker)
            if request.param == "at startup":
                broker.stop()
                disk = broker.log_directories[2]
                disk.rename(disk.with_suffix(".away"))
                disk.write_bytes(b"not mounted")
                broker.start()
            _wait_until_offline(broker, remove=request.param != "at startup")
        yield broker_pair
    finally:
        broker_pair.ours.close()
        broker_pair.ours.log_path.write_text("")  # The logged errors are expected.
        broker_pair.close()


@pytest.mark.parametrize("version", [1, 4, 5])
def test_offline_directory_is_described_with_storage_error(degraded_pair: BrokerPair, version: int) -> None:
    def run(broker: BrokerProcess, client: RawClient) -> Any:
        topics = [{"topic": "t", "partitions": [0, 1, 2]}]
        return normalize_log_dirs_response(client.request("describe_log_dirs", version, topics=topics))

    [*_, offline] = degraded_pair.assert_same(run)["results"]
    assert (offline["error"], offline["topics"]) == (KAFKA_STORAGE_ERROR, [])


def test_move_error_codes(degraded_pair: BrokerPair, unique: str, request: pytest.FixtureRequest) -> None:
    failure_time = request.node.callspec.params["degraded_pair"]

    def run(broker: BrokerProcess, client: RawClient) -> Any:
        a, b, offline = broker.log_directories
        from_offline = [move(client, path, "t", 2) for path in (a, b)]
        if failure_time == "at startup":
            # Kafka's error depends on whether it learns of the partition or the failure first.
            from_offline = [REPLICA_NOT_AVAILABLE if code == KAFKA_STORAGE_ERROR else code for code in from_offline]
        observed = {
            "to the failed directory": [move(client, offline, "t", partition) for partition in range(3)],
            "from the failed directory": from_offline,
            "between online directories": [move(client, b, "t", 0), move(client, a, "t", 1)],
            "move to the current directory": [move(client, a, "t", 0), move(client, b, "t", 1)],
            "to an unknown directory": [move(client, "/nowhere", "t", partition) for partition in range(3)],
            "unknown topic": [move(client, path, f"{unique}-unknown") for path in (a, offline, "/nowhere")],
            "long topic name": [move(client, path, LONG_TOPIC) for path in (a, offline, "/nowhere")],
        }
        observed["placed"] = sorted(Path(path).name for path, result in describe(client).items() if result.error_code)
        return observed

    degraded_pair.assert_same(run)


def test_new_topics_are_placed_elsewhere(degraded_pair: BrokerPair, unique: str) -> None:
    def run(broker: BrokerProcess, client: RawClient) -> Any:
        client.create_topic(unique, 4)
        for partition in range(4):
            client.append(unique, batches.from_values("v"), partition)
        return {
            Path(path).name: sum(len(topic.partitions) for topic in result.topics)
            for path, result in describe(client, {unique: range(4)}).items()
        }

    degraded_pair.assert_same(run)
