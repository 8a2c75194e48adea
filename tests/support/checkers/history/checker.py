"""History checker: finds anomalies that a correct broker could not have produced.

An operation with an unknown outcome may have succeeded or failed, but consistently: a transaction counts as committed
if any of its records was visible to read_committed. A record with an unknown outcome may be present or absent.

A history is the record of all client writes, transactions and reads in a test run. A session is one consumer's
sequential read of one partition. The final log is the content of a partition as read after the workload has ended.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from enum import Enum
from itertools import pairwise
from typing import NamedTuple

from tests.support.checkers.history.model import (
    FinalLog,
    History,
    Partition,
    Transaction,
    TransactionOutcome,
    Write,
    WriteOutcome,
)


class AnomalyKind(Enum):
    """Anomaly types, with a description of each."""

    LOST_WRITE = "an acknowledged or already read record is missing"
    ABORTED_READ = "read_committed returned a record from an aborted or open transaction"
    INCONSISTENT_OFFSET = "one offset had two values"
    DUPLICATE = "one write is at two offsets"
    ORDER_INVERSION = "a producer's records are not stored in send order"
    TORN_TRANSACTION = "only a part of a transaction is visible"
    NEVER_WRITTEN = "a record was never written, or its write was rejected"
    NONMONOTONIC_READ = "the offsets of a session went backwards"
    SKIPPED = "a session skipped a record that it should have seen"


class Anomaly(NamedTuple):
    """An anomaly and its evidence."""

    kind: AnomalyKind
    partition: Partition
    detail: str

    def __str__(self) -> str:
        return f"{self.kind.name} in {self.partition[0]}-{self.partition[1]}: {self.detail} ({self.kind.value})"


class Observation(NamedTuple):
    """A record observed in a read, a final log scan or a produce acknowledgement."""

    partition: Partition
    offset: int
    value: str
    observer: str
    is_committed: bool = False  # seen with read_committed
    at: float | None = None


class HistoryIndex:
    """Lookup tables over a history, shared by the rules."""

    def __init__(self, history: History) -> None:
        self.history = history
        self.writes = {write.value: write for write in history.writes}
        assert len(self.writes) == len(history.writes), "every write must have a unique value"
        self.observed = list(_iter_observations(history))
        self.acknowledged = [
            Observation(write.partition, write.offset, write.value, "acknowledgement")
            for write in history.writes
            if write.outcome is WriteOutcome.ACKNOWLEDGED and write.offset is not None
        ]
        self.logs: dict[tuple[Partition, bool], FinalLog] = {
            (log.partition, log.is_committed): log for log in history.logs
        }
        # Values observed by any read_committed reader.
        self.committed_values = {observation.value for observation in self.observed if observation.is_committed}
        self.by_transaction: dict[str, list[Write]] = defaultdict(list)
        for write in history.writes:
            if write.transaction is not None:
                self.by_transaction[write.transaction].append(write)
        self._final_values = {key: {value for _, value in log.records} for key, log in self.logs.items()}

    def final_values(self, partition: Partition, *, is_committed: bool) -> set[str] | None:
        """Return the values in the partition's final log, or None if it was not read."""
        return self._final_values.get((partition, is_committed))

    def transaction_of(self, write: Write) -> Transaction | None:
        return None if write.transaction is None else self.history.transactions[write.transaction]


def find_anomalies(history: History) -> list[Anomaly]:
    """Return all anomalies in a history."""
    history_index = HistoryIndex(history)
    found = [anomaly for rule in RULES for anomaly in rule(history_index)]
    return list(dict.fromkeys(found))


def _iter_observations(history: History) -> Iterator[Observation]:
    for read in history.reads:
        session = history.sessions[read.session]
        yield Observation(session.partition, read.offset, read.value, session.name, session.is_committed, read.at)
    for log in history.logs:
        observer = f"the final log scan, read_{'' if log.is_committed else 'un'}committed"
        for offset, value in log.records:
            yield Observation(log.partition, offset, value, observer, log.is_committed)


# --- rules, one per anomaly kind


