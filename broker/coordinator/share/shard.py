"""The share coordinator's state machine for one partition of `__share_group_state`.

The state of a share-partition is its latest snapshot record plus the update records after it. The topic is not
compacted: everything before the oldest snapshot that is still in use is redundant, and the coordinator deletes it.

A write always produces an update record, which does not depend on other uncommitted writes and can therefore share a
batch with them. Snapshots are separate operations. Mirrors Kafka's ShareCoordinatorShard.

On a single node a power failure can remove records that a state describes, and new records then get their offsets.
Every startup begins a new leader epoch, so a state is valid up to the offset at which its own leader epoch ends in the
log. The record that gives it a later epoch also truncates it there, so further crashes cannot hide the loss.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from sys import getsizeof
from typing import Any, NamedTuple

from odradek.broker.coordinator.errors import CoordinatorError
from odradek.broker.coordinator.runtime.budget import admit_state
from odradek.broker.coordinator.runtime.interfaces import CoordinatorRecord, CoordinatorResult, bulk_result
from odradek.broker.coordinator.share.persister import ShareStateError
from odradek.broker.coordinator.share.state import (
    BATCH_BYTES,
    UNINITIALIZED,
    SharePartitionKey,
    ShareState,
    StateBatch,
    combine_batches,
    split_update,
)
from odradek.broker.runtime.limits import ResourceLimits
from odradek.broker.runtime.state_budget import StateKind
from odradek.config.constants import ANONYMOUS_PRINCIPAL
from odradek.protocol.errors import ErrorCode
from odradek.protocol.stored import share_state as stored
from odradek.protocol.stored.framing import UnknownRecord, decode_key, decode_versioned, encode_key, encode_versioned
from odradek.storage.log.partition_log import PartitionLog

logger = logging.getLogger(__name__)

MAX_STATE_BATCHES = 50_000
"""Per share-partition, so that its snapshot fits in a record batch."""
INCLUDED_BATCHES = 4
"""The estimate of a share-partition covers this many batches, so that consumers always make progress."""
ENTRY_BYTES = 700 + INCLUDED_BATCHES * BATCH_BYTES

_KNOWN_EPOCH_ZERO = -1
"""Leader epoch 0 in a snapshot, because Kafka stores 0 after an initialization in any epoch. It reads -1 as none."""

_EMPTY = ShareState()
_NO_PROGRESS = UNINITIALIZED, UNINITIALIZED


class _Change(NamedTuple):
    """A parsed record. `state` is None for a tombstone, and `snapshot` is None for an update."""

    key: SharePartitionKey
    state: ShareState | None
    snapshot: stored.ShareSnapshotValue | None = None


@dataclass(slots=True)
class _Entry:
    """A share-partition.

    Attributes:
        update_key: The serialized key of its update records.
        snapshot_offset: Offset of the first record that the state depends on.
        update_count: Update records since that snapshot.
        is_epoch_known: Whether the snapshot has a real leader epoch. Otherwise a 0 in `state` can mean any.
        min_leader_epoch: Fences earlier leaders. Unlike the epoch in `state`, it survives an initialization.
        min_progress: The highest start offset and delivery complete count in any write since the snapshot, even an
            uncommitted one.
    """

    update_key: bytes
    snapshot_offset: int
    state: ShareState = _EMPTY
    snapshot_epoch: int = 0
    create_timestamp_ms: int = 0
    write_timestamp_ms: int = 0
    update_count: int = 0
    is_epoch_known: bool = False
    min_leader_epoch: int = UNINITIALIZED
    min_progress: tuple[int, int] = _NO_PROGRESS


class ShareCoordinatorShard:
    """The share-partitions stored in one partition of `__share_group_state`.

    The five operations of the state APIs have one signature: they take a key and the fields of the request, and
    respond with the fields of the response or raise ShareStateError.

    Args:
        partition_exists: Returns whether a share-partition's topic partition exists.
        find_log: Returns the log of a share-partition, or None if it is offline or cannot lose committed records.
        now_ms: Returns epoch milliseconds.
        limits: The broker's limits.

    Attributes:
        end_offset: The offset after the last replayed record.
        pruned_offset: The coordinator has deleted the records before this offset.
    """

    def __init__(
        self,
        *,
        partition_exists: Callable[[SharePartitionKey], bool],
        find_log: Callable[[SharePartitionKey], PartitionLog | None],
        now_ms: Callable[[], int],
        limits: ResourceLimits,
    ) -> None:
        self._find_log = find_log
        self._partition_exists = partition_exists
        self._now_ms = now_ms
        self._budget = limits.state
        self._entries: dict[SharePartitionKey, _Entry] = {}
        self.end_offset = 0
        self.pruned_offset = 0

    def __len__(self) -> int:
        return len(self._entries)

    # -- the state APIs ---------------------------------------------------------------------------------------------

    def initialize(self, key: SharePartitionKey, request: ShareState) -> CoordinatorResult[ShareState]:
        """Replace the state with an empty one that has the request's state epoch and start offset."""
        _validate_epoch(request.state_epoch, "state")
        entry = self._entries.get(key)
        if entry is not None:
            _check_epoch(request.state_epoch, entry.state.state_epoch, ErrorCode.FENCED_STATE_EPOCH)
        self._check_partition(key)
        if entry is None:
            self._admit(StateKind.OFFSETS, key, _entry_bytes(key), request.client_principal or ANONYMOUS_PRINCIPAL)
        count = UNINITIALIZED if request.start_offset == UNINITIALIZED else 0
        log = self._find_log(key)
        state = ShareState(request.state_epoch, 0 if log is None else log.latest_epoch, request.start_offset, count)
        record = self._snapshot_record(key, state, is_epoch_known=log is not None)
        return CoordinatorResult(_EMPTY, [record])

    def read(self, key: SharePartitionKey, request: ShareState) -> CoordinatorResult[ShareState]:
        """Return the state, after storing the request's leader epoch if it is new."""
        entry = self._get_entry(key, request.leader_epoch, "Read")
        self._check_partition(key)
        if request.leader_epoch == entry.state.leader_epoch:
            return CoordinatorResult(entry.state)
        if (truncated := self._truncate_to_log(key, entry)) is not None:
            state = truncated._replace(leader_epoch=request.leader_epoch)
            return CoordinatorResult(state, [self._snapshot_record(key, state)])
        state = entry.state._replace(leader_epoch=request.leader_epoch)
        return CoordinatorResult(state, [_update_record(key, entry, state._replace(batches=()))])

    def write(self, key: SharePartitionKey, request: ShareState) -> CoordinatorResult[ShareState]:
        """Merge an update into the state. Batchable."""
        _validate_epoch(request.state_epoch, "state")
        entry = self._get_entry(key, request.leader_epoch, "Write")
        state, batches = entry.state, request.batches
        _check_epoch(request.state_epoch, state.state_epoch, ErrorCode.FENCED_STATE_EPOCH)
        self._check_partition(key)
        # A retried write can arrive late. Its start offset would bring back records whose batches have been dropped.
        start_offset, complete_count = max(
            entry.min_progress,
            (state.start_offset, state.delivery_complete_count),
            (request.start_offset, request.delivery_complete_count),
        )
        if len(batches) + len(state.batches) > INCLUDED_BATCHES:
            batches = combine_batches((), batches, start_offset)
            self._admit_batches(key, state, batches, start_offset)
        entry.min_progress = start_offset, complete_count
        update = ShareState(0, state.leader_epoch, start_offset, complete_count, batches)
        return CoordinatorResult(_EMPTY, [_update_record(key, entry, update)], needs_sync=False)

    def delete(self, key: SharePartitionKey, request: ShareState) -> CoordinatorResult[ShareState]:
        """Delete the state, if there is any."""
        self._check_partition(key)
        return CoordinatorResult(_EMPTY, [_tombstone(key)] if key in self._entries else [])

    def read_summary(self, key: SharePartitionKey, request: ShareState) -> CoordinatorResult[ShareState]:
        """Return the state without its batches."""
        self._check_partition(key)
        entry = self._entries.get(key)
        return CoordinatorResult(_EMPTY if entry is None else entry.state._replace(batches=()))

    def _get_entry(self, key: SharePartitionKey, leader_epoch: int, operation: str) -> _Entry:
        _validate_epoch(leader_epoch, "leader")
        entry = self._entries.get(key)
        if entry is None:
            message = f"{operation} failed because the share-partition has not been initialized."
            raise ShareStateError(ErrorCode.INVALID_REQUEST, message)
        _check_epoch(leader_epoch, entry.min_leader_epoch, ErrorCode.FENCED_LEADER_EPOCH)
        return entry

    def _check_partition(self, key: SharePartitionKey) -> None:
        if key.partition < 0:
            raise ShareStateError(ErrorCode.INVALID_REQUEST, "The partition index is negative.")
        if not self._partition_exists(key):
            raise ShareStateError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION)

    def _admit_batches(
        self, key: SharePartitionKey, state: ShareState, batches: Sequence[StateBatch], start_offset: int
    ) -> None:
        stored_count, count = len(state.batches), len(combine_batches(state.batches, batches, start_offset))
        if len(batches) > MAX_STATE_BATCHES or count > max(stored_count, MAX_STATE_BATCHES):
            raise ShareStateError(ErrorCode.INVALID_REQUEST, f"More than {MAX_STATE_BATCHES} state batches.")
        if (growth := count - max(stored_count, INCLUDED_BATCHES)) > 0:
            # A write comes from the partition's leader, and can combine the acknowledgements of several clients.
            principal = self._budget.find_creator(StateKind.OFFSETS, key.group_id)
            self._admit(StateKind.MEMBERS, key, growth * BATCH_BYTES, principal)

    def _admit(self, kind: StateKind, key: SharePartitionKey, size_bytes: int, principal: str) -> None:
        try:
            admit_state(self._budget, key.group_id, {kind: size_bytes}, principal)
        except CoordinatorError as error:
            raise ShareStateError(error.error_code, str(error)) from None

    # -- maintenance ------------------------------------------------------------------------------------------------

    def needs_snapshot(self, key: SharePartitionKey, max_updates: int) -> bool:
        """Return whether a share-partition has at least `max_updates` updates, and at least one, since its snapshot."""
        entry = self._entries.get(key)
        return entry is not None and entry.update_count >= max(1, max_updates)

    def snapshot(self, key: SharePartitionKey, max_updates: int) -> CoordinatorResult[None]:
        """Write a snapshot of a share-partition if it `needs_snapshot`."""
        if not self.needs_snapshot(key, max_updates):
            return CoordinatorResult(None)
        return CoordinatorResult(None, [self._snapshot_record(key, self._entries[key].state)])

    def snapshot_cold_partitions(self, min_age_ms: int) -> CoordinatorResult[None]:
        """Rewrite old snapshots, which prevent pruning. An idle shard does so only once."""
        if all(entry.create_timestamp_ms != entry.write_timestamp_ms for entry in self._entries.values()):
            return CoordinatorResult(None)
        max_timestamp_ms = self._now_ms() - min_age_ms
        return self._snapshot_where(lambda entry: entry.write_timestamp_ms <= max_timestamp_ms)

    def snapshot_all(self) -> CoordinatorResult[None]:
        """Make all existing records redundant."""
        return self._snapshot_where(lambda entry: True)

    def _snapshot_where(self, predicate: Callable[[_Entry], bool]) -> CoordinatorResult[None]:
        records = (
            self._snapshot_record(key, entry.state, entry.create_timestamp_ms)
            for key, entry in list(self._entries.items())
            if predicate(entry)
        )
        return bulk_result(None, records)

    def delete_topics(self, is_deleted: Callable[[bytes], bool]) -> CoordinatorResult[None]:
        """Delete the state of the topics whose id satisfies `is_deleted`."""
        return bulk_result(None, (_tombstone(key) for key in list(self._entries) if is_deleted(key.topic_id)))

    def truncate_to_logs(self) -> CoordinatorResult[None]:
        """Discard the state of lost records without waiting for a leader's `read`, so that the lag is correct."""
        records = (
            self._snapshot_record(key, state)
            for key, entry in list(self._entries.items())
            if (state := self._truncate_to_log(key, entry)) is not None
        )
        return bulk_result(None, records)

    def _truncate_to_log(self, key: SharePartitionKey, entry: _Entry) -> ShareState | None:
        """Return the state without the offsets beyond the end of its leader epoch, or None if it has none."""
        log, state = self._find_log(key), entry.state
        if log is None or state.leader_epoch >= log.latest_epoch:
            return None
        epoch = state.leader_epoch if state.leader_epoch or entry.is_epoch_known else log.latest_epoch - 1
        _, end_offset = log.end_offset_for_epoch(epoch)
        if not 0 <= end_offset < state.end_offset:
            return None
        logger.warning(
            "truncating share state that is ahead of its log group=%s partition=%s from=%d to=%d",
            key.group_id, log.tp, state.end_offset, end_offset,
        )  # fmt: skip
        return state.truncate_to(end_offset)

    def split_write(self, key: SharePartitionKey, request: ShareState) -> list[ShareState]:
        """Return writes that are together equivalent to `request`, each short enough for one event loop iteration."""
        entry = self._entries.get(key)
        return [request] if entry is None else split_update(entry.state.batches, request)

    def has_start_offset(self, key: SharePartitionKey) -> bool:
        """Return whether `share.auto.offset.reset` has been applied to a share-partition, or is not needed."""
        entry = self._entries.get(key)
        return entry is not None and entry.state.start_offset != UNINITIALIZED

    def list_start_offsets(self) -> Iterator[tuple[SharePartitionKey, int]]:
        """Yield the share-partitions that have a start offset. The shard may change between two items."""
        for key, entry in self._entries.copy().items():
            if entry.state.start_offset != UNINITIALIZED:
                yield key, entry.state.start_offset

    def first_needed_offset(self) -> int:
        """Return the offset before which all records are redundant."""
        return min((entry.snapshot_offset for entry in self._entries.values()), default=self.end_offset)

    def measure_partitions(self) -> Iterator[tuple[str, int]]:
        """Yield group ids with the memory of their share-partitions. The shard may change between two items."""
        for key in list(self._entries):
            yield key.group_id, _entry_bytes(key)

    def measure_batches(self) -> Iterator[tuple[str, int]]:
        """Like `measure_partitions`, for the delivery state of the records in flight."""
        for key, entry in self._entries.copy().items():
            yield key.group_id, BATCH_BYTES * max(0, len(entry.state.batches) - INCLUDED_BATCHES)

    def _snapshot_record(
        self,
        key: SharePartitionKey,
        state: ShareState,
        create_timestamp_ms: int | None = None,
        *,
        is_epoch_known: bool | None = None,
    ) -> CoordinatorRecord:
        """Build a snapshot. As in Kafka, one that only allows pruning keeps the create timestamp of its predecessor."""
        entry, now_ms = self._entries.get(key), self._now_ms()
        if is_epoch_known is None:
            is_epoch_known = self._entries[key].is_epoch_known
        value = stored.ShareSnapshotValue(
            snapshot_epoch=0 if entry is None else (entry.snapshot_epoch + 1) % (1 << 31),
            state_epoch=state.state_epoch,
            leader_epoch=state.leader_epoch or (_KNOWN_EPOCH_ZERO if is_epoch_known else 0),
            start_offset=state.start_offset,
            delivery_complete_count=state.delivery_complete_count,
            create_timestamp=now_ms if create_timestamp_ms is None else create_timestamp_ms,
            write_timestamp=now_ms,
            state_batches=_to_stored(state.batches),
        )
        return CoordinatorRecord(
            _encode_key(stored.ShareSnapshotKey, key), encode_versioned(value, 0), _Change(key, state, value)
        )

    # -- CoordinatorShard -------------------------------------------------------------------------------------------

    def replay(self, record: CoordinatorRecord, *, offset: int, producer_id: int) -> None:
        """Apply a stored record."""
        self.end_offset = offset + 1
        change: _Change | None = record.parsed or _parse(record)
        if change is None:
            return
        key, state, snapshot = change
        if state is None:
            self._entries.pop(key, None)
            return
        entry = self._entries.get(key)
        if entry is None:  # After pruning, an update can precede the first snapshot.
            entry = self._entries[key] = _Entry(_encode_key(stored.ShareUpdateKey, key), offset)
        entry.min_leader_epoch = max(entry.min_leader_epoch, state.leader_epoch)
        if snapshot is None:
            entry.state = entry.state.merge(state)
            entry.update_count += 1
        else:
            entry.state, entry.snapshot_offset, entry.snapshot_epoch = state, offset, snapshot.snapshot_epoch
            entry.create_timestamp_ms, entry.write_timestamp_ms = snapshot.create_timestamp, snapshot.write_timestamp
            entry.update_count, entry.min_progress = 0, _NO_PROGRESS
            entry.is_epoch_known = snapshot.leader_epoch != 0

    def replay_end_transaction(self, producer_id: int, *, is_commit: bool) -> None:
        """Do nothing, because share state is not transactional."""

    def on_loaded(self) -> None:
        """Do nothing, because the shard has no timers."""

    def on_unloaded(self) -> None:
        """Do nothing, because the shard has no timers."""


