"""The division of limits and slots among tenants."""

import asyncio
import random

import pytest

from odradek.broker.runtime.fair_semaphore import FairSemaphore
from odradek.broker.runtime.resource_limit import UNKNOWN_TENANT, ResourceLimit


def exhaust(limit, tenant):
    while limit.try_acquire(1, tenant):
        pass
    return limit.used_by_tenant.get(tenant, 0)


def test_each_tenant_gets_its_share_of_what_the_others_leave():
    limit = ResourceLimit("l", 1000)
    assert [exhaust(limit, tenant) for tenant in "abcd"] == [900, 90, 10, 10]
    assert limit.find_heaviest_tenant() == "a"
    limit.add(-100, "a")
    assert limit.available("a") < limit.available("b") < limit.available("new")


@pytest.mark.parametrize("holder", ["greedy", UNKNOWN_TENANT])
def test_light_tenants_can_start_above_the_limit_but_are_bounded(holder):
    limit = ResourceLimit("l", 10_000)
    limit.add(3000, holder)
    limit.resize(1000)
    assert not limit.try_acquire(1, holder)
    assert [exhaust(limit, str(index)) for index in range(11)] == [10] * 10 + [0]


@pytest.mark.parametrize("seed", range(5))
def test_usage_never_exceeds_the_limit_by_more_than_a_tenth(seed):
    rng, limit = random.Random(seed), ResourceLimit("l", 1000)
    for _ in range(3000):
        tenant = str(rng.randrange(60))
        if rng.random() < 0.2:
            limit.add(-rng.randint(0, limit.used_by_tenant.get(tenant, 0)), tenant)
        else:
            limit.try_acquire(rng.choice((1, 5, limit.available(tenant))), tenant)
        assert sum(limit.used_by_tenant.values()) == limit.used <= 1100


async def test_a_tenant_leaves_the_last_slot_to_others():
    slots = FairSemaphore(4)
    assert [slots.try_acquire(tenant) for tenant in "aaaabc"] == [True, True, True, False, True, False]


async def test_waiting_tenants_take_turns():
    slots, order = FairSemaphore(1), []

    async def use(tenant):
        async with slots.hold(tenant):
            order.append(tenant)
            await asyncio.sleep(0)

    await asyncio.gather(*map(use, "aaaabbc"))
    assert "".join(order) == "aabcaba"


@pytest.mark.parametrize("steps", ["cancel run release", "cancel release", "release cancel"])
async def test_a_cancelled_waiter_passes_its_slot_on(steps):
    slots = FairSemaphore(1)
    await slots.acquire("holder")
    cancelled, following = (asyncio.create_task(slots.acquire(tenant)) for tenant in "ab")
    await asyncio.sleep(0)
    for step in steps.split():
        if step == "cancel":
            cancelled.cancel()
        elif step == "release":
            slots.release("holder")
        else:
            await asyncio.sleep(0)
    await asyncio.wait_for(following, 30)
    assert slots.limit.used_by_tenant == {"b": 1}
