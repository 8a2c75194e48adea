"""A compacted partition with few keys and many tombstones, which a consumer reads from its start again and again.

In half of the seeds, transactions write to the same keys.
"""

from __future__ import annotations

import asyncio
import math
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial

from tests.simulation.client import Client
from tests.simulation.plugins import Workload
from tests.simulation.runtime.kernel import Violation
from tests.simulation.workloads.producer import Producer, Rejected
from tests.simulation.workloads.records import fetch
from tests.simulation.workloads.transactional_producer import TransactionalId, TransactionalProducer
from tests.support.formats import batches
from tests.support.formats.batches import Record

TOPIC = "compacted"
PARTITION = (TOPIC, 0)
CLEANING_TIMEOUT_S = 240
MAX_TIMESTAMP_AGE_MS = 600_000
"""Some records have old timestamps, as those of a mirrored topic do."""
DELETE_HORIZON = 0x40
"""The attribute of a batch whose base timestamp is the time at which its tombstones expire (KIP-534)."""


@dataclass(eq=False)
class Write:
    """A record, whose header is its index in the list of all writes.

    Attributes:
        cleanable_ms: The earliest time at which the cleaner can process the record.
        may_be_committed: False while its transaction is open, and after an abort.
        is_committed: Whether the commit was acknowledged.
        offset: Infinite until it has been acknowledged or read.
    """

    record: Record
    cleanable_ms: int
    may_be_committed: bool
    is_committed: bool = False
    offset: float = math.inf

    def observe_offset(self, offset: int) -> None:
        if self.offset not in (math.inf, offset):
            raise Violation(f"{self} is also at offset {offset}")
        self.offset = offset


