"""The order in which producers resume after the write-ahead log was full."""

from __future__ import annotations

from odradek.broker.cluster.wal.limits import WalCapacity


async def test_tenants_resume_in_turn() -> None:
    capacity = WalCapacity(offload_bytes=1)
    capacity.add_uncommitted(10, 1)
    *heavy, light = (capacity.wait(tenant) for tenant in ["heavy"] * 5 + ["light"])
    capacity.add_uncommitted(-10, -1)
    await light
    assert [waiter.done() for waiter in heavy] == [True, False, False, False, False]
    await heavy[-1]