def check_never_written(history_index: HistoryIndex) -> Iterator[Anomaly]:
    """Find records that were never written or whose write was rejected."""
    for observation in history_index.observed:
        write = history_index.writes.get(observation.value)
        if write is None or write.partition != observation.partition:
            yield Anomaly(
                AnomalyKind.NEVER_WRITTEN,
                observation.partition,
                f"{observation.value!r} at {observation.offset}, read by {observation.observer}",
            )
        elif write.outcome is WriteOutcome.REJECTED:
            yield Anomaly(
                AnomalyKind.NEVER_WRITTEN,
                observation.partition,
                f"rejected {observation.value!r} at {observation.offset}, read by {observation.observer}",
            )


def check_inconsistent_offsets(history_index: HistoryIndex) -> Iterator[Anomaly]:
    """Find offsets at which different values were observed."""
    first: dict[tuple[Partition, int], Observation] = {}
    for observation in (*history_index.acknowledged, *history_index.observed):
        earlier = first.setdefault((observation.partition, observation.offset), observation)
        if earlier.value != observation.value:
            detail = (
                f"{observation.offset} is {earlier.value!r} for {earlier.observer}, {observation.value!r} for "
                f"{observation.observer}"
            )
            yield Anomaly(AnomalyKind.INCONSISTENT_OFFSET, observation.partition, detail)


def check_duplicates(history_index: HistoryIndex) -> Iterator[Anomaly]:
    """Find values from idempotent producers that appear at more than one offset."""
    offsets: dict[tuple[Partition, str], set[int]] = defaultdict(set)
    for observation in (*history_index.acknowledged, *history_index.observed):
        offsets[observation.partition, observation.value].add(observation.offset)
    for (partition, value), value_offsets in offsets.items():
        write = history_index.writes.get(value)
        copies = sorted(value_offsets)
        if len(copies) > 1 and not (write is not None and _may_repeat(history_index.history, write, copies)):
            yield Anomaly(AnomalyKind.DUPLICATE, partition, f"{value!r} at {copies}")


def _may_repeat(history: History, write: Write, offsets: list[int]) -> bool:
    """Return whether no broker could have recognized the copies at these ascending offsets as retries.

    For an idempotent producer, each further copy must be in a new epoch, and only the last one may be acknowledged.
    """
    if history.producers[write.producer].may_repeat:
        return True
    starts = [history.epoch_starts.get((write.partition, epoch), -1) for epoch in write.resent_in]
    return write.offset in (None, offsets[-1]) and all(
        any(earlier < start <= later for start in starts) for earlier, later in pairwise(offsets)
    )


def check_lost_writes(history_index: HistoryIndex) -> Iterator[Anomaly]:
    """Find acknowledged or previously read records that are missing from the final log."""
    for write in history_index.history.writes:
        if write.outcome is WriteOutcome.ACKNOWLEDGED:
            transaction = history_index.transaction_of(write)
            stored = history_index.final_values(write.partition, is_committed=False)
            visible = history_index.final_values(write.partition, is_committed=True)
            if stored is not None and write.value not in stored:
                yield Anomaly(
                    AnomalyKind.LOST_WRITE, write.partition, f"acknowledged {write.value!r} at {write.offset}"
                )
            elif transaction is None and visible is not None and write.value not in visible:
                yield Anomaly(AnomalyKind.LOST_WRITE, write.partition, f"{write.value!r} is hidden from read_committed")
    for observation in history_index.observed:
        final_values = history_index.final_values(observation.partition, is_committed=observation.is_committed)
        if final_values is not None and observation.value not in final_values:
            yield Anomaly(
                AnomalyKind.LOST_WRITE,
                observation.partition,
                f"{observation.value!r} at {observation.offset}, once read by {observation.observer}",
            )
    yield from _lost_transactions(history_index)


def _lost_transactions(history_index: HistoryIndex) -> Iterator[Anomaly]:
    """Find committed transactions with no visible records."""
    for name, visible, hidden in _visibility(history_index):
        if history_index.history.transactions[name].outcome is TransactionOutcome.COMMITTED and hidden and not visible:
            yield Anomaly(AnomalyKind.LOST_WRITE, hidden[0].partition, f"all of the committed transaction {name}")


def check_torn_transactions(history_index: HistoryIndex) -> Iterator[Anomaly]:
    """Find transactions whose acknowledged records are only partly visible."""
    for name, visible, hidden in _visibility(history_index):
        if visible and hidden:
            detail = f"{name}: {visible[0].value!r} is visible, {hidden[0].value!r} is not"
            yield Anomaly(AnomalyKind.TORN_TRANSACTION, hidden[0].partition, detail)


