"""The per-record loop of coordinator loading, in a module of its own so that mypyc can compile it."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from odradek.broker.coordinator.runtime.interfaces import CoordinatorRecord, CoordinatorShard
from odradek.protocol.records.batch import CONTROL_BIT, NO_PRODUCER_ID, TRANSACTIONAL_BIT
from odradek.protocol.records.compression import MAX_DECOMPRESSED_BYTES
from odradek.protocol.records.control import ControlRecordType
from odradek.storage.segment.log_file import BatchView

_RECORD_UNIT_BYTES: Final = 128
_new_tuple: Final = tuple.__new__


class ShardReplayer:
    """Replays stored batches into a shard in short steps.

    Args:
        records_per_step: Length of a step. A large record counts as several, in proportion to its size.
    """

    def __init__(self, shard: CoordinatorShard, records_per_step: int) -> None:
        self._shard = shard
        self._records_per_step = records_per_step
        self._remaining_in_step = records_per_step
        self._next_offset = 0
        self.record_count = 0

    @property
    def last_offset(self) -> int:
        """The last offset of the batch that is being replayed, or -1 before the first batch."""
        return self._next_offset - 1

    def replay(self, data: bytes) -> Iterator[None]:
        """Replay consecutive complete batches, yielding after each step, even in the middle of a batch."""
        replay_record = self._shard.replay
        start = 0
        while start < len(data):
            batch = BatchView(data, start)
            start += batch.size
            # Substitutes for lost abort markers may share an offset.
            if batch.last_offset < self._next_offset - (1 if batch.attributes & CONTROL_BIT else 0):
                continue
            self._next_offset = batch.last_offset + 1
            is_transactional = batch.attributes & TRANSACTIONAL_BIT != 0
            producer_id = batch.producer_id if is_transactional else NO_PRODUCER_ID
            for record in batch.records(MAX_DECOMPRESSED_BYTES):
                key = record.key()
                if batch.attributes & CONTROL_BIT:
                    if is_transactional and key is not None and len(key) >= 4:
                        is_commit = int.from_bytes(key[2:4], "big") == ControlRecordType.COMMIT
                        self._shard.replay_end_transaction(producer_id, is_commit=is_commit)
                elif key is not None:
                    stored = _new_tuple(CoordinatorRecord, (key, record.value(), None, record.encoded_headers()))
                    replay_record(stored, offset=batch.base_offset + record.offset_delta, producer_id=producer_id)
                self.record_count += 1
                self._remaining_in_step -= 1 + record.body_size // _RECORD_UNIT_BYTES
                if self._remaining_in_step <= 0:
                    self._remaining_in_step = self._records_per_step
                    yield
