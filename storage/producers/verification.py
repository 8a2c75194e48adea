"""Transaction verification state, which prevents hanging transactions (KIP-890).

Before the first batch of a transaction is appended, the coordinator must confirm that the partition is part of it. A
marker may end the transaction during that check, and appending the batch afterwards would start a transaction that
never ends. The append therefore needs a `VerificationGuard`, which a marker or the first batch invalidates.

The guard also tracks the lowest sequence seen, so that a later batch cannot overtake one whose verification failed with
a retriable error.

Source: Kafka's VerificationStateEntry.
"""

from collections.abc import Mapping
from typing import NamedTuple

from odradek.protocol.records.batch import BatchHeader
from odradek.storage.errors import InvalidTxnState, OutOfOrderSequence


class VerificationGuard:
    """One verification in progress. Compared by identity.

    Args:
        producer_epoch: Epoch of the batch that started the verification.
        lowest_sequence: Base sequence of that batch.
        last_used_ms: Time of the latest attempt in epoch milliseconds, used for expiry.
        supports_epoch_bump: Whether the producer uses transaction version 2 or later.
    """

    __slots__ = ("last_used_ms", "lowest_sequence", "producer_epoch", "supports_epoch_bump")

    def __init__(
        self, producer_epoch: int, lowest_sequence: int, last_used_ms: int, *, supports_epoch_bump: bool
    ) -> None:
        self.producer_epoch = producer_epoch
        self.lowest_sequence = lowest_sequence
        self.last_used_ms = last_used_ms
        self.supports_epoch_bump = supports_epoch_bump  # each transaction has a new epoch and starts at sequence 0

    def update_lowest_sequence(self, producer_epoch: int, sequence: int) -> None:
        """Account for another batch that is waiting for this verification."""
        if producer_epoch > self.producer_epoch:
            self.producer_epoch, self.lowest_sequence = producer_epoch, sequence
        elif producer_epoch == self.producer_epoch and sequence < self.lowest_sequence:
            self.lowest_sequence = sequence


VERIFICATION_DISABLED = VerificationGuard(-1, -1, -1, supports_epoch_bump=False)
"""The guard used when transaction.partition.verification.enable is false."""


class VerificationRequest(NamedTuple):
    """The producer fields of a batch that needs verification."""

    producer_id: int
    producer_epoch: int
    sequence: int
    supports_epoch_bump: bool


_NO_GUARDS: dict[int, VerificationGuard] = {}  # shared by the partitions without verifications, and never modified


class VerificationTracker:
    """The verifications in progress for one partition. Not thread-safe."""

    __slots__ = ("_guards_by_producer_id", "current_guard", "is_required")

    def __init__(self) -> None:
        self._guards_by_producer_id = _NO_GUARDS
        # the guard passed with the batch being appended; set by LogTransactions
        self.current_guard: VerificationGuard | None = None
        self.is_required = False  # set by the broker; false for a log that is only read or repaired

    def get_or_create_guard(self, request: VerificationRequest, now_ms: int) -> VerificationGuard:
        """Return the producer's guard, creating one if necessary.

        Args:
            now_ms: Current time in epoch milliseconds.
        """
        guard = self._guards_by_producer_id.get(request.producer_id)
        if guard is None:
            guard = VerificationGuard(
                request.producer_epoch, request.sequence, now_ms, supports_epoch_bump=request.supports_epoch_bump
            )
            self._guards_by_producer_id = self._guards_by_producer_id or {}
            self._guards_by_producer_id[request.producer_id] = guard
        else:
            guard.last_used_ms = now_ms
            guard.update_lowest_sequence(request.producer_epoch, request.sequence)
        return guard

    def check_guard(self, header: BatchHeader) -> None:
        """Raise InvalidTxnState if the first batch of a transaction lacks a valid guard."""
        if not self.is_required or self.current_guard is VERIFICATION_DISABLED:
            return
        if self.current_guard is None or self._guards_by_producer_id.get(header.producer_id) is not self.current_guard:
            raise InvalidTxnState("Record was not part of an ongoing transaction")

    def check_sequence(self, header: BatchHeader, *, producer_has_batches: bool) -> None:
        """Raise OutOfOrderSequence if a batch would overtake an earlier batch of its transaction."""
        guard = self._guards_by_producer_id.get(header.producer_id)
        if guard is None:
            return
        sequence = header.base_sequence
        if guard.supports_epoch_bump and sequence != 0 and not producer_has_batches:
            raise OutOfOrderSequence(
                f"Invalid sequence number for producer {header.producer_id}: {sequence} (incoming seq. number), "
                "expected 0 for the first batch of a new epoch"
            )
        if sequence > guard.lowest_sequence:
            raise OutOfOrderSequence(
                f"Out of order sequence number for producer {header.producer_id}: {sequence} (incoming seq. number), "
                f"{guard.lowest_sequence} (earliest seen sequence)"
            )

    def invalidate(self, producer_id: int) -> None:
        """Invalidate a producer's guard because its transaction has started or ended in this partition."""
        self._guards_by_producer_id.pop(producer_id, None)
        self._guards_by_producer_id = self._guards_by_producer_id or _NO_GUARDS

    def inherit_from(self, previous: "VerificationTracker") -> None:
        """Inherit the verifications of the log that this one replaces.

        Args:
            previous: The tracker of the log that is replaced in a log directory move.
        """
        self._guards_by_producer_id, self.is_required = previous._guards_by_producer_id, previous.is_required

    @property
    def guards(self) -> Mapping[int, VerificationGuard]:
        """The guards by producer id."""
        return self._guards_by_producer_id

    def __contains__(self, producer_id: int) -> bool:
        return producer_id in self._guards_by_producer_id

    def __len__(self) -> int:
        return len(self._guards_by_producer_id)
