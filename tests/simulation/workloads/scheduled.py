"""Scheduled delivery: records are neither early nor lost, and they are prompt when there are no faults."""

from __future__ import annotations

import asyncio
from functools import partial

from tests.simulation.client import Client
from tests.simulation.plugins import Workload
from tests.simulation.runtime.kernel import Violation
from tests.simulation.workloads.ledger import LATEST, Ledger
from tests.simulation.workloads.records import fetch
from tests.support.formats.batches import Record

TOPIC = "scheduled"
CLOCK_UNCERTAINTY_MS = 250
MAX_LATENESS_MS = 1_000
PROBE_COUNT = 3


class ScheduledWorkload(Workload):
    name = "scheduled"

    def draw_properties(self) -> dict[str, object]:
        """Offload records while they are pending. With the default interval, most would be due before that."""
        interval_ms = int(self.rng.choice((1_000, 4_000)) * self.scenario.time_scale)
        return {"odradek.cluster.offload.interval.ms": interval_ms} if self.rng.random() < 0.7 else {}

    async def set_up(self) -> None:
        self._client = Client(self.simulation, "scheduled reader")
        self._ledger = Ledger(self.simulation, (TOPIC, 0))
        self._position = 0
        configs = {"delivery.mode": "scheduled", "retention.ms": -1, "internal.segment.bytes": 1_000}
        configs["preallocate"] = self.rng.choice(("false", "true"))
        if self.rng.random() < 0.5:
            configs |= {"remote.storage.enable": "true", "local.retention.bytes": 1}
        await self._client.create_topic(TOPIC, 1, configs)

    async def run(self) -> None:
        await asyncio.gather(self._produce(), self._consume())

    async def _produce(self) -> None:
        rng, max_delay_ms = self.rng, self.rng.choice((1_000, 10_000, 45_000, 45_000))
        while not self.scenario.is_ending:
            times_ms = [self.simulation.now_ms() + int(max_delay_ms * rng.uniform(-1, 1) ** 3) for _ in range(3)]
            await self._ledger.append([Record(rng.randbytes(8), timestamp=t) for t in times_ms[: rng.randint(1, 3)]])
            await self.think(0.8)

    async def _consume(self) -> None:
        while not self.scenario.is_ending:
            if self.rng.random() < 0.2:
                self._check_due(await self._ledger.list_offset(self._client, LATEST))
            await self._poll(2_000)
            await self.think(0.3)

    def _check_due(self, end_offset: int) -> None:
        now_ms = self.simulation.now_ms() + self.simulation.max_clock_offset_ms
        for record in self._ledger.records[self._position : end_offset]:
            if (early_ms := record.timestamp + CLOCK_UNCERTAINTY_MS - now_ms) > 0:
                raise Violation(f"offset {record.offset} of {self._ledger} was released {early_ms} ms early")

    async def _poll(self, max_wait_ms: int) -> None:
        read = partial(fetch, self._client, self._ledger.partition, self._position, max_wait_ms=max_wait_ms)
        fetched = await self._client.retry(partial(read, is_committed=self.rng.random() < 0.5))
        self._ledger.check(fetched.records, self._position)
        self._check_due(fetched.next_offset)
        self._position = fetched.next_offset
        if self._position < fetched.row.high_watermark:
            self.count("scheduled: pending records")

    async def _drain(self) -> None:
        while self._position < len(self._ledger.records):
            await self._poll(8_000)

    async def verify(self) -> None:
        """Read everything, and then wait for new records. A leader may still move, so one of them must be prompt."""
        await self._drain()
        for _ in range(PROBE_COUNT):
            time_ms = self.simulation.now_ms() + 2_000
            await self._ledger.append([Record(b"probe", timestamp=time_ms)])
            await self._drain()
            if (late_ms := self.simulation.now_ms() - time_ms - CLOCK_UNCERTAINTY_MS) <= MAX_LATENESS_MS:
                return
        raise Violation(
            f"{PROBE_COUNT} scheduled records in a row were late without any fault, the last by {late_ms} ms"
        )
