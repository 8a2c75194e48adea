"""Produce responses that wait for their batches to become durable. See Kafka's DelayedProduce."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from odradek.broker.api.produce.append import ProduceBatch, ProduceCall
from odradek.broker.partition.acknowledgement import ACKS_ALL, PENDING
from odradek.broker.partition.partition import Partition
from odradek.broker.partition.purgatory import DelayedOperation, Purgatory

DEFAULT_TIMEOUT_MS = 30_000
"""Used for acks=1, for which Kafka ignores the request's timeout, and if that timeout is not positive."""

SetError = Callable[[ProduceCall, ProduceBatch, Exception], None]
"""Records a batch's failure in the response."""


def expedite_writes(call: ProduceCall) -> None:
    """Try to write a request's unacknowledged appends now, which is faster than delaying its response."""
    for queue in dict.fromkeys([partition.log.disk.queue for partition in call.unacknowledged]):
        if queue is not None:
            queue.expedite()


def try_finish(call: ProduceCall, partition: Partition, set_error: SetError, *, is_expired: bool = False) -> bool:
    """Record a partition's result and remove it from `call.unacknowledged`. Return False if it is still pending."""
    appends = call.unacknowledged[partition]
    status = partition.acknowledgement.check(appends.end_offset, call.acks, is_expired=is_expired)
    if isinstance(status, Exception):
        for batch in appends.batches:
            set_error(call, batch, status)
    elif status == PENDING:
        return False
    del call.unacknowledged[partition]
    return True


class DelayedProduce(DelayedOperation):
    """Completes when every partition can acknowledge its batches or has failed, or when the request times out.

    Args:
        call: The request, whose unacknowledged partitions have just been found pending.
    """

    __slots__ = ("_call", "_set_error")

    def __init__(self, purgatory: Purgatory, call: ProduceCall, set_error: SetError) -> None:
        super().__init__(purgatory)
        self._call = call
        self._set_error = set_error
        purgatory.add(self, call.timeout_ms if call.acks == ACKS_ALL and call.timeout_ms > 0 else DEFAULT_TIMEOUT_MS)
        for partition in call.unacknowledged:
            partition.acknowledgement.waiters[self] = None

    def try_complete(self, changed: set[Any]) -> None:
        """Record the result of each changed partition that has one, and respond if no other remains."""
        for partition in changed:
            if partition in self._call.unacknowledged and try_finish(self._call, partition, self._set_error):
                del partition.acknowledgement.waiters[self]
        if not self._call.unacknowledged:
            self.complete(self._call.response)

    def expire(self) -> None:
        """Respond with REQUEST_TIMED_OUT for the undecided partitions. Their batches stay in the log."""
        for partition in list(self._call.unacknowledged):
            try_finish(self._call, partition, self._set_error, is_expired=True)
            del partition.acknowledgement.waiters[self]
        self.complete(self._call.response)

    def cancel(self) -> None:
        """Stop waiting without responding."""
        super().cancel()
        for partition in self._call.unacknowledged:
            partition.acknowledgement.waiters.pop(self, None)
