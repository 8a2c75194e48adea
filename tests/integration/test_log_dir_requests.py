"""DescribeLogDirs, cordoned directories and reassignments. These tests also pass against Kafka."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.brokers.log_dirs import wait_for_placement
from tests.support.brokers.process import BrokerProcess, broker_class
from tests.support.clients import admin
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.wire import Struct
from tests.support.formats import batches

CORDONED = "cordoned.log.dirs"
RATE = "replica.alter.log.dirs.io.max.bytes.per.second"
ALL_CORDONED_ERROR = "All brokers are currently fenced, or have all their log directories cordoned."


@pytest.fixture(scope="module")
def module_broker(tmp_path_factory: pytest.TempPathFactory):
    """A broker with three log directories."""
    directory = tmp_path_factory.mktemp("broker")
    paths = ",".join(str(directory / name) for name in ("a", "b", "c"))
    process = broker_class()(directory, {"log.dirs": paths, "num.partitions": "1"})
    yield process
    process.close()
    assert not process.logged_errors(), process.logged_errors()


@pytest.fixture
def topic_name(make_name: Callable[..., str]) -> str:
    """A unique topic name."""
    return make_name()


@pytest.fixture
def paths(broker: BrokerProcess) -> list[str]:
    """The configured log directories."""
    return broker.properties["log.dirs"].split(",")


def describe_log_dirs(client: RawClient, requested: list[dict] | None, version: int = 5) -> list[Struct]:
    response = client.request("describe_log_dirs", version, topics=requested)
    assert version < 3 or response.error_code == 0
    return response.results


def partitions_by_dir(results: list[Struct]) -> dict[str, dict[str, set[int]]]:
    return {
        result.log_dir: {topic.name: {entry.partition_index for entry in topic.partitions} for topic in result.topics}
        for result in results
    }


def set_broker_config(client: RawClient, key: str, value: str | None, name: str = "1") -> tuple[int, str | None]:
    operation = admin.SET if value is not None else admin.DELETE
    result = admin.incremental_alter_configs(client, name, [(key, operation, value)], resource_type=admin.BROKER)
    return result.error_code, result.error_message


def create(client: RawClient, name: str, *, manual: bool = False, validate_only: bool = False) -> Struct:
    topic = {"name": name, "num_partitions": -1, "replication_factor": -1}
    if manual:
        topic["assignments"] = [{"partition_index": 0, "broker_ids": [1]}]
    response = client.request("create_topics", 7, topics=[topic], timeout_ms=15000, validate_only=validate_only)
    return response.topics[0]


def test_log_dirs_show_each_partition_under_one_directory(client: RawClient, paths: list[str], topic_name: str) -> None:
    client.create_topic(topic_name, 4)
    for number in range(4):
        client.append(topic_name, batches.from_values("v" * 100), number)
    everything = describe_log_dirs(client, None, client.max_version("describe_log_dirs"))
    assert sorted(partitions_by_dir(everything)) == sorted(paths)
    log_dir_by_partition = {
        number: path for path, topics in partitions_by_dir(everything).items() for number in topics.get(topic_name, ())
    }
    assert sorted(log_dir_by_partition) == [0, 1, 2, 3]
    entry = describe_log_dirs(client, [{"topic": topic_name, "partitions": [2, 2, 9, -1]}])
    assert partitions_by_dir(entry) == {
        path: {topic_name: {2}} if path == log_dir_by_partition[2] else {} for path in paths
    }
    [topic] = next(result.topics for result in entry if result.topics)
    [row] = topic.partitions
    files = sum(file.stat().st_size for file in Path(log_dir_by_partition[2], f"{topic_name}-2").glob("*.log"))
    assert (row.partition_size, row.offset_lag, row.is_future_key) == (files, 0, False)


@pytest.mark.parametrize("version", range(1, 6))
@pytest.mark.parametrize(
    "requested", [[], [{"topic": "none", "partitions": [0]}], [{"topic": "none", "partitions": []}]]
)
def test_empty_selection_lists_all_directories(
    client: RawClient, paths: list[str], version: int, requested: list[dict]
) -> None:
    results = describe_log_dirs(client, requested, version)
    assert {result.log_dir: (result.error_code, result.topics) for result in results} == dict.fromkeys(paths, (0, []))
    if version >= 4:
        assert all(result.total_bytes >= result.usable_bytes > 0 for result in results)


def test_cordoned_directory_gets_no_new_partitions(client: RawClient, paths: list[str], topic_name: str) -> None:
    a, b, c = paths
    assert set_broker_config(client, CORDONED, f"{a},{c}")[0] == 0
    eventually(lambda: {entry.log_dir for entry in describe_log_dirs(client, []) if entry.is_cordoned} == {a, c})
    client.create_topic(topic_name, 6)
    assert partitions_by_dir(describe_log_dirs(client, [{"topic": topic_name, "partitions": [*range(6)]}])) == {
        a: {},
        b: {topic_name: {*range(6)}},
        c: {},
    }
    assert set_broker_config(client, CORDONED, "")[0] == 0
    eventually(lambda: not any(entry.is_cordoned for entry in describe_log_dirs(client, [])))
    client.create_topic(f"{topic_name}.after", 2)
    log_dir_by_partition = partitions_by_dir(
        describe_log_dirs(client, [{"topic": f"{topic_name}.after", "partitions": [0, 1]}])
    )
    assert log_dir_by_partition[b] == {}


def test_fully_cordoned_broker_accepts_no_new_partitions(client: RawClient, topic_name: str) -> None:
    client.create_topic(topic_name)
    assert set_broker_config(client, CORDONED, "*")[0] == 0
    eventually(lambda: all(entry.is_cordoned for entry in describe_log_dirs(client, [])))
    wait_for_placement(client, is_possible=False)
    for validate_only in (True, False):
        rejected = create(client, f"{topic_name}.auto", validate_only=validate_only)
        assert (rejected.error_code, rejected.error_message) == (
            38,
            f"Unable to replicate the partition 1 time(s): {ALL_CORDONED_ERROR}",
        )
    more = {"name": topic_name, "count": 2, "assignments": None}
    [result] = client.request("create_partitions", 3, topics=[more], timeout_ms=15000, validate_only=False).results
    assert (result.error_code, result.error_message) == (38, ALL_CORDONED_ERROR)
    assert client.metadata([f"{topic_name}.asked"], create=True).topics[0].error_code == 3
    assert create(client, f"{topic_name}.manual", manual=True).error_code == 39
    more["assignments"] = [{"broker_ids": [1]}]
    [result] = client.request("create_partitions", 3, topics=[more], timeout_ms=15000, validate_only=False).results
    assert result.error_code == 39
    client.append(topic_name, batches.from_values("grows on"))
    assert set_broker_config(client, CORDONED, None)[0] == 0
    eventually(lambda: not any(entry.is_cordoned for entry in describe_log_dirs(client, [])))
    wait_for_placement(client, is_possible=True)
    assert create(client, f"{topic_name}.auto").error_code == 0


def test_invalid_cordoned_dirs_return_kafka_error_messages(client: RawClient, paths: list[str]) -> None:
    prefix = (
        "requirement failed: All entries in cordoned.log.dirs must be present in log.dirs or log.dir. Missing entries"
    )
    for value, message in (
        (f"{paths[0]},", "Configuration 'cordoned.log.dirs' values must not be empty."),
        (f"*,{paths[0]}", "requirement failed: When cordoned.log.dirs is set to *, it must not contain other values"),
        ("/nope", f"{prefix} : /nope"),
        (f"/nope,{paths[0]},/nada", f"{prefix} : /nope, /nada"),
        (f"{paths[0]}/", f"{prefix} : {paths[0]}/"),
    ):
        assert set_broker_config(client, CORDONED, value) == (42, message)
    code, message = set_broker_config(client, CORDONED, paths[0], name="")
    assert code == 42
    assert "broker id must be specified" in (message or "")


def test_move_throttle_can_be_set_per_broker_and_cluster_wide(client: RawClient) -> None:
    for name in ("1", ""):
        assert set_broker_config(client, RATE, "1048576", name)[0] == 0
    reported = eventually(lambda: admin.describe_configs(client, "1", RATE, resource_type=admin.BROKER))
    assert reported == {RATE: ("1048576", 2)}
    message = f"Invalid value -1 for configuration {RATE}: Value must be at least 0"
    assert set_broker_config(client, RATE, "-1") == (42, message)
    for name in ("1", ""):
        assert set_broker_config(client, RATE, None, name)[0] == 0
    eventually(lambda: not admin.describe_configs(client, "1", RATE, resource_type=admin.BROKER))


def alter_reassignments(
    client: RawClient, *topics: tuple[str, list[tuple[int, list[int] | None]]], **options: bool
) -> Struct:
    rows = [
        {
            "name": name,
            "partitions": [{"partition_index": index, "replicas": replicas} for index, replicas in partitions],
        }
        for name, partitions in topics
    ]
    version = 1 if options else 0
    return client.request("alter_partition_reassignments", version, topics=rows, timeout_ms=15000, **options)


@pytest.mark.parametrize("options", [{}, {"allow_replication_factor_change": True}])
def test_reassignments_on_one_node(client: RawClient, topic_name: str, options: dict[str, bool]) -> None:
    client.create_topic(topic_name, 2)
    empty = "The manual partition assignment includes an empty replica list."
    unknown = "The manual partition assignment includes broker 2, but no such broker is registered."
    twice = "The manual partition assignment includes the broker 1 more than once."
    expected: list[tuple[int, list[int] | None, int, str | None]] = [
        (0, [1], 0, None),
        (1, [1], 0, None),
        (0, None, 85, None),
        (0, [], 39, empty),
        (0, [2], 39, unknown),
        (0, [3, 1, 2], 39, unknown),
        (0, [1, 1], 39, twice),
        (7, [1], 3, f"Unable to find partition {topic_name}:7."),
        (-1, None, 3, f"Unable to find partition {topic_name}:-1."),
    ]
    response = alter_reassignments(
        client, (topic_name, [row[:2] for row in expected]), ("none", [(0, [1]), (1, None)]), **options
    )
    assert (response.error_code, response.error_message) == (0, None)
    responses = {
        topic.name: [(entry.partition_index, entry.error_code, entry.error_message) for entry in topic.partitions]
        for topic in response.responses
    }
    assert responses == {
        topic_name: [(index, code, message) for index, _, code, message in expected],
        "none": [(index, 3, "Unable to find a topic named none.") for index in (0, 1)],
    }
    nothing = alter_reassignments(client, **options)
    assert (nothing.error_code, nothing.responses) == (0, [])


def test_replication_factor_is_checked_after_broker_ids(client: RawClient, topic_name: str) -> None:
    client.create_topic(topic_name)
    targets = [(0, [1]), (0, [1, 2]), (0, None)]
    response = alter_reassignments(client, (topic_name, targets), allow_replication_factor_change=False)
    assert response.allow_replication_factor_change is False
    assert [entry.error_code for entry in response.responses[0].partitions] == [0, 39, 85]


def test_list_reassignments_is_always_empty(client: RawClient, topic_name: str) -> None:
    client.create_topic(topic_name)
    for topics in (
        None,
        [],
        [{"name": topic_name, "partition_indexes": [0, 7]}],
        [{"name": "none", "partition_indexes": [0]}],
    ):
        response = client.request("list_partition_reassignments", 0, topics=topics, timeout_ms=1000)
        assert (response.error_code, response.error_message, response.topics) == (0, None, [])
