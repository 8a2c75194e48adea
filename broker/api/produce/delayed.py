"""Produce responses that wait for their batches to become durable. See Kafka's DelayedProduce."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from odradek.broker.api.produce.append import PendingAppends, ProduceBatch, ProduceCall
from odradek.broker.partition.errors import NotEnoughReplicasAfterAppend, NotLeader, ProduceTimeout
from odradek.broker.partition.partition import ACKS_ALL, Partition
from odradek.broker.partition.purgatory import DelayedOperation, Purgatory
from odradek.storage.env.io_queue import IoQueue

DEFAULT_TIMEOUT_MS = 30_000
"""Used for acks=1, for which Kafka ignores the request's timeout, and if that timeout is not positive."""


def expedite_writes(pending: dict[Partition, PendingAppends], acks: int) -> bool:
    """Try to write a request's unacknowledged appends now, which is faster than delaying its response.

    Returns:
        Whether all of them have succeeded. Those before the first one that has not are removed from `pending`.
    """
    queues: list[IoQueue] = []
    for partition in pending:
        queue = partition.log.disk.queue
        if queue is not None and queue not in queues:
            queues.append(queue)
            queue.expedite()
    for partition in list(pending):
        end_offset = pending[partition].end_offset
        if not partition.can_acknowledge(end_offset, acks) or _find_failure(partition, end_offset, acks) is not None:
            return False
        del pending[partition]
    return True


class DelayedProduce(DelayedOperation):
    """Completes when every partition can acknowledge its batches or has failed, or when the request times out.

    Args:
        call: The request, whose batches have all been appended or rejected.
        set_error: Records a batch's failure in the response.
    """

    __slots__ = ("_call", "_pending", "_set_error")

    def __init__(
        self, purgatory: Purgatory, call: ProduceCall, set_error: Callable[[ProduceBatch, Exception], None]
    ) -> None:
        super().__init__(purgatory)
        self._call = call
        self._pending = call.unacknowledged
        self._set_error = set_error
        purgatory.add(self, call.timeout_ms if call.acks == ACKS_ALL and call.timeout_ms > 0 else DEFAULT_TIMEOUT_MS)
        for partition in self._pending:
            partition.acknowledgement.waiters[self] = None
            if self._is_decided(partition):  # the handler may have suspended since the append
                self.wake(partition)

    def try_complete(self, changed: set[Any]) -> None:
        """Record the result of each changed partition that has one, and respond if no other remains."""
        for partition in changed:
            if partition in self._pending and self._is_decided(partition):
                self._finish_partition(partition)
        if not self._pending:
            self.complete(self._call.response)

    def expire(self) -> None:
        """Respond with REQUEST_TIMED_OUT for the undecided partitions. Their batches stay in the log."""
        for partition in list(self._pending):
            self._finish_partition(partition)
        self.complete(self._call.response)

    def cancel(self) -> None:
        """Stop waiting without responding."""
        super().cancel()
        for partition in self._pending:
            partition.acknowledgement.waiters.pop(self, None)

    def _is_decided(self, partition: Partition) -> bool:
        return (
            partition.failure is not None
            or _is_lost_by_demotion(partition)
            or partition.log.disk.is_blocked
            or partition.can_acknowledge(self._pending[partition].end_offset, self._call.acks)
        )

    def _finish_partition(self, partition: Partition) -> None:
        appends = self._pending.pop(partition)
        del partition.acknowledgement.waiters[self]
        failure = _find_failure(partition, appends.end_offset, self._call.acks)
        if failure is not None:
            for batch in appends.batches:
                self._set_error(batch, failure)


def _is_lost_by_demotion(partition: Partition) -> bool:
    """Replicated appends still commit after a demotion. An error would make producers repeat them."""
    return not partition.is_leader and not partition.acknowledgement.is_replicated


def _find_failure(partition: Partition, end_offset: int, acks: int) -> Exception | None:
    if partition.acknowledgement.is_replicated and end_offset <= partition.acknowledgement.durable_offset:
        if partition.acknowledgement.is_pending(end_offset):
            partition.acknowledged_offset = max(partition.acknowledged_offset, end_offset)
        return None
    if partition.failure is not None:  # checked early: an fsync that succeeds after a failed one proves nothing
        return partition.failure
    if _is_lost_by_demotion(partition):
        return NotLeader(partition.leader_id, partition.leader_epoch)
    if not partition.can_acknowledge(end_offset, acks):
        if partition.log.disk.is_blocked:
            return partition.log.disk.unavailable_error()
        return ProduceTimeout(f"The append to {partition.tp} did not become durable within the request timeout.")
    if acks == ACKS_ALL and len(partition.isr) < partition.effective_min_isr:
        return NotEnoughReplicasAfterAppend(f"The ISR of {partition.tp} is now smaller than min.insync.replicas.")
    return None
