"""Keeps the registry's state equal to the durable records of `_schemas`, on the leader of its only partition.

Clients may write to this topic, for example to migrate it. The store therefore follows the log, unlike
CoordinatorRuntime, which assumes that it is the only writer. The registry's own records also reach the state by being
read back, so a write that fails or is cancelled needs no rollback. Each request first replays the new records.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from math import ceil, inf
from typing import NamedTuple

from odradek.broker.coordinator.schema.state import RegistryState
from odradek.broker.partition.errors import ReadOnlyTopic
from odradek.broker.partition.internal_log import InternalTopicLog
from odradek.broker.partition.manager import PartitionManager
from odradek.broker.partition.partition import Partition
from odradek.broker.runtime.executors import Executors, Pool
from odradek.broker.runtime.fair_semaphore import FairSemaphore
from odradek.broker.runtime.slicing import TimeSlice, iter_snapshot, sliced
from odradek.broker.runtime.state_budget import StateBudget, StateBudgetBusy, StateBudgetExceeded, StateKind
from odradek.broker.runtime.timeouts import loop_time_s
from odradek.broker.runtime.waiting import resolve
from odradek.broker.schemas.errors import RegistryError, RegistryErrorCode
from odradek.protocol.records.batch import BatchHeader, iter_batches
from odradek.protocol.records.builder import RecordTuple, build_batch
from odradek.protocol.records.record import read_uncompressed_records
from odradek.protocol.records.view import RecordView, view_records
from odradek.protocol.stored.schema_registry import (
    MAX_ID,
    MAX_ID_KEY,
    MAX_RECORD_BYTES,
    SCHEMA,
    JsonLimitExceeded,
    RecordKey,
    RecordValue,
    SchemaVersion,
    decode_record,
    encode_key,
    encode_value,
    has_too_many_values,
)
from odradek.storage.env.clock import Clock
from odradek.storage.env.log_rate_limiter import LogRateLimiter
from odradek.storage.log.hydration import needs_hydration
from odradek.storage.segment.names import SCHEMAS_TOPIC

logger = logging.getLogger(__name__)

TOPIC_CONFIGS = {
    "cleanup.policy": "compact",
    "compression.type": "producer",
    "delivery.mode": "immediate",
    "max.message.bytes": "2097152",
    "segment.bytes": "16777216",
}
CLUSTER_HEADER_KEY = "odradek.cluster.id"
"""Distinguishes this registry's records from those of other writers."""
MAX_ID_HEADER_KEY = "odradek.max.id"
"""The highest id before the record, in four bytes. It shows that earlier gaps in the log hide no higher id."""
SKIPPED_IDS_HEADER_KEY = "odradek.skipped.ids"
"""How many of this cluster's skipped ids that highest id includes, in four bytes. It is omitted if there are none."""
QUIET_PERIOD_S = 30.0
"""The registry rejects writes for this long after another writer has appended a record."""

_READERS = ""  # all readers share one turn at the lock
_BATCH_BYTES = 64 * 1024
_RECORD_OVERHEAD_BYTES = 256
_HYDRATION_POLL_S = 0.1
_MAX_HEADERS = 16
_MAX_KEY_ENCODINGS = 4
_ENTRY_BYTES = 2000
_REFERENCE_BYTES = 500
_SETTING_EXPANSION = 25  # the worst ratio between the sizes of parsed and encoded JSON

Change = tuple[RecordKey, RecordValue]


class _Entry(NamedTuple):
    """The key encodings and estimated memory of one stored version, config or mode.

    Registries order the members of a key differently. A change is written under each encoding that the log contains,
    or an old value would return once compaction has removed the tombstone.
    """

    encoded_keys: tuple[bytes, ...]
    size_bytes: int


