"""The order in which producers resume after the write-ahead log was full."""

from __future__ import annotations

from odradek.broker.cluster.wal.limits import WalCapacity


async def test_producers_resume_one_at_a_time() -> None:
    capacity = WalCapacity(offload_bytes=1)
    capacity.add_uncommitted(10, 1)
    waiters = [capacity.wait() for _ in range(4)]
    capacity.add_uncommitted(-10, -1)
    await waiters[1]
    assert [waiter.done() for waiter in waiters] == [True, True, False, False]
    await waiters[-1]
