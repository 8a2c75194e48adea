"""Writes the commit or abort markers of transactions in the PrepareCommit or PrepareAbort state.

The outcome of such a "prepared" transaction is final, so each marker is retried as long as its partition exists and
this broker remains the coordinator. Retries use capped exponential backoff, because a partition may be offline for
hours.

Mirrors Kafka's TransactionMarkerChannelManager and TransactionMarkerRequestCompletionHandler.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from odradek.broker.coordinator.runtime.timers import TimeSource
from odradek.broker.coordinator.transaction.state import TransactionMetadata, TransactionState
from odradek.broker.metadata.errors import MetadataError
from odradek.broker.partition.partition import TransactionMarker
from odradek.broker.partition.transactions import AppendedMarker
from odradek.broker.runtime.backoff import Backoff
from odradek.broker.runtime.waiting import MaybeAwaitable, catch, gather_inline, resolve
from odradek.protocol.errors import ErrorCode
from odradek.storage.env.log_rate_limiter import LogRateLimiter
from odradek.storage.types import TopicPartition

logger = logging.getLogger(__name__)

MIN_BACKOFF_S = 0.05
MAX_BACKOFF_S = 5.0
LOG_INTERVAL_MS = 5_000
"""Per error code. The loss of a broker fails the markers of many transactions at the same time."""


MarkerAppender = Callable[[TopicPartition, TransactionMarker], MaybeAwaitable[AppendedMarker | None]]
"""Has the leader of a partition append a marker. See `LocalMarkerAppender.append_marker`."""

OutcomeRecorder = Callable[[TransactionMetadata, TransactionMarker], MaybeAwaitable[None]]
"""Stores a marker for the deleted topics that can be undeleted, or raises MetadataError."""


class ExponentialBackoff:
    """A Backoff that waits on a TimeSource, and whose wait can be ended early."""

    def __init__(self, time_source: TimeSource) -> None:
        self._time_source = time_source
        self._backoff = Backoff(MIN_BACKOFF_S, MAX_BACKOFF_S)
        self._wakeup: asyncio.Future[None] | None = None

    def reset(self) -> None:
        """End the current wait, and start again with the shortest delay."""
        self._backoff.reset()
        self._wake()

    def _wake(self) -> None:
        if self._wakeup is not None and not self._wakeup.done():
            self._wakeup.set_result(None)

    async def wait(self) -> None:
        """Sleep for the current delay and double the next one."""
        wakeup = self._wakeup = asyncio.get_running_loop().create_future()
        handle = self._time_source.call_later(round(self._backoff.next_delay_s() * 1000), self._wake)
        try:
            await wakeup
        finally:
            handle.cancel()


class _Completion(NamedTuple):
    transactional_id: str
    marker: TransactionMarker
    is_cancelled: Callable[[], bool]


class TransactionMarkerSender:
    """Writes transaction markers and retries failures.

    Args:
        exists: Returns whether a partition still exists.
    """

    def __init__(
        self,
        write: MarkerAppender,
        exists: Callable[[TopicPartition], bool],
        time_source: TimeSource,
        record_outcome: OutcomeRecorder = lambda transaction, marker: None,
    ) -> None:
        self._append_marker = write
        self._record_outcome = record_outcome
        self._partition_exists = exists
        self._time_source = time_source
        self._backoffs: dict[ExponentialBackoff, None] = {}
        self._failure_log = LogRateLimiter(LOG_INTERVAL_MS)

    @property
    def retrying_count(self) -> int:
        """The number of failed marker writes that are waiting for a retry."""
        return len(self._backoffs)

    def retry_now(self) -> None:
        """Retry the failed marker writes immediately, because partition leaders have changed."""
        for backoff in self._backoffs:
            backoff.reset()

    async def send(
        self,
        transactional_id: str,
        transaction: TransactionMetadata,
        coordinator_epoch: int,
        is_cancelled: Callable[[], bool],
    ) -> bool:
        """Write a marker to every partition of a prepared transaction, retrying failures without limit.

        Args:
            transactional_id: Used in log messages.
            transaction: Metadata in the state PrepareCommit or PrepareAbort. Its deleted partitions are skipped.
            coordinator_epoch: Stored in the markers, so that partitions can reject those of an earlier coordinator.
            is_cancelled: Checked before each attempt.

        Returns:
            False if it was cancelled.
        """
        marker = TransactionMarker(
            producer_id=transaction.producer_id,
            producer_epoch=transaction.producer_epoch,
            is_commit=transaction.state is TransactionState.PREPARE_COMMIT,
            coordinator_epoch=coordinator_epoch,
            transaction_version=transaction.client_transaction_version,
        )
        completion, partitions = _Completion(transactional_id, marker, is_cancelled), sorted(transaction.partitions)
        # 1. All appends may wait at the same time, so that an offline partition does not delay the other markers.
        appends = map(partial(self._append_or_retry, completion), partitions)
        results: list[AppendedMarker | None] = await gather_inline(appends, max_suspended=len(partitions))
        # 2. The local markers usually share a sync, so only the first one suspends.
        retried = []
        for tp, appended in zip(partitions, results, strict=True):
            try:
                if appended is not None and appended.is_pending():
                    await appended.wait()
            except Exception as error:
                if self._should_retry(completion, tp, error):
                    retried.append(tp)
        if retried:
            await gather_inline(map(partial(self._retry, completion), retried), max_suspended=len(retried))
        # 3. This is last, so that it covers the partitions that were skipped because their topic was deleted meanwhile.
        backoff = None
        while not is_cancelled():
            try:
                await resolve(self._record_outcome(transaction, marker))
                return True
            except MetadataError:
                backoff = backoff or ExponentialBackoff(self._time_source)
                await backoff.wait()
        return False

    def _append_or_retry(self, completion: _Completion, tp: TopicPartition) -> MaybeAwaitable[AppendedMarker | None]:
        return catch(Exception, partial(self._append, completion, tp), partial(self._on_append_failed, completion, tp))

    def _on_append_failed(self, completion: _Completion, tp: TopicPartition, error: Exception) -> MaybeAwaitable[None]:
        return self._retry(completion, tp) if self._should_retry(completion, tp, error) else None

    def _append(self, completion: _Completion, tp: TopicPartition) -> MaybeAwaitable[AppendedMarker | None]:
        if completion.is_cancelled() or not self._partition_exists(tp):
            return None
        return self._append_marker(tp, completion.marker)

    async def _retry(self, completion: _Completion, tp: TopicPartition) -> None:
        """Repeat a failed write until it succeeds, because the transaction cannot complete without the marker."""
        backoff = ExponentialBackoff(self._time_source)
        while True:
            self._backoffs[backoff] = None
            try:
                await backoff.wait()
            finally:
                del self._backoffs[backoff]
            try:
                appended: AppendedMarker | None = await resolve(self._append(completion, tp))
                if appended is not None:
                    await appended.wait()
                return
            except Exception as error:
                if not self._should_retry(completion, tp, error):
                    return

    def _should_retry(self, completion: _Completion, tp: TopicPartition, error: Exception) -> bool:
        """Log a failure and return True, unless it shows that the marker was written before the coordinator loaded."""
        code = ErrorCode.for_exception(error)
        if code is ErrorCode.INVALID_PRODUCER_EPOCH:
            return False
        if self._failure_log.allow(self._time_source.now_ms(), code):
            logger.warning(
                "failed to write transaction marker, retrying transactional_id=%s partition=%s error=%s",
                completion.transactional_id, tp, code.name,
                exc_info=error if code is ErrorCode.UNKNOWN_SERVER_ERROR else None,
            )  # fmt: skip
        return True
