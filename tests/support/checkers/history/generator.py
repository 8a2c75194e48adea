"""Generates valid synthetic histories and injects anomalies into them, to test the checker.

A history is the record of all client writes, transactions and reads in a test run; see `model`.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass, field

from tests.support.checkers.history.checker import AnomalyKind
from tests.support.checkers.history.model import (
    FinalLog,
    History,
    Partition,
    Producer,
    Read,
    Session,
    Transaction,
    TransactionOutcome,
    Write,
    WriteOutcome,
)

PARTITIONS: tuple[Partition, ...] = (("t", 0), ("t", 1), ("u", 0))


@dataclass
class _Broker:
    """Model broker: values by offset (None for a marker) and the committed transactions."""

    logs: dict[Partition, list[str | None]] = field(default_factory=lambda: {entry: [] for entry in PARTITIONS})
    committed: set[str] = field(default_factory=set)

    def visible(self, history: History, partition: Partition, *, is_committed: bool) -> list[tuple[int, str]]:
        transaction_by_value = {write.value: write.transaction for write in history.writes}
        return [
            (offset, value)
            for offset, value in enumerate(self.logs[partition])
            if value is not None
            and (
                not is_committed or transaction_by_value[value] is None or transaction_by_value[value] in self.committed
            )
        ]


def generate_valid_history(rng: random.Random) -> History:
    """Generate a random history that a correct broker could produce."""
    history, broker = History(), _Broker()
    for number in range(3):
        for kind in ("non-idempotent", "idempotent", "transactional"):
            history.producers[f"{kind}-{number}"] = Producer(f"{kind}-{number}", may_repeat=kind == "non-idempotent")
    open_transactions: dict[str, str] = {}
    for step in range(rng.randint(20, 80)):
        producer = rng.choice(list(history.producers))
        if not producer.startswith("transactional"):
            _write(history, broker, rng, producer, f"v{step}", None)
            continue
        if producer not in open_transactions:
            open_transactions[producer] = f"{producer}/{step}"
        transaction = open_transactions[producer]
        for index in range(rng.randint(1, 3)):
            _write(history, broker, rng, producer, f"v{step}.{index}", transaction)
        if rng.random() < 0.5:
            _end(history, broker, rng, open_transactions.pop(producer), float(step))
    for transaction in open_transactions.values():
        _end(history, broker, rng, transaction, 100.0, is_left_open=True)
    for partition in PARTITIONS:
        for is_committed in (False, True):
            records = broker.visible(history, partition, is_committed=is_committed)
            history.logs.append(FinalLog(partition, is_committed, tuple(records)))
            for number in range(rng.randint(1, 2)):
                _read_some(
                    history, rng, Session(f"s{len(history.sessions)}/{number}", partition, is_committed), records
                )
    return history


def _write(
    history: History, broker: _Broker, rng: random.Random, producer: str, value: str, transaction: str | None
) -> None:
    partition = rng.choice(PARTITIONS)
    log = broker.logs[partition]
    outcome = rng.choices(list(WriteOutcome), (8, 1, 1))[0]
    offset = None
    if outcome is WriteOutcome.ACKNOWLEDGED or (outcome is WriteOutcome.UNKNOWN and rng.random() < 0.5):
        log.append(value)
        offset = len(log) - 1 if outcome is WriteOutcome.ACKNOWLEDGED else None
        if history.producers[producer].may_repeat and outcome is WriteOutcome.UNKNOWN:
            log.append(value)
    history.writes.append(Write(producer, partition, value, outcome, offset, transaction))


def _end(
    history: History, broker: _Broker, rng: random.Random, name: str, at: float, *, is_left_open: bool = False
) -> None:
    outcome = TransactionOutcome.ABORTED if is_left_open else rng.choices(list(TransactionOutcome), (3, 1, 1))[0]
    if outcome is TransactionOutcome.COMMITTED or (outcome is TransactionOutcome.UNKNOWN and rng.random() < 0.5):
        broker.committed.add(name)
    history.transactions[name] = Transaction(name, outcome, None if outcome is TransactionOutcome.ABORTED else at)
    for partition in {write.partition for write in history.writes if write.transaction == name}:
        broker.logs[partition].append(None)


def _read_some(history: History, rng: random.Random, session: Session, records: list[tuple[int, str]]) -> None:
    history.sessions[session.name] = session
    start = rng.randint(0, len(records))
    for offset, value in records[start : rng.randint(start, len(records))]:
        history.reads.append(Read(session.name, offset, value, 1000.0))


# --- injectors: each adds one anomaly, or returns False if the history has no suitable place

Injector = Callable[[History, random.Random], bool]


def _log_index(history: History, rng: random.Random, *, is_committed: bool, at_least: int) -> int | None:
    candidates = [
        index
        for index, log in enumerate(history.logs)
        if log.is_committed == is_committed and len(log.records) >= at_least
    ]
    return rng.choice(candidates) if candidates else None


def _edit(history: History, index: int, change: Callable[[list[tuple[int, str]]], object]) -> None:
    log = history.logs[index]
    records = list(log.records)
    change(records)
    history.logs[index] = log._replace(records=tuple(records))


def inject_lost_write(history: History, rng: random.Random) -> bool:
    """Remove an acknowledged record from all logs and reads."""
    acknowledged = [write for write in history.writes if write.outcome is WriteOutcome.ACKNOWLEDGED]
    if not acknowledged:
        return False
    lost = rng.choice(acknowledged)
    for index in range(len(history.logs)):
        _edit(history, index, lambda records: _remove_value(records, lost.value))
    history.reads = [read for read in history.reads if read.value != lost.value]
    return True


def _remove_value(records: list[tuple[int, str]], value: str) -> None:
    records[:] = [record for record in records if record[1] != value]


def inject_aborted_read(history: History, rng: random.Random) -> bool:
    """Add a read_committed read of an aborted record."""
    stored = {value: offset for log in history.logs if not log.is_committed for offset, value in log.records}
    aborted = [
        write
        for write in history.writes
        if write.transaction is not None
        and history.transactions[write.transaction].outcome is TransactionOutcome.ABORTED
        and write.value in stored
    ]
    if not aborted:
        return False
    write = rng.choice(aborted)
    history.sessions["injected"] = Session("injected", write.partition, True)
    history.reads.append(Read("injected", stored[write.value], write.value, 1000.0))
    return True


def inject_inconsistent_offset(history: History, rng: random.Random) -> bool:
    """Add a read that returns a different value for an existing offset."""
    index = _log_index(history, rng, is_committed=False, at_least=2)
    if index is None:
        return False
    log = history.logs[index]
    (offset, _), (_, other) = rng.sample(log.records, 2)
    if dict(log.records)[offset] == other:
        return False
    history.sessions["injected"] = Session("injected", log.partition, False)
    history.reads.append(Read("injected", offset, other, 1000.0))
    return True


def inject_duplicate(history: History, rng: random.Random) -> bool:
    """Append a second copy of an idempotent producer's record."""
    producer_of = {write.value: history.producers[write.producer] for write in history.writes}
    candidates = [
        (index, value)
        for index, log in enumerate(history.logs)
        if not log.is_committed
        for _, value in log.records
        if not producer_of[value].may_repeat
    ]
    if not candidates:
        return False
    index, value = rng.choice(candidates)
    _edit(history, index, lambda records: records.append((records[-1][0] + 10, value)))
    return True


