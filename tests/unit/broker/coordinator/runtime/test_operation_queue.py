"""The order in which a shard runs its queued operations."""

from odradek.broker.coordinator.runtime.context import (
    CoordinatorOperation,
    OperationQueue,
    TransactionalWrite,
)
from odradek.broker.partition.partition import TransactionMarker


def build_backlog(**fields):
    return [CoordinatorOperation(id, tenant="a", **fields) for _ in range(10)]


def serve(*operations):
    queue = OperationQueue()
    for operation in operations:
        queue.append(operation)
    return queue.pop_all()


async def test_another_tenant_overtakes_a_backlog_but_a_background_operation_does_not():
    earlier, later = build_backlog(), build_backlog()
    background, other = CoordinatorOperation(id), CoordinatorOperation(id, tenant="b")
    background.is_background = True
    assert serve(*earlier, background, *later, other) == [*earlier[:2], other, *earlier[2:], background, *later]


async def test_marker_keeps_its_place_only_among_the_writes_of_its_own_producer():
    earlier, later = (build_backlog(transaction=TransactionalWrite(1, 0, None)) for _ in range(2))
    own, other = (CoordinatorOperation(id, transaction=TransactionMarker(pid, 0, True, 0, 2)) for pid in (1, 2))
    assert serve(*earlier, own, *later, other) == [*earlier[:3], other, *earlier[3:], own, *later]
