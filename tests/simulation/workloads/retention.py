"""Retention by time and size, DeleteRecords and tiering, with a reader that seeks to old offsets and timestamps."""

from __future__ import annotations

import asyncio
from functools import partial

from odradek.protocol.errors import ErrorCode
from tests.simulation.client import Client
from tests.simulation.plugins import Workload
from tests.simulation.runtime.kernel import Violation
from tests.simulation.workloads.ledger import EARLIEST, Ledger
from tests.simulation.workloads.records import fetch
from tests.support.formats.batches import Record

EXPIRY_TIMEOUT_S = 200


class RetentionWorkload(Workload):
    name = "retention"
    topic = "retained"

    def draw_properties(self) -> dict[str, object]:
        return {"log.retention.check.interval.ms": int(self.rng.choice((1_000, 7_000)) * self.scenario.time_scale)}

    async def set_up(self) -> None:
        self._client = Client(self.simulation, f"{self.name} reader")
        self._ledger = Ledger(self.simulation, (self.topic, 0))
        self._requested_start_offset = self._acknowledged_start_offset = 0
        configs = self._draw_configs()
        self._retention_ms, self._retention_bytes = configs["retention.ms"], configs["retention.bytes"]
        await self._client.create_topic(self.topic, 1, configs)

    def _draw_configs(self) -> dict[str, object]:
        choose = self.rng.choice
        configs = {
            "retention.ms": choose((-1, -1, 10_000, 30_000)),
            "retention.bytes": choose((-1, -1, 8_000)),
            "internal.segment.bytes": choose((1_500, 5_000)),
            "preallocate": choose(("false", "false", "true")),
        }
        if self.rng.random() < 0.75:
            local_limit = choose(({"local.retention.ms": 2_000}, {"local.retention.bytes": 1}))
            configs |= {"remote.storage.enable": "true", **local_limit}
        return configs

    async def run(self) -> None:
        await asyncio.gather(self._produce(), self._consume(), self._delete())

    async def _produce(self) -> None:
        rng = self.rng
        while not self.scenario.is_ending:
            now_ms, sizes = self.simulation.now_ms(), rng.choices(range(150), k=rng.randint(1, 4))
            await self._ledger.append(
                [Record(rng.randbytes(n), timestamp=now_ms - rng.randrange(2_000)) for n in sizes]
            )
            await self.think(0.6)

    async def _delete(self) -> None:
        client, mean_s = Client(self.simulation, f"{self.name} admin"), self.rng.choice((3, 10, 40, 1_000))
        max_lag = self.rng.choice((3, 1_000))  # Kafka Streams deletes records as soon as it has processed them
        await self.think(mean_s)
        while not self.scenario.is_ending:
            end_offset = self._ledger.acknowledged_count
            offset = self.rng.randint(max(self._requested_start_offset, end_offset - max_lag), end_offset)
            self._requested_start_offset = offset
            if (start_offset := await self._ledger.delete_records(client, offset)) < offset:
                raise Violation(f"DeleteRecords before {offset} reported the log start offset {start_offset}")
            self._check_deletable(start_offset)
            self._acknowledged_start_offset = offset
            self.count("retention: DeleteRecords")
            await self.think(mean_s)

    async def _consume(self) -> None:
        while not self.scenario.is_ending:
            start_offset = await self._read_start_offset()
            if records := self._ledger.records[max(0, start_offset - 5) : self._ledger.acknowledged_count]:
                await self._read(self.rng.choice(records).offset)
                await self._search(self.rng.choice(records).timestamp + self.rng.choice((0, 1)))
            await self.think(1.5)

    def _check_deletable(self, start_offset: int) -> None:
        """Raise Violation unless the records before an offset may have been deleted by now."""
        ledger, now_ms = self._ledger, self.simulation.now_ms() + self.simulation.max_clock_offset_ms
        for record in ledger.records[self._requested_start_offset : start_offset]:
            if 0 <= self._retention_ms <= now_ms - record.timestamp:
                continue
            if not 0 <= self._retention_bytes <= sum(ledger.sizes[record.offset + 1 :]):
                raise Violation(
                    f"offset {record.offset} of {ledger} was deleted early; the log starts at {start_offset}"
                )

    async def _read_start_offset(self) -> int:
        minimum = self._acknowledged_start_offset
        if (offset := await self._ledger.list_offset(self._client, EARLIEST)) < minimum:
            raise Violation(f"the log start offset is {offset} after DeleteRecords before {minimum}")
        self._check_deletable(offset)
        return offset

    async def _read(self, offset: int) -> int:
        """Fetch once, and return the next offset."""
        is_deleted = offset < self._acknowledged_start_offset
        read = partial(fetch, self._client, self._ledger.partition, offset, expected=[ErrorCode.OFFSET_OUT_OF_RANGE])
        fetched = await self._client.retry(partial(read, is_committed=False, max_wait_ms=1_000, max_bytes=2_000))
        if fetched.row.error_code:
            self._check_deletable(offset + 1)
            self.count("retention: offset out of range")
            return offset + 1
        # As in Kafka, a leader that has been replaced without noticing still serves its records.
        if is_deleted and len(self.simulation.nodes) == 1:
            raise Violation(f"offset {offset} of {self._ledger} is readable after DeleteRecords")
        self._ledger.check(fetched.records, offset)
        return fetched.next_offset

    async def _search(self, timestamp: int) -> None:
        ledger, end_offset = self._ledger, self._ledger.acknowledged_count
        offset = await ledger.list_offset(self._client, timestamp)
        if offset >= 0 and ledger.records[offset].timestamp < timestamp:
            raise Violation(f"the lookup of {timestamp} returned {ledger.records[offset]}")
        earlier = ledger.records[: end_offset if offset < 0 else offset]
        if skipped := [record.offset for record in earlier if record.timestamp >= timestamp]:
            self._check_deletable(skipped[-1] + 1)

    async def verify(self) -> None:
        ledger, offset = self._ledger, await self._read_start_offset()
        while offset < len(ledger.records):
            offset = await self._read(offset)
        deadline_s = self.simulation.now_s + EXPIRY_TIMEOUT_S
        while self.scenario.time_scale == 1:  # otherwise the checks are too rare
            size = sum(ledger.sizes[await self._read_start_offset() :])
            max_bytes = (
                0 if self._retention_ms >= 0 else 2 * self._retention_bytes
            )  # more than a segment above the limit
            if not 0 <= max_bytes < size:
                return
            if self.simulation.now_s > deadline_s:
                raise Violation(f"{ledger} still has {size} bytes, {EXPIRY_TIMEOUT_S} s after the last write")
            await asyncio.sleep(3)