def inject_order_inversion(history: History, rng: random.Random) -> bool:
    """Swap two records of one producer in all logs, acknowledgements and reads."""
    by_pair: dict[tuple[Partition, str], list[Write]] = {}
    for write in history.writes:
        if write.outcome is WriteOutcome.ACKNOWLEDGED and not history.producers[write.producer].may_repeat:
            by_pair.setdefault((write.partition, write.producer), []).append(write)
    pairs = [writes for writes in by_pair.values() if len(writes) >= 2]
    if not pairs:
        return False
    first, second = rng.sample(rng.choice(pairs), 2)
    swapped = {first.value: second.value, second.value: first.value}
    offsets = {first.value: second.offset, second.value: first.offset}
    history.writes = [write._replace(offset=offsets.get(write.value, write.offset)) for write in history.writes]
    history.reads = [read._replace(value=swapped.get(read.value, read.value)) for read in history.reads]
    for index, log in enumerate(history.logs):
        records = tuple((offset, swapped.get(value, value)) for offset, value in log.records)
        history.logs[index] = log._replace(records=records)
    return True


def inject_torn_transaction(history: History, rng: random.Random) -> bool:
    """Hide one acknowledged record of an otherwise visible transaction."""
    committed = {value for log in history.logs if log.is_committed for _, value in log.records}
    candidates = [
        writes
        for name in history.transactions
        if len(
            writes := [
                write
                for write in history.writes
                if write.transaction == name and write.value in committed and write.outcome is WriteOutcome.ACKNOWLEDGED
            ]
        )
        >= 2
    ]
    if not candidates:
        return False
    hidden = rng.choice(rng.choice(candidates))
    committed_sessions = {session.name for session in history.sessions.values() if session.is_committed}
    for index, log in enumerate(history.logs):
        if log.is_committed:
            _edit(history, index, lambda records: _remove_value(records, hidden.value))
    history.reads = [
        read for read in history.reads if read.value != hidden.value or read.session not in committed_sessions
    ]
    return True


def inject_never_written(history: History, rng: random.Random) -> bool:
    """Append a record that was never written or was rejected."""
    index = rng.choice([at for at, log in enumerate(history.logs) if not log.is_committed])
    partition = history.logs[index].partition
    rejected = [
        entry.value
        for entry in history.writes
        if (entry.outcome, entry.partition) == (WriteOutcome.REJECTED, partition)
    ]
    value = rng.choice([*rejected, "never-written"])
    _edit(history, index, lambda records: records.append((records[-1][0] + 1 if records else 0, value)))
    return True


def inject_nonmonotonic_read(history: History, rng: random.Random) -> bool:
    """Repeat an earlier read of a session."""
    if not history.reads:
        return False
    repeated = rng.choice(history.reads)
    history.reads.append(repeated)
    return True


def inject_skipped_record(history: History, rng: random.Random) -> bool:
    """Remove a read from the middle of a session."""
    by_session: dict[str, list[Read]] = {}
    for read in history.reads:
        by_session.setdefault(read.session, []).append(read)
    candidates = [reads for reads in by_session.values() if len(reads) >= 3]
    if not candidates:
        return False
    history.reads.remove(rng.choice(rng.choice(candidates)[1:-1]))
    return True


INJECTORS: dict[AnomalyKind, Injector] = {
    AnomalyKind.LOST_WRITE: inject_lost_write,
    AnomalyKind.ABORTED_READ: inject_aborted_read,
    AnomalyKind.INCONSISTENT_OFFSET: inject_inconsistent_offset,
    AnomalyKind.DUPLICATE: inject_duplicate,
    AnomalyKind.ORDER_INVERSION: inject_order_inversion,
    AnomalyKind.TORN_TRANSACTION: inject_torn_transaction,
    AnomalyKind.NEVER_WRITTEN: inject_never_written,
    AnomalyKind.NONMONOTONIC_READ: inject_nonmonotonic_read,
    AnomalyKind.SKIPPED: inject_skipped_record,
}