def _entry_bytes(key: SharePartitionKey) -> int:
    return ENTRY_BYTES + 2 * getsizeof(key.group_id)


def _validate_epoch(epoch: int, name: str) -> None:
    if epoch < 0:
        raise ShareStateError(ErrorCode.INVALID_REQUEST, f"The {name} epoch is negative.")


def _check_epoch(requested: int, current: int, error_code: ErrorCode) -> None:
    if requested < current:
        raise ShareStateError(error_code)


def _encode_key(key_type: Any, key: SharePartitionKey) -> bytes:
    return encode_key(key_type(group_id=key.group_id, topic_id=key.topic_id, partition=key.partition))


def _to_stored(batches: Sequence[StateBatch]) -> list[stored.StateBatch]:
    return [stored.StateBatch(*batch) for batch in batches]


def _tombstone(key: SharePartitionKey) -> CoordinatorRecord:
    return CoordinatorRecord(_encode_key(stored.ShareSnapshotKey, key), None, _Change(key, None))


def _update_record(key: SharePartitionKey, entry: _Entry, update: ShareState) -> CoordinatorRecord:
    value = stored.ShareUpdateValue(
        snapshot_epoch=entry.snapshot_epoch,
        leader_epoch=update.leader_epoch,
        start_offset=update.start_offset,
        delivery_complete_count=update.delivery_complete_count,
        state_batches=_to_stored(update.batches),
    )
    return CoordinatorRecord(entry.update_key, encode_versioned(value, 0), _Change(key, update))


def _parse(record: CoordinatorRecord) -> _Change | None:
    """Decode a record, or return None if it has no effect."""
    try:
        stored_key = decode_key(record.key, (stored.ShareUpdateKey, stored.ShareSnapshotKey))
    except UnknownRecord:
        return None
    key = SharePartitionKey(stored_key.group_id, stored_key.topic_id, stored_key.partition)
    is_snapshot = isinstance(stored_key, stored.ShareSnapshotKey)
    if record.value is None:
        return _Change(key, None) if is_snapshot else None
    value: Any = decode_versioned(stored.ShareSnapshotValue if is_snapshot else stored.ShareUpdateValue, record.value)[
        0
    ]
    state = ShareState(
        value.state_epoch if is_snapshot else 0,
        0 if is_snapshot and value.leader_epoch == _KNOWN_EPOCH_ZERO else value.leader_epoch,
        value.start_offset,
        value.delivery_complete_count,
        [StateBatch(b.first_offset, b.last_offset, b.delivery_state, b.delivery_count) for b in value.state_batches],
    )
    return _Change(key, state, value if is_snapshot else None)
