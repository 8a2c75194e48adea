"""Clients see the same as with Kafka when a log directory fails, is offline at startup or recovers.

Replica placement differs between the brokers, so partitions are identified by role: "kept" is on the healthy directory
and "lost" on the failed one. The ISR of a lost partition is not compared, because Kafka moves it to the eligible leader
replicas (KIP-966).
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from tests.support.brokers.pair import BrokerPair
from tests.support.brokers.process import BrokerProcess
from tests.support.clients.groups import subscription
from tests.support.clients.raw_client import RawClient, eventually, fetch_row, fetch_values
from tests.support.formats import batches

pytestmark = pytest.mark.jvm

PARTITIONS = 4
STORAGE_ERROR, NOT_COORDINATOR, LEADER_NOT_AVAILABLE, NOT_LEADER_OR_FOLLOWER = 56, 16, 5, 6
PROPERTIES = {
    "offsets.topic.num.partitions": str(PARTITIONS),
    "log.segment.delete.delay.ms": "3600000",
    "log.cleaner.enable": "false",
}


@pytest.fixture
def pair(tmp_path: Path) -> Iterator[BrokerPair]:
    broker_pair = BrokerPair(tmp_path, disks=2, properties=PROPERTIES)
    yield broker_pair
    broker_pair.ours.log_path.write_text("")  # The logged directory failure is expected.
    broker_pair.close()


def healthy_and_failing_dirs(broker: BrokerProcess) -> tuple[Path, Path]:
    """Return the healthy directory, which holds the metadata log, and the one that fails."""
    first, second = broker.properties["log.dirs"].split(",")
    return Path(first), Path(second)


def partitions_by_role(broker: BrokerProcess, topic: str, *, lost_dir: Path | None = None) -> dict[str, int]:
    """Return one partition for each role."""
    healthy, lost = healthy_and_failing_dirs(broker)
    found = {}
    for role, directory in (("kept", healthy), ("lost", lost_dir or lost)):
        found[role] = min(int(path.name.rpartition("-")[2]) for path in directory.glob(f"{topic}-?"))
    return found


def group_for_partition(partition: int) -> str:
    """Return a group id that maps to the given offsets topic partition."""

    def partition_of(name: str) -> int:
        hashed = 0
        for character in name:
            hashed = (31 * hashed + ord(character)) & 0xFFFFFFFF
        return (hashed & 0x7FFFFFFF) % PARTITIONS

    return next(name for number in range(100) if partition_of(name := f"g{number}") == partition)


def commit(client: RawClient, group: str) -> int:
    row = {"partition_index": 0, "committed_offset": 1, "committed_leader_epoch": -1, "committed_metadata": ""}
    response = client.request(
        "offset_commit",
        8,
        group_id=group,
        generation_id_or_member_epoch=-1,
        member_id="",
        group_instance_id=None,
        topics=[{"name": "t", "partitions": [row]}],
    )
    return response.topics[0].partitions[0].error_code


def fill(broker: BrokerProcess, client: RawClient) -> None:
    """Create the topics with one record per partition, and a group in every offsets topic partition."""
    for topic in ("t", "gone"):
        client.create_topic(topic, PARTITIONS, retention_ms="-1")
        for partition in range(PARTITIONS):
            client.append(topic, batches.from_values("v"), partition)
    for partition in range(PARTITIONS):
        group = group_for_partition(partition)
        eventually(lambda group=group: client.request("find_coordinator", 1, key=group, key_type=0).error_code == 0)
        eventually(lambda group=group: commit(client, group) == 0, what="the coordinator")


# --- what clients see ---


def probe_partition(client: RawClient, partition: int) -> dict[str, Any]:
    """Collect the responses of the client APIs for one partition."""
    observed: dict[str, Any] = {}
    [row] = [row for row in client.topic("t").partitions if row.partition_index == partition]
    observed["metadata"] = row.error_code, row.leader_id, row.replica_nodes, row.offline_replicas
    described = client.request("describe_topic_partitions", 0, topics=[{"name": "t"}], response_partition_limit=100)
    [row] = [row for row in described.topics[0].partitions if row.partition_index == partition]
    observed["described"] = row.error_code, row.leader_id, row.replica_nodes, row.offline_replicas
    for version in (3, 9, 11):
        observed[f"produce v{version}"] = client.produce(
            "t", batches.from_values("n"), partition, version=version
        ).error_code
    for version in (4, 5, 6, 11, 13):
        found = client.fetch("t", 0, partition, version=version)
        observed[f"fetch v{version}"] = found.error_code, found.high_watermark, len(found.records or b"")
    for timestamp in (-1, -2, -3, 0):
        row = client.list_offset("t", timestamp, partition, version=7)
        observed[f"offset at {timestamp}"] = row.error_code, row.offset
    [row] = (
        client.request(
            "delete_records",
            2,
            topics=[{"name": "t", "partitions": [{"partition_index": partition, "offset": 0}]}],
            timeout_ms=5000,
        )
        .topics[0]
        .partitions
    )
    observed["delete records"] = row.error_code, row.low_watermark
    query = {"partition": partition, "current_leader_epoch": -1, "leader_epoch": 0}
    [row] = (
        client.request("offset_for_leader_epoch", 4, replica_id=-1, topics=[{"topic": "t", "partitions": [query]}])
        .topics[0]
        .partitions
    )
    observed["end of epoch"] = row.error_code
    return observed


def probe_group(broker: BrokerProcess, client: RawClient, group: str) -> dict[str, Any]:
    """Collect the responses of the group APIs for one group."""
    observed: dict[str, Any] = {}
    found = client.request("find_coordinator", 1, key=group, key_type=0)
    observed["find"] = found.error_code, found.node_id
    [row] = client.request("find_coordinator", 4, key_type=0, coordinator_keys=[group]).coordinators
    observed["find v4"] = row.error_code, row.node_id
    observed["commit"] = commit(client, group)
    topics = [{"name": "t", "partition_indexes": [0]}]
    observed["offsets"] = client.request("offset_fetch", 5, group_id=group, topics=topics).error_code
    with RawClient((broker.host, broker.port)) as member:
        observed["join"] = member.request(
            "join_group",
            5,
            group_id=group,
            session_timeout_ms=10000,
            rebalance_timeout_ms=3000,
            member_id="",
            group_instance_id=None,
            protocol_type="consumer",
            protocols=[{"name": "range", "metadata": subscription("t")}],
        ).error_code
    member_fields = {"group_id": group, "member_id": "x", "group_instance_id": None}
    observed["heartbeat"] = client.request("heartbeat", 3, generation_id=1, **member_fields).error_code
    observed["sync"] = client.request("sync_group", 3, generation_id=1, assignments=[], **member_fields).error_code
    members = [{"member_id": "x", "group_instance_id": None}]
    observed["leave"] = client.request("leave_group", 3, group_id=group, members=members).error_code
    [described] = client.request("describe_groups", 5, groups=[group], include_authorized_operations=False).groups
    observed["describe"] = described.error_code
    return observed


def probe_all(broker: BrokerProcess, client: RawClient, *, lost_dir: Path | None = None) -> dict[str, Any]:
    observed: dict[str, Any] = {}
    for role, partition in partitions_by_role(broker, "t", lost_dir=lost_dir).items():
        observed[role] = probe_partition(client, partition)
    for role, partition in partitions_by_role(broker, "__consumer_offsets", lost_dir=lost_dir).items():
        observed[f"group {role}"] = probe_group(broker, client, group_for_partition(partition))
    return observed


def leader_epoch(client: RawClient, partition: int) -> int:
    [row] = [row for row in client.topic("t").partitions if row.partition_index == partition]
    return row.leader_epoch


def is_leaderless(client: RawClient, partition: int) -> bool:
    """Return whether Metadata reports LEADER_NOT_AVAILABLE for the partition."""
    [row] = [row for row in client.topic("t").partitions if row.partition_index == partition]
    return row.error_code == LEADER_NOT_AVAILABLE


def change_topics(broker: BrokerProcess, client: RawClient) -> dict[str, Any]:
    """Create, expand, delete and recreate topics while the directory is offline."""
    observed: dict[str, Any] = {}
    client.create_topic("new", PARTITIONS)
    observed["new partitions in the healthy directory"] = len(list(healthy_and_failing_dirs(broker)[0].glob("new-?")))
    extended = client.request(
        "create_partitions",
        3,
        topics=[{"name": "new", "count": PARTITIONS + 2, "assignments": None}],
        timeout_ms=5000,
        validate_only=False,
    )
    observed["extended"] = extended.results[0].error_code
    client.wait_for_topic("new", PARTITIONS + 2)
    client.delete_topic("gone")
    client.create_topic("gone", PARTITIONS, retention_ms="-1")
    observed["recreated topic"] = [
        client.append("gone", batches.from_values("again"), index) for index in range(PARTITIONS)
    ]
    return observed


def probe_after_recovery(broker: BrokerProcess, client: RawClient) -> dict[str, Any]:
    """Collect partition state and duplicate logs after the directory is restored."""
    eventually(lambda: all(client.list_offset("t", -1, index).error_code == 0 for index in range(PARTITIONS)))
    for partition in range(PARTITIONS):
        group = group_for_partition(partition)
        eventually(lambda group=group: commit(client, group) == 0)
    healthy, lost = healthy_and_failing_dirs(broker)
    in_healthy_dir = {path.name for path in healthy.iterdir() if path.name.startswith(("t-", "gone-", "new-"))}
    in_failed_dir = {path.name for path in lost.iterdir() if path.name.startswith(("t-", "gone-", "new-"))}
    return {
        "duplicates": sorted(in_healthy_dir & in_failed_dir),
        "ends": [client.end_offset("gone", index) for index in range(PARTITIONS)],
        "partitions": {
            role: probe_partition(client, partition) for role, partition in partitions_by_role(broker, "t").items()
        },
    }


def check_deleted_logs(pair: BrokerPair) -> None:
    """Kafka keeps the logs of the deleted topic as strays, and Odradek completes the deletion."""
    ours, kafka = (healthy_and_failing_dirs(broker)[1] for broker in pair.brokers)
    assert [path.name.rpartition("-")[2] for path in kafka.glob("gone-*")] == ["stray"] * 2
    eventually(lambda: not list(ours.glob("gone-*")))


def test_directory_fails_at_runtime(pair: BrokerPair) -> None:
    def fail(broker: BrokerProcess, client: RawClient) -> dict[str, Any]:
        fill(broker, client)
        healthy, lost = partitions_by_role(broker, "t").values()
        renamed_dir = healthy_and_failing_dirs(broker)[1].with_suffix(".away")
        before = leader_epoch(client, healthy), leader_epoch(client, lost)
        rows = [fetch_row(healthy, 1), fetch_row(lost, 1)]
        values = fetch_values([{"topic": "t", "partitions": rows}], version=11, session_id=0, session_epoch=0)
        session = client.request("fetch", 11, **values)
        healthy_and_failing_dirs(broker)[1].rename(renamed_dir)
        eventually(lambda: is_leaderless(client, lost), what="the failure in the metadata")
        observed = probe_all(broker, client, lost_dir=renamed_dir)
        observed["epochs"] = leader_epoch(client, healthy) - before[0], leader_epoch(client, lost) - before[1]
        for epoch in (1, 2):
            response = client.request(
                "fetch", 11, **fetch_values([], version=11, session_id=session.session_id, session_epoch=epoch)
            )
            found = {row.partition_index: row.error_code for topic in response.responses for row in topic.partitions}
            observed[f"session {epoch}"] = response.error_code, found.get(lost)
        observed["topic changes while offline"] = change_topics(broker, client)
        return observed

    observed = pair.assert_same(fail)
    assert observed["lost"]["produce v9"] == STORAGE_ERROR
    assert observed["epochs"] == (0, 1)
    assert observed["group lost"]["commit"] == NOT_COORDINATOR
    for broker in pair.brokers:
        broker.stop()
        lost = healthy_and_failing_dirs(broker)[1]
        assert not (lost.with_suffix(".away") / ".kafka_cleanshutdown").exists()
        if lost.exists():
            shutil.rmtree(lost)
        lost.with_suffix(".away").rename(lost)
        broker.start()
    observed = pair.assert_same(probe_after_recovery)
    check_deleted_logs(pair)
    assert observed["duplicates"] == []


def normalize_offline_errors(observed: Any) -> Any:
    """Replace KAFKA_STORAGE_ERROR with NOT_LEADER_OR_FOLLOWER.

    Kafka returns either one, depending on whether it first processes the directory failure or the leader change.
    """
    if isinstance(observed, dict):
        return {key: normalize_offline_errors(value) for key, value in observed.items()}
    if isinstance(observed, tuple):
        return tuple(normalize_offline_errors(value) for value in observed)
    return NOT_LEADER_OR_FOLLOWER if observed == STORAGE_ERROR else observed


@pytest.mark.full
def test_directory_offline_at_startup(pair: BrokerPair) -> None:
    pair.run_on_both(fill)
    renamed_dirs = {}
    for broker in pair.brokers:
        lost = healthy_and_failing_dirs(broker)[1]
        broker.stop()
        renamed_dirs[broker] = lost.with_suffix(".away")
        lost.rename(renamed_dirs[broker])
        lost.write_bytes(b"not mounted")
        broker.start()

    def probe(broker: BrokerProcess, client: RawClient) -> dict[str, Any]:
        healthy = partitions_by_role(broker, "t", lost_dir=renamed_dirs[broker])["kept"]
        eventually(
            lambda: client.list_offset("t", -1, healthy).error_code == 0, what="the healthy partition to be available"
        )
        group = group_for_partition(
            partitions_by_role(broker, "__consumer_offsets", lost_dir=renamed_dirs[broker])["kept"]
        )
        eventually(lambda: commit(client, group) == 0)
        lost = partitions_by_role(broker, "t", lost_dir=renamed_dirs[broker])["lost"]
        eventually(lambda: is_leaderless(client, lost), what="the offline partition to lose its leader")
        observed = probe_all(broker, client, lost_dir=renamed_dirs[broker])
        observed["lost"] = normalize_offline_errors(observed["lost"])
        observed["topic changes while offline"] = change_topics(broker, client)
        return observed

    pair.assert_same(probe)
    for broker in pair.brokers:
        broker.stop()
        lost = healthy_and_failing_dirs(broker)[1]
        with suppress(FileNotFoundError):
            lost.unlink()
        renamed_dirs[broker].rename(lost)
        broker.start()
    observed = pair.assert_same(probe_after_recovery)
    check_deleted_logs(pair)
    assert observed["duplicates"] == []
