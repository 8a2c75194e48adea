"""The partition leader's role in transactions: KIP-890 verification and writing markers.

Before a transaction's first append to a partition, the leader asks the transaction coordinator whether the transaction
is open and includes the partition. The append then presents a `VerificationGuard` as proof. If a marker ends the
transaction in between, the guard becomes invalid and the append is rejected.

Error codes are translated for older clients according to `TransactionSupportedOperation`.

Source: AddPartitionsToTxnManager, ReplicaManager, KafkaApis.handleWriteTxnMarkersRequest.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping
from enum import Enum
from functools import partial
from typing import NamedTuple, Protocol

from odradek._compiled import mypyc_attr
from odradek.broker.partition.errors import PartitionError
from odradek.broker.partition.manager import PartitionManager
from odradek.broker.partition.partition import Partition, TransactionMarker
from odradek.broker.runtime.instruments import Histogram
from odradek.broker.runtime.state_budget import StateBudgetExceeded
from odradek.broker.runtime.waiting import MaybeAwaitable, resolve, then
from odradek.config.constants import ANONYMOUS_PRINCIPAL
from odradek.config.views import VerificationConfig
from odradek.protocol.errors import ErrorCode
from odradek.storage.env.disk import Disk
from odradek.storage.errors import InvalidRecord
from odradek.storage.producers.verification import VERIFICATION_DISABLED, VerificationGuard, VerificationRequest
from odradek.storage.types import TopicPartition

MarkerHandler = Callable[[int, TransactionMarker], MaybeAwaitable[None]]
"""Writes a marker to the given partition of a coordinator's state topic."""

NO_SEQUENCE = -1


async def get_writable_partition(partitions: PartitionManager, tp: TopicPartition) -> Partition:
    """Return a partition as soon as no log directory move is replacing its log.

    Raises:
        PartitionError: The partition is unknown or offline.
    """
    partition = partitions.get(*tp)
    while partition.admission.is_replacing_log:
        await partition.admission.wait_for_append_capacity()
        partition = partitions.get(*tp)
    return partition


class AppendedMarker:
    """A marker that is in a local log. It becomes durable whether or not a caller waits for it.

    An abort marker is synced even without a journal. If a power failure removed it after the coordinator has completed
    the transaction, the producer's next commit would expose the aborted records. Consumers do not wait for that sync.
    """

    def __init__(self, partition: Partition, *, is_commit: bool) -> None:
        self._acknowledgement = partition.acknowledgement
        self._end_offset = partition.log.log_end_offset
        self._is_commit = is_commit
        if not is_commit and self._acknowledgement.durable_offset < self._end_offset:
            self._acknowledgement.request_sync(self._end_offset)

    def is_pending(self) -> bool:
        """Return whether the marker must not be acknowledged yet."""
        is_unsynced_abort = not self._is_commit and self._acknowledgement.durable_offset < self._end_offset
        return is_unsynced_abort or self._acknowledgement.is_pending(self._end_offset)

    def wait(self) -> Awaitable[None]:
        """Wait until the marker is no longer pending. Raises like `Acknowledgement.wait`."""
        return self._acknowledgement.wait_while(self.is_pending)


class LocalMarkerAppender:
    """Writes transaction markers for the transaction coordinator and for WriteTxnMarkers requests."""

    def __init__(self, partitions: PartitionManager) -> None:
        self._partitions = partitions
        self._handlers: dict[str, MarkerHandler] = {}

    def register_handler(self, topic: str, handler: MarkerHandler) -> None:
        """Route an internal topic's transaction markers through its coordinator, which applies them in log order.

        Args:
            topic: Name of the internal topic, such as `__consumer_offsets`.
            handler: Called by `append_marker` instead of appending the marker directly.
        """
        self._handlers[topic] = handler

    async def write_marker(self, tp: TopicPartition, marker: TransactionMarker) -> None:
        """Like `append_marker`, but also wait until the marker may be acknowledged."""
        appended: AppendedMarker | None = await resolve(self.append_marker(tp, marker))
        if appended is not None:
            await appended.wait()

    def append_marker(self, tp: TopicPartition, marker: TransactionMarker) -> MaybeAwaitable[AppendedMarker | None]:
        """End a transaction on a partition.

        The append waits while a log directory move replaces the log. Unlike a Produce request, it is not paused when
        the disk falls behind.

        Returns:
            The marker to wait for, or None if no wait is needed.

        Raises:
            PartitionError: The partition is unavailable. For a topic with a registered handler, NotLeader can also mean
                that the coordinator that owns the topic is not ready.
            StorageError: The marker was rejected or the write failed.
        """
        producer_id, producer_epoch = marker.producer_id, marker.producer_epoch
        if min(producer_id, producer_epoch) < 0:
            raise InvalidRecord(f"Invalid producer id {producer_id} or epoch {producer_epoch} in a transaction marker")
        partition = self._partitions.get(tp.topic, tp.partition)
        if tp.topic in self._handlers:
            return self._append_with_handler(partition, marker)
        if partition.admission.is_replacing_log:
            return then(partition.admission.wait_for_append_capacity(), lambda _: self.append_marker(tp, marker))
        log = partition.log
        if log.config.mirror_name:  # it has no local records, and may have copied ones with this producer id
            return None
        is_new_producer = log.producer_state.is_new(producer_id)
        partition.append_marker(marker)
        if is_new_producer:
            self._partitions.budget.on_marker_added_producer(log, producer_id)
        return AppendedMarker(partition, is_commit=marker.is_commit)

    async def _append_with_handler(self, partition: Partition, marker: TransactionMarker) -> AppendedMarker | None:
        tp, log = partition.tp, partition.log
        partition.ensure_leader()
        is_new_producer = log.producer_state.is_new(marker.producer_id)
        await resolve(self._handlers[tp.topic](tp.partition, marker))
        if is_new_producer and not log.is_closed:
            self._partitions.budget.on_marker_added_producer(log, marker.producer_id)
        if marker.is_commit:
            return None
        # An abort is synced outside the handler, so that the coordinator's other writes do not wait.
        return AppendedMarker(await get_writable_partition(self._partitions, tp), is_commit=False)


