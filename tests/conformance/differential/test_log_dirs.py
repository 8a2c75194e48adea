"""AlterReplicaLogDirs and DescribeLogDirs match Kafka with three healthy log directories."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.brokers.log_dirs import (
    alter,
    create_in,
    describe,
    future_log_in,
    move,
    partition_dir_names,
    replica_locations,
    set_move_throttle,
    wait_until_only_in,
)
from tests.support.brokers.pair import BrokerPair, normalize_log_dirs_response
from tests.support.brokers.process import BrokerProcess
from tests.support.clients.admin import delete_records, incremental_alter_configs
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.formats import batches
from tests.support.formats.batches import Record

pytestmark = pytest.mark.jvm

DISKS = 3
MIB = 1 << 20
# Kafka allows an initial burst of ten seconds' quota.
THROTTLE_BYTES_PER_S = MIB // 4
VERSIONS = (1, 2, 3, 4, 5)
BROKER = 4
REQUEST_TIMED_OUT = 7


@pytest.fixture(scope="module")
def three_disks(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BrokerPair]:
    broker_pair = BrokerPair(
        tmp_path_factory.mktemp("disks"),
        disks=DISKS,
        properties={"replica.fetch.backoff.ms": "100", "log.retention.ms": "-1"},
    )
    yield broker_pair
    broker_pair.close()


def disks(broker: BrokerProcess) -> list[Path]:
    return broker.log_directories


def fill(client: RawClient, topic: str, mebibytes: int) -> None:
    for number in range(mebibytes):
        records = [Record(b"%06d" % number + bytes(MIB // 4 - 100)) for _ in range(4)]
        client.append(topic, batches.build(records))


def describe_partitions(client: RawClient, *topics: str, version: int = 4) -> Any:
    """Describe all partitions 0 to 2 of these topics."""
    query = [{"topic": topic, "partitions": [0, 1, 2]} for topic in topics]
    return normalize_log_dirs_response(client.request("describe_log_dirs", version, topics=query))


@pytest.mark.sampled(one_in=3)
@pytest.mark.parametrize("version", VERSIONS)
def test_describe_log_dirs(three_disks: BrokerPair, unique: str, version: int) -> None:
    first, second = f"{unique}-1", f"{unique}-2"

    def run(broker: BrokerProcess, client: RawClient) -> Any:
        a, b, c = disks(broker)
        create_in(client, first, a, b)
        create_in(client, second, b)
        for number in range(5):
            client.append(first, batches.of_size(1000 + number), number % 2)
        assert move(client, c, second) == 0
        wait_until_only_in(client, c, second)
        requests = {
            "named": [{"topic": first, "partitions": [0, 1]}, {"topic": second, "partitions": [0]}],
            "one": [{"topic": first, "partitions": [1]}],
            "duplicates": [{"topic": first, "partitions": [1, 1]}, {"topic": first, "partitions": [1]}],
            "unknown topic": [{"topic": "nowhere", "partitions": [0]}],
            "unknown partition": [{"topic": first, "partitions": [9, -1]}],
            "some": [{"topic": first, "partitions": [0, 9]}, {"topic": "nowhere", "partitions": [0]}],
            "no partition": [{"topic": first, "partitions": []}],
            "empty name": [{"topic": "", "partitions": [0]}],
            "none": [],
        }
        responses = {
            name: normalize_log_dirs_response(client.request("describe_log_dirs", version, topics=query))
            for name, query in requests.items()
        }
        everything = normalize_log_dirs_response(client.request("describe_log_dirs", version, topics=None))
        for result in everything["results"]:
            result["topics"] = [row for row in result["topics"] if row[0].startswith(unique)]
        return {**responses, "all": everything}

    assert three_disks.assert_same(run)["named"]["results"][1]["topics"]


@pytest.mark.parametrize("version", [1, 2])
def test_alter_replica_log_dirs_responses(three_disks: BrokerPair, unique: str, version: int) -> None:
    """Covers every validation rule that applies to healthy directories."""

    def run(broker: BrokerProcess, client: RawClient) -> Any:
        a, b, c = disks(broker)
        future_topic = f"{unique}-later"
        create_in(client, unique, a, a, b)
        fill(client, unique, 3)
        responses: dict[str, Any] = {}

        def try_alter(name: str, *requested: tuple[str | Path, dict[str, list[int]]]) -> None:
            responses[name] = alter(client, requested, version=version), describe_partitions(client, unique)

        try_alter("already there", (a, {unique: [0, 1]}), (b, {unique: [2]}))
        for name, path in {
            "not a directory of the broker": "/nowhere",
            "empty path": "",
            "relative": a.name,
            "trailing slash": f"{a}/",
            "dots": f"{a}/../{a.name}",
            "parent": str(a.parent),
        }.items():
            try_alter(name, (path, {unique: [0]}))
        try_alter("unknown topic", (b, {f"{unique}-unknown": [0]}))
        try_alter("unknown partition", (b, {unique: [7, -1]}))
        try_alter("bad name", (b, {"not/a/name": [0], "": [0]}))
        try_alter("unknown topic and path", ("/nowhere", {f"{unique}-unknown": [0]}))
        try_alter("nothing")
        try_alter("no topic", (b, {}))
        try_alter("no partition", (b, {unique: []}))
        try_alter("the last path wins", (b, {unique: [0]}), (a, {unique: [0]}))
        try_alter("the last path wins even if invalid", (b, {unique: [0]}), ("/nowhere", {unique: [0]}))
        try_alter("several at once", (a, {unique: [0]}), ("/nowhere", {unique: [1], f"{unique}-unknown": [3]}))

        # A move for a nonexistent partition sets its preferred directory. An invalid path does not replace it.
        responses["preferred"] = (
            move(client, b, future_topic),
            move(client, c, future_topic),
            move(client, "/nowhere", future_topic),
        )
        client.create_topic(future_topic)
        responses["placed"] = [Path(path).name for path in replica_locations(client, future_topic)]
        return responses

    three_disks.assert_same(run)


@pytest.mark.sampled(one_in=4)
@pytest.mark.parametrize("length", [207, 208, 209, 210, 211, 212, 213, 214, 249])
def test_long_names_cannot_move(three_disks: BrokerPair, unique: str, length: int) -> None:
    """A future log's directory name holds the topic, partition, a 34-character id and `-future`."""
    topic = unique.ljust(length, "n")

    def run(broker: BrokerProcess, client: RawClient) -> Any:
        a, b, _ = disks(broker)
        rejected = move(client, a, topic), move(client, a, topic, 10), move(client, "/nowhere", topic)
        client.create_topic(topic)
        client.append(topic, batches.of_size(500))
        [current_dir] = replica_locations(client, topic)
        other = b if current_dir == str(a) else a
        responses = move(client, current_dir, topic), move(client, other, topic), move(client, "/nowhere", topic)
        if responses[1] == 0:
            wait_until_only_in(client, other, topic)
        else:
            assert list(replica_locations(client, topic)) == [current_dir]
        client.delete_topic(topic)
        eventually(
            lambda: not list(broker.directory.glob(f"disk-*/{topic[:150]}*")),
            what="the partition directory to be deleted",
        )
        return rejected, responses

    three_disks.assert_same(run)


