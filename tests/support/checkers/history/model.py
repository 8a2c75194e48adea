"""Data model of a recorded history: client requests, their outcomes and the records consumed.

Every write has a unique value that identifies it. The model is independent of how the history was recorded.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum
from typing import NamedTuple

Partition = tuple[str, int]
ProducerEpoch = tuple[int, int]
"""A producer id and an epoch."""


class WriteOutcome(Enum):
    """The outcome of a write as seen by its producer."""

    ACKNOWLEDGED = "acknowledged"
    REJECTED = "rejected"  # The error guarantees that nothing was stored.
    UNKNOWN = "unknown"  # No response, or an ambiguous error.


class TransactionOutcome(Enum):
    """The outcome of a transaction as seen by its producer."""

    COMMITTED = "committed"
    ABORTED = "aborted"  # Includes transactions whose commit was never requested.
    UNKNOWN = "unknown"  # The commit request got no response.


class Producer(NamedTuple):
    """One producer instance. Its writes appear in the history in send order."""

    name: str
    may_repeat: bool = False  # Not idempotent, so retries may create duplicates.
    is_ordered: bool = True


class Write(NamedTuple):
    """One record sent."""

    producer: str
    partition: Partition
    value: str
    outcome: WriteOutcome
    offset: int | None = None  # The offset in the acknowledgement, or None if there was none.
    transaction: str | None = None
    resent_in: tuple[ProducerEpoch, ...] = ()  # The epoch bumps by the client's own fault while it was unacknowledged.


class Transaction(NamedTuple):
    """A transaction. `commit_requested_at` is the first commit attempt, on the clock of `Read.at`."""

    name: str
    outcome: TransactionOutcome
    commit_requested_at: float | None = None


class Session(NamedTuple):
    """One consumer's sequential read of a partition. A seek or rebalance starts a new session."""

    name: str
    partition: Partition
    is_committed: bool  # isolation.level=read_committed


class Read(NamedTuple):
    """One consumed record. A session's reads appear in the history in order."""

    session: str
    offset: int
    value: str
    at: float | None = None


class FinalLog(NamedTuple):
    """The full contents of a partition, read after the workload.

    `is_committed` is True if it was read with isolation.level=read_committed.
    """

    partition: Partition
    is_committed: bool
    records: tuple[tuple[int, str], ...]


@dataclass
class History:
    """All events recorded during one run."""

    producers: dict[str, Producer] = field(default_factory=dict)
    writes: list[Write] = field(default_factory=list)
    transactions: dict[str, Transaction] = field(default_factory=dict)
    sessions: dict[str, Session] = field(default_factory=dict)
    reads: list[Read] = field(default_factory=list)
    logs: list[FinalLog] = field(default_factory=list)
    epoch_bumps: dict[ProducerEpoch, bool] = field(default_factory=dict)  # Whether the client has caused each.
    # The first offset of each producer epoch in the final logs. Is only needed after an epoch bump.
    epoch_starts: dict[tuple[Partition, ProducerEpoch], int] = field(default_factory=dict)
