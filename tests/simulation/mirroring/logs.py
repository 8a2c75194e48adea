"""Compares the log of a promoted partition with the source's, without using the broker's code."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from operator import attrgetter
from typing import NamedTuple

from tests.simulation.runtime.kernel import Violation
from tests.support.checkers.history.model import Partition
from tests.support.clients.transactions import is_abort
from tests.support.formats import batches
from tests.support.formats.batches import Batch, Record

LOCAL_PREFIX = b"local"
"""Begins the value of each record that is produced to the destination."""


def list_records(log: Sequence[Batch]) -> list[Record]:
    return [record for batch in log if not batch.attributes & batches.CONTROL for record in batch.records()]


def list_committed(log: Sequence[Batch]) -> list[Record]:
    """Return the records that a read_committed consumer must see, judging only by the markers."""
    committed, pending = [], defaultdict(list)
    for batch in log:
        if batch.attributes & batches.CONTROL:
            records = pending.pop(batch.producer_id, [])
            committed += [] if is_abort(batch) else records
        else:
            (pending[batch.producer_id] if batch.attributes & batches.TRANSACTIONAL else committed).extend(
                batch.records()
            )
    return sorted(committed, key=lambda record: record.offset)


def check_identical(
    partition: Partition, copied: Sequence[Batch], source: Sequence[Batch], deleted_offset: int
) -> None:
    """Each batch must be the source's. Only skipped offsets may have an abort marker or an empty batch instead."""
    for batch in copied:
        is_filler = not batch.count or (batch.attributes & batches.CONTROL and is_abort(batch))
        if batch not in source and not (is_filler and batch.next_offset <= deleted_offset):
            raise Violation(f"{partition} has a batch that differs from the source's: {batch}")


class PromotedLog(NamedTuple):
    """A partition of the destination, which has at least one local record.

    Attributes:
        copied: The batches before the first local record, without the markers that the promotion has added.
        local: The remaining batches.
    """

    partition: Partition
    copied: list[Batch]
    local: list[Batch]

    @classmethod
    def split(cls, partition: Partition, log: list[Batch], source: Sequence[Batch]) -> PromotedLog:
        is_local = [any(record.value.startswith(LOCAL_PREFIX) for record in list_records([each])) for each in log]
        if not any(is_local):
            raise Violation(f"{partition} has lost all local writes")
        count = is_local.index(True)
        identify = attrgetter("base_offset", "partition_leader_epoch", "producer_id")  # compaction preserves these
        originals = set(map(identify, source))
        while count and (last := log[count - 1]).attributes & batches.CONTROL and is_abort(last):
            if identify(last) in originals:
                break
            count -= 1
        return cls(partition, log[:count], log[count:])

    @property
    def end_offset(self) -> int:
        """The end of the copy."""
        return self.local[0].base_offset

    def check_prefix(self, source: Sequence[Batch], deleted_offset: int) -> None:
        """The copy has the source's batches. It may omit only those that the source has deleted."""
        check_identical(self.partition, self.copied, source, deleted_offset)
        expected = [each for each in source if each.next_offset > deleted_offset and each.base_offset < self.end_offset]
        expected = expected if self.end_offset > deleted_offset else []
        if missing := [batch.base_offset for batch in expected if batch not in self.copied]:
            raise Violation(f"{self.partition} is not a prefix of the source, because it lacks the offsets {missing}")

    def check_compacted(self, source: Sequence[Batch], offsets: dict[bytes, int | None]) -> None:
        """Both sides rewrite their batches, but records keep their offsets, and the latest one of each key remains."""
        records = list_records(self.copied)
        if moved := [record for record in records if offsets[record.value] not in (None, record.offset)]:
            raise Violation(f"{self.partition} has a record whose offset differs from the source's: {moved[0]}")
        latest = {record.key: record for record in list_committed(source)}
        committed = list_committed([batch for batch in source if batch.base_offset < self.end_offset])
        if missing := [each for each in latest.values() if each in committed and each not in records]:
            raise Violation(f"{self.partition} is not a prefix of the source, because it lacks {missing}")

    def check_local(self, written: dict[int, bytes]) -> None:
        """The copy is followed by exactly the acknowledged local writes, in a higher leader epoch."""
        if (found := {record.offset: record.value for record in list_records(self.local)}) != written:
            raise Violation(f"{self.partition} has lost or gained local writes: {found.items() ^ written.items()}")
        epoch = min(batch.partition_leader_epoch for batch in self.local if not batch.attributes & batches.CONTROL)
        if any(batch.partition_leader_epoch >= epoch for batch in self.copied):
            raise Violation(f"the leader epoch {epoch} of {self.partition} does not exceed the source's")
