"""Admission, the reserve, early expiry and the reports of the state budget."""

import asyncio
from functools import partial

import pytest

from odradek.broker.runtime.state_budget import (
    MAX_WRITE_TICKS,
    STATE_BUDGET_KEY,
    IdleId,
    StateBudget,
    StateBudgetBusy,
    StateBudgetExceeded,
    StateKind,
    StateSource,
)
from odradek.config.constants import ANONYMOUS_PRINCIPAL

SIZE, CAPACITY = 100, 1000
GROUPS, IDS = StateKind.GROUPS, StateKind.TRANSACTIONAL_IDS
MINUTE_MS = 60_000


class Store:
    """Objects of SIZE bytes with the time of their last use, under a budget for CAPACITY of them."""

    def __init__(self) -> None:
        self.objects: dict[StateKind, dict[str, int]] = {kind: {} for kind in StateKind}
        self.now_ms = 0
        self.is_writable = True
        self.restart()

    def restart(self) -> None:
        self.budget = StateBudget(SIZE * CAPACITY)
        for kind in StateKind:
            expiry = (self._list_idle, self._expire) if kind is IDS else ()
            self.budget.sources.append(StateSource(kind, partial(self._measure, kind), *expiry))

    def _measure(self, kind):
        return [(key, SIZE) for key in self.objects[kind]]

    def _list_idle(self, before_ms):
        return [IdleId(key, used_ms, SIZE) for key, used_ms in self.objects[IDS].items() if used_ms < before_ms]

    async def _expire(self, ids, before_ms):
        return len([self.objects[IDS].pop(idle.key) for idle in ids if self.is_writable])

    async def check(self) -> None:
        await self.budget.check(self.now_ms)

    def create(self, kind: StateKind, principal: str, count: int = 2 * CAPACITY) -> list[str]:
        """Create objects until one is rejected, and return their keys."""
        keys = []
        for _ in range(count):
            self.now_ms += 1
            key = f"{principal}-{self.now_ms}"
            try:
                self.budget.admit(kind, key, SIZE, principal)
            except StateBudgetExceeded:
                break
            self.objects[kind][key] = self.now_ms
            keys.append(key)
        return keys


@pytest.fixture
def store() -> Store:
    return Store()


@pytest.mark.parametrize("principal", ["User:a", ANONYMOUS_PRINCIPAL])
async def test_one_principal_can_use_the_whole_budget_and_what_it_deletes(store, principal):
    keys = store.create(GROUPS, principal)
    assert len(keys) == CAPACITY
    for key in keys[:300]:
        del store.objects[GROUPS][key]
    await store.check()
    assert len(store.create(GROUPS, principal)) == 300


async def test_rejection_is_final_only_after_a_check_has_found_nothing_to_expire(store):
    store.create(IDS, "User:a", CAPACITY)
    with pytest.raises(StateBudgetBusy):
        store.budget.admit(IDS, "new", SIZE, "User:a")
    assert store.budget.limit.hit_count == 0
    store.now_ms = 15 * MINUTE_MS
    await asyncio.wait_for(store.budget.wait_until_check_is_due(), 10)
    await store.check()
    with pytest.raises(StateBudgetExceeded, match=STATE_BUDGET_KEY) as raised:
        store.budget.admit(IDS, "new", SIZE, "User:a")
    assert raised.type is StateBudgetExceeded
    assert (len(store.objects[IDS]), store.budget.limit.hit_count) == (CAPACITY, 1)


@pytest.mark.parametrize("heavy", ["User:heavy", ANONYMOUS_PRINCIPAL])
async def test_longest_idle_ids_of_the_heaviest_principal_expire_first(store, heavy, caplog):
    light_ids, heavy_ids = store.create(IDS, "User:light", 300), store.create(IDS, heavy, 660)
    store.now_ms += 16 * MINUTE_MS
    await store.check()
    assert list(store.objects[IDS]) == light_ids + heavy_ids[60:]
    assert store.budget.usage[IDS].expired_count == 60
    assert "count=60" in caplog.text


async def test_ids_expire_for_a_request_that_is_larger_than_the_free_memory(store):
    store.create(IDS, "User:a", 800)
    store.now_ms += 16 * MINUTE_MS
    await store.check()
    assert len(store.objects[IDS]) == 800
    with pytest.raises(StateBudgetBusy):
        store.budget.admit(StateKind.TOPICS, "large", 500 * SIZE, "User:a")
    await store.check()
    store.budget.admit(StateKind.TOPICS, "large", 500 * SIZE, "User:a")


async def test_rejection_stays_retriable_while_the_expiry_of_idle_ids_fails(store):
    store.create(IDS, "User:a")
    store.now_ms += 16 * MINUTE_MS
    store.is_writable = False
    await store.check()
    with pytest.raises(StateBudgetBusy):
        store.budget.admit(IDS, "new", SIZE, "User:a")
    store.is_writable = True
    await store.check()
    store.budget.admit(IDS, "new", SIZE, "User:a")


