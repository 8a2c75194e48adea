"""Produce responses that wait for their batches to become durable. See Kafka's DelayedProduce."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from odradek.broker.api.produce.append import ProduceBatch, ProduceCall
from odradek.broker.partition.acknowledgement import ACKS_ALL, PENDING
from odradek.broker.partition.partition import Partition
from odradek.broker.partition.purgatory import DelayedOperation, Purgatory

DEFAULT_TIMEOUT_MS = 30_000
"""Used for acks=1, for which Kafka ignores the request's timeout, and if that timeout is not positive."""

SetError = Callable[[ProduceCall, ProduceBatch, Exception], None]
"""Records a batch's failure in the response."""

_NO_RECORDS: Final = memoryview(b"")


def request_commits(call: ProduceCall) -> None:
    """Commit a request's appends. A sync after each of its time slices would not have ended the request sooner."""
    requested_disk = None
    for append in call.appends:
        acknowledgement, disk = append.partition.acknowledgement, append.partition.log.disk
        if disk is not requested_disk and acknowledgement.has_wal:
            acknowledgement.request_commit()
            requested_disk = disk


def expedite_writes(call: ProduceCall) -> None:
    """Try to write a request's unacknowledged appends now, which is faster than delaying its response."""
    queues = [queue for append in call.unacknowledged if (queue := append.partition.log.disk.queue) is not None]
    for each in dict.fromkeys(queues):
        each.expedite()


def record_results(call: ProduceCall, set_error: SetError, *, is_expired: bool = False) -> Partition | None:
    """Record the results of the unacknowledged batches in order, and return the partition of the first pending one."""
    while call.resolved_count < len(call.unacknowledged):
        append = call.unacknowledged[call.resolved_count]
        status = append.partition.acknowledgement.check(append.end_offset, call.acks, is_expired=is_expired)
        if not isinstance(status, str):
            set_error(call, append.batch, status)
        elif status == PENDING:
            return append.partition
        call.resolved_count += 1
    return None


class DelayedProduce(DelayedOperation):
    """Completes when every batch can be acknowledged or has failed, or when the request times out.

    It watches only the partition of the first pending batch, because one commit usually covers the others too.

    Args:
        partition: The result of `record_results`.
    """

    __slots__ = ("_call", "_set_error", "_waiters")

    def __init__(self, purgatory: Purgatory, call: ProduceCall, partition: Partition, set_error: SetError) -> None:
        super().__init__(purgatory)
        self._call = call
        self._set_error = set_error
        self._waiters = partition.acknowledgement.waiters
        self._waiters[self] = None
        call.appends.clear()
        for append in call.unacknowledged:
            append.records = _NO_RECORDS  # they would keep the frame alive
        purgatory.add(self, call.timeout_ms if call.acks == ACKS_ALL and call.timeout_ms > 0 else DEFAULT_TIMEOUT_MS)

    def try_complete(self, changed: set[Any]) -> None:
        """Record the available results, and respond if no batch is pending."""
        self._resolve(is_expired=False)

    def expire(self) -> None:
        """Respond with REQUEST_TIMED_OUT for the undecided batches. They stay in the log."""
        self._resolve(is_expired=True)

    def _resolve(self, *, is_expired: bool) -> None:
        partition = record_results(self._call, self._set_error, is_expired=is_expired)
        if partition is None:
            del self._waiters[self]
            self.complete(self._call.response)
        elif partition.acknowledgement.waiters is not self._waiters:
            del self._waiters[self]
            self._waiters = partition.acknowledgement.waiters
            self._waiters[self] = None

    def cancel(self) -> None:
        """Stop waiting without responding."""
        super().cancel()
        self._waiters.pop(self, None)
