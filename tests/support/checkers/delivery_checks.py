"""Checks the records that consumers received from a scheduled topic against their due times."""

from __future__ import annotations

import statistics
from collections import Counter
from collections.abc import Iterable

from tests.support.clients.consumers import ReceivedRecord, RecordingConsumer
from tests.support.clients.raw_client import RawClient
from tests.support.clients.transactions import is_abort
from tests.support.formats import batches

# The broker's default of odradek.log.delivery.clock.uncertainty.ms.
UNCERTAINTY_MS = 250

PartitionOffset = tuple[int, int]
"""A partition and an offset."""


class ExpectedDeliveries:
    """A topic's values and their earliest visibility times, read once all records are due."""

    def __init__(self, client: RawClient, topic: str, partitions: int) -> None:
        self.values: dict[PartitionOffset, str] = {}
        self.due_ms: dict[PartitionOffset, int] = {}
        # Aborted records, and the marker timestamp for each transactional record.
        self.aborted: set[PartitionOffset] = set()
        self._marker_timestamp_ms: dict[PartitionOffset, int] = {}
        for partition in range(partitions):
            self._add_batches(partition, batches.parse(client.fetch_all(topic, partition)))

    def _add_batches(self, partition: int, log_batches: list[batches.Batch]) -> None:
        due_ms = 0
        open_transactions: dict[int, list[PartitionOffset]] = {}
        for batch in log_batches:
            # A batch is due as a whole, and never before the batches that precede it.
            due_ms = max(due_ms, batch.max_timestamp + UNCERTAINTY_MS)
            if batch.attributes & batches.CONTROL:
                completed = open_transactions.pop(batch.producer_id)
                self._marker_timestamp_ms.update(dict.fromkeys(completed, batch.max_timestamp))
                if is_abort(batch):
                    self.aborted.update(completed)
                continue
            for record in batch.records():
                position = partition, record.offset
                self.due_ms[position] = due_ms
                self.values[position] = (record.value or b"").decode()
                if batch.attributes & batches.TRANSACTIONAL:
                    open_transactions.setdefault(batch.producer_id, []).append(position)

    def committed(self) -> dict[PartitionOffset, str]:
        """Return the records visible to read_committed consumers."""
        return {position: value for position, value in self.values.items() if position not in self.aborted}

    def committed_due_ms(self) -> dict[PartitionOffset, int]:
        """Return the read_committed due times, which are never before the transaction's marker."""
        return {
            position: max(due_ms, self._marker_timestamp_ms.get(position, 0))
            for position, due_ms in self.due_ms.items()
        }


def check_once_in_order(received: Iterable[ReceivedRecord], expected: dict[PartitionOffset, str]) -> None:
    """Assert that each record was received exactly once, in offset order per partition."""
    positions = [(record.partition, record.offset) for record in received]
    duplicates = [position for position, count in Counter(positions).items() if count > 1]
    assert not duplicates, f"seen more than once: {duplicates}"
    assert {(record.partition, record.offset): record.value for record in received} == expected
    for partition in {partition for partition, _ in positions}:
        offsets = [offset for index, offset in positions if index == partition]
        assert offsets == sorted(offsets), f"partition {partition} out of order"


def check_never_early(received: Iterable[ReceivedRecord], due_ms: dict[PartitionOffset, int]) -> None:
    """Assert that no record was received before its due time, including the clock uncertainty."""
    early = [
        (record, due_ms[record.partition, record.offset])
        for record in received
        if record.received_ms < due_ms[record.partition, record.offset]
    ]
    assert not early, f"seen early: {early}"


def lateness_ms(
    received: Iterable[ReceivedRecord], due_ms: dict[PartitionOffset, int], *, from_ms: float = 0
) -> list[float]:
    """Return the sorted delivery delays of the records due at or after `from_ms`."""
    return sorted(
        record.received_ms - due for record in received if (due := due_ms[record.partition, record.offset]) >= from_ms
    )


def format_lateness(late_ms: list[float]) -> str:
    """Format the median and maximum lateness."""
    return (
        f"median {statistics.median(late_ms):7.1f} ms, max {late_ms[-1]:7.1f} ms, n={len(late_ms)}" if late_ms else "-"
    )


def merge_received(consumers: Iterable[RecordingConsumer]) -> list[ReceivedRecord]:
    """Return the records of all consumers in the order they were received."""
    return sorted(
        (record for consumer in consumers for record in consumer.received), key=lambda record: record.received_ms
    )
