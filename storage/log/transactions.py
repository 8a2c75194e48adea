"""Per-partition transaction state: KIP-890 verification, ongoing and aborted transactions."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from odradek.protocol.records.control import build_marker
from odradek.storage.log.reader import FetchDataInfo, LogReader
from odradek.storage.log.state import LogState
from odradek.storage.producers.state import ProducerStateEntry
from odradek.storage.producers.verification import VerificationGuard, VerificationRequest
from odradek.storage.segment.txn_index import AbortedTxn


class LogTransactions:
    """The transaction interface of one log."""

    __slots__ = ("_reader", "_state")

    def __init__(self, state: LogState, reader: LogReader) -> None:
        self._state = state
        self._reader = reader

    # --- verification and markers ---

    def require_verification(self) -> None:
        """From now on, a transaction may start on this partition only after the coordinator has verified it."""
        self._state.producers.verifications.is_required = True

    def has_ongoing_transaction(self, producer_id: int, producer_epoch: int) -> bool:
        """Return whether a producer has an ongoing transaction at this epoch and so needs no verification.

        Args:
            producer_epoch: The epoch in the producer's batch.
        """
        return self._state.producers.has_ongoing_transaction(producer_id, producer_epoch)

    def maybe_start_verification(self, request: VerificationRequest) -> VerificationGuard | None:
        """Start verifying a transaction with the coordinator.

        Returns:
            The guard to pass to `use_guard`, or None if the transaction is already ongoing.
        """
        producers = self._state.producers
        if producers.has_ongoing_transaction(request.producer_id, request.producer_epoch):
            return None
        return producers.verifications.get_or_create_guard(request, self._state.clock.now_ms())

    @contextmanager
    def use_guard(self, guard: VerificationGuard | None) -> Iterator[None]:
        """Allow an append in this context to start the verified transaction, if `guard` is still valid.

        Args:
            guard: The result of `maybe_start_verification`; None if the transaction was already ongoing.

        Yields:
            Nothing. The guard applies until the context exits.
        """
        verifications = self._state.producers.verifications
        verifications.current_guard = guard
        try:
            yield
        finally:
            verifications.current_guard = None

    def check_marker_epoch(self, producer_id: int, producer_epoch: int, transaction_version: int) -> None:
        """Check the producer epoch of a transaction marker before appending it.

        Args:
            producer_epoch: The producer epoch in the marker.
            transaction_version: The marker's transaction version. The check applies from version 2.

        Raises:
            InvalidProducerEpoch: The marker belongs to an earlier transaction (KIP-1228).
        """
        self._state.producers.check_marker_epoch(producer_id, producer_epoch, transaction_version)

    # --- open transactions ---

    @property
    def first_undecided_offset(self) -> int | None:
        """The first offset of the oldest transaction without a marker, or None if there is none."""
        return self._state.producers.first_undecided_offset

    def list_open(self) -> list[ProducerStateEntry]:
        """Return the producers whose transaction has no marker yet. The entries must not be modified."""
        return self._state.producers.list_open()

    def build_abort_markers(self, entries: list[ProducerStateEntry], leader_epoch: int) -> list[bytearray]:
        """Return a marker for each given entry of `list_open`, with offsets from the log end offset on."""
        return [
            build_marker(
                is_abort=True,
                producer_id=entry.producer_id,
                producer_epoch=entry.producer_epoch,
                coordinator_epoch=0,
                timestamp=self._state.clock.now_ms(),
                base_offset=offset,
                leader_epoch=leader_epoch,
            )
            for offset, entry in enumerate(entries, self._state.offsets.log_end_offset)
        ]

    # --- reading ---

    def collect_aborted_for_fetch(self, start_offset: int, fetch_data: FetchDataInfo) -> list[tuple[int, int]]:
        """Find the aborted transactions that overlap the result of a read.

        Args:
            start_offset: The fetch offset of the read.

        Returns:
            (producer ID, first offset) pairs in offset order.

        Raises:
            StorageFailure: A read failed.
            CorruptRecord: A transaction index or batch header is corrupt.
        """
        return self._state.with_storage_errors(
            "read aborted transactions of",
            lambda: self._reader.aborted_transactions_for_fetch(start_offset, fetch_data),
        )

    def complete_remote_aborted(
        self, start_offset: int, upper_bound: int, indexed: list[tuple[int, int]]
    ) -> list[tuple[int, int]]:
        """Add the aborted transactions that were still open when a remote segment was uploaded in cluster mode.

        Args:
            start_offset: First offset of a range in one remote segment.
            upper_bound: End offset of the range, exclusive.
            indexed: The aborted transactions that the segment's read index lists for the range.

        Returns:
            (producer ID, first offset) pairs in offset order.

        Raises:
            StorageFailure: A read failed.
            CorruptRecord: A transaction index is corrupt.
        """
        state = self._state
        if not state.config.is_cache or state.remote is None:
            return indexed
        later = [
            *state.remote.find_spanning_aborts(start_offset, upper_bound),
            *self.collect_aborted_txns(state.offloaded_offset, upper_bound),
        ]
        return sorted({*indexed, *[(txn.producer_id, txn.first_offset) for txn in later]}, key=lambda txn: txn[1])

    def aborts_without_marker(self) -> list[AbortedTxn]:
        """Return the aborted transactions whose marker is in a damaged range, in log order.

        Raises:
            LogClosed: The log is closed.
            StorageFailure: A read failed.
            CorruptRecord: A transaction index is corrupt.
        """
        self._state.ensure_open()  # the missing files of a deleted log are not a disk failure
        return self._state.with_storage_errors("read aborted transactions of", self._read_aborts_without_marker)

    def _read_aborts_without_marker(self) -> list[AbortedTxn]:
        return [
            txn
            for segment in self._state.segments
            if segment.damage
            for txn in segment.txn_index.entries()
            if any(damage.first_offset <= txn.last_offset < (damage.end_offset or 0) for damage in segment.damage)
        ]

    def collect_aborted_txns(self, start_offset: int, upper_bound: int) -> list[AbortedTxn]:
        """Like `collect_aborted`, but return whole index entries, in the order of their markers."""
        return self._state.with_storage_errors(
            "read aborted transactions of", lambda: self._reader.aborted_txns(start_offset, upper_bound)
        )

    def collect_aborted(self, start_offset: int, upper_bound: int) -> list[tuple[int, int]]:
        """Find the aborted transactions that overlap an offset range.

        Args:
            upper_bound: End offset of the range, exclusive.

        Returns:
            (producer ID, first offset) pairs in offset order.

        Raises:
            StorageFailure: A read failed.
            CorruptRecord: A transaction index is corrupt.
        """
        return self._state.with_storage_errors(
            "read aborted transactions of",
            lambda: self._reader.aborted_transactions(start_offset, upper_bound),
        )