class TransactionSupportedOperation(Enum):
    """The transaction protocol features that a client supports, derived from its request version."""

    DEFAULT_ERROR = "default error"
    """The client adds partitions itself and treats INVALID_TXN_STATE as fatal."""
    GENERIC_ERROR_SUPPORTED = "generic error supported"
    """The client adds partitions itself and can recover from TRANSACTION_ABORTABLE."""
    ADD_PARTITION = "add partition"
    """The broker adds partitions implicitly, and each transaction has its own producer epoch."""

    @classmethod
    def for_version(
        cls, version: int, *, abortable_error_since: int, add_partition_since: int
    ) -> TransactionSupportedOperation:
        """Return the behaviour that a request version supports.

        Args:
            abortable_error_since: The API's first version that supports TRANSACTION_ABORTABLE.
            add_partition_since: The API's first version that adds partitions implicitly.
        """
        if version >= add_partition_since:
            return cls.ADD_PARTITION
        return cls.GENERIC_ERROR_SUPPORTED if version >= abortable_error_since else cls.DEFAULT_ERROR


class TransactionalProducer(NamedTuple):
    """The producer identity in a transactional request."""

    transactional_id: str
    producer_id: int
    producer_epoch: int
    supported_operation: TransactionSupportedOperation
    principal: str = ANONYMOUS_PRINCIPAL
    client_id: str = ""


class VerifyPartitions(Protocol):
    """The transaction coordinator's verification interface."""

    def __call__(
        self,
        transactional_id: str,
        producer_id: int,
        producer_epoch: int,
        partitions: Collection[TopicPartition],
        *,
        add: bool,
        principal: str,
    ) -> MaybeAwaitable[Mapping[TopicPartition, ErrorCode]]:
        """Check that each partition is in the producer's open transaction, or add it if `add` is set."""


VerificationResult = VerificationGuard | ErrorCode | None
"""A guard to pass to the append, an error code, or None.

None means that no guard is needed: either the transaction is already open on the partition, or the partition is
unavailable and the append will report that.
"""
VerificationResults = dict[TopicPartition, VerificationResult]
FirstSequences = Mapping[TopicPartition, int]
_Attempt = VerificationResults | Awaitable[VerificationResults | None] | None
"""None asks for another attempt, because the producer's previous transaction is still completing."""