class CompactionWorkload(Workload):
    name = "compaction"

    def draw_properties(self) -> dict[str, object]:
        return {"log.cleaner.backoff.ms": int(self.rng.choice((500, 3_000, 8_000)) * self.scenario.time_scale)}

    async def set_up(self) -> None:
        choose = self.rng.choice
        self._client = Client(self.simulation, "compaction reader")
        self._producer = Producer(Client(self.simulation, "compaction producer"))
        self._delete_retention_ms, self._min_lag_ms = choose((0, 3_000, 20_000)), choose((0, 0, 8_000))
        self._key_count, self._has_transactions = choose((4, 30, 100)), choose((False, True))
        self._writes: list[Write] = []
        self._revived: set[float] = set()
        configs = {
            "cleanup.policy": "compact",
            "delete.retention.ms": self._delete_retention_ms,
            "min.compaction.lag.ms": self._min_lag_ms,
            "min.cleanable.dirty.ratio": 0.01,
            "segment.ms": int(choose((2_000, 6_000)) * self.scenario.time_scale),
            "internal.segment.bytes": choose((1_000, 4_000, 1 << 20)),
        }
        await self._client.create_topic(TOPIC, 1, configs)

    async def run(self) -> None:
        transactions = [self._transact(f"compaction-{number}") for number in range(2 * self._has_transactions)]
        await asyncio.gather(self._produce(), self._consume(), *transactions)

    async def _produce(self) -> None:
        while not self.scenario.is_ending:
            await self._write(self._producer, self._draw_records())
            await self.think(1.5 if self._has_transactions else 0.6)

    async def _transact(self, name: str) -> None:
        """Use version 2 of the protocol, in which a delayed EndTxn request cannot end the next transaction."""
        client, owner = Client(self.simulation, name), TransactionalId(name)
        while not self.scenario.is_ending:
            producer = TransactionalProducer(client, owner, version=2, timeout_ms=10_000)
            await producer.init()
            with suppress(Rejected):
                while not self.scenario.is_ending:
                    writes, is_commit = [], self.rng.random() < 0.6
                    for _ in range(self.rng.randint(1, 2)):
                        writes += await self._write(producer, self._draw_records())
                        await self.scenario.sleep(self.rng.choice((0, 0, 0.5, 4)))
                    for write in writes:
                        write.may_be_committed = is_commit
                    await producer.end(is_commit=is_commit)
                    for write in writes:
                        write.is_committed = is_commit
                    self.count(f"compaction: {'committed' if is_commit else 'aborted'} transaction")
                    await self.think(1.5)

    def _draw_records(self) -> list[Record]:
        rng = self.rng
        timestamp = self.simulation.now_ms() - (rng.randrange(MAX_TIMESTAMP_AGE_MS) if rng.random() < 0.15 else 0)
        keys = [b"key %d" % rng.randrange(self._key_count) for _ in range(rng.randint(1, 4))]
        return [Record(None if rng.random() < 0.3 else rng.randbytes(8), key, (), timestamp) for key in keys]

    async def _write(self, producer: Producer, records: list[Record]) -> list[Write]:
        """Append one batch. Retries."""
        writes, is_transactional = [], producer.transactional_id is not None
        for number, record in enumerate(records, len(self._writes)):
            record.headers = [(b"", b"%d" % number)]
            cleanable_ms = max(self.simulation.now_ms(), record.timestamp + self._min_lag_ms)
            writes.append(Write(record, cleanable_ms, may_be_committed=not is_transactional))
        self._writes += writes
        base_offset = await producer.send(PARTITION, records, codec=self.rng.choice((batches.NONE, batches.LZ4)))
        for offset, write in enumerate(writes, base_offset):
            write.observe_offset(offset)
            write.is_committed = not is_transactional
        return writes

    async def _consume(self) -> None:
        while not self.scenario.is_ending:
            await self._scan(is_committed=self._has_transactions and self.rng.random() < 0.7)
            await self.think(4)

    async def _scan(self, *, is_committed: bool) -> list[Write]:
        """Read and check the log, up to the last record that has been committed."""
        committed, present, offset = [write for write in self._writes if write.is_committed], [], 0
        end_offset = max((write.offset + 1 for write in committed), default=0)
        max_bytes = self.rng.choice((1_000, 1 << 20))
        while offset < end_offset:
            read = partial(fetch, self._client, PARTITION, offset, max_wait_ms=500, max_bytes=max_bytes)
            fetched = await self._client.retry(partial(read, is_committed=is_committed))
            for record in fetched.records:
                write = self._identify(record)
                if present and write.offset <= present[-1].offset:
                    raise Violation(f"{write} was returned after {present[-1]}")
                if is_committed and not write.may_be_committed:
                    raise Violation(f"a read_committed consumer got {write}")
                present.append(write)
            self._check_delete_horizons(fetched.row.records or b"")
            offset = fetched.next_offset
        self._check_removals(committed, present)
        return present

    def _identify(self, record: Record) -> Write:
        write = self._writes[int(record.headers[0][1])]
        if replace(record, offset=0, headers=list(record.headers)) != write.record:
            raise Violation(f"{record} was returned instead of {write}")
        write.observe_offset(record.offset)
        return write

    def _check_delete_horizons(self, data: bytes) -> None:
        """A horizon counts from the first cleaning, because consumers can read the deleted value until then."""
        for batch in batches.parse(data):
            if batch.attributes & (DELETE_HORIZON | batches.CONTROL) == DELETE_HORIZON:
                cleaned_ms = batch.base_timestamp - self._delete_retention_ms + self.simulation.max_clock_offset_ms
                for write in map(self._identify, batch.records()):
                    if cleaned_ms < write.cleanable_ms:
                        raise Violation(f"the delete horizon is {write.cleanable_ms - cleaned_ms} ms early: {write}")

    def _find_latest(self) -> dict[bytes, Write]:
        """Return the last write of each key that is not known to be uncommitted."""
        candidates = (write for write in self._writes if write.may_be_committed)
        return {write.record.key: write for write in sorted(candidates, key=lambda write: write.offset)}

    def _check_removals(self, committed: list[Write], present: list[Write]) -> None:
        """Compare the writes that were committed before a scan with those that it has returned."""
        now_ms, skew_ms = self.simulation.now_ms(), self.simulation.max_clock_offset_ms
        latest, visible = self._find_latest(), {write.record.key: write for write in present if write.is_committed}
        returned, revived = set(present), set()
        for write in committed:
            if write in returned:
                continue
            if now_ms + skew_ms < write.record.timestamp + self._min_lag_ms:
                raise Violation(f"{write} was removed before min.compaction.lag.ms")
            if latest[write.record.key] is not write:
                continue
            if write.record.value is not None:
                raise Violation(f"the latest value of a key is lost: {write}")
            # One clock sets the horizon, and another reaches it.
            if now_ms + 2 * skew_ms < write.cleanable_ms + self._delete_retention_ms:
                raise Violation(f"{write} was removed before delete.retention.ms")
            self.count("compaction: removed tombstone")
            if (earlier := visible.get(write.record.key)) and earlier.record.value is not None:
                # A slow scan may read a value before it is removed, and then miss its tombstone. The next one may not.
                if earlier.offset in self._revived:
                    raise Violation(f"a deleted key has returned: {earlier}")
                revived.add(earlier.offset)
        self._revived = revived

    async def verify(self) -> None:
        """Keep the log rolling with another key, until only the latest committed values of the others are left."""
        latest = {write for write in self._find_latest().values() if write.record.value is not None}
        # If the outcome of a key's last transaction is unknown, then so is its value.
        ignored_keys = {b"filler", *(key for key, write in self._find_latest().items() if not write.is_committed)}
        deadline_s = self.simulation.now_s + CLEANING_TIMEOUT_S
        await self._scan(is_committed=True)
        while True:
            await self._write(self._producer, [Record(bytes(200), b"filler", (), self.simulation.now_ms())])
            present = await self._scan(is_committed=False)
            obsolete = [
                write.offset for write in present if write not in latest and write.record.key not in ignored_keys
            ]
            if not obsolete or self.scenario.time_scale > 1:  # long intervals of the cleaner exceed the time limit
                return
            if self.simulation.now_s > deadline_s:
                raise Violation(f"compaction has not removed the offsets {obsolete}")
            await asyncio.sleep(3)