@pytest.mark.parametrize("kind", [IDS, StateKind.PRODUCER_IDS])
async def test_producers_can_start_beside_a_leak_after_members_have_used_the_reserve(store, kind):
    store.create(GROUPS, ANONYMOUS_PRINCIPAL)
    store.create(StateKind.MEMBERS, ANONYMOUS_PRINCIPAL, 30)
    await store.check()
    assert 10 <= len(store.create(kind, ANONYMOUS_PRINCIPAL)) <= 20


async def test_no_id_expires_for_a_request_that_cannot_succeed(store):
    store.create(IDS, "User:a", 100)
    store.create(GROUPS, "User:a", 100)
    store.now_ms += 16 * MINUTE_MS
    for expected in (StateBudgetBusy, StateBudgetExceeded):
        assert type(store.budget.reject(950 * SIZE, "User:b")) is expected
        await store.check()
    assert len(store.objects[IDS]) == 100


@pytest.mark.parametrize("disturb", [StateBudget.invalidate, lambda budget: budget.reject(SIZE, "User:a")])
async def test_constant_deletions_or_final_rejections_cause_few_measurements(store, monkeypatch, disturb):
    monkeypatch.setattr("odradek.broker.runtime.state_budget.FIXED_SCAN_COST", 100_000)  # as with that many objects
    store.create(GROUPS, "User:a")
    check_count = 0
    for _ in range(100):
        disturb(store.budget)
        store.budget.tick()
        is_due = asyncio.ensure_future(store.budget.wait_until_check_is_due())
        await asyncio.sleep(0)
        if not is_due.cancel():
            check_count += 1
            await store.check()
    assert 3 <= check_count <= 10


async def test_attacker_cannot_lock_out_another_principal_across_restarts(store):
    for _ in range(5):
        for _ in range(3):
            for kind in StateKind:
                store.create(kind, "User:attacker")
            await store.check()
        assert all(store.create(kind, "User:neighbour", 1) for kind in StateKind)
        store.restart()
        await store.check()


async def test_reserve_is_bounded_for_any_number_of_principals(store):
    for index in range(50):
        store.create(GROUPS, f"User:{index}")
        await store.check()
    assert CAPACITY < len(store.objects[GROUPS]) <= 1.1 * CAPACITY


@pytest.mark.parametrize("principal", ["User:a", ANONYMOUS_PRINCIPAL])
async def test_short_lived_state_keeps_working_beside_a_leak(store, principal):
    for _ in range(20):
        store.create(GROUPS, principal)
        assert len(store.create(StateKind.MEMBERS, principal, 10)) == 10
        await store.check()
        store.objects[StateKind.MEMBERS].clear()
        await store.check()


@pytest.mark.parametrize(("count", "remaining_count"), [(4, 4), (9, 0)])
async def test_a_few_idle_ids_survive_a_leak_of_other_state(store, count, remaining_count):
    store.create(IDS, ANONYMOUS_PRINCIPAL, count)
    store.create(GROUPS, ANONYMOUS_PRINCIPAL)
    store.now_ms += 16 * MINUTE_MS
    await store.check()
    assert len(store.objects[IDS]) == remaining_count


async def test_state_that_is_written_after_a_measurement_still_counts_towards_its_creator(store):
    store.create(IDS, "User:a", 10)
    in_flight, store.objects[IDS] = store.objects[IDS], {}
    await store.check()
    store.objects[IDS] = in_flight
    await store.check()
    assert store.budget.usage[IDS].created_bytes == {"User:a": 10 * SIZE}


async def test_creators_of_deleted_objects_are_forgotten(store):
    store.create(GROUPS, "User:a", 10)
    store.objects[GROUPS].clear()
    for _ in range(2 * MAX_WRITE_TICKS):
        store.budget.tick()
        await store.check()
    assert not store.budget.usage[GROUPS].accounts


async def test_warning_names_the_growing_kind_instead_of_the_largest(store, caplog):
    store.create(StateKind.TOPICS, "User:admin", 450)
    await store.check()
    store.create(GROUPS, "User:etl", 349)
    await store.check()
    assert not caplog.messages
    (latest,) = store.create(GROUPS, "User:etl", 1)
    await store.check()
    await store.check()
    (message,) = caplog.messages
    assert all(text in message for text in (STATE_BUDGET_KEY, "'groups'", "'User:etl'", latest))


@pytest.mark.parametrize("topic_count", [0, 600])
async def test_ids_that_fill_the_budget_cause_a_warning_only_if_requests_are_rejected(store, caplog, topic_count):
    caplog.set_level("INFO")
    store.create(StateKind.TOPICS, "User:flink", topic_count)
    store.create(IDS, "User:flink", 930 - topic_count)
    await store.check()
    assert [record.levelname for record in caplog.records] == ["INFO"]
    store.create(IDS, "User:flink")
    await store.check()
    assert [record.levelname for record in caplog.records] == ["INFO", "WARNING"]
