"""`odradek cluster verify` and `repair`, with running and stopped brokers."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from unittest import mock

import pytest

from odradek.broker.cluster.catalog import packs
from odradek.broker.cluster.context import ClusterContext
from odradek.broker.cluster.controller import load_image
from odradek.broker.cluster.database import ClusterDatabase
from odradek.broker.remote.backend import StoreAccessDenied
from odradek.broker.tools.cli.progress import ProgressBar
from odradek.broker.tools.cluster.repairer import ClusterRepairer
from odradek.broker.tools.cluster.session import MigrationError, connect
from odradek.broker.tools.cluster.verifier import ClusterVerifier, select_partitions
from odradek.broker.tools.repair.plan import Change
from odradek.config.loader import load_config
from odradek.protocol.errors import ErrorCode
from odradek.storage.errors import RemoteStorageError
from tests.simulation.client import COORDINATOR_ERRORS, GROUP, LEADER_ERRORS, Client, check_error
from tests.simulation.runner import Result
from tests.simulation.runtime.store import STORE_HOST, StoreBackend
from tests.simulation.simulation import CLIENTS_HOST, Simulation
from tests.simulation.workloads.producer import Producer
from tests.simulation.workloads.records import fetch, read_log
from tests.simulation.workloads.transactional_producer import TransactionalId, TransactionalProducer
from tests.support.formats.batches import Record

pytestmark = [pytest.mark.sampled(one_in=2), pytest.mark.external]

PROPERTIES = {
    "odradek.cluster.wal.inline.bytes.per.second": "0",
    "odradek.cluster.offload.interval.ms": "3600000",
    "odradek.cluster.maintenance.interval.ms": "2000",
    "odradek.cluster.object.deletion.delay.ms": "0",
    "offsets.topic.num.partitions": "1",
    "transaction.state.log.num.partitions": "1",
}


class Operator:
    """Uses a cluster, damages its objects and runs the commands."""

    def __init__(self, simulation: Simulation, *, size: int = 1, snapshot_interval_ms: int = 0) -> None:
        snapshots = {"odradek.cluster.snapshot.interval.ms": str(snapshot_interval_ms)}
        simulation.create_cluster(PROPERTIES | snapshots, size=size)
        packs.MAX_CACHED_PACK_BYTES = 0  # or the broker's copies would replace lost objects
        self.changes: list[Change] = []
        self.simulation, self.node, self.objects = simulation, simulation.nodes[0], simulation.store.objects
        self.client = Client(simulation, "client")

    async def start(self) -> Operator:
        await self.simulation.start_nodes()
        await self.client.create_topic("t", 2)
        return self

    def kill(self) -> None:
        for node in self.simulation.nodes:
            node.process.kill()

    def lose(self, value: str) -> None:
        for key in [key for key, (data, _) in self.objects.items() if f"<{value}>".encode() in data]:
            del self.objects[key]

    async def restart(self) -> None:
        self.kill()
        await self.simulation.start_nodes()
        await asyncio.sleep(1)

    async def send(self, value: str, producer: Producer | None = None, index: int = 0) -> int:
        record = Record(f"<{value}>".encode(), timestamp=self.simulation.now_ms())
        return await (producer or Producer(self.client, is_idempotent=False)).send(("t", index), [record])

    def create_producers(self, *names: str, version: int = 1) -> list[TransactionalProducer]:
        return [
            TransactionalProducer(self.client, TransactionalId(n), version=version, timeout_ms=900_000) for n in names
        ]

    async def read(self, index: int = 0) -> str:
        records = await asyncio.wait_for(read_log(self.client, ("t", index), is_committed=True), 15)
        return " ".join(record.value[1:-1].decode() for record in records)

    async def offload(self) -> str:
        """Return the new pack."""
        for node in self.simulation.nodes:
            node.loop.call_soon_threadsafe(node.broker._mode.offloader.request)
        await asyncio.sleep(1)
        return self.newest("packs")

    def newest(self, prefix: str) -> str:
        return [key for key in self.objects if key.startswith(prefix)][-1]

    @asynccontextmanager
    async def connect(self) -> AsyncIterator[ClusterContext]:
        backend = StoreBackend(self.simulation.store, CLIENTS_HOST)
        with mock.patch("odradek.broker.remote.store.open_backend", return_value=backend):
            async with connect(
                load_config(None, {}, list(map("=".join, self.node.properties.items()))).resolver
            ) as context:
                image = await load_image(context.database, "")
                yield replace(context, image=lambda: image)

    async def verify(self, *, download: bool = False) -> list[str]:
        async with self.connect() as context:
            verifier = ClusterVerifier(context, ProgressBar, download)
            return list(map(str, await verifier.verify(select_partitions(context.image(), ()))))

    async def repair(self, *, execute: bool = True) -> list[tuple[object, ...]]:
        changes = self.changes = []
        async with self.connect() as context:
            await ClusterRepairer(context, ProgressBar, changes.extend, execute).run(())
        assert bool(await self.verify(download=True)) != execute, changes
        return [(each.kind, each.path, *(each.offsets or ())) for each in changes if each.kind != "rebuilt"]


@pytest.mark.parametrize("is_online", [True, False])
def test_lost_wal_objects_cost_only_their_records(simulate: Callable[..., Result], is_online: bool) -> None:
    async def scenario(simulation: Simulation) -> None:
        operator = await Operator(simulation).start()
        for value in ("a", "lost", "b", "lost"):
            await asyncio.gather(operator.send(value), operator.send(value, index=1))
        operator.lose("lost")
        operator.kill()
        if is_online:
            await simulation.start_nodes()
            await asyncio.sleep(35)  # the broker's next attempt is not due in time
        losses = [("lost", f"t-{index}", offset) for index in (0, 1) for offset in (1, 3)]
        assert await operator.repair(execute=False) == await operator.repair() == losses
        await simulation.start_nodes()
        assert await operator.read() == await operator.read(1) == "a b"
        assert await operator.send("c") == 4

    simulate(scenario)


def test_consumers_stop_at_a_lost_pack_until_the_loss_is_accepted(simulate: Callable[..., Result]) -> None:
    async def scenario(simulation: Simulation) -> None:
        operator = await Operator(simulation).start()
        for value in ("a", "lost", "b", "lost"):
            await operator.send(value)
            await operator.offload()
        await operator.restart()
        operator.lose("lost")
        for offset, accepted in ((1, "0:1-1"), (3, "0:1-1,0:3-3")):
            attempt = partial(fetch, operator.client, ("t", 0), offset, is_committed=True, max_wait_ms=500)
            fetched = await operator.client.retry(partial(attempt, expected=[ErrorCode.CORRUPT_MESSAGE]))
            assert fetched.row.error_code == ErrorCode.CORRUPT_MESSAGE
            await operator.client.set_configs({"lost.offsets.accepted": accepted}, topic="t")
            await asyncio.sleep(1)
        assert await operator.read() == "a b"

    simulate(scenario)


def test_transactions_that_are_open_at_a_gap_of_the_wal_are_aborted(simulate: Callable[..., Result]) -> None:
    async def scenario(simulation: Simulation) -> None:
        operator = await Operator(simulation).start()
        await operator.send("a")
        producers = operator.create_producers("first", "second", "third")
        for producer in producers:
            await producer.init()
            await operator.send("aborted", producer)
        await operator.offload()
        await producers[1].end(is_commit=False)
        del operator.objects[operator.newest("wal")]
        for producer, value in ((producers[1], "undecidable"), (producers[1], "b")):
            await operator.send(value, producer)
            await producer.end(is_commit=True)
        await operator.restart()
        assert [change[0] for change in await operator.repair()] == ["lost", "aborted", "aborted", "aborted"]
        assert await operator.read() == "a b"

    simulate(scenario)


def test_offloaded_transactions_keep_their_outcomes(simulate: Callable[..., Result]) -> None:
    async def scenario(simulation: Simulation) -> None:
        operator = await Operator(simulation).start()
        client, producers = operator.client, operator.create_producers("committed", "aborted")
        for producer in producers:
            await producer.init()
            await operator.send(producer.transactional_id, producer)
            topics = [{"name": "t", "partitions": [{"partition_index": 0, "committed_offset": 7}]}]
            await producer.send_offsets({"group_id": producer.transactional_id, "topics": topics}, ())
        await operator.offload()
        for producer in producers:
            await producer.end(is_commit=producer.transactional_id == "committed")
        del operator.objects[await operator.offload()]
        await operator.send("later", producers[1])
        await producers[1].end(is_commit=True)
        await operator.restart()
        assert await operator.verify() == ["__consumer_offsets-0", "__transaction_state-0", "t-0"]
        assert ("removed", "__transaction_state-0", 0) in [change[:3] for change in await operator.repair()]

        async def fetch_offset(group: str) -> int:
            values = {"group_id": group, "topics": [{"name": "t", "partition_indexes": [0]}], "require_stable": True}
            response = await (await client.coordinator(GROUP, group)).request("offset_fetch", 7, **values)
            check_error(response.error_code, COORDINATOR_ERRORS, "OffsetFetch")
            [row] = response.topics[0].partitions
            return check_error(row.error_code, (), "OffsetFetch") or row.committed_offset

        assert await client.retry(lambda: fetch_offset("committed"), timeout_s=15) == 7
        assert await fetch_offset("aborted") == -1
        await operator.send("new", producers[1])
        await producers[1].end(is_commit=True)
        assert await operator.read() == "committed later new"

    simulate(scenario)


def test_intact_batches_of_damaged_objects_are_kept(simulate: Callable[..., Result]) -> None:
    async def scenario(simulation: Simulation) -> None:
        operator, store, keys = await Operator(simulation).start(), simulation.store, []
        for number, values in enumerate(("abc", "def", "ghi", "jkl")):
            if number == 2:
                packs.LARGE_SEGMENT_BYTES = packs.MIN_LINKED_CHUNK_BYTES = 1  # the scenario has its own process
            for value in values:
                await operator.send(value)
            keys.append(await operator.offload())
        store.write(keys[0], store.read(keys[0]).replace(b"<b>", b"<B>"))
        assert not await operator.verify()
        del store.objects[operator.newest("wal")]
        assert await operator.verify()
        store.write(keys[1], store.read(keys[1]).partition(b"<f>")[0])
        del store.objects[keys[2]]
        await operator.restart()
        get_range = StoreBackend.get_range

        async def deny_wal(backend: StoreBackend, key: str, *arguments: int) -> memoryview:
            if key in store.objects and b"<h>" in store.read(key):  # only read to rebuild the lost read index
                raise StoreAccessDenied("403")
            return await get_range(backend, key, *arguments)

        with mock.patch.object(StoreBackend, "get_range", deny_wal), pytest.raises(StoreAccessDenied):
            await operator.repair()
        assert await operator.repair() == [("lost", "t-0", offset) for offset in (1, 5, 11)]
        assert await operator.read() == "a c d e g h i j k"

    simulate(scenario)


def test_a_leader_restores_the_records_in_its_cache(simulate: Callable[..., Result]) -> None:
    async def scenario(simulation: Simulation) -> None:
        operator = await Operator(simulation).start()
        await operator.send("a")
        del operator.objects[await operator.offload()]
        packs.LARGE_SEGMENT_BYTES = packs.MIN_LINKED_CHUNK_BYTES = 1
        await operator.send("b")
        del operator.objects[operator.newest("wal")]
        assert await operator.repair() == [("restored", "t-0")]
        await operator.restart()
        assert await operator.read() == "a b"

    simulate(scenario)


def test_maintenance_and_outages_are_not_damage(simulate: Callable[..., Result]) -> None:
    async def scenario(simulation: Simulation) -> None:
        operator, get_range = await Operator(simulation).start(), StoreBackend.get_range
        for _ in range(15):
            await operator.send("a")
            pack = await operator.offload()
        await operator.send("a")

        async def read_after_merge(backend: StoreBackend, key: str, *arguments: int) -> memoryview:
            if key.startswith("wal"):
                await operator.offload()
                await simulation.wait_until(lambda: not {key, pack} & operator.objects.keys(), 30, "deletion")
            return await get_range(backend, key, *arguments)

        with mock.patch.object(StoreBackend, "get_range", read_after_merge):
            assert not await operator.verify() and pack not in operator.objects
        for begin_outage in (lambda: simulation.network.down_hosts.add(STORE_HOST), operator.objects.clear):
            simulation.network.down_hosts.clear()
            async with operator.connect() as context:
                begin_outage()
                with pytest.raises(RemoteStorageError):
                    await ClusterVerifier(context, ProgressBar, False).verify(select_partitions(context.image(), ()))

    simulate(scenario)


def test_the_transaction_log_decides_markers_that_the_wal_has_lost(simulate: Callable[..., Result]) -> None:
    async def scenario(simulation: Simulation) -> None:
        operator = await Operator(simulation).start()
        [producer] = operator.create_producers("id", version=2)
        await producer.init()
        for value, version in (("a", 2), ("aborted", 2), ("b", 2), ("aborted", 1), ("undecidable", 2)):
            await operator.send(value, producer)
            producer.version = version  # the last two transactions share an epoch
            await producer.end(is_commit=value != "aborted")
            del operator.objects[operator.newest("wal")]
        await operator.restart()
        assert [change[2:] for change in await operator.repair() if change[0] == "aborted"] == [(2,), (6,), (8,)]
        assert await operator.read() == "a b"

    simulate(scenario)


def test_hanging_transactions_are_listed_until_they_are_aborted(simulate: Callable[..., Result]) -> None:
    async def scenario(simulation: Simulation) -> None:
        operator = await Operator(simulation, size=2).start()
        offloaded, recent, ended, known = producers = operator.create_producers("offloaded", "recent", "ended", "known")
        await operator.send("a")
        for producer in producers:
            await producer.init()
        for producer, value in ((offloaded, "hanging"), (ended, "b")):
            await operator.send(value, producer)
        await ended.end(is_commit=True)
        topics = [{"name": "t", "partitions": [{"partition_index": 0, "committed_offset": 7}]}]
        await offloaded.send_offsets({"group_id": "group", "topics": topics}, ())
        with mock.patch.object(Producer, "enqueue"):
            await recent.enqueue(("t", 1), [])  # only adds the partition
        await operator.offload()
        await operator.send("hanging", recent, index=1)
        await operator.send("c", known)
        for key, (data, _) in list(operator.objects.items()):
            simulation.store.write(key, data.replace(b"recent", b"RECENT"))
        operator.kill()
        hanging = [("unrepaired", name) for name in ("__consumer_offsets-0", "t-0", "t-1")]
        assert not set(hanging) & set(await operator.repair(execute=False)), "a leader could have the records"
        assert (await operator.repair())[-3:] == hanging
        await simulation.start_nodes()
        assert await operator.repair() == hanging

        async def abort(topic: str, index: int, offset: int) -> None:
            """Send the requests of `kafka-transactions.sh abort`."""
            leader, topics = (
                await operator.client.leader((topic, index)),
                [{"name": topic, "partition_indexes": [index]}],
            )
            [row] = (await leader.request("describe_producers", 0, topics=topics)).topics[0].partitions
            check_error(row.error_code, LEADER_ERRORS, "DescribeProducers")
            [state] = [each for each in row.active_producers if each.current_txn_start_offset == offset]
            marker = {name: getattr(state, name) for name in ("producer_id", "producer_epoch", "coordinator_epoch")}
            await leader.request("write_txn_markers", 1, markers=[{**marker, "topics": topics}])

        for change in operator.changes:
            [(topic, *numbers)] = re.findall(r"--topic (.+) --partition (.+) --start-offset (.+)`", change.description)
            await operator.client.retry(partial(abort, topic, *map(int, numbers)), timeout_s=30)
        assert await operator.repair() == []
        await known.end(is_commit=True)
        await operator.send("d", index=1)
        assert (await operator.read(), await operator.read(1)) == ("a b c", "d")

    simulate(scenario)


def test_a_repair_of_several_brokers_can_be_interrupted(simulate: Callable[..., Result]) -> None:
    async def scenario(simulation: Simulation) -> None:
        operator, commit = await Operator(simulation, size=3).start(), ClusterDatabase.repair_partition
        for number, value in enumerate(("a", "lost", "b", "lost", "c")):
            await asyncio.gather(operator.send(value), operator.send(value, index=1))
            if number < 2:
                await operator.offload()
        operator.lose("lost")
        await operator.restart()

        async def commit_and_exit(*arguments: object) -> None:
            await commit(*arguments)
            raise InterruptedError

        for replacement in (mock.Mock(side_effect=InterruptedError), commit_and_exit, commit_and_exit):
            with mock.patch.object(ClusterDatabase, "repair_partition", replacement), pytest.raises(InterruptedError):
                await operator.repair()
            assert [list(each.offsets) for each in operator.changes if each.kind == "lost"] == [[1], [3]]
        assert await operator.repair() == []
        assert not simulation.database.query("SELECT 1 FROM odradek.writers WHERE is_live AND node_id < 0")
        assert await operator.read() == await operator.read(1) == "a b c"
        assert await operator.send("d") == await operator.send("d", index=1) == 5

    simulate(scenario)


@pytest.mark.parametrize("is_online", [True, False])
def test_an_outdated_copy_of_the_store_is_refused(simulate: Callable[..., Result], is_online: bool) -> None:
    async def scenario(simulation: Simulation) -> None:
        operator = await Operator(simulation, snapshot_interval_ms=0 if is_online else 5000).start()
        copy, request = dict(operator.objects), StoreBackend.request
        await operator.send("a")
        await operator.offload()
        await operator.restart()
        await asyncio.sleep(20)
        if not is_online:
            operator.kill()

        async def request_copy(backend: StoreBackend, apply: Callable[[], object], **options: bool) -> object:
            if backend._host != CLIENTS_HOST:
                return await request(backend, apply, **options)
            with mock.patch.object(simulation.store, "objects", copy):
                return apply()

        with mock.patch.object(StoreBackend, "request", request_copy), pytest.raises(MigrationError, match="copy"):
            await operator.repair()
        assert not await operator.verify()

    simulate(scenario)
