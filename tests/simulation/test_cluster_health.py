"""A cluster reports that it cannot write, moves no partition that would go offline, and distrusts wrong clocks."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable

import pytest

from odradek.broker.cluster.catalog import packs, release_check
from odradek.broker.cluster.host import OfflineReason
from odradek.protocol.errors import ErrorCode
from odradek.storage.errors import RemoteStorageError
from odradek.storage.types import TopicPartition
from tests.simulation.checks.liveness import TOPIC, Prober, read_health
from tests.simulation.faults.health import DAY_MS
from tests.simulation.node import Node
from tests.simulation.runner import Result
from tests.simulation.runtime.store import STORE_HOST
from tests.simulation.simulation import Simulation
from tests.simulation.workloads.records import read_log
from tests.support.clients.raw_client import produce_values
from tests.support.clients.wire import Struct
from tests.support.formats import batches

pytestmark = [pytest.mark.sampled(one_in=3), pytest.mark.external]

EAGER_RETENTION = {
    "log.retention.check.interval.ms": "100",  # several checks between a jump and the next heartbeat
    "log.initial.task.delay.ms": "0",
    "odradek.cluster.offload.interval.ms": "1000",
    "odradek.cluster.maintenance.interval.ms": "1000",
}


async def start_cluster(simulation: Simulation, properties: dict[str, str], *, running_count: int = 2) -> Prober:
    """Start some of two brokers, and write to two partitions."""
    simulation.create_cluster(properties, size=2)
    for node in simulation.nodes[:running_count]:
        node.start()
        await simulation.wait_until(lambda: node.is_started, 10, "the broker starts")  # noqa: B023
    prober = Prober(simulation, "prober")
    await prober.client.create_topic(TOPIC, 2)
    await prober.client.retry(lambda: prober.write(1))
    return prober


async def keep_writing(prober: Prober, duration_s: int) -> None:
    """Fail at the first error."""
    for _ in range(duration_s):
        await prober.write(1)
        await asyncio.sleep(1)


async def list_leaders(prober: Prober) -> list[int]:
    return [row.leader_id for row in (await prober.describe(1))[0].partitions]


async def reassign(prober: Prober, *replicas: int) -> Struct:
    topics = [{"name": TOPIC, "partitions": [{"partition_index": 0, "replicas": list(replicas)}]}]
    return await prober.request(1, "alter_partition_reassignments", 0, topics=topics)


def describe_problem(node: Node, index: int, leader_id: int) -> str:
    return str(node.broker._controller.find_partition_problem(TopicPartition(TOPIC, index), leader_id) or "")


def test_a_full_database_is_reported_with_its_cause(simulate: Callable[..., Result]) -> None:
    async def scenario(simulation: Simulation) -> None:
        prober = await start_cluster(simulation, {})
        simulation.database.set_full(True)
        writing = asyncio.create_task(prober.client.retry(lambda: prober.write(1)))
        await asyncio.sleep(15)
        report = await read_health(simulation.nodes[0])
        assert report.startswith("not ready") and "No space left" in report
        assert all("No space left" in describe_problem(node, 0, 1) for node in simulation.nodes)
        simulation.database.set_full(False)
        await writing
        await asyncio.sleep(6)
        for node in simulation.nodes:
            assert not await read_health(node) and not describe_problem(node, 0, 1)

    simulate(scenario)


def test_a_partition_that_takes_long_to_open_is_reported(simulate: Callable[..., Result]) -> None:
    async def scenario(simulation: Simulation) -> None:
        await start_cluster(simulation, {"odradek.cluster.wal.inline.bytes.per.second": "0"})
        survivor, victim = simulation.nodes
        simulation.network.links[survivor.host, STORE_HOST].silence_count += 1
        victim.process.kill()
        await asyncio.sleep(28)
        assert "Offline partitions: 1" in await read_health(survivor) and describe_problem(survivor, 1, 1)

    simulate(scenario)


@pytest.mark.parametrize("failing_ids", [(1, 2), (1,)])
def test_balancing_waits_until_the_store_accepts_writes(
    simulate: Callable[..., Result], failing_ids: tuple[int, ...]
) -> None:
    async def scenario(simulation: Simulation) -> None:
        prober = await start_cluster(simulation, {}, running_count=1)
        for node_id in failing_ids:
            simulation.store.write_statuses[simulation.nodes[node_id - 1].host].append(403)
        await simulation.start_nodes()
        await keep_writing(prober, 10)
        assert await list_leaders(prober) == [1, 1]
        simulation.store.write_statuses.clear()
        await asyncio.sleep(10)
        assert sorted(await list_leaders(prober)) == [1, 2]

    simulate(scenario)


@pytest.mark.parametrize("failing_id", [1, 2])
def test_elections_and_reassignments_need_two_working_brokers(simulate: Callable[..., Result], failing_id: int) -> None:
    async def scenario(simulation: Simulation) -> None:
        prober = await start_cluster(simulation, {})
        simulation.store.write_statuses[simulation.nodes[failing_id - 1].host].append(403)
        response = await reassign(prober, 2)
        assert f"broker {failing_id}" in response.error_message and "403" in response.error_message
        assert not (await reassign(prober, 2, 1)).error_code  # the leader stays
        for selected in (None, [{"topic": TOPIC, "partitions": [0]}]):
            response = await prober.request(1, "elect_leaders", 2, topic_partitions=selected)
            assert response.error_code == ErrorCode.ELIGIBLE_LEADERS_NOT_AVAILABLE
        await keep_writing(prober, 2)
        assert await list_leaders(prober) == [1, 2]

    simulate(scenario)


def test_a_move_that_fails_after_its_probes_is_undone_and_repeated(simulate: Callable[..., Result]) -> None:
    async def scenario(simulation: Simulation) -> None:
        prober, store = await start_cluster(simulation, {}), simulation.store

        def fail_after_probe(host: str) -> bool:
            if host == simulation.nodes[0].host and "probes/1" in store.objects:
                store.write_statuses[host] = [403]
            return False

        store.on_write.append(fail_after_probe)
        assert not (await reassign(prober, 2)).error_code
        await asyncio.sleep(3)
        await keep_writing(prober, 8)
        assert await list_leaders(prober) == [1, 2]
        store.on_write.clear()
        store.write_statuses.clear()
        await asyncio.sleep(10)
        assert await list_leaders(prober) == [2, 2]
        await prober.write(1)

    simulate(scenario)


@pytest.mark.parametrize(
    "case", ["missing", "corrupt", "large", "shutdown", "upload fails", "shutdown and upload fails"]
)
def test_a_move_replaces_the_lost_objects_that_the_new_leader_needs(
    simulate: Callable[..., Result], monkeypatch: pytest.MonkeyPatch, case: str
) -> None:
    if case == "large":
        monkeypatch.setattr(release_check, "MAX_FULL_CHECK_BYTES", 0)

    async def scenario(simulation: Simulation) -> None:
        prober = await start_cluster(simulation, {"odradek.cluster.offload.interval.ms": "1000"})
        store, write = simulation.store, simulation.store.write
        await prober.client.create_topic("later", 2, {"delivery.mode": "scheduled"})
        await prober.client.retry(lambda: prober.commit_offsets(1))
        batch = batches.from_values("x", timestamp=simulation.now_ms() + 3_600_000)
        for row in (await prober.describe(1, "later"))[0].partitions:
            await prober.request(row.leader_id, "produce", 11, **produce_values("later", {row.partition_index: batch}))
        await asyncio.sleep(3)
        for key, position in simulation.database.query("SELECT object_key, data_position FROM odradek.segments"):
            data, _ = store.objects.pop(key, (b"", 0))
            if case == "corrupt":
                write(key, data[: int(position)] + b"!" + data[int(position) + 1 :])

        def reject_packs(key: str, data: bytes) -> None:
            if key.startswith("packs/"):
                raise RemoteStorageError("rejected")
            write(key, data)

        store.write = reject_packs if "upload fails" in case else write
        if "shutdown" in case:
            simulation.nodes[1].terminate()
            await asyncio.sleep(2)
            store.write = write
        else:
            rows = [{"partition_index": index, "replicas": [1]} for index in range(2)]
            topics = [{"name": name, "partitions": rows} for name in ("later", "__consumer_offsets")]
            assert not (await prober.request(1, "alter_partition_reassignments", 0, topics=topics)).error_code
        await asyncio.sleep(3)
        for _ in range(8):
            await prober.list_end_offsets(1)
            await asyncio.sleep(1)
        store.write = write
        await asyncio.sleep(10)
        assert [row.leader_id for row in (await prober.describe(1, "later"))[0].partitions] == [1, 1]
        await prober.list_end_offsets(1)
        await prober.commit_offsets(1)

    simulate(scenario)


def test_a_move_replaces_a_lost_wal_object_that_its_offload_links(simulate: Callable[..., Result]) -> None:
    async def scenario(simulation: Simulation) -> None:
        packs.LARGE_SEGMENT_BYTES = packs.MIN_LINKED_CHUNK_BYTES = 1  # the scenario has its own process
        prober = await start_cluster(simulation, {"odradek.cluster.wal.inline.bytes.per.second": "0"})
        await prober.client.create_topic("later", 1, {"delivery.mode": "scheduled"})
        await asyncio.sleep(1)
        leader_id = (await prober.describe(1, "later"))[0].partitions[0].leader_id
        batch = batches.from_values("<pending>", timestamp=simulation.now_ms() + 5_000)
        await prober.request(leader_id, "produce", 11, **produce_values("later", {0: batch}))
        [key] = (key for key, (data, _) in simulation.store.objects.items() if b"<pending>" in data)
        del simulation.store.objects[key]
        simulation.nodes[leader_id - 1].terminate()
        await asyncio.sleep(10)
        records = await asyncio.wait_for(read_log(prober.client, ("later", 0), is_committed=True), 15)
        assert [record.value for record in records] == [b"<pending>"]

    simulate(scenario)


def test_successful_reads_do_not_hide_a_store_that_rejects_snapshots(simulate: Callable[..., Result]) -> None:
    async def scenario(simulation: Simulation) -> None:
        properties = {"odradek.cluster.snapshot.interval.ms": "20000", "odradek.cluster.offload.interval.ms": "1000"}
        await start_cluster(simulation, properties, running_count=1)
        await asyncio.sleep(3)
        node = simulation.nodes[0]
        simulation.store.write_statuses[node.host].append(503)
        await asyncio.sleep(27)
        for _ in range(60):
            report = await read_health(node)
            assert report.startswith("degraded") and "503" in report
            await asyncio.sleep(0.2)
        simulation.store.write_statuses.clear()
        await asyncio.sleep(7)
        assert not await read_health(node)

    simulate(scenario)


def test_a_report_that_keeps_changing_is_small_and_rarely_published(simulate: Callable[..., Result]) -> None:
    async def scenario(simulation: Simulation) -> None:
        await start_cluster(simulation, {})
        numbers = itertools.count()
        simulation.nodes[0].broker._mode.host.find_offline = lambda: {
            TopicPartition(TOPIC, 0): OfflineReason("open_failed", f"{next(numbers)} {'x' * 30_000}")
        }
        await asyncio.sleep(3)
        assert next(numbers) < 10 and 0 < len(describe_problem(simulation.nodes[1], 0, 1)) < 2000

    simulate(scenario)


def test_a_reverted_report_has_a_new_digest(simulate: Callable[..., Result]) -> None:
    async def scenario(simulation: Simulation) -> None:
        await start_cluster(simulation, {}, running_count=1)
        query, digests = simulation.database.query, set()
        for report in ("{}", '{"write_error": "full"}', "{}"):
            query(f"SELECT odradek.publish_health(writer_id, '{report}') FROM odradek.members")
            digests.add(query("SELECT digest FROM odradek.health_reports")[0][0])
        assert len(digests) == 3

    simulate(scenario)


@pytest.mark.parametrize("days", [8, -8])
@pytest.mark.parametrize("machine", ["broker", "database"])
def test_a_wrong_clock_neither_expires_nor_stops_snapshots(
    simulate: Callable[..., Result], machine: str, days: int
) -> None:
    async def scenario(simulation: Simulation) -> None:
        properties = {**EAGER_RETENTION, "odradek.cluster.snapshot.interval.ms": "2000"}
        await start_cluster(simulation, properties, running_count=1)
        keys: set[str] = set()
        for error_ms in (0, days * DAY_MS, 0):
            (simulation.nodes[0] if machine == "broker" else simulation.database).clock_error_ms = error_ms
            await asyncio.sleep(5)
            previous, keys = keys, {key for key in simulation.store.objects if key.startswith("snapshots/")}
            assert previous < keys

    simulate(scenario)


@pytest.mark.parametrize(("running_count", "days"), [(1, 8), (1, -8), (2, 8)])
def test_a_broker_with_a_wrong_clock_neither_leads_nor_deletes(
    simulate: Callable[..., Result], running_count: int, days: int
) -> None:
    async def scenario(simulation: Simulation) -> None:
        prober = await start_cluster(simulation, EAGER_RETENTION, running_count=running_count)
        node, has_joined = simulation.nodes[1], running_count == 2
        await asyncio.sleep(3)
        node.clock_error_ms = days * DAY_MS
        if has_joined:
            assert abs(node.broker._runtime.clock.now_ms() - simulation.now_ms()) < 10
        else:
            node.start()
        await asyncio.sleep(50 if has_joined else 5)
        assert await list_leaders(prober) == [1, 1] and not node.is_started
        assert any("clock disagrees" in event.text for event in simulation.timeline.events)
        assert simulation.database.query("SELECT max(log_start_offset) FROM odradek.partitions") == [["0"]]
        node.clock_error_ms = 0
        await simulation.start_nodes(timeout_s=5)

    simulate(scenario)


@pytest.mark.parametrize("persists", [False, True])
def test_a_step_of_all_clocks_deletes_records_only_if_it_persists(
    simulate: Callable[..., Result], monkeypatch: pytest.MonkeyPatch, persists: bool
) -> None:
    monkeypatch.setattr("odradek.broker.runtime.expiry_clock.CONFIRMATION_MS", 15_000)

    async def scenario(simulation: Simulation) -> None:
        await keep_writing(await start_cluster(simulation, EAGER_RETENTION), 3)
        for error_ms, is_deleted in ((30 * DAY_MS, False), (30 * DAY_MS if persists else 0, persists)):
            for machine in (simulation.database, *simulation.nodes):
                machine.clock_error_ms = error_ms
            await asyncio.sleep(12)
            [[offset]] = simulation.database.query("SELECT max(log_start_offset) FROM odradek.partitions")
            assert (offset != "0") == is_deleted

    simulate(scenario)


def test_a_wrong_database_clock_stops_deletions_but_not_the_service(
    simulate: Callable[..., Result], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("odradek.broker.runtime.expiry_clock.CONFIRMATION_MS", 10_000)

    async def scenario(simulation: Simulation) -> None:
        prober, objects = await start_cluster(simulation, EAGER_RETENTION), simulation.store.objects
        simulation.store.write("packs/garbage", b"")
        simulation.database.query(
            "INSERT INTO odradek.objects VALUES ('packs/garbage', 0, simulator.now(), simulator.now())"
        )
        await asyncio.sleep(3)
        keys = set(objects)
        simulation.database.clock_error_ms = 8 * DAY_MS
        await keep_writing(prober, 50)
        assert keys <= set(objects) and await list_leaders(prober) == [1, 2]
        for node in simulation.nodes:
            assert "behind PostgreSQL" in await read_health(node)
            node.clock_error_ms = 8 * DAY_MS  # the database was right after all
        await simulation.wait_until(lambda: "packs/garbage" not in objects, 20, "garbage collection resumes")

    simulate(scenario)