def test_throttled_move_reports_progress(three_disks: BrokerPair, unique: str) -> None:
    def run(broker: BrokerProcess, client: RawClient) -> Any:
        a, b, c = disks(broker)
        create_in(client, unique, a)
        fill(client, unique, 6)
        size = replica_locations(client, unique)[str(a)].size
        set_move_throttle(client, THROTTLE_BYTES_PER_S)
        responses: dict[str, Any] = {"move started": move(client, b, unique)}
        samples = []

        def has_lag_decreased() -> bool:
            placed = replica_locations(client, unique)
            assert placed[str(a)] == (size, 0, False)
            future = placed[str(b)]
            assert future.is_future
            samples.append(future)
            return 0 < future.lag < 24 and future.size > 0

        eventually(has_lag_decreased, what="the lag falls")
        assert [item.lag for item in samples] == sorted((item.lag for item in samples), reverse=True)
        # The copied size and the remaining lag add up to the whole log.
        assert all((24 - item.lag) * size // 24 == item.size for item in samples if item.lag < 24)
        responses["by version"] = {
            version: [
                (len(result["topics"]), [row[1][0][3] for row in result["topics"]])
                for result in describe_partitions(client, unique, version=version)["results"]
            ]
            for version in VERSIONS
        }
        responses["repeated"] = move(client, b, unique), replica_locations(client, unique).keys() == {str(a), str(b)}
        responses["redirected"] = move(client, c, unique)
        eventually(lambda: future_log_in(client, c, unique))
        responses["after the redirection"] = sorted(Path(path).name for path in replica_locations(client, unique))
        responses["invalid destination during the move"] = move(client, "/nowhere", unique)
        responses["after the invalid request"] = sorted(Path(path).name for path in replica_locations(client, unique))
        responses["cancelled"] = move(client, a, unique)
        responses["after the cancellation"] = sorted(Path(path).name for path in replica_locations(client, unique))
        eventually(lambda: not partition_dir_names(b, unique) and not partition_dir_names(c, unique))
        responses["again"] = move(client, c, unique)
        eventually(lambda: future_log_in(client, c, unique))
        set_move_throttle(client, None)
        wait_until_only_in(client, c, unique)
        eventually(lambda: not partition_dir_names(a, unique))
        responses["after completion"] = describe_partitions(client, unique), partition_dir_names(c, unique)
        return responses

    three_disks.assert_same(run)


def test_topic_recreated_during_move(three_disks: BrokerPair, unique: str) -> None:
    def run(broker: BrokerProcess, client: RawClient) -> Any:
        a, b, _ = disks(broker)
        create_in(client, unique, a)
        fill(client, unique, 4)
        set_move_throttle(client, THROTTLE_BYTES_PER_S)
        assert move(client, b, unique) == 0
        eventually(lambda: future_log_in(client, b, unique))
        client.delete_topic(unique)
        eventually(lambda: not partition_dir_names(a, unique) and not partition_dir_names(b, unique))
        after_deletion = move(client, b, unique), describe_partitions(client, unique)
        client.create_topic(unique)
        set_move_throttle(client, None)
        return after_deletion, describe_partitions(client, unique)["results"][1], client.end_offset(unique)

    three_disks.assert_same(run)


def test_delete_records_during_move(three_disks: BrokerPair, unique: str, is_reference: bool) -> None:
    def run(broker: BrokerProcess, client: RawClient) -> Any:
        a, b, _ = disks(broker)
        create_in(client, unique, a, retention_ms="-1", segment_bytes=str(MIB))
        fill(client, unique, 6)
        set_move_throttle(client, THROTTLE_BYTES_PER_S)
        assert move(client, b, unique) == 0
        eventually(lambda: future_log_in(client, b, unique))
        deleted = delete_records(client, unique, 14, timeout_ms=500)
        response = deleted.error_code, deleted.low_watermark
        start = client.start_offset(unique)
        set_move_throttle(client, None)
        wait_until_only_in(client, b, unique)
        data = batches.parse_records(client.fetch_all(unique, offset=14))
        return response, start, client.start_offset(unique), client.end_offset(unique), data[-1], data[-10]

    (response, *ours), (kafka_response, *kafka) = three_disks.run_on_both(run)
    assert ours == kafka
    # Kafka waits for the future log and includes its start offset. We advance the future log's start offset instead.
    assert kafka_response == (REQUEST_TIMED_OUT, 0)
    assert response == ((0, 14) if not is_reference else kafka_response)


RATES = ("0", "-1", "1", "9223372036854775807", "9223372036854775808", "abc", "")


def test_throttle_rate_validation(three_disks: BrokerPair) -> None:
    key = "replica.alter.log.dirs.io.max.bytes.per.second"

    def run(broker: BrokerProcess, client: RawClient) -> Any:
        return {
            (rate, node): incremental_alter_configs(
                client, node, [(key, 0, rate)], resource_type=BROKER, validate_only=True
            ).error_code
            for rate in RATES
            for node in ("1", "")
        }

    three_disks.assert_same(run)


def test_new_partitions_are_placed_by_log_count(three_disks: BrokerPair, unique: str) -> None:
    """A new partition is placed in the directory with the fewest logs."""

    def count_logs(client: RawClient) -> list[int]:
        return sorted(sum(len(topic.partitions) for topic in result.topics) for result in describe(client).values())

    def run(broker: BrokerProcess, client: RawClient) -> None:
        expected = count_logs(client)  # earlier tests may have left the directories unbalanced
        for _ in range(9):
            expected[0] += 1
            expected.sort()
        client.create_topic(unique, 9)
        eventually(lambda: count_logs(client) == expected, what=f"log counts of {expected}")

    three_disks.run_on_both(run)
