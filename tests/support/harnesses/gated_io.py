"""Executors that block disk calls until the test releases them, then run them on the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

from odradek.broker.api.leader_hints import LeaderHints
from odradek.broker.api.produce.handler import ProduceApi
from odradek.broker.background.log_io import DurabilityManager
from odradek.broker.runtime.executors import Executors, Pool
from odradek.broker.runtime.fair_semaphore import FairSemaphore
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.messages.produce import PartitionProduceData, ProduceRequest, TopicProduceData
from odradek.protocol.records.builder import build_batch
from odradek.storage.env.disk import Disk
from tests.support.harnesses.clocks import NOW_MS
from tests.support.harnesses.handlers import call_handler
from tests.support.harnesses.partition_host import PartitionHost, request_context
from tests.support.harnesses.transaction_verifier import ScriptedVerifier

T = TypeVar("T")


class GatedExecutors(Executors):
    """Blocks each call that uses a disk until the test calls `release` or `open`."""

    def __init__(self) -> None:
        super().__init__()
        self.is_open = False
        self.waiting: list[tuple[Pool, asyncio.Future[None]]] = []  # (pool, release future)
        self.executed: list[tuple[Pool, str]] = []  # the pool and log directory of each executed call
        self.substitutes: dict[Pool, Callable[..., Any]] = {}  # called with (call, tenant) instead of a pool

    async def run(self, pool: Pool, call: Callable[[], T], tenant: str = "", **disks: Disk) -> T:
        if not disks:
            return await self.substitutes.get(pool, partial(super().run, pool))(call, tenant)
        if not self.is_open:
            released: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self.waiting.append((pool, released))
            await released
        self.executed.append((pool, disks["disk"].path))
        return call()

    def release(self, count: int = 1) -> None:
        """Release the `count` oldest blocked calls."""
        for _ in range(count):
            self.waiting.pop(0)[1].set_result(None)

    def open(self) -> None:
        """Release all blocked calls and stop blocking new ones."""
        self.is_open = True
        self.release(len(self.waiting))


class GatedProduceHarness:
    """A Produce handler over real log directories whose disk I/O the test controls."""

    def __init__(self, *directories: Path) -> None:
        self.executors = GatedExecutors()
        self.host = PartitionHost(*directories, executors=self.executors, page_cache_bytes=0)
        assert self.host.disk is not None
        self.disk: DurabilityManager = self.host.disk
        recompression_slots = FairSemaphore(1)
        self.recompressions = recompression_slots.limit
        self.api = ProduceApi(
            self.host.manager,
            self.host.image,
            LeaderHints(self.host.image),
            self.executors,
            ScriptedVerifier(self.host.manager),
            frozenset(),
            self.host.clock,
            recompression_slots=recompression_slots,
        )

    def send(
        self, *topics: str, size: int = 20, acks: int = -1, batch: bytes | None = None
    ) -> asyncio.Task[list[tuple[int, int]]]:
        """Start producing one batch per topic. The task returns (error code, base offset) for each."""
        batch = build_batch([(b"k", b"v" * size)], timestamp=NOW_MS) if batch is None else batch
        return asyncio.get_running_loop().create_task(self._send(topics, batch, acks))

    async def _send(self, topics: tuple[str, ...], batch: bytes, acks: int) -> list[tuple[int, int]]:
        request = ProduceRequest(
            acks=acks,
            timeout_ms=60_000,
            transactional_id=None,
            topic_data=[
                TopicProduceData(
                    name=name, partition_data=[PartitionProduceData(index=0, records=memoryview(bytearray(batch)))]
                )
                for name in topics
            ],
        )
        response: Any = await call_handler(self.api, request, request_context(ApiKey.PRODUCE, 9))
        if response is None:
            return []
        return [
            (partition_response.error_code, partition_response.base_offset)
            for topic in response.responses
            for partition_response in topic.partition_responses
        ]
