"""Helpers for multiple log directories: replica placement, moves and the move throttle."""

from __future__ import annotations

import os
import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from tests.support.brokers.process import BrokerProcess
from tests.support.clients.admin import BROKER, DELETE, SET, incremental_alter_configs
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.wire import Struct

UNKNOWN_TOPIC_OR_PARTITION, INVALID_TOPIC_EXCEPTION, KAFKA_STORAGE_ERROR, LOG_DIR_NOT_FOUND = 3, 17, 56, 57
REPLICA_NOT_AVAILABLE, INVALID_REPLICATION_FACTOR = 9, 38
THROTTLE = "replica.alter.log.dirs.io.max.bytes.per.second"
CHECKPOINTS = (
    "recovery-point-offset-checkpoint",
    "log-start-offset-checkpoint",
    "replication-offset-checkpoint",
    "cleaner-offset-checkpoint",
)


class ReplicaInfo(NamedTuple):
    """A replica as reported by DescribeLogDirs."""

    size: int
    lag: int
    is_future: bool


def describe(
    client: RawClient, topics: Mapping[str, Sequence[int]] | None = None, *, version: int = 4
) -> dict[str, Struct]:
    """Return the DescribeLogDirs results by path, asserting that there are no duplicates."""
    requested = (
        None
        if topics is None
        else [{"topic": name, "partitions": list(partitions)} for name, partitions in topics.items()]
    )
    response = client.request("describe_log_dirs", version, topics=requested)
    if version >= 3:
        assert response.error_code == 0, response
    entries = {result.log_dir: result for result in response.results}
    assert len(entries) == len(response.results), response.results
    return entries


def logs_in(result: Struct) -> dict[tuple[str, int], ReplicaInfo]:
    """Return a log directory's replicas, asserting that there are no duplicates or empty topics."""
    rows = [(topic.name, row) for topic in result.topics for row in topic.partitions]
    assert all(topic.partitions for topic in result.topics), result
    entries = {
        (name, row.partition_index): ReplicaInfo(row.partition_size, row.offset_lag, row.is_future_key)
        for name, row in rows
    }
    assert len(entries) == len(rows), result
    return entries


def replica_locations(client: RawClient, topic: str, partition: int = 0) -> dict[str, ReplicaInfo]:
    """Return a partition's replicas by log directory."""
    descriptions = describe(client, {topic: [partition]})
    entries = {path: logs_in(result).get((topic, partition)) for path, result in descriptions.items()}
    return {path: replica for path, replica in entries.items() if replica is not None}


def alter(
    client: RawClient, moves: Sequence[tuple[str | Path, Mapping[str, Sequence[int]]]], *, version: int = 2
) -> dict[tuple[str, int], int]:
    """Request moves given as (path, {topic: partitions}) and return each partition's error code."""
    dirs = [
        {
            "path": str(path),
            "topics": [{"name": name, "partitions": list(partitions)} for name, partitions in topics.items()],
        }
        for path, topics in moves
    ]
    response = client.request("alter_replica_log_dirs", version, dirs=dirs)
    rows = [(topic.topic_name, row) for topic in response.results for row in topic.partitions]
    entries = {(name, row.partition_index): row.error_code for name, row in rows}
    assert len(entries) == len(rows), response
    return entries


def move(client: RawClient, path: str | Path, topic: str, partition: int = 0) -> int:
    """Request one move and return its error code."""
    [code] = alter(client, [(path, {topic: [partition]})]).values()
    return code


def create_in(client: RawClient, topic: str, *directories: Path, **configs: str) -> None:
    """Create a topic with one partition in each of the given log directories, in order."""
    for partition, directory in enumerate(directories):
        assert move(client, directory, topic, partition) == UNKNOWN_TOPIC_OR_PARTITION
    client.create_topic(topic, len(directories), **configs)
    for partition, directory in enumerate(directories):
        assert list(replica_locations(client, topic, partition)) == [str(directory)]


