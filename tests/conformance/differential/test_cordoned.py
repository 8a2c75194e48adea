"""Cordoned log directories: rejections, placement and descriptions match Kafka."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.brokers.log_dirs import (
    UNKNOWN_TOPIC_OR_PARTITION,
    create_in,
    describe,
    future_log_in,
    move,
    replica_locations,
    set_move_throttle,
    wait_for_placement,
    wait_until_only_in,
)
from tests.support.brokers.pair import BrokerPair, normalize_log_dirs_response
from tests.support.brokers.process import BrokerProcess
from tests.support.clients.admin import BROKER, DELETE, SET, describe_configs, incremental_alter_configs
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.formats import batches
from tests.support.formats.batches import Record

pytestmark = pytest.mark.jvm

CORDONED = "cordoned.log.dirs"
MIB = 1 << 20


@pytest.fixture(scope="module")
def three_disks(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BrokerPair]:
    """Start both brokers with three log directories, at a Kafka version that supports cordoning."""
    broker_pair = BrokerPair(
        tmp_path_factory.mktemp("cordoned"),
        disks=3,
        properties={"replica.fetch.backoff.ms": "100", "log.retention.ms": "-1"},
    )
    yield broker_pair
    broker_pair.close()


@pytest.fixture(autouse=True)
def _clean_up(three_disks: BrokerPair) -> Iterator[None]:
    yield
    for broker in three_disks.brokers:
        with RawClient((broker.host, broker.port)) as client:
            uncordon(client)
            set_move_throttle(client, None)


def cordon(client: RawClient, *paths: Path | str) -> None:
    """Set cordoned.log.dirs and wait until it takes effect."""
    requested = ",".join(map(str, paths))
    result = incremental_alter_configs(client, "1", [(CORDONED, SET, requested)], resource_type=BROKER)
    assert result.error_code == 0, result
    chosen = set(map(str, paths))

    def has_effect() -> bool:
        found = describe(client, version=5)
        return {path for path, item in found.items() if item.is_cordoned} == (found.keys() if "*" in chosen else chosen)

    eventually(has_effect, what=f"{requested} cordoned")


def uncordon(client: RawClient) -> None:
    result = incremental_alter_configs(client, "1", [(CORDONED, DELETE, None)], resource_type=BROKER)
    assert result.error_code == 0, result
    eventually(lambda: not any(item.is_cordoned for item in describe(client, version=5).values()))
    wait_for_placement(client, is_possible=True)


def test_move_into_cordoned_directory_is_rejected(three_disks: BrokerPair, unique: str) -> None:
    """Also checks the precedence of this error over the other validations."""
    long_topic = unique.ljust(240, "n")
    future_topic = f"{unique}-later"

    def run(broker: BrokerProcess, client: RawClient) -> Any:
        a, b, c = broker.log_directories
        create_in(client, unique, a, b)
        for _ in range(5):
            client.append(unique, batches.build([Record(bytes(1000)) for _ in range(1024)]))
        set_move_throttle(client, MIB // 4)
        observed: dict[str, Any] = {"move before cordoning": move(client, b, unique)}
        eventually(lambda: future_log_in(client, b, unique))
        preferred = move(client, c, future_topic)
        cordon(client, b)
        observed |= {
            "move to the current destination": move(client, b, unique),
            "replicas during the move": sorted(Path(path).name for path in replica_locations(client, unique)),
            "move to the current directory": move(client, b, unique, 1),
            "move out of the cordoned directory": move(client, c, unique, 1),
            "unknown topic": (preferred, move(client, b, future_topic), move(client, b, f"{unique}-unknown")),
            "long name": move(client, b, long_topic),
            "unknown path": move(client, "/nowhere", unique),
        }
        set_move_throttle(client, None)
        wait_until_only_in(client, b, unique)
        wait_until_only_in(client, c, unique, 1)
        client.create_topic(future_topic)
        observed["placement with a preferred directory"] = [
            Path(path).name for path in replica_locations(client, future_topic)
        ]
        observed["append while cordoned"] = client.produce(unique, batches.from_values("v")).error_code
        observed["move back while cordoned"] = move(client, a, unique)
        wait_until_only_in(client, a, unique)
        uncordon(client)
        observed["move after uncordoning"] = move(client, b, unique)
        wait_until_only_in(client, b, unique)
        return observed

    three_disks.assert_same(run)


@pytest.mark.parametrize("version", [1, 4, 5])
def test_describe_log_dirs_reports_cordoned_directories(three_disks: BrokerPair, unique: str, version: int) -> None:
    def run(broker: BrokerProcess, client: RawClient) -> Any:
        cordon(client, *broker.log_directories[1:])
        observed = normalize_log_dirs_response(client.request("describe_log_dirs", version, topics=[]))
        uncordon(client)
        return observed

    three_disks.assert_same(run)


def test_new_partitions_are_placed_elsewhere(three_disks: BrokerPair, unique: str) -> None:
    def run(broker: BrokerProcess, client: RawClient) -> Any:
        cordon(client, *broker.log_directories[:2])
        client.create_topic(unique, 5)
        found = {Path(path).name for partition in range(5) for path in replica_locations(client, unique, partition)}
        uncordon(client)
        return found

    assert three_disks.assert_same(run) == {"disk-2"}


def test_preferred_directory_that_is_later_cordoned(three_disks: BrokerPair, unique: str) -> None:
    def run(broker: BrokerProcess, client: RawClient) -> Any:
        _, b, _ = broker.log_directories
        assert move(client, b, unique) == UNKNOWN_TOPIC_OR_PARTITION
        cordon(client, b)
        client.create_topic(unique)
        found = [Path(path).name for path in replica_locations(client, unique)]
        uncordon(client)
        client.delete_topic(unique)
        client.create_topic(unique)
        return found == ["disk-1"]

    three_disks.assert_same(run)


def test_cordoning_does_not_affect_move_in_progress(three_disks: BrokerPair, unique: str) -> None:
    """Cordon a move's destination, then redirect, repeat and cancel the move."""

    def run(broker: BrokerProcess, client: RawClient) -> Any:
        a, b, c = broker.log_directories
        create_in(client, unique, a)
        for _ in range(5):
            client.append(unique, batches.build([Record(bytes(1000)) for _ in range(1024)]))
        set_move_throttle(client, MIB // 4)
        observed: dict[str, Any] = {"move started": move(client, b, unique)}
        eventually(lambda: future_log_in(client, b, unique))
        cordon(client, a, b)
        observed |= {
            "redirected": move(client, c, unique),
            "back to a cordoned one": move(client, b, unique),
            "cancelled": move(client, a, unique),
            "replica locations": sorted(Path(path).name for path in replica_locations(client, unique)),
        }
        uncordon(client)
        observed["cancelled later"] = move(client, a, unique)
        set_move_throttle(client, None)
        wait_until_only_in(client, a, unique)
        return observed

    three_disks.assert_same(run)


def _try_create_topic(client: RawClient, name: str, **options: Any) -> tuple[int, str]:
    topic = {"name": name, "num_partitions": 1, "replication_factor": 1, **options}
    [result] = client.request("create_topics", 7, topics=[topic], timeout_ms=15000).topics
    return result.error_code, result.error_message


def test_fully_cordoned_broker_gets_no_new_partitions(three_disks: BrokerPair, unique: str) -> None:
    def run(broker: BrokerProcess, client: RawClient) -> Any:
        client.create_topic(unique)
        client.append(unique, batches.from_values("v"))
        observed: dict[str, Any] = {}
        for name, paths in {"all": broker.log_directories, "star": ["*"]}.items():
            cordon(client, *paths)
            wait_for_placement(client, is_possible=False)
            new = {"name": unique, "count": 3, "assignments": None}
            [grown] = client.request(
                "create_partitions", 3, topics=[new], timeout_ms=15000, validate_only=False
            ).results
            manual = {
                "num_partitions": -1,
                "replication_factor": -1,
                "assignments": [{"partition_index": 0, "broker_ids": [1]}],
            }
            observed[name] = {
                "topic": _try_create_topic(client, f"{unique}-none"),
                "partitions": (grown.error_code, grown.error_message),
                "manual": _try_create_topic(client, f"{unique}-{name}", **manual),
                "moves": [move(client, path, unique) for path in broker.log_directories],
                "append": client.produce(unique, batches.from_values("v")).error_code,
            }
            uncordon(client)
        assert _try_create_topic(client, f"{unique}-after")[0] == 0
        return observed

    three_disks.assert_same(run)


def test_config_value_validation(three_disks: BrokerPair) -> None:
    def run(broker: BrokerProcess, client: RawClient) -> Any:
        a, b, _ = map(str, broker.log_directories)
        values = {
            "one": a,
            "two": f"{a},{b}",
            "spaces": f" {a} , {b} ",
            "duplicates": f"{a},{a}",
            "nothing": "",
            "blank": "   ",
            "star": "*",
            "wildcard and path": f"*,{a}",
            "two stars": "*,*",
            "leading comma": f",{a}",
            "trailing comma": f"{a},",
            "unknown": "/nope",
            "some unknown": f"{a},/nope,/never",
            "slash": f"{a}/",
            "relative": "disk-0",
            "null": None,
        }
        observed: dict[str, Any] = {}
        for name, value in values.items():
            result = incremental_alter_configs(
                client, "1", [(CORDONED, SET, value)], resource_type=BROKER, validate_only=True
            )
            message = (result.error_message or "").replace(str(broker.directory), "")
            observed[name] = result.error_code, message
        default = incremental_alter_configs(client, "", [(CORDONED, SET, a)], resource_type=BROKER, validate_only=True)
        observed["cluster default"] = (
            default.error_code,
            (default.error_message or "").replace(str(broker.directory), ""),
        )
        observed["described"] = describe_configs(client, "1", CORDONED, resource_type=BROKER)[CORDONED]
        return observed

    three_disks.assert_same(run)