class SchemaStore:
    """Reads and changes the registry's state. Callers set a deadline; every method may be cancelled.

    Methods raise RegistryError, or a KafkaError or RecordsError if the partition cannot be used.

    Args:
        memory_bytes: The broker's memory. Clients that produce to the topic bypass the budget, so loading stops before
            the process is killed: when the schemas exceed both half of this memory and twice the budget.
        default_level: See `RegistryState`.

    Attributes:
        skipped_count: The malformed records that the current state lacks.
    """

    def __init__(
        self,
        *,
        partitions: PartitionManager,
        executors: Executors,
        budget: StateBudget,
        memory_bytes: int,
        default_level: str,
        get_cluster_id: Callable[[], str],
        count_skipped_ids: Callable[[], int],
        clock: Clock,
    ) -> None:
        self._partitions = partitions
        self._log = InternalTopicLog(SCHEMAS_TOPIC, partitions, executors)
        self._executors = executors
        self.budget = budget
        self._memory_bytes = memory_bytes
        self._default_level = default_level
        self._get_cluster_id = get_cluster_id
        self._count_skipped_ids = count_skipped_ids
        self._clock = clock
        self.has_lease = self._log.has_lease
        self._lock = FairSemaphore(1)
        self._record_log = LogRateLimiter(60.0, 10)
        self._foreign_write_s = -inf
        self._reset()

    def _reset(self) -> None:
        self._state = RegistryState(self._default_level)
        self._entries: dict[RecordKey, _Entry] = {}
        # Schemas that exceed the decoder's limits. A registration could reuse their versions or ids.
        self._unreadable_offsets: dict[RecordKey, int] = {}
        self._used_bytes = 0
        self._is_loaded = False
        self._next_offset = 0
        self._own_end_offset = 0  # of this registry's latest write
        self._seen_end_offset = 0
        self._replayed_s = -inf
        self.skipped_count = 0

    @property
    def loaded_state(self) -> RegistryState | None:
        """The state, if this broker is the leader and has loaded it."""
        return self._state if self._is_loaded and self._log.is_current(0) else None

    @property
    def _partition(self) -> Partition:
        return self._partitions.get(SCHEMAS_TOPIC, 0)

    def check_log(self) -> None:
        """Notice the records of other writers, or free the state if this broker is no longer the leader."""
        if self.loaded_state is not None:
            self._check_for_foreign_records()
        elif self._next_offset and not self._lock.is_locked(_READERS) and not self._log.is_current(0):
            self._reset()
            self.budget.invalidate()

    def measure(self) -> Iterator[tuple[str, int]]:
        """Yield the subject and estimated memory of each version, config and mode."""
        for key in iter_snapshot(self._entries):
            if entry := self._entries.get(key):
                yield key.subject or "", entry.size_bytes
        for key in iter_snapshot(self._unreadable_offsets):
            yield key.subject or "", _estimate_bytes(encode_key(key), None)

    def _check_for_foreign_records(self) -> bool:
        """Return whether records of another writer have yet to be replayed, and record the time of their arrival.

        Their timestamps are not enough, because a mirrored record keeps its old one.
        """
        end_offset = self._partition.log.log_end_offset
        has_records = end_offset > max(self._next_offset, self._own_end_offset)
        if has_records and end_offset > self._seen_end_offset:
            self._seen_end_offset, self._foreign_write_s = end_offset, loop_time_s()
        return has_records

    async def read(self) -> RegistryState:
        """Return a state that has every acknowledged change. It does not wait for this registry's write in progress."""
        if self.loaded_state is None or not self._lock.is_locked(_READERS) or self._check_for_foreign_records():
            async with self._lock.hold(_READERS):
                await self._catch_up()
        return self._state

    @asynccontextmanager
    async def lock(self, tenant: str) -> AsyncIterator[RegistryState]:
        """Provide the current state in a tenant's turn, and exclude other changes. The block may call `write` once."""
        async with self._lock.hold(tenant):
            await self._catch_up()
            yield self._state

    def admit(self, key: RecordKey, value: RecordValue, principal: str) -> None:
        """Count a change towards the state budget before it is written. May also raise StateBudgetBusy."""
        entry = self._get_entry(key)
        growth = 0 if value is None else _estimate_bytes(b"".join(entry.encoded_keys), value) - entry.size_bytes
        try:
            self.budget.admit(StateKind.SCHEMAS, key.subject or "", growth, principal)
        except StateBudgetBusy:
            raise
        except StateBudgetExceeded as error:
            raise RegistryError(RegistryErrorCode.OPERATION_NOT_PERMITTED, str(error)) from None

    def _get_entry(self, key: RecordKey) -> _Entry:
        return self._entries.get(key) or _Entry((encode_key(key),), 0)

    async def write(self, changes: Sequence[Change]) -> None:
        """Make changes durable and apply them. After a failure, any prefix of them may take effect."""
        # 1. Append directly after the replayed records, or an id could be assigned that another writer has just used.
        end_offset = self._next_offset
        async for records in sliced(self._encode(changes)):
            self._check_is_writable(end_offset)
            partition, self._own_end_offset = self._partition, end_offset + len(records)
            try:
                end_offset = await resolve(self._log.append(0, build_batch(records, timestamp=self._clock.now_ms())))
            finally:
                self._own_end_offset = min(self._own_end_offset, partition.log.log_end_offset)
        # 2. Flush and read back without reopening the log. A later leader might lack these records.
        await self._replay_until(end_offset)
        if any(value is None for _, value in changes):
            self.budget.invalidate()

    def _check_is_writable(self, end_offset: int) -> None:
        self._check_is_current()
        log = self._partition.log
        if log.config.mirror_name:
            raise RegistryError(RegistryErrorCode.OPERATION_NOT_PERMITTED, str(ReadOnlyTopic(SCHEMAS_TOPIC)))
        if log.log_end_offset != end_offset:
            self._foreign_write_s = loop_time_s()
        if (wait_s := self._foreign_write_s + QUIET_PERIOD_S - loop_time_s()) > 0:
            raise RegistryError(
                RegistryErrorCode.STORE_ERROR,
                f"Another registry or client is writing to {SCHEMAS_TOPIC}. Stop it, and retry in {ceil(wait_s)} s.",
            )
        if log.damaged_ranges():
            message = f"{SCHEMAS_TOPIC} has damaged records, so some schemas may be missing. Run odradek repair."
            raise RegistryError(RegistryErrorCode.STORE_ERROR, message)
        if self._unreadable_offsets:
            raise RegistryError(
                RegistryErrorCode.STORE_ERROR,
                f"The schema at offset {next(iter(self._unreadable_offsets.values()))} of {SCHEMAS_TOPIC} is too large "
                "to load. Produce a smaller record with the same key and schema id.",
            )

    def _check_is_current(self) -> None:
        if not self._log.is_current(0):
            raise RegistryError(RegistryErrorCode.UNKNOWN_LEADER, f"The leader of {SCHEMAS_TOPIC} has changed.")

    def _encode(self, changes: Iterable[Change]) -> Iterator[list[RecordTuple]]:
        """Yield the records of each batch."""
        records: list[RecordTuple] = []
        batch_bytes = 0
        for key, value in changes:
            headers = [(CLUSTER_HEADER_KEY, self._get_cluster_id().encode())]
            headers.append((MAX_ID_HEADER_KEY, min(MAX_ID, self._state.next_id - 1).to_bytes(4)))
            if self._state.skipped_id_count:
                headers.append((SKIPPED_IDS_HEADER_KEY, self._state.skipped_id_count.to_bytes(4)))
            value_bytes = encode_value(value)
            for key_bytes in self._get_entry(key).encoded_keys:
                size_bytes = len(key_bytes) + len(value_bytes or b"") + _RECORD_OVERHEAD_BYTES
                if size_bytes > MAX_RECORD_BYTES or has_too_many_values(value_bytes or b""):
                    message = "The stored form of the schema would be too large to load."
                    raise RegistryError(RegistryErrorCode.SCHEMA_TOO_LARGE, message)
                if records and batch_bytes + size_bytes > _BATCH_BYTES:
                    yield records
                    records, batch_bytes = [], 0
                records.append((key_bytes, value_bytes, headers))
                batch_bytes += size_bytes
        if records:
            yield records

    async def _catch_up(self) -> None:
        if not self._log.is_current(0):
            self._reset()
            await self._log.open(0, lambda: False)
        while needs_hydration(self._partition.log):  # noqa: ASYNC110 - the hydrator also polls
            await asyncio.sleep(_HYDRATION_POLL_S)
        self.check_log()
        log = self._partition.log
        if not log.config.is_compact or log.config.is_delete:
            message = f"Set cleanup.policy=compact on {SCHEMAS_TOPIC}. Its current policy deletes old schemas."
            raise RegistryError(RegistryErrorCode.STORE_ERROR, message)
        if self._next_offset < log.log_end_offset and loop_time_s() - self._replayed_s > QUIET_PERIOD_S:
            self._reset()  # compaction may have removed tombstones that were never replayed
        used_bytes = self._used_bytes
        try:
            await self._replay_until(log.log_end_offset)
        finally:
            if self._used_bytes != used_bytes:
                self.budget.invalidate()
        self._state.skipped_id_count = self._count_skipped_ids()
        if not self._is_loaded:
            self._is_loaded = True
            state = self._state
            logger.info("schema registry loaded subjects=%d schemas=%d", len(state.subjects), len(state.versions_by_id))

    async def _replay_until(self, end_offset: int) -> None:
        if self._next_offset < end_offset:
            # A client must never see an id that a power failure could free for another schema.
            await self._log.flush(0)
            await self._partition.acknowledgement.wait(end_offset)
            if self._partition.log.high_watermark < end_offset:
                raise RegistryError(RegistryErrorCode.STORE_ERROR, f"{SCHEMAS_TOPIC} has uncommitted records.")
            time_slice = TimeSlice()
            async for data in self._log.scan(0, range(self._next_offset, end_offset)):
                for position, header in iter_batches(data):
                    if header.base_offset < end_offset and not header.is_control:
                        read = partial(read_uncompressed_records, data, position, header)
                        records = await self._executors.run(Pool.SERIAL, read) if header.codec else read()
                        await self._replay_batch(header, bytes(records), time_slice)
                    await time_slice.maybe_yield()
            self._state.missing_count += max(0, end_offset - self._next_offset)
            self._next_offset = end_offset
        self._check_is_current()
        self._replayed_s = loop_time_s()

    async def _replay_batch(self, header: BatchHeader, records: bytes, time_slice: TimeSlice) -> None:
        for record in view_records(records, header.record_count, 0, len(records)):
            offset = header.base_offset + record.offset_delta
            if offset >= self._next_offset:
                if self._used_bytes > max(self._memory_bytes // 2, 2 * self.budget.limit.maximum):
                    raise RegistryError(
                        RegistryErrorCode.STORE_ERROR,
                        f"Cannot load {SCHEMAS_TOPIC} from offset {offset}: "
                        f"the schemas need more than half of the memory, and more than twice {self.budget.limit.name}.",
                    )
                self._state.missing_count += offset - self._next_offset
                await self._replay_record(record, offset, header.max_timestamp, time_slice)
                self._next_offset, self._replayed_s = offset + 1, loop_time_s()
            await time_slice.maybe_yield()

    async def _replay_record(self, record: RecordView, offset: int, timestamp_ms: int, time_slice: TimeSlice) -> None:
        is_oversized = record.body_size > MAX_RECORD_BYTES
        key_bytes, headers = record.key() or b"", () if is_oversized else record.headers(max_count=_MAX_HEADERS)
        if (CLUSTER_HEADER_KEY, self._get_cluster_id().encode()) not in headers:
            age_s = max(0, self._clock.now_ms() - timestamp_ms) / 1000
            self._foreign_write_s = max(self._foreign_write_s, loop_time_s() - age_s)
        else:
            self._state.applied_skip_count = int.from_bytes((dict(headers).get(SKIPPED_IDS_HEADER_KEY) or b"")[:4])
        if max_id := dict(headers).get(MAX_ID_HEADER_KEY):
            self._state.apply(MAX_ID_KEY, int.from_bytes(max_id[:4]))
        try:
            if is_oversized:
                raise JsonLimitExceeded(f"the record exceeds {MAX_RECORD_BYTES} bytes")
            change = decode_record(key_bytes, record.value())
        except ValueError as error:
            self._skip_record(offset, key_bytes, error)
            return
        if change is not None:
            self._forget_unreadable(change[0])
            if isinstance(added := change[1], SchemaVersion):
                has_conflict = self._state.find_definition(added.id) not in (None, added.definition)
                if has_conflict and self._record_log.allow(loop_time_s()):
                    logger.warning("schema id has several definitions id=%d offset=%d", added.id, offset)
            for key, value in self._state.expand(*change):
                self._state.apply(key, value)
                if key != MAX_ID_KEY and (key == change[0] or value is None):
                    self._update_entry(key, key_bytes, value)
                await time_slice.maybe_yield()

    def _skip_record(self, offset: int, key_bytes: bytes, error: ValueError) -> None:
        self.skipped_count += 1
        self._state.missing_count += 1
        if self._record_log.allow(loop_time_s()):
            logger.warning("skipping malformed record topic=%s offset=%d reason=%s", SCHEMAS_TOPIC, offset, error)
        if isinstance(error, JsonLimitExceeded):
            with suppress(ValueError):  # a record without a readable key is not a schema
                if (tombstone := decode_record(key_bytes, None)) and tombstone[0].key_type == SCHEMA:
                    key = tombstone[0]
                    self._forget_unreadable(key)
                    self._unreadable_offsets[key] = offset
                    self._used_bytes += _estimate_bytes(encode_key(key), None)

    def _forget_unreadable(self, key: RecordKey) -> None:
        if self._unreadable_offsets.pop(key, None) is not None:
            self._used_bytes -= _estimate_bytes(encode_key(key), None)

    def _update_entry(self, key: RecordKey, key_bytes: bytes, value: RecordValue) -> None:
        encoded_keys: tuple[bytes, ...] = (key_bytes,)
        if previous := self._entries.pop(key, None):
            self._used_bytes -= previous.size_bytes
            encoded_keys = tuple(dict.fromkeys(encoded_keys + previous.encoded_keys))[:_MAX_KEY_ENCODINGS]
        if value is not None:
            size_bytes = _estimate_bytes(b"".join(encoded_keys), value)
            self._entries[key] = _Entry(encoded_keys, size_bytes)
            self._used_bytes += size_bytes


def _estimate_bytes(key_bytes: bytes, value: RecordValue) -> int:
    if not isinstance(value, SchemaVersion):
        return _ENTRY_BYTES + 2 * len(key_bytes) + _SETTING_EXPANSION * len(encode_value(value) or b"")
    definition = value.definition
    texts = [value.subject, definition.schema_type, definition.text, definition.contract]
    texts += [text for each in definition.references for text in (each.name, each.subject)]
    texts_bytes = sum(len(text) if text.isascii() else 4 * len(text) for text in texts)
    return _ENTRY_BYTES + len(key_bytes) + texts_bytes + _REFERENCE_BYTES * len(definition.references)