def set_move_throttle(client: RawClient, bytes_per_second: int | None, *, node: str = "1") -> None:
    """Set the broker's log directory move throttle. None removes it."""
    change = (THROTTLE, DELETE, None) if bytes_per_second is None else (THROTTLE, SET, str(bytes_per_second))
    result = incremental_alter_configs(client, node, [change], resource_type=BROKER)
    assert result.error_code == 0, result


def future_log_in(client: RawClient, path: str | Path, topic: str, partition: int = 0) -> ReplicaInfo | None:
    """Return the partition's future log in a log directory, or None."""
    replica = replica_locations(client, topic, partition).get(str(path))
    return replica if replica is not None and replica.is_future else None


def wait_until_only_in(
    client: RawClient, path: str | Path, topic: str, partition: int = 0, *, timeout_s: float = 60
) -> None:
    """Wait until this directory alone lists the partition, and not as a future log."""

    def has_moved() -> bool:
        entries = replica_locations(client, topic, partition)
        return list(entries) == [str(path)] and not entries[str(path)].is_future

    eventually(has_moved, timeout_s=timeout_s, what=f"{topic}-{partition} only in {path}")


def partition_dir_names(directory: Path, topic: str, partition: int = 0) -> list[str]:
    """List a partition's directories in a log directory, including deleted and future logs."""
    name = f"{topic}-{partition}"
    return sorted(
        entry.name for entry in directory.iterdir() if entry.name == name or entry.name.startswith(f"{name}.")
    )


def future_dir_names(directory: Path, topic: str, partition: int = 0) -> list[str]:
    return [name for name in partition_dir_names(directory, topic, partition) if name.endswith("-future")]


def checkpointed_offsets(directory: Path, topic: str, partition: int = 0) -> dict[str, int]:
    """Return the partition's offset from each checkpoint file that has an entry for it."""
    entries = {}
    for name in CHECKPOINTS:
        path = directory / name
        for row in path.read_text().splitlines()[2:] if path.exists() else []:
            row_topic, row_partition, offset = row.split()
            if (row_topic, int(row_partition)) == (topic, partition):
                assert name not in entries, f"{path}: {topic}-{partition} is listed twice"
                entries[name] = int(offset)
    return entries


def stored_size(directory: Path, log_name: str) -> int:
    """Return the total size of a log's segment files."""
    return sum(path.stat().st_size for path in (directory / log_name).glob("*.log"))


def snapshot_tree(directory: Path, suffix: str = "") -> dict[str, Any]:
    """Return the contents of all files under a directory, for checking that nothing changed."""
    return {
        str(path.relative_to(directory)): path.read_bytes() if path.is_file() else None
        for path in sorted(directory.rglob(f"*{suffix}"))
    }


def new_directories(parent: Path, count: int) -> list[Path]:
    """Return paths for log directories that do not exist yet."""
    return [parent / f"disk-{number}" for number in range(count)]


def log_dirs(*directories: Path) -> dict[str, str]:
    """Return the log.dirs property. The first directory holds the metadata log."""
    return {"log.dirs": ",".join(map(os.fspath, directories))}


def wait_for_leaders(broker: BrokerProcess, topic: str, partitions: int = 1) -> None:
    """Wait until the broker leads all partitions of the topic."""
    with RawClient((broker.host, broker.port)) as client:
        client.wait_for_topic(topic, partitions)


def remove_while_in_use(directory: Path) -> None:
    """Delete a directory in which a running broker may be creating and deleting files."""

    def remove() -> bool:
        shutil.rmtree(directory, ignore_errors=True)
        return not directory.exists()

    eventually(remove, what=f"{directory} to be deleted")


def wait_for_placement(client: RawClient, *, is_possible: bool) -> None:
    """Wait until the controller accepts or rejects new partitions, without creating any.

    DescribeLogDirs shows a change of cordoned.log.dirs before the broker has reported it to the controller.
    """
    topic = {"name": "placement-probe", "num_partitions": 1, "replication_factor": 1}

    def has_effect() -> bool:
        [result] = client.request("create_topics", 7, topics=[topic], timeout_ms=15000, validate_only=True).topics
        return result.error_code == (0 if is_possible else INVALID_REPLICATION_FACTOR)

    eventually(has_effect, what="the controller to apply the cordoned directories")
