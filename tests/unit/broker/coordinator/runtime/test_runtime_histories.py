"""Randomized runtime tests with mixed operations, log stalls, append failures and unloads.

Invariants: shard state matches the log, responses follow the append, rejected operations write nothing, every operation
completes, and writes keep arrival order.
"""

from __future__ import annotations

import asyncio
import random

import pytest

from odradek.broker.coordinator.errors import CoordinatorError
from odradek.broker.coordinator.runtime.context import TransactionalWrite
from odradek.broker.coordinator.runtime.interfaces import CoordinatorRecord, CoordinatorResult
from odradek.broker.coordinator.runtime.runtime import CoordinatorRuntime
from odradek.broker.partition.partition import TransactionMarker
from odradek.protocol.errors import ErrorCode
from tests.support.runner.waiting import settle
from tests.support.sim.groups import FakeTaskSpawner, MemoryLog, StorageDown


class RecordingShard:
    """Records replayed keys and transaction markers."""

    def __init__(self, partition: int) -> None:
        self.keys: list[bytes] = []
        self.ended: list[int] = []

    def replay(self, record: CoordinatorRecord, *, offset: int, producer_id: int) -> None:
        self.keys.append(record.key)

    def replay_end_transaction(self, producer_id: int, *, is_commit: bool) -> None:
        self.ended.append(producer_id)

    def on_loaded(self) -> None: ...

    def on_unloaded(self) -> None: ...


class History:
    """Runs a random sequence of operations and faults against one partition and checks the outcome."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.log = MemoryLog()
        self.runtime: CoordinatorRuntime[RecordingShard] = CoordinatorRuntime(
            name="test",
            log=self.log,
            tasks=FakeTaskSpawner(),
            wall_clock_ms=lambda: 1,
            shard_factory=RecordingShard,
            max_batch_bytes=600,
        )
        self.runtime.load([0])
        self.shard = self.runtime.get_shard(0)
        self.write_codes: dict[bytes, ErrorCode] = {}
        self.responses: dict[str, asyncio.Task[object]] = {}

    def random_result(self, name: str) -> CoordinatorResult[str]:
        keys = [f"{name}/{n}".encode() for n in range(self.rng.choice([0, 1, 1, 1, 3]))]

        def on_written(code: ErrorCode) -> None:
            assert name.encode() not in self.write_codes
            self.write_codes[name.encode()] = code

        return CoordinatorResult(
            name, [CoordinatorRecord(key, b"v" * self.rng.choice([1, 90])) for key in keys], on_written
        )

    async def run_random_operation(self, name: str) -> object:
        kind = self.rng.random()
        if kind < 0.1:
            marker = TransactionMarker(len(self.responses), 0, True, 0, 0)
            return await self.runtime.execute(0, lambda _: CoordinatorResult(None), transaction=marker)
        if kind < 0.2:
            return await self.runtime.execute(
                0, lambda _: self.random_result(name), transaction=TransactionalWrite(5, 0, None)
            )
        if kind < 0.25:
            return await self.runtime.execute(0, self.reject, is_batchable=self.rng.random() < 0.5)
        return await self.runtime.execute(0, lambda _: self.random_result(name), is_batchable=kind < 0.75)

    def reject(self, shard: RecordingShard) -> CoordinatorResult[str]:
        raise CoordinatorError("rejected")

    async def step(self, number: int) -> None:
        action = self.rng.random()
        if action < 0.75:
            name = f"c{number}"
            self.responses[name] = asyncio.ensure_future(self.run_random_operation(name))
        elif action < 0.85:
            if self.log.stall is None or self.log.stall.is_set():
                self.log.stall = asyncio.Event()
        elif action < 0.95 and self.log.stall is not None:
            self.log.failure = StorageDown() if self.rng.random() < 0.3 else None
            self.log.stall.set()
        if self.rng.random() < 0.5:
            await asyncio.sleep(0)

    async def finish(self) -> None:
        self.log.failure = None
        if self.log.stall is not None:
            self.log.stall.set()
        self.log.stall = None
        await settle(12)
        await asyncio.wait_for(asyncio.gather(*self.responses.values(), return_exceptions=True), 5)

    def check(self) -> None:
        stored = [record.key for record in self.log.records() if record.key is not None and b"/" in record.key]
        assert self.shard.keys == stored
        assert len(stored) == len(set(stored))
        names = [key.split(b"/")[0] for key in stored]
        assert names == sorted(names, key=lambda name: int(name[1:])), "writes must keep arrival order"
        for name, response in self.responses.items():
            has_failed = response.exception() is not None
            assert not (has_failed and name.encode() in names), f"{name} failed but is in the log"
            assert has_failed or self.write_codes.get(name.encode(), ErrorCode.NONE) is ErrorCode.NONE


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(60))
async def test_state_matches_log_and_all_operations_complete(seed: int) -> None:
    history = History(random.Random(seed))
    for number in range(80):
        await history.step(number)
    await history.finish()
    history.check()


@pytest.mark.parametrize("seed", range(20))
async def test_unload_completes_all_operations(seed: int) -> None:
    history = History(random.Random(seed))
    for number in range(40):
        await history.step(number)
    history.runtime.unload(0)
    await history.finish()
    assert all(response.done() for response in history.responses.values())
    with pytest.raises(CoordinatorError):
        history.runtime.get_shard(0)
