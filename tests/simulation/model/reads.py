"""Sends every kind of read request for a partition, and compares the responses with its model."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from odradek.protocol.errors import ErrorCode
from tests.simulation.client import LEADER_ERRORS, Client, Retriable, check_error
from tests.simulation.model.log import LogModel
from tests.simulation.runtime.kernel import Violation
from tests.simulation.workloads.fetcher import Fetcher
from tests.simulation.workloads.records import Fetched, fetch
from tests.support.clients.wire import Struct
from tests.support.formats import batches

LATEST, EARLIEST, MAX_TIMESTAMP, EARLIEST_LOCAL, LATEST_TIERED, EARLIEST_PENDING_UPLOAD = range(-1, -7, -1)
OUT_OF_RANGE = (ErrorCode.OFFSET_OUT_OF_RANGE,)
MAX_EMPTY_FETCHES = 10
"""A fetch may be empty while the broker downloads its records."""
RETRY_WAIT_MS = 200
LONG_WAIT_MS = 4_000
WAKE_UP_TIMEOUT_S = 2.0


class LogReader:
    """Reads a partition while no client writes to it. Log maintenance and faults continue."""

    def __init__(self, client: Client, log: LogModel) -> None:
        self._client = client
        self._log = log
        self._rng = client.rng

    async def compare(self) -> None:
        """Compare each kind of read once. The order varies, because only the first one meets cold caches. Retries."""
        reads = [self._scan, self._seek, self._list_bounds, self._search, self._find_epoch_end, self._list_producers]
        for read in self._rng.sample(reads, len(reads)):
            await self._client.retry(read)

    async def _fetch(self, offset: int, max_bytes: int, *, is_committed: bool) -> Fetched | None:
        """Return None if the offset is out of range."""
        log = self._log
        read = partial(fetch, self._client, log.partition, offset, max_bytes=max_bytes, expected=OUT_OF_RANGE)
        for attempt in range(MAX_EMPTY_FETCHES):
            fetched = await read(is_committed=is_committed, max_wait_ms=attempt and RETRY_WAIT_MS)
            if fetched.row.error_code:
                if log.deleted_offset <= offset <= log.end_offset:
                    await self._list_range()
                    log.check_start(offset + 1)
                return None
            log.check_offsets(fetched.row)
            log.require(log.deleted_offset <= offset <= log.end_offset, "the offset is out of range", offset)
            log.check_records(offset, fetched, is_committed=is_committed)
            data = fetched.row.records or b""
            log.require(len(data) <= max_bytes or len(batches.parse(data)) == 1, "a fetch keeps its limit", max_bytes)
            if fetched.next_offset > offset or offset >= log.find_visible_end(is_committed=is_committed):
                return fetched
        raise Violation(f"{log.partition}: fetches at {offset} make no progress: {fetched.row}")

    async def _scan(self) -> None:
        # A scan may read a value just before its removal, and then miss its tombstone. The next one may not.
        if revived := await self._find_revived(is_committed=self._rng.random() < 0.7):
            revived &= await self._find_revived(is_committed=False)
            self._log.require(not revived, "a tombstone outlives the values of its key", revived)

    async def _find_revived(self, *, is_committed: bool) -> set[int]:
        """Read the whole log, and return the offsets of the values that wrongly appear to be the latest of a key."""
        log, offset, returned = self._log, await self._list_range(), set()
        while offset < log.find_visible_end(is_committed=is_committed):
            if not (fetched := await self._fetch(offset, 1 << 20, is_committed=is_committed)):
                raise Retriable("retention has overtaken the scan")
            returned |= {record.offset for record in fetched.records}
            offset = fetched.next_offset
        written = [entry.record for entry in log.select(0, offset) if not entry.transaction.is_aborted]
        latest = {record.key: record for record in written}
        visible = {record.key: record for record in written if record.offset in returned}
        return {record.offset for key, record in visible.items() if record.value is not None and record != latest[key]}

    async def _list_empty_batches(self) -> list[batches.Batch]:
        self._log.empty_batches.clear()
        await self._find_revived(is_committed=False)
        return list(self._log.empty_batches.values())

    async def _seek(self) -> None:
        log, rng = self._log, self._rng
        edge = rng.choice((log.deleted_offset - 1, log.deleted_offset, log.end_offset, log.end_offset + 1))
        for offset in (edge, *(rng.randint(log.deleted_offset, log.end_offset) for _ in range(4))):
            await self._fetch(offset, rng.choice((1, 200, 600)), is_committed=rng.random() < 0.7)

    async def _request(self, api: str, version: int, topic: dict[str, Any], **values: Any) -> Struct:
        connection = await self._client.leader(self._log.partition)
        [row] = (await connection.request(api, version, topics=[topic], **values)).topics[0].partitions
        check_error(row.error_code, LEADER_ERRORS, f"{api} of {topic}")
        return row

    async def _list_offset(self, timestamp: int, *, is_committed: bool = False) -> Struct:
        name, index = self._log.partition
        topic = {"name": name, "partitions": [{"partition_index": index, "timestamp": timestamp}]}
        return await self._request("list_offsets", 11, topic, replica_id=-1, isolation_level=int(is_committed))

    async def _list_range(self) -> int:
        """Update the model's end offset and leader epoch, and return the log start offset."""
        log, start, end = self._log, await self._list_offset(EARLIEST), await self._list_offset(LATEST)
        log.observe_end(end.offset)
        log.check_start(start.offset)
        log.require(end.leader_epoch >= log.leader_epoch, "the leader epoch never decreases", end)
        log.leader_epoch = end.leader_epoch
        return start.offset

    async def _list_bounds(self) -> None:
        log, minimum = self._log, self._log.find_visible_end(is_committed=True)
        stable = await self._list_offset(LATEST, is_committed=True)
        local, tiered, pending = [
            await self._list_offset(kind) for kind in (EARLIEST_LOCAL, LATEST_TIERED, EARLIEST_PENDING_UPLOAD)
        ]
        start_offset = await self._list_range()
        maximum = max(start_offset, log.find_visible_end(is_committed=True))
        log.require(minimum <= stable.offset <= maximum, "ListOffsets returns the last stable offset", stable, minimum)
        log.require(log.deleted_offset <= local.offset <= log.end_offset, "the local log is part of the log", local)
        log.require(pending.offset < 0 or tiered.offset < pending.offset, "uploads are in order", tiered, pending)
        if local.offset > start_offset:
            log.require(local.offset - 1 <= tiered.offset < log.end_offset, "the tiers have no gap", tiered, local)
            self._client.simulation.timeline.counts["model: remote records"] += 1
        for row in (local, tiered, pending):
            if row.offset >= start_offset and (entry := log.entries.get(row.offset)) and not log.is_removable(entry):
                log.observe_epoch(entry, row.leader_epoch)

    async def _search(self) -> None:
        log, rng, is_committed = self._log, self._rng, self._rng.random() < 0.3
        written = [entry.record.timestamp for entry in log.select(log.deleted_offset - 3, log.end_offset)]
        timestamps = [each + rng.choice((0, 0, 1)) for each in rng.choices([0, *written], k=4)]
        rows = [await self._list_offset(each, is_committed=is_committed) for each in timestamps]
        start_offset = await self._list_range()
        for timestamp, row in zip(timestamps, rows, strict=True):
            log.require(not 0 <= row.offset < log.deleted_offset, "a lookup finds no deleted record", row)
            log.check_search(timestamp, row, start_offset, is_committed=is_committed)
        await self._search_newest()

    async def _search_newest(self) -> None:
        """Check MAX_TIMESTAMP.

        Kafka's UnifiedLog.fetchOffsetByTimestamp reads only the batch with the largest timestamp. It ignores the log
        start offset, and returns no offset if compaction has emptied that batch.
        """
        log, newest, empty_batches = self._log, await self._list_offset(MAX_TIMESTAMP), []
        if newest.offset < 0 and log.is_compacted:
            empty_batches = await self._list_empty_batches()
            newest = await self._list_offset(MAX_TIMESTAMP)  # compaction may have removed the batch before the scan
        start_offset = await self._list_range()
        kept = [each for each in log.select(start_offset, log.end_offset) if not log.is_removable(each)]
        timestamp = max([newest.timestamp, *(entry.record.timestamp for entry in kept)])
        if newest.offset >= 0 or all(each.max_timestamp < timestamp for each in empty_batches):
            log.check_search(timestamp, newest, start_offset, is_committed=False)

    async def _find_epoch_end(self) -> None:
        (name, index), epoch = self._log.partition, self._rng.randint(0, self._log.leader_epoch)
        topic = {"topic": name, "partitions": [{"partition": index, "leader_epoch": epoch}]}
        row = await self._request("offset_for_leader_epoch", 4, topic, replica_id=-1)
        self._log.check_epoch_end(epoch, row, await self._list_range())

    async def _list_producers(self) -> None:
        log, (name, index) = self._log, self._log.partition
        row = await self._request("describe_producers", 0, {"name": name, "partition_indexes": [index]})
        states = {state.producer_id: state for state in row.active_producers}
        entries = log.select(await self._list_range(), log.end_offset)
        for producer_id, last in {entry.batch.producer_id: entry for entry in entries}.items():
            state, batch = states.get(producer_id), last.batch
            if not (state and state.producer_epoch >= batch.producer_epoch) and log.is_removable(last):
                await self._list_empty_batches()
                if log.empty_marker_offsets.get(producer_id, -1) > batch.base_offset:
                    continue  # Kafka's ProducerAppendInfo.append also restores no epoch from an empty marker
            log.require(state and state.producer_epoch >= batch.producer_epoch, "the producer is known", state, batch)
            if state.producer_epoch == batch.producer_epoch:  # a marker can have a later epoch
                sequence = batch.base_sequence + batch.last_offset_delta
                log.require(state.last_sequence == sequence, f"the last sequence is {sequence}", state)
            offsets = (offset for offset, each in log.entries.items() if each.transaction is last.transaction)
            offset = next(offsets) if last.transaction.is_open else -1
            log.require(state.current_txn_start_offset == offset, f"the transaction starts at {offset}", state)