def _visibility(history_index: HistoryIndex) -> Iterator[tuple[str, list[Write], list[Write]]]:
    """Yield each transaction with its visible writes and its acknowledged but invisible writes."""
    for name, writes in history_index.by_transaction.items():
        visible = [write for write in writes if write.value in history_index.committed_values]
        hidden = []
        for write in writes:
            values = history_index.final_values(write.partition, is_committed=True)
            if write.outcome is WriteOutcome.ACKNOWLEDGED and values is not None and write.value not in values:
                hidden.append(write)
        yield name, visible, hidden


def check_aborted_reads(history_index: HistoryIndex) -> Iterator[Anomaly]:
    """Find read_committed reads of records that were aborted or not yet committed."""
    for observation in history_index.observed:
        write = history_index.writes.get(observation.value)
        transaction = None if write is None else history_index.transaction_of(write)
        if transaction is None or not observation.is_committed:
            continue
        detail = f"{observation.value!r} at {observation.offset} of {transaction.name}, read by {observation.observer}"
        if transaction.outcome is TransactionOutcome.ABORTED:
            yield Anomaly(AnomalyKind.ABORTED_READ, observation.partition, detail)
        elif (
            observation.at is not None
            and transaction.commit_requested_at is not None
            and observation.at < transaction.commit_requested_at
        ):
            yield Anomaly(AnomalyKind.ABORTED_READ, observation.partition, f"{detail} before its commit")


def check_order_inversions(history_index: HistoryIndex) -> Iterator[Anomaly]:
    """Find records stored out of send order. For duplicates, the first copy counts."""
    send_order = {write.value: index for index, write in enumerate(history_index.history.writes)}
    first: dict[tuple[Partition, str], int] = {}
    for observation in (*history_index.acknowledged, *history_index.observed):
        key = (observation.partition, observation.value)
        first[key] = min(observation.offset, first.get(key, observation.offset))
    by_producer: dict[tuple[Partition, str], list[tuple[int, str]]] = defaultdict(list)
    for (partition, value), offset in first.items():
        write = history_index.writes.get(value)
        if write is not None and history_index.history.producers[write.producer].is_ordered:
            by_producer[partition, write.producer].append((offset, value))
    for (partition, producer), records in by_producer.items():
        for (low, before), (high, after) in pairwise(sorted(records)):
            if send_order[before] > send_order[after]:
                detail = f"{producer} sent {after!r}, now at {high}, before {before!r}, now at {low}"
                yield Anomaly(AnomalyKind.ORDER_INVERSION, partition, detail)


def check_nonmonotonic_reads(history_index: HistoryIndex) -> Iterator[Anomaly]:
    """Find sessions whose offsets do not strictly increase."""
    last: dict[str, int] = {}
    for read in history_index.history.reads:
        session = history_index.history.sessions[read.session]
        if read.offset <= last.get(session.name, -1):
            detail = f"{session.name} got {read.offset} after {last[session.name]}"
            yield Anomaly(AnomalyKind.NONMONOTONIC_READ, session.partition, detail)
        last[session.name] = read.offset


def check_skipped_records(history_index: HistoryIndex) -> Iterator[Anomaly]:
    """Find records in the final log that a session skipped between consecutive reads."""
    offsets = {key: [offset for offset, _ in log.records] for key, log in history_index.logs.items()}
    index = {key: {offset: at for at, offset in enumerate(log_offsets)} for key, log_offsets in offsets.items()}
    last: dict[str, int] = {}
    for read in history_index.history.reads:
        session = history_index.history.sessions[read.session]
        key = (session.partition, session.is_committed)
        before, last[session.name] = last.get(session.name), read.offset
        if before is None or key not in index or not {before, read.offset} <= index[key].keys():
            continue
        skipped_offsets = offsets[key][index[key][before] + 1 : index[key][read.offset]]
        if skipped_offsets:
            detail = f"{session.name} got {before}, then {read.offset}, never {skipped_offsets}"
            yield Anomaly(AnomalyKind.SKIPPED, session.partition, detail)


RULES = (
    check_never_written,
    check_inconsistent_offsets,
    check_duplicates,
    check_lost_writes,
    check_torn_transactions,
    check_aborted_reads,
    check_order_inversions,
    check_nonmonotonic_reads,
    check_skipped_records,
)
