"""A busy topic fills a small disk budget beside each kind of protected data, while an operator changes the budget.

The checks use only responses, the broker's log and the sizes of the files.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
import re
from collections import Counter
from dataclasses import dataclass
from functools import partial

from odradek.protocol.errors import ErrorCode
from tests.simulation.checks.liveness import Prober
from tests.simulation.client import Client
from tests.simulation.plugins import Workload
from tests.simulation.runtime.kernel import Violation
from tests.simulation.settings import KIB, MIB, set_constants
from tests.simulation.workloads.ledger import EARLIEST, Ledger
from tests.simulation.workloads.producer import Producer, Rejected
from tests.simulation.workloads.records import fetch, produce
from tests.simulation.workloads.transactional_producer import TransactionalId, TransactionalProducer
from tests.support.formats import batches
from tests.support.formats.batches import Record

BUDGET_BYTES = 512 * KIB
BATCH_BYTES = 14 * KIB
"""Enough for the budget to roll the segment."""
MIN_USED_FRACTION = 0.7
"""The documented 90%, less the space for compaction, a segment and the estimated overhead."""
EXPIRY_MS = 5_000
REPORT_INTERVAL_S = 1
CONSTANTS = {
    "config.constants.MIN_DISK_BUDGET_BYTES": BUDGET_BYTES,
    "broker.background.disk_budget.MIN_ROLL_BYTES": KIB,
    "broker.monitoring.early_deletions.LOG_INTERVAL_S": REPORT_INTERVAL_S,
    "storage.log.reclaim.LOG_OVERHEAD_BYTES": 200,
    "storage.log.reclaim.SEGMENT_OVERHEAD_BYTES": 50,
}
PROTECTED_TOPICS = {
    "__internal": {},
    "compacted": {"cleanup.policy": "compact,delete"},
    "unlimited": {"retention.ms": -1},
    "tiered": {"remote.storage.enable": "true"},
    "awaiting-upload": {"remote.storage.enable": "true", "remote.log.copy.disable": "true"},
}
TOPICS = PROTECTED_TOPICS | {
    "scheduled": {"delivery.mode": "scheduled"},
    "expiring": {"retention.ms": EXPIRY_MS},
    "quiet": {},
    "busy": {},
}
TRANSACTIONAL, PROBE = ("transactional", 0), ("probe", 0)
REPORT = re.compile(r"deleted records early topic=(\S+) .*records=(\d+)")


@dataclass
class Setting:
    """A budget, which may be in effect until `end_s`. `max_bytes` is -1 for none."""

    max_bytes: int
    min_age_ms: int
    end_s: float = math.inf
    may_arrive_late: bool = False


def measure_files(path: str) -> int:
    """Return the size of a directory tree without sparse indexes."""
    entries = [entry for entry in os.scandir(path) if not re.search(r"\.(index|timeindex)", entry.name)]
    return sum(measure_files(entry.path) if entry.is_dir() else entry.stat().st_size for entry in entries)


class DiskBudgetWorkload(Workload):
    name = "disk-budget"
    kept_constants = ("storage.remote.read_index.CHUNK_BYTES", "broker.cluster.catalog.merge.MAX_DOWNLOAD_BYTES")

    def is_applicable(self) -> bool:
        names = self.scenario.options.workloads
        assert self.name not in names or len(names) == 1, "the budget would delete the records of other workloads"
        return self.name in names

    def draw_properties(self) -> dict[str, object]:
        return {
            "odradek.log.dir.max.bytes": BUDGET_BYTES,
            "message.max.bytes": BUDGET_BYTES // 20,
            # Frequent snapshots would fill such a small budget.
            "metadata.log.max.record.bytes.between.snapshots": MIB,
            "metadata.log.max.snapshot.interval.ms": 3_600_000,
        }

    async def prepare(self) -> None:
        set_constants(CONSTANTS)
        logging.getLogger("odradek.storage.log.retention").setLevel(logging.DEBUG)  # a Ledger needs these events

    async def set_up(self) -> None:
        self._client, self._operator = (Client(self.simulation, f"budget {name}") for name in ("reader", "operator"))
        self._ledgers = {topic: Ledger(self.simulation, (topic, 0)) for topic in TOPICS}
        self._settings = [Setting(BUDGET_BYTES, 0)]
        self._start_offsets: Counter[str] = Counter()
        self._fault_names = {fault.name for fault in self.scenario.faults}
        self._sent_bytes = self._acknowledged_bytes = 0
        for topic, configs in (TOPICS | {TRANSACTIONAL[0]: {}, PROBE[0]: {}}).items():
            await self._client.create_topic(topic, 1, configs)
        for topic in TOPICS:
            await self._append(topic, BATCH_BYTES)
        await self._append("scheduled", BATCH_BYTES, delay_ms=self.rng.choice((30_000, 600_000)))
        self._checked_s, self._base_bytes = self.simulation.now_s, self._measure_base_bytes()

    async def run(self) -> None:
        await asyncio.gather(self._flood(), self._trickle(), self._transact(), self._operate(), self._observe())

    # --- clients ---

    def _build_record(self, size: int, delay_ms: int = 0) -> Record:
        """Each key is unique, so compaction removes nothing."""
        return Record(self.rng.randbytes(size), self.rng.randbytes(8), timestamp=self.simulation.now_ms() + delay_ms)

    async def _append(self, topic: str, size: int, *, delay_ms: int = 0) -> None:
        self._sent_bytes += size
        await self._ledgers[topic].append([self._build_record(size, delay_ms)])
        self._acknowledged_bytes += size

    async def _flood(self) -> None:
        while not self.scenario.is_ending:
            await self._append(self.rng.choices(("busy", "expiring"), (9, 1))[0], BATCH_BYTES)
            await self.think(0.3)

    async def _trickle(self) -> None:
        while not self.scenario.is_ending:
            await self._append(self.rng.choice((*PROTECTED_TOPICS, "scheduled", "quiet")), self.rng.randrange(400))
            await self.think(1)

    async def _transact(self) -> None:
        client, ledger = Client(self.simulation, "budget transactions"), Ledger(self.simulation, TRANSACTIONAL)
        producer = TransactionalProducer(client, TransactionalId(self.name), version=2, timeout_ms=900_000)
        while not self.scenario.is_ending:
            try:
                offset = await producer.send(TRANSACTIONAL, [self._build_record(BATCH_BYTES)])
                await self.think(30)
                start_offset = await ledger.list_offset(client, EARLIEST)
                await producer.end(is_commit=True)
            except Rejected:  # the transaction has timed out
                return
            if start_offset > offset:
                raise Violation(f"offset {offset} of {ledger} was deleted during its open transaction")

    async def _operate(self) -> None:
        # After a clock has jumped back, a minimum age would reject producers for longer than `liveness` allows.
        min_ages_ms = (0,) if "clock-skew" in self._fault_names else (0, 3_000)
        mean_s = self.rng.choice((5, 20, 1_000))
        await self.think(mean_s)
        while not self.scenario.is_ending:
            max_bytes = self.rng.choice((-1, BUDGET_BYTES, BUDGET_BYTES, 2 * BUDGET_BYTES))
            await self._configure(max_bytes, self.rng.choice(min_ages_ms))
            self.count("disk budget: changed")
            await self.think(mean_s)

    async def _configure(self, max_bytes: int, min_age_ms: int) -> None:
        configs = {"odradek.log.dir.max.bytes": max_bytes, "odradek.log.dir.min.retention.ms": min_age_ms}
        configs["odradek.log.retention.strict"] = self.rng.choice(("false", "true"))
        self.record(f"configs={configs}")
        previous, setting = self._settings[-1], Setting(max_bytes, min_age_ms)
        self._settings.append(setting)
        setting.may_arrive_late = await self._operator.set_configs(configs)
        if not previous.may_arrive_late:
            previous.end_s = self.simulation.now_s

    # --- checks ---

    async def _observe(self) -> None:
        while not self.scenario.is_ending:
            await self._check_deletions()
            await self.think(2)

    def _measure_dirs(self) -> list[int]:
        return [measure_files(disk.path) for node in self.simulation.nodes for disk in node.disks]

    def _measure_base_bytes(self) -> int:
        """Return a number that, added to a later `_sent_bytes`, is the most that a directory has held until then."""
        return (sum if "move" in self._fault_names else max)(self._measure_dirs()) - self._acknowledged_bytes

    async def _check_deletions(self) -> None:
        """Raise Violation unless each record that was deleted since the previous call could be deleted."""
        started_s, base_bytes = self.simulation.now_s, self._measure_base_bytes()
        for topic, ledger in self._ledgers.items():
            offset = await ledger.list_offset(self._client, EARLIEST)
            for record in ledger.records[self._start_offsets[topic] : offset]:
                if reason := self._find_objection(topic, record):
                    raise Violation(f"offset {record.offset} of {ledger} was deleted {reason}")
                self.count(f"disk budget: deleted from {topic}")
            self._start_offsets[topic] = max(offset, self._start_offsets[topic])
        self._checked_s, self._base_bytes = started_s, base_bytes

    def _find_objection(self, topic: str, record: Record) -> str | None:
        age_ms = self.simulation.now_ms() + self.simulation.max_clock_offset_ms - record.timestamp
        settings = [each for each in self._settings if each.max_bytes > 0 and each.end_s >= self._checked_s]
        used_bytes = self._base_bytes + self._sent_bytes
        if topic == "expiring" and age_ms >= EXPIRY_MS:
            return None
        if topic in PROTECTED_TOPICS or self.simulation.is_cluster:
            return "although its topic is protected"
        if age_ms < 0:
            return "before it was due"
        if all(used_bytes < MIN_USED_FRACTION * each.max_bytes for each in settings):
            return f"without need, with at most {used_bytes} bytes and the budgets {settings}"
        if all(age_ms < each.min_age_ms for each in settings):
            return f"below the minimum age, after {age_ms} ms"
        return None

    async def verify(self) -> None:
        if any(each.may_arrive_late for each in self._settings):
            await asyncio.sleep(60)
        await self._configure(BUDGET_BYTES, 0)
        await self.simulation.wait_until(lambda: max(self._measure_dirs()) <= BUDGET_BYTES, 60, "the budget is met")
        await self._settle()
        del self._settings[:-1]
        await self._check_usage_and_reports()
        for topic in TOPICS:
            await self._check_content(topic)
        if not self.simulation.is_cluster:
            await self._check_exhaustion()

    async def _settle(self) -> None:
        await asyncio.sleep(REPORT_INTERVAL_S + 2)
        await self._check_deletions()

    async def _check_usage_and_reports(self) -> None:
        events = self.simulation.timeline.events
        start_offsets, event_count = self._start_offsets.copy(), len(events)
        for _ in range(BUDGET_BYTES // BATCH_BYTES + 5):
            await self._append("busy", BATCH_BYTES)
            if (used_bytes := max(self._measure_dirs())) > BUDGET_BYTES:
                raise Violation(f"a directory exceeds its budget, with {used_bytes} bytes")
            await asyncio.sleep(0.1)
        await self._settle()
        if not self.simulation.is_cluster and max(self._measure_dirs()) < MIN_USED_FRACTION * BUDGET_BYTES:
            raise Violation(f"records were deleted without need, which has left {self._measure_dirs()} bytes")
        reports = [match.groups() for event in events[event_count:] if (match := REPORT.search(event.text))]
        for topic in TOPICS:
            reported_count = sum(int(count) for name, count in reports if name == topic)
            deleted_count = self._start_offsets[topic] - start_offsets[topic]
            if topic != "expiring" and reported_count != deleted_count:
                raise Violation(f"{topic} has lost {deleted_count} records, but the log reports {reported_count}")

    async def _check_content(self, topic: str) -> None:
        """Read a log up to its end or its first pending record."""
        ledger, offset = self._ledgers[topic], self._start_offsets[topic]
        read = partial(fetch, self._client, ledger.partition, is_committed=False, max_wait_ms=1_000)
        while offset < len(ledger.records) and ledger.records[offset].timestamp <= self.simulation.now_ms():
            attempt = partial(read, offset, expected=[ErrorCode.OFFSET_OUT_OF_RANGE])
            fetched = await self._client.retry(attempt, timeout_s=60)
            ledger.check(fetched.records, offset)
            if fetched.row.error_code:
                await self._check_deletions()
                if self._start_offsets[topic] <= offset:
                    raise Violation(f"offset {offset} of {ledger} was deleted, but is above the log start offset")
            offset = max(fetched.next_offset, self._start_offsets[topic])

    async def _check_exhaustion(self) -> None:
        """Protect all records by their age. Producers must be rejected, but not consumers or commits."""
        await self._configure(BUDGET_BYTES, 3_600_000)
        await self._settle()
        for _ in range(BUDGET_BYTES // BATCH_BYTES + 1):
            self._sent_bytes += BATCH_BYTES
            row = await produce(self._client, PROBE, batches.build([self._build_record(BATCH_BYTES)]))
            if row.error_code:
                break
        await self._check_deletions()
        if row.error_code != ErrorCode.KAFKA_STORAGE_ERROR:
            raise Violation(f"the budget is filled with young records, but a producer got the code {row.error_code}")
        await Prober(self.simulation, "budget prober").commit_offsets(1)
        await self._check_content("busy")
        await self._configure(BUDGET_BYTES, 0)
        await Producer(self._client).send(PROBE, [self._build_record(BATCH_BYTES)])
