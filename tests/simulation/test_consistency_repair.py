"""Without a journal, startup repairs offsets and transactions after a power failure that only some logs survive."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from unittest import mock

import pytest

from odradek.broker.server.single_node import SingleNodeMode
from odradek.broker.tools.verify.verifier import LogDirVerifier
from odradek.storage.env.posix import PosixFileSystem
from tests.simulation.client import COORDINATOR_ERRORS, GROUP, TRANSACTION, Client, check_error
from tests.simulation.faults.machines import crash_at_file_operation
from tests.simulation.runner import Result
from tests.simulation.runtime import disk as disk_module
from tests.simulation.simulation import Simulation
from tests.simulation.workloads.committed_offsets import RETRIABLE_ERRORS
from tests.simulation.workloads.producer import Producer
from tests.simulation.workloads.records import read_log
from tests.simulation.workloads.transactional_producer import TransactionalId, TransactionalProducer
from tests.support.formats.batches import Record
from tests.support.sim.crash_fs import Directory, Entry

TOPIC, OFFSETS, TRANSACTIONS = "t-0", "__consumer_offsets-0", "__transaction_state-0"
PROPERTIES = {
    "odradek.log.journal.enable": "false",
    "offsets.topic.num.partitions": "1",
    "transaction.state.log.num.partitions": "1",
    "log.index.size.max.bytes": "4096",
    "log.flush.offset.checkpoint.interval.ms": "3600000",
}
both_versions = pytest.mark.parametrize("version", [1, 2])


class Machine:
    def __init__(self, simulation: Simulation) -> None:
        simulation.create_single_node(PROPERTIES)
        self.simulation, self.client = simulation, Client(simulation, "client")
        [self.node] = simulation.nodes
        [self.disk] = self.node.disks

    async def start(self) -> None:
        self.client.close()
        await self.simulation.start_nodes()

    def write_back(self, *, skipping: str = "") -> None:
        def sync(entry: Entry) -> None:
            entry.sync()
            for name, child in entry.current.items() if isinstance(entry, Directory) else ():
                if name != skipping:
                    sync(child)

        sync(self.disk.files.find(self.disk.path))

    def cut_power(self, *, losing: str) -> None:
        self.write_back(skipping=losing)
        self.node.power_off()
        self.node.power_on()

    def damage_first_batch(self, name: str) -> None:
        with Path(self.disk.path, name, f"{0:020}.log").open("r+b") as segment:
            segment.seek(62)
            segment.write(b"rot")

    def verify(self) -> list[str]:
        findings = LogDirVerifier(PosixFileSystem(), [self.disk.path], force=True).run().findings
        return [each.kind for each in findings if each.kind in ("group-offset", "hanging-transaction")]

    async def create_producer(self, version: int, name: str = "id") -> TransactionalProducer:
        producer = TransactionalProducer(self.client, TransactionalId(name), version=version, timeout_ms=900_000)
        await producer.init()
        return producer

    async def send(self, letters: str, producer: Producer | None = None, index: int = 0) -> None:
        records = [Record(each.encode(), timestamp=self.node.now_ms()) for each in letters]
        await (producer or Producer(self.client, is_idempotent=False)).send(("t", index), records)

    async def end(self, producer: TransactionalProducer, *, is_commit: bool = True) -> None:
        await producer.end(is_commit=is_commit)
        await asyncio.sleep(1)  # simulated time, in which the transaction completes

    async def read(self, index: int = 0) -> str:
        records = await asyncio.wait_for(read_log(self.client, ("t", index), is_committed=True), 15)
        return "".join(record.value.decode() for record in records)

    async def commit(self, offset: int, producer: TransactionalProducer | None = None) -> None:
        row = {"partition_index": 0, "committed_offset": offset, "committed_metadata": "kept"}
        values = {"group_id": "g", "topics": [{"name": "t", "partitions": [row]}]}

        async def attempt() -> None:
            response = await (await self.client.coordinator(GROUP, "g")).request("offset_commit", 9, **values)
            check_error(response.topics[0].partitions[0].error_code, COORDINATOR_ERRORS, "OffsetCommit")

        await (producer.send_offsets(values, ()) if producer else self.client.retry(attempt))

    async def fetch_offset(self) -> int:
        async def attempt() -> int:
            connection, topics = await self.client.coordinator(GROUP, "g"), [{"name": "t", "partition_indexes": [0]}]
            response = await connection.request("offset_fetch", 7, group_id="g", topics=topics, require_stable=True)
            check_error(response.error_code, RETRIABLE_ERRORS, "OffsetFetch")
            [row] = response.topics[0].partitions
            check_error(row.error_code, RETRIABLE_ERRORS, "OffsetFetch")
            assert row.metadata == "kept" or row.committed_offset == -1
            return row.committed_offset

        return await self.client.retry(attempt, timeout_s=15)


Scenario = Callable[[Machine], Awaitable[None]]
Run = Callable[[Scenario], Result]


@pytest.fixture
def run(simulate: Callable[..., Result], monkeypatch: pytest.MonkeyPatch) -> Run:
    monkeypatch.setattr(disk_module, "TOTAL_LOSS_PROBABILITY", 1)

    async def set_up(simulation: Simulation, scenario: Scenario) -> None:
        machine = Machine(simulation)
        await machine.start()
        await machine.client.create_topic("t", 2)
        await machine.client.retry(lambda: machine.client.coordinator(GROUP, "g"))
        await machine.client.retry(lambda: machine.client.coordinator(TRANSACTION, "id"))
        machine.write_back()
        await scenario(machine)

    return lambda scenario: simulate(lambda simulation: set_up(simulation, scenario))


@pytest.mark.parametrize("interruption", ["none", "kill", "power failure", "failed startup"])
def test_a_group_skips_no_record_that_is_written_after_the_restart(run: Run, interruption: str) -> None:
    async def scenario(machine: Machine) -> None:
        node = machine.node
        await machine.send("a" * 100)
        machine.write_back()
        await machine.send("b" * 50)
        await machine.commit(150)
        machine.cut_power(losing=TOPIC)
        assert machine.verify() == ["group-offset"]
        if interruption == "failed startup":
            with mock.patch.object(SingleNodeMode, "_start_controller", side_effect=OSError("injected")):
                node.start()
                await node.wait_for_exit()
        elif interruption != "none":
            segment = f"{OFFSETS}/{0:020}.log write"
            node.start()
            crash = node.process.kill if interruption == "kill" else node.power_off
            assert await crash_at_file_operation(node, crash, segment, 1)
            node.power_on()
        await machine.start()
        await machine.send("c" * 80)
        machine.cut_power(losing=OFFSETS)
        await machine.start()
        assert (await machine.read())[await machine.fetch_offset() :] == "c" * 80

    assert any("from=150 to=100" in str(event) for event in run(scenario).events)


@pytest.mark.parametrize(
    ("committed", "pending", "is_commit", "expected"), [(1, 5, True, 3), (1, 5, False, 1), (5, 2, True, 2)]
)
def test_a_pending_offset_still_depends_on_its_transaction(
    run: Run, committed: int, pending: int, is_commit: bool, expected: int
) -> None:
    async def scenario(machine: Machine) -> None:
        await machine.send("abc")
        machine.write_back()
        await machine.send("de")
        await machine.commit(committed)
        await machine.commit(pending, producer := await machine.create_producer(2))
        machine.cut_power(losing=TOPIC)
        assert machine.verify() == ["group-offset"]
        await machine.start()
        await machine.end(producer, is_commit=is_commit)
        assert await machine.fetch_offset() == expected

    run(scenario)


@pytest.mark.sampled(one_in=3)
@both_versions
@pytest.mark.parametrize("known", ["nothing", "an earlier commit", "another partition"])
def test_a_transaction_that_the_coordinator_has_lost_is_aborted(run: Run, version: int, known: str) -> None:
    async def scenario(machine: Machine) -> None:
        producer = await machine.create_producer(version)
        await machine.send("a", producer)
        await machine.end(producer)
        if known == "another partition":
            await machine.send("x", producer, index=1)
        if known != "nothing":
            machine.write_back()
        await machine.send("x", producer)
        await machine.commit(1, producer)
        machine.cut_power(losing=TRANSACTIONS)
        assert machine.verify() == ["hanging-transaction"] * 2
        await machine.start()
        assert (await machine.read(), await machine.fetch_offset()) == ("a", -1)
        with pytest.raises(Exception, match=r"FENCED|ID_MAPPING"):
            await machine.end(producer)
        await machine.send("b", successor := await machine.create_producer(version))
        await machine.end(successor)
        assert (await machine.read(), await machine.read(1)) == ("ab", "")

    run(scenario)


@pytest.mark.sampled(one_in=5)
@both_versions
@pytest.mark.parametrize("lost", [TOPIC, OFFSETS])
@pytest.mark.parametrize("position", ["first", "before an open transaction", "before a new epoch"])
def test_a_lost_commit_marker_is_restored(run: Run, version: int, lost: str, position: str) -> None:
    async def scenario(machine: Machine) -> None:
        producer = await machine.create_producer(version)
        if position != "first":
            await machine.send("x", producer)
            await machine.commit(0, producer)
            await machine.end(producer, is_commit=False)
        await machine.send("a" * 40)
        await machine.send("b", producer)
        await machine.commit(1, producer)
        machine.write_back()
        await machine.end(producer)
        if position == "before an open transaction":
            await machine.send("x", producer)
            await machine.commit(2, producer)
        elif position == "before a new epoch":
            await producer.init()
        machine.cut_power(losing=lost)
        await machine.start()
        await machine.create_producer(version)  # aborts an open transaction
        assert (await machine.read(), await machine.fetch_offset()) == ("a" * 40 + "b", 1)

    run(scenario)


@both_versions
@pytest.mark.parametrize("is_commit", [False, True])
def test_a_known_transaction_is_left_to_its_producer(run: Run, version: int, is_commit: bool) -> None:
    async def scenario(machine: Machine) -> None:
        await machine.send("a", producer := await machine.create_producer(version))
        await machine.end(producer)
        await machine.send("b", producer)
        machine.cut_power(losing="")
        assert machine.verify() == []
        await machine.start()
        await machine.end(producer, is_commit=is_commit)
        assert await machine.read() == ("ab" if is_commit else "a")

    run(scenario)


@pytest.mark.parametrize("damaged", [TOPIC, OFFSETS, TRANSACTIONS])
def test_a_clean_shutdown_and_damaged_logs_cause_no_repair(run: Run, damaged: str) -> None:
    async def scenario(machine: Machine) -> None:
        await machine.send("a")
        await machine.commit(0)
        await machine.commit(9)
        for name in ("first", "second"):
            await machine.create_producer(2, name)
        machine.node.terminate()
        await machine.node.wait_for_exit()
        await machine.start()
        assert await machine.fetch_offset() == 9
        await machine.send("x", await machine.create_producer(2))
        machine.cut_power(losing=TRANSACTIONS)
        machine.damage_first_batch(damaged)
        expected = {TOPIC: [], OFFSETS: ["hanging-transaction"], TRANSACTIONS: ["group-offset"]}
        assert machine.verify() == expected[damaged]
        await machine.start()
        assert await machine.fetch_offset() == (2 if damaged == TRANSACTIONS else 9)

    assert any("aborting a transaction" in str(event) for event in run(scenario).events) == (damaged == OFFSETS)
