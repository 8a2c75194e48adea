"""Interfaces between the coordinator runtime, its shards and the internal topic.

A shard is the state machine for one partition of an internal topic. An operation is a function that reads the shard and
returns a response and the records to write. The runtime appends the records and then passes them to `replay`, which
updates the shard. A failed append therefore needs no rollback.

There are two exceptions. Any operation may directly change state that is not persisted, such as pending requests and
timers. An operation that sets `replay_records` to False also updates the persistent state itself, and can use
`on_written` to learn whether its write succeeded.

Mirrors Kafka's CoordinatorShard and CoordinatorResult.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Sequence
from itertools import islice
from typing import Any, Final, Generic, Protocol, TypeVar

from odradek.broker.partition.partition import TransactionMarker
from odradek.broker.runtime.waiting import MaybeAwaitable
from odradek.protocol.errors import ErrorCode
from odradek.storage.producers.verification import VerificationGuard

R = TypeVar("R")

NO_HEADERS: Final = b"\0"

WriteCallback = Callable[[ErrorCode], None]
"""Called after a write with NONE if it was committed, otherwise with the error for the client."""


class CoordinatorLog(Protocol):
    """Read and write access to the partitions of a coordinator's internal topic."""

    async def open(self, partition: int, is_cancelled: Callable[[], bool]) -> None:
        """Wait until the partition can be loaded and all its records are committed, or until `is_cancelled`."""

    def is_current(self, partition: int) -> bool:
        """Return whether the state that was loaded after the last `open` may still be read and written."""

    def has_lease(self) -> bool:
        """Return whether this broker knows which partitions it leads. Always True on a single node."""

    def append(
        self, partition: int, batch: bytearray, verification: VerificationGuard | None = None, needs_sync: bool = True
    ) -> MaybeAwaitable[int]:
        """Append a batch. The result is available once it may be acknowledged.

        Args:
            partition: Partition of the internal topic.
            verification: Proof that the partition was added to the transaction (KIP-890), or None if not needed.
            needs_sync: See `CoordinatorResult`.

        Returns:
            The offset after the last appended record.
        """

    def append_marker(self, partition: int, marker: TransactionMarker) -> MaybeAwaitable[int]:
        """Append a transaction marker like `append`."""

    async def flush(self, partition: int) -> None:
        """Wait until the batches appended so far would survive a power failure."""

    async def delete_records(self, partition: int, offset: int) -> None:
        """Flush the partition and advance its log start offset."""

    def scan(self, partition: int) -> AsyncIterator[bytes]:
        """Iterate over the log from its start, in chunks of one or more complete batches."""

    def leader_epoch(self, partition: int) -> int:
        """Return the leader epoch in which the partition was opened. It is also the coordinator epoch."""


class TaskSpawner(Protocol):
    """Starts background tasks. Implemented by `TaskOwner`."""

    def spawn(self, name: str, coroutine: Coroutine[Any, Any, Any]) -> Any:
        """Run a coroutine as a named task."""


class CoordinatorRecord:
    """A record in an internal topic.

    Attributes:
        key: Serialized key, including its type prefix.
        value: Serialized value, including its version prefix, or None for a tombstone.
        parsed: The deserialized form if the operation has it, so that replay can skip decoding.
        headers: The encoded record headers, including their count.
    """

    __slots__ = ("headers", "key", "parsed", "value")

    def __init__(self, key: bytes, value: bytes | None, parsed: Any = None, headers: bytes = NO_HEADERS) -> None:
        self.key = key
        self.value = value
        self.parsed = parsed
        self.headers = headers


class CoordinatorResult(Generic[R]):
    """The result of an operation.

    Attributes:
        response: Returned to the caller once the records are committed.
        records: Records to append.
        on_written: Called with the status of the write.
        replay_records: False if the operation updates the state itself, either directly or in `on_written`.
        is_atomic: False if the records may be split across batches, as in bulk deletions.
        more_records: Produces further records on demand. No other operation on the shard runs in the meantime.
        timestamp_ms: The timestamp of the records if the operation has read the clock, otherwise 0.
        needs_sync: False if the response need not wait for the journal, because losing the records only repeats work.
    """

    def __init__(
        self,
        response: R,
        records: Sequence[CoordinatorRecord] = (),
        on_written: WriteCallback | None = None,
        replay_records: bool = True,
        is_atomic: bool = True,
        more_records: Iterator[CoordinatorRecord] | None = None,
        timestamp_ms: int = 0,
        needs_sync: bool = True,
    ) -> None:
        self.response = response
        self.records = records
        self.on_written = on_written
        self.replay_records = replay_records
        self.is_atomic = is_atomic
        self.more_records = more_records
        self.timestamp_ms = timestamp_ms
        self.needs_sync = needs_sync


INLINE_BULK_RECORDS: Final = 64
"""Small, because all shards may start a bulk deletion in the same event loop iteration."""


def bulk_result(response: R, records: Iterator[CoordinatorRecord]) -> CoordinatorResult[R]:
    """Return a result that is written in steps. `records` must tolerate the replay of those it has yielded."""
    first = list(islice(records, INLINE_BULK_RECORDS))
    return CoordinatorResult(
        response, first, is_atomic=False, more_records=records if len(first) == INLINE_BULK_RECORDS else None
    )


SubmitOperation = Callable[[Callable[[], CoordinatorResult[None]]], None]
"""Schedules an operation on a shard without waiting for its result."""


class Replayable(Protocol):
    """Receives the records of an internal topic in log order."""

    def replay(self, record: CoordinatorRecord, *, offset: int, producer_id: int) -> None:
        """Apply a record that is stored in the log.

        Args:
            record: Its key and value. A value of None is a tombstone.
            offset: Its offset in the partition of the internal topic.
            producer_id: The producer whose transaction wrote it, or -1 outside transactions.
        """

    def replay_end_transaction(self, producer_id: int, *, is_commit: bool) -> None:
        """Apply a commit or abort marker to a producer's open transaction."""


class CoordinatorShard(Replayable, Protocol):
    """The state machine for one partition of an internal topic."""

    def on_loaded(self) -> None:
        """Start timers. Called after the whole partition has been replayed."""

    def on_unloaded(self) -> None:
        """Fail pending requests and cancel timers. Called when the shard is unloaded."""
