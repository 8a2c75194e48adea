"""Strict retention deletes nothing early while it is switched on and off, and meets its bounds after the faults."""

from __future__ import annotations

import asyncio

from tests.simulation.client import Client
from tests.simulation.runtime.kernel import Violation
from tests.simulation.settings import set_constants
from tests.simulation.workloads.retention import RetentionWorkload
from tests.support.formats.batches import Record

BROKER_KEY, TOPIC_KEY = "odradek.log.retention.strict", "retention.strict"
MAX_FACTOR = 1.1
SLACK_MS = 4_000
"""The "few seconds" of the documented deadline."""
FINAL_BATCH_COUNT = 40


class StrictRetentionWorkload(RetentionWorkload):
    name = "strict-retention"
    topic = "strict"

    def is_applicable(self) -> bool:
        return self.name in self.scenario.options.workloads

    def draw_properties(self) -> dict[str, object]:
        self._is_per_topic = self.rng.random() < 0.5
        return {} if self._is_per_topic else {BROKER_KEY: "true"}

    async def prepare(self) -> None:
        set_constants({"config.views.MIN_STRICT_SEGMENT_BYTES": 100})
        self._enabled_ms = self._enabled_offset = 0  # earlier records may be in larger segments

    def _draw_configs(self) -> dict[str, object]:
        configs = super()._draw_configs() | ({TOPIC_KEY: "true"} if self._is_per_topic else {})
        del configs["internal.segment.bytes"]
        limits = self.rng.choice(((10_000, -1), (30_000, -1), (-1, 8_000), (30_000, 8_000)))
        configs["retention.ms"], configs["retention.bytes"] = limits
        self.record(f"configs={configs}")
        return configs | {"segment.bytes": 1 << 20}  # a power failure copies preallocated files

    async def run(self) -> None:
        await asyncio.gather(super().run(), self._toggle())

    async def _toggle(self) -> None:
        mean_s, client = self.rng.choice((4, 15, 1_000)), Client(self.simulation, f"{self.name} operator")
        key, topic = (TOPIC_KEY, self.topic) if self._is_per_topic else (BROKER_KEY, "")
        await self.think(mean_s)
        while not self.scenario.is_ending:
            if await client.set_configs({key: "false"}, topic=topic):  # the failed attempt must arrive first
                await asyncio.wait([self.scenario.repair_requested])
                await asyncio.sleep(60)
            await self.think(mean_s)
            await client.set_configs({key: "true"}, topic=topic)
            await asyncio.sleep(1)
            self._enabled_ms, self._enabled_offset = self.simulation.now_ms(), len(self._ledger.records)
            self.count("strict retention: toggled")
            await self.think(mean_s)

    async def verify(self) -> None:
        """Check the bounds while records arrive, and then until the idle partition is empty."""
        ledger, offset = self._ledger, await self._read_start_offset()
        while offset < len(ledger.records):
            offset = await self._read(offset)
        await asyncio.sleep(SLACK_MS / 1000)
        for _ in range(FINAL_BATCH_COUNT):
            await self._check_bounds()
            value = self.rng.randbytes(self.rng.randrange(500))
            await ledger.append([Record(value, timestamp=self.simulation.now_ms())])
            await asyncio.sleep(0.5)
        while await self._check_bounds() < len(ledger.records) and self._retention_ms >= 0:  # noqa: ASYNC110
            await asyncio.sleep(1)

    async def _check_bounds(self) -> int:
        """Raise Violation if the log has too old or too many records, and return its start offset."""
        ledger, now_ms = self._ledger, self.simulation.now_ms()
        offset = await self._read_start_offset()
        age_ms = now_ms - max(self._enabled_ms, min((r.timestamp for r in ledger.records[offset:]), default=now_ms))
        if self._retention_ms >= 0 and age_ms > MAX_FACTOR * self._retention_ms + SLACK_MS:
            raise Violation(f"{ledger} has missed its deadline: it starts at {offset}, with an age of {age_ms} ms")
        size = sum(ledger.sizes[max(offset, self._enabled_offset) :])
        if self._retention_bytes >= 0 and size > MAX_FACTOR * self._retention_bytes + max(ledger.sizes):
            raise Violation(f"{ledger} exceeds its size limit: it starts at {offset}, and has {size} bytes")
        return offset
