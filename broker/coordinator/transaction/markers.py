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
from typing import Protocol

from odradek.broker.coordinator.runtime.timers import TimeSource
from odradek.broker.coordinator.transaction.state import TransactionMetadata, TransactionState
from odradek.broker.runtime.backoff import Backoff
from odradek.broker.runtime.waiting import gather_inline
from odradek.protocol.errors import ErrorCode
from odradek.storage.env.log_rate_limiter import LogRateLimiter
from odradek.storage.types import TopicPartition

logger = logging.getLogger(__name__)

MIN_BACKOFF_S = 0.05
MAX_BACKOFF_S = 5.0
LOG_INTERVAL_MS = 5_000
"""Per error code. The loss of a broker fails the markers of many transactions at the same time."""


class MarkerAppender(Protocol):
    """Has the leader of a partition append a marker, and waits until it is durable."""

    async def __call__(
        self,
        tp: TopicPartition,
        producer_id: int,
        producer_epoch: int,
        *,
        is_commit: bool,
        coordinator_epoch: int,
        transaction_version: int,
    ) -> None:
        """Append the marker, raising a partition or storage error on failure."""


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
    ) -> None:
        self._append_marker = write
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
            False if it was cancelled before all markers were written.
        """
        partitions = sorted(transaction.partitions)
        write = partial(
            self._write_with_retries,
            transactional_id=transactional_id,
            transaction=transaction,
            coordinator_epoch=coordinator_epoch,
            is_cancelled=is_cancelled,
        )
        # All writes may wait at the same time, so that an offline partition does not delay the markers of the others.
        return all(await gather_inline(map(write, partitions), max_suspended=len(partitions)))

    async def _write_with_retries(
        self,
        tp: TopicPartition,
        transactional_id: str,
        transaction: TransactionMetadata,
        coordinator_epoch: int,
        is_cancelled: Callable[[], bool],
    ) -> bool:
        backoff = ExponentialBackoff(self._time_source)
        while not is_cancelled():
            if not self._partition_exists(tp):
                return True  # The partition was deleted along with the transaction's records.
            try:
                await self._append_marker(
                    tp,
                    transaction.producer_id,
                    transaction.producer_epoch,
                    is_commit=transaction.state is TransactionState.PREPARE_COMMIT,
                    coordinator_epoch=coordinator_epoch,
                    transaction_version=transaction.client_transaction_version,
                )
                return True
            except Exception as error:  # The transaction cannot complete without the marker, so retry.
                code = ErrorCode.for_exception(error)
                if code is ErrorCode.INVALID_PRODUCER_EPOCH:
                    # The partition rejects the marker's producer epoch as stale. This means that the marker was already
                    # written before the coordinator restarted.
                    return True
                if self._failure_log.allow(self._time_source.now_ms(), code):
                    logger.warning(
                        "failed to write transaction marker, retrying transactional_id=%s partition=%s error=%s",
                        transactional_id, tp, code.name,
                        exc_info=error if code is ErrorCode.UNKNOWN_SERVER_ERROR else None,
                    )  # fmt: skip
            self._backoffs[backoff] = None
            try:
                await backoff.wait()
            finally:
                self._backoffs.pop(backoff, None)
        return False
