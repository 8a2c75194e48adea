"""Verification of a transaction index, which has no checksum, against the batches of its segment."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from odradek.protocol.records.batch import BatchHeader
from odradek.protocol.records.control import parse_marker
from odradek.storage.segment.txn_index import AbortedTxn


class TxnIndexChecker:
    """Derives a segment's aborted transactions, keeping each stored entry that the batches do not contradict.

    A stored first offset may be lower than that of the first batch, which compaction or retention may have removed.

    Args:
        stored: The entries of the index.
        producers: (producer ID, first offset of its ongoing transaction or -1) at the base offset, or None if unknown.
    """

    def __init__(
        self, base_offset: int, stored: Sequence[AbortedTxn], producers: Iterable[tuple[int, int]] | None
    ) -> None:
        self._is_start_known = producers is not None
        self._unmatched = {(txn.producer_id, txn.last_offset): txn for txn in stored}
        ordered = sorted(producers or (), key=lambda producer: producer[1])
        self._ongoing = {producer_id: offset for producer_id, offset in ordered if offset >= 0}  # ascending
        self._min_first_offsets = {producer_id: base_offset for producer_id, offset in ordered if offset < 0}
        self._entries: list[AbortedTxn] = []
        self._has_missing_entries = False
        self.needs_earlier_segments = False  # an entry is missing, and the batches of this segment cannot determine it

    def on_batch(self, header: BatchHeader, batch: memoryview) -> None:
        """Track an intact batch. The arguments are those of a `BatchCallback`."""
        producer_id, offset = header.producer_id, header.base_offset
        if not header.is_transactional:
            return
        if not header.is_control:
            self._ongoing.setdefault(producer_id, offset)
            return
        first_offset = self._ongoing.pop(producer_id, offset)
        marker = parse_marker(batch, 0, header) if header.has_producer_id else None
        if marker is not None and marker.is_abort:
            self._on_abort(producer_id, first_offset, offset)
        self._min_first_offsets[producer_id] = offset + 1

    def _on_abort(self, producer_id: int, first_offset: int, offset: int) -> None:
        stable_offset = next(iter(self._ongoing.values()), offset + 1)
        stored = self._unmatched.pop((producer_id, offset), None)
        if stored is not None:
            if self._min_first_offsets.get(producer_id, 0) <= stored.first_offset <= first_offset:
                first_offset = stored.first_offset
            stable_offset = min(stable_offset, stored.last_stable_offset)
        elif not self._is_start_known:
            self.needs_earlier_segments = True
        if first_offset < offset:
            self._has_missing_entries |= stored is None
            self._entries.append(AbortedTxn(producer_id, first_offset, offset, stable_offset))

    def on_damage(self, first_offset: int, end_offset: int) -> None:
        """Accept the stored entries for offsets that are unreadable and may have held any transaction's marker.

        Args:
            first_offset: First unreadable offset.
            end_offset: The offset after the unreadable ones.
        """
        lost = [key for key in self._unmatched if first_offset <= key[1] < end_offset]
        self._entries += [self._unmatched.pop(key) for key in lost]
        self._ongoing.clear()

    def abort_without_marker(self, producer_id: int, first_offset: int, last_offset: int) -> None:
        """Abort a transaction whose marker and index entry may both be lost. Call it before `on_damage`.

        Args:
            last_offset: The last offset that the marker may have had.
        """
        stable_offset = min([first_offset, *self._ongoing.values()])
        self._entries.append(AbortedTxn(producer_id, first_offset, last_offset, stable_offset))

    def first_offsets(self) -> dict[int, int]:
        """Return the first offset by producer ID of the transactions that are known to have no marker so far."""
        return dict(self._ongoing)

    def ongoing(self) -> tuple[tuple[int, int], ...] | None:
        """Return (producer ID, first offset) of the transactions that have no marker so far, or None if unknown."""
        return tuple(self._ongoing.items()) if self._is_start_known else None

    def entries(self) -> list[AbortedTxn]:
        """Return the correct entries. One without a marker is kept unless a marker also lacks its entry."""
        unmatched = () if self._has_missing_entries else self._unmatched.values()
        return sorted([*self._entries, *unmatched], key=lambda txn: txn.last_offset)