@mypyc_attr(allow_interpreted_subclasses=True)
class TransactionVerifier:
    """Verifies transactional appends with the transaction coordinator.

    Args:
        verify: Calls the coordinator.
        is_ending: Returns whether a transactional id has a commit or abort in progress.
        find_isolated_disk: Returns the disk that stores a transactional id's state, or None unless it is isolated.
        sleep: Sleeps for the retry backoff, in seconds.
    """

    def __init__(
        self,
        partitions: PartitionManager,
        verify: VerifyPartitions,
        is_ending: Callable[[str], bool],
        config: Callable[[], VerificationConfig],
        monotonic_ms: Callable[[], float],
        find_isolated_disk: Callable[[str], Disk | None],
        sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
    ) -> None:
        self._monotonic_ms = monotonic_ms
        # Metrics: verification latency and the number of rejected partitions.
        self.latency_seconds = Histogram()
        self.failure_count = 0
        self._partitions = partitions
        self._verify_with_coordinator = verify
        self._is_ending = is_ending
        self._get_config = config
        self._sleep = sleep
        self.find_isolated_disk = find_isolated_disk

    def awaits_markers(self, transactional_id: str, operation: TransactionSupportedOperation) -> bool:
        """Return whether a producer's batches must wait for the markers of its previous transaction.

        If the log has an open transaction with the same producer id and epoch, the batch normally belongs to that
        transaction. The exception is a client that has just upgraded from transaction version 1 to 2. Version 1 does
        not bump the epoch, so the new transaction has the same epoch as the previous one, and its first batch can
        arrive before the previous transaction's marker.

        Clients that send AddPartitionsToTxn are not affected, because that request fails until the markers are written.
        """
        return operation is TransactionSupportedOperation.ADD_PARTITION and self._is_ending(transactional_id)

    def verify(self, producer: TransactionalProducer, sequences: FirstSequences) -> MaybeAwaitable[VerificationResults]:
        """Verify a transaction on several partitions, and return one result per partition.

        Args:
            sequences: The base sequence of each partition's batch, or NO_SEQUENCE.
        """
        config = self._get_config()
        if not _adds_partitions(producer) and not config.partition_verification_enable:
            return dict.fromkeys(sequences, VERIFICATION_DISABLED)
        retries = config.retry_backoff_max_ms // config.retry_backoff_ms if _adds_partitions(producer) else 0
        attempt = self._attempt(producer, sequences, retries > 0)
        return then(attempt, lambda results: self._retry(producer, sequences, retries) if results is None else results)

    async def _retry(
        self, producer: TransactionalProducer, sequences: FirstSequences, count: int
    ) -> VerificationResults:
        results: VerificationResults | None = None
        while results is None:
            await self._sleep(self._get_config().retry_backoff_ms / 1000)
            count -= 1
            results = await resolve(self._attempt(producer, sequences, count > 0))
        return results

    def _attempt(self, producer: TransactionalProducer, sequences: FirstSequences, may_retry: bool) -> _Attempt:
        results = self._start_verification(producer, sequences)
        if self.awaits_markers(producer.transactional_id, producer.supported_operation):
            if may_retry:
                return None
            self.failure_count += len(sequences)
            return dict.fromkeys(sequences, ErrorCode.CONCURRENT_TRANSACTIONS)
        unverified = [tp for tp, result in results.items() if isinstance(result, VerificationGuard)]
        if not unverified:
            return results
        started_ms, add = self._monotonic_ms(), _adds_partitions(producer)
        identity = producer.transactional_id, producer.producer_id, producer.producer_epoch
        response = self._verify_with_coordinator(*identity, unverified, add=add, principal=producer.principal)
        return then(response, partial(self._on_response, producer, sequences, may_retry, results, started_ms))

    def _on_response(
        self,
        producer: TransactionalProducer,
        sequences: FirstSequences,
        may_retry: bool,
        results: VerificationResults,
        started_ms: float,
        codes: Mapping[TopicPartition, ErrorCode],
    ) -> _Attempt:
        self.latency_seconds.observe((self._monotonic_ms() - started_ms) / 1000)
        if may_retry and ErrorCode.CONCURRENT_TRANSACTIONS in codes.values():
            return None  # the marker of the previous transaction will invalidate these guards
        errors = {tp: _translate_error(code, producer.supported_operation) for tp, code in codes.items() if code}
        self.failure_count += len(errors)
        # A marker may have arrived meanwhile, or a partition may have become available. Without epoch bumps, the
        # marker may have ended the batch's own transaction, so its guard is not renewed.
        add = _adds_partitions(producer)
        renewable = {tp: sequences[tp] for tp in sequences if tp not in errors and (add or results[tp] is None)}
        for key, guard in self._start_verification(producer, renewable).items():
            if guard is not None and guard is not results[key]:
                return self._attempt(producer, sequences, may_retry)
        results.update(errors)
        return results

    def _start_verification(self, producer: TransactionalProducer, sequences: FirstSequences) -> VerificationResults:
        """Start verification on each partition, or reuse the one in progress."""
        guards: VerificationResults = {}
        adds_partitions = _adds_partitions(producer)
        for tp, sequence in sequences.items():
            request = VerificationRequest(producer.producer_id, producer.producer_epoch, sequence, adds_partitions)
            try:
                partition = self._partitions.get(tp.topic, tp.partition)
                partition.ensure_leader()
                self._partitions.budget.admit_producer(partition.log, request, producer.principal, producer.client_id)
                guards[tp] = partition.log.transactions.maybe_start_verification(request)
            except PartitionError:
                guards[tp] = None
            except StateBudgetExceeded as error:
                guards[tp] = error.error_code
        return guards


def _adds_partitions(producer: TransactionalProducer) -> bool:
    return producer.supported_operation is TransactionSupportedOperation.ADD_PARTITION


def _translate_error(code: ErrorCode, supported_operation: TransactionSupportedOperation) -> ErrorCode:
    """Map a coordinator error to a code that the producer supports."""
    if code is ErrorCode.PRODUCER_FENCED:
        return ErrorCode.INVALID_PRODUCER_EPOCH
    if (
        code is ErrorCode.TRANSACTION_ABORTABLE
        and supported_operation is not TransactionSupportedOperation.GENERIC_ERROR_SUPPORTED
    ):
        return ErrorCode.INVALID_TXN_STATE
    return code