class SessionReader:
    """A consumer with incremental fetch sessions, which seeks, pauses partitions and waits for new records."""

    def __init__(self, client: Client, logs: Sequence[LogModel], *, is_committed: bool) -> None:
        self._client = client
        self._logs = {log.partition: log for log in logs}
        self._assigned = list(self._logs)
        self._is_committed = is_committed
        self._fetcher = Fetcher(client, self._assigned, is_committed=is_committed, expected=OUT_OF_RANGE)
        self._rows: dict[LogModel, Struct] = {}  # the latest, which still holds if a response omits the partition

    async def seek(self) -> None:
        rng = self._client.rng
        if rng.random() < 0.3:
            self._assigned = rng.sample(list(self._logs), rng.randint(1, len(self._logs)))
        if rng.random() < 0.7:
            log = self._logs[rng.choice(self._assigned)]
            self._fetcher.positions[log.partition] = rng.randint(max(0, log.end_offset - 20), log.end_offset)
        await self._client.retry(self._catch_up)

    async def wait_during(self, write: Callable[[], Awaitable[None]]) -> None:
        """Check that a write completes a delayed fetch. The write must make records visible in every partition."""
        await self._client.retry(self._catch_up)
        offsets = dict(self._fetcher.positions)
        delayed = asyncio.create_task(self._fetcher.poll(self._assigned, max_wait_ms=LONG_WAIT_MS))
        await asyncio.sleep(self._client.rng.choice((0, 0.05)))
        await write()
        is_prompt, _ = await asyncio.wait([delayed], timeout=WAKE_UP_TIMEOUT_S)
        with suppress(Retriable):
            for partition, fetched in await delayed:
                self._check(self._logs[partition], offsets[partition], fetched)
            if not is_prompt and not self._fetcher.failures:
                raise Violation(f"new records did not complete the delayed fetch of {self._client.name} at {offsets}")

    async def _catch_up(self) -> None:
        """Read to the end, and then once more so that the partitions become idle."""
        empty_count = 0
        while empty_count < MAX_EMPTY_FETCHES:
            offsets = dict(self._fetcher.positions)
            for partition, fetched in await self._fetcher.poll(self._assigned, empty_count and RETRY_WAIT_MS):
                self._check(self._logs[partition], offsets[partition], fetched)
            if self._fetcher.failures:
                raise self._fetcher.failures[0]
            empty_count = empty_count + 1 if offsets == self._fetcher.positions else 0
            if empty_count and all(self._is_current(self._logs[partition]) for partition in self._assigned):
                return
        raise Violation(f"the fetch session of {self._client.name} is stuck at {offsets}, reading {self._assigned}")

    def _is_current(self, log: LogModel) -> bool:
        return (
            (row := self._rows.get(log)) is not None
            and row.high_watermark >= log.end_offset
            and row.log_start_offset >= log.deleted_offset
            and self._fetcher.positions[log.partition] >= log.find_visible_end(is_committed=self._is_committed)
        )

    def _check(self, log: LogModel, offset: int, fetched: Fetched) -> None:
        self._rows[log] = fetched.row
        if fetched.row.error_code:
            self._fetcher.positions[log.partition] = log.end_offset
        log.check_records(offset, fetched, is_committed=self._is_committed)
