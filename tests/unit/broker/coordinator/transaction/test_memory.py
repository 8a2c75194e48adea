"""Transactional ids and open transactions at the state budget."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from odradek.broker.cluster.peers.transactions import VerificationRouter
from odradek.broker.coordinator.transaction import coordinator
from odradek.broker.coordinator.transaction.listing import TransactionFilter
from odradek.broker.coordinator.transaction.memory import estimate_id_bytes
from odradek.broker.runtime.state_budget import StateKind
from odradek.config.constants import ANONYMOUS_PRINCIPAL
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.init_producer_id import InitProducerIdRequest
from odradek.protocol.records.batch import parse_header
from odradek.storage.types import TopicPartition
from tests.support.runner.waiting import settle
from tests.support.sim.groups import StorageDown
from tests.support.sim.transactions import TransactionRig

IDS = [f"id-{index:03}" for index in range(100)]
BUDGET_BYTES = sum(map(estimate_id_bytes, IDS))
MIN_IDLE_MS = 1_000


@pytest.fixture
async def rig() -> TransactionRig:
    """A coordinator whose budget is full of recently used ids."""
    rig = TransactionRig(partition_count=1)
    rig.budget.limit.resize(BUDGET_BYTES)
    rig.budget.min_idle_ms = MIN_IDLE_MS
    for key in IDS:
        await rig.begin(key)
        await rig.time.advance(1)
    return rig


async def init(rig: TransactionRig, key: str) -> int:
    return (await rig.call(InitProducerIdRequest(transactional_id=key, transaction_timeout_ms=60_000), 5)).error_code


async def add(rig: TransactionRig, key: str, principal: str = ANONYMOUS_PRINCIPAL) -> ErrorCode:
    tp = TopicPartition("t", 0)
    return (await rig.verify(key, *rig.state(key).producer, [tp], add=True, principal=principal))[tp]


async def commit(rig: TransactionRig, key: str) -> None:
    await rig.end_transaction(key, rig.state(key).producer, is_commit=True, client_transaction_version=2)
    await settle()


async def list_ids(rig: TransactionRig) -> set[str]:
    return {listing.transactional_id for listing in await rig.coordinator.list_transactions(TransactionFilter())}


async def check_budget(rig: TransactionRig) -> None:
    await rig.budget.check(rig.time.wall_ms())


async def test_new_ids_are_rejected_only_until_others_can_expire(rig: TransactionRig) -> None:
    assert await init(rig, "new") == ErrorCode.COORDINATOR_LOAD_IN_PROGRESS
    await check_budget(rig)
    assert await init(rig, "new") == ErrorCode.POLICY_VIOLATION
    assert await list_ids(rig) == set(IDS)
    await rig.time.advance(MIN_IDLE_MS)
    await check_budget(rig)
    assert await init(rig, "new") == ErrorCode.NONE


async def test_longest_idle_finished_ids_expire_durably(rig: TransactionRig) -> None:
    rig.partitions.stall = asyncio.Event()
    await add(rig, IDS[0])
    await add(rig, IDS[1])
    await commit(rig, IDS[1])
    for key in IDS[2:]:
        await rig.time.advance(1)
        await init(rig, key)
    await rig.time.advance(MIN_IDLE_MS)
    await check_budget(rig)
    count = rig.budget.usage[StateKind.TRANSACTIONAL_IDS].expired_count
    assert 10 <= count < 20
    assert rig.coordinator.count_by_state() == {"Ongoing": 1, "PrepareCommit": 1, "Empty": 98 - count}
    assert await list_ids(rig) == await list_ids(rig.restarted()) == {*IDS[:2], *IDS[2 + count :]}


async def test_ids_that_are_used_after_their_selection_do_not_expire(rig: TransactionRig) -> None:
    await rig.time.advance(MIN_IDLE_MS)
    rig.log.stall = asyncio.Event()
    calls = asyncio.gather(add(rig, IDS[0]), init(rig, IDS[1]), check_budget(rig))
    await settle()
    rig.log.stall.set()
    await calls
    assert await list_ids(rig) & set(IDS[:3]) == set(IDS[:2])


@pytest.mark.parametrize("is_silent", [False, True])
async def test_expiry_keeps_ids_without_a_tombstone(rig: TransactionRig, monkeypatch, is_silent: bool) -> None:
    monkeypatch.setattr(coordinator, "EXPIRY_TIMEOUT_S", 0.01)
    await rig.time.advance(MIN_IDLE_MS)
    stall = asyncio.Event()
    rig.log.failure, rig.log.stall = StorageDown(), stall if is_silent else None
    await check_budget(rig)
    stall.set()
    await settle()
    assert await list_ids(rig) == set(IDS)
    assert rig.budget.usage[StateKind.TRANSACTIONAL_IDS].expired_count == 0


async def test_tombstones_are_written_in_bounded_batches(rig: TransactionRig, monkeypatch) -> None:
    monkeypatch.setattr(coordinator, "EXPIRED_IDS_PER_OPERATION", 30)
    await rig.time.advance(MIN_IDLE_MS)
    rig.budget.limit.resize(1)
    await check_budget(rig)
    assert [parse_header(batch).record_count for batch in rig.log.batches[0][len(IDS) :]] == [30, 30, 30, 10]


async def test_existing_ids_run_transactions_at_a_full_budget(rig: TransactionRig) -> None:
    for key in IDS:
        assert await init(rig, key) == await add(rig, key) == ErrorCode.NONE
        await commit(rig, key)


async def test_open_transactions_are_bounded_and_do_not_block_another_principal(rig: TransactionRig) -> None:
    for _ in range(2):
        codes = [await add(rig, key, "User:greedy") for key in IDS[1:]]
        assert set(codes[20:]) == {ErrorCode.COORDINATOR_LOAD_IN_PROGRESS}
        assert await add(rig, IDS[0], "User:modest") == ErrorCode.NONE
        await commit(rig, IDS[0])
        rig = rig.restarted()
        rig.budget.limit.resize(BUDGET_BYTES)
        await check_budget(rig)
        assert rig.budget.usage[StateKind.OPEN_TRANSACTIONS].used_bytes > 0


async def test_failed_and_unloaded_transactions_use_no_memory(rig: TransactionRig) -> None:
    await add(rig, IDS[0])
    rig.log.failure = StorageDown()
    assert await add(rig, IDS[1]) != ErrorCode.NONE
    rig.log.failure, rig.log.stall = None, asyncio.Event()
    pending = asyncio.create_task(add(rig, IDS[2]))
    await settle()
    rig.coordinator.update_leadership(1, [])
    rig.log.stall.set()
    await pending
    await check_budget(rig)
    assert rig.budget.limit.used == 0


@pytest.mark.parametrize(("is_peer", "expected"), [(True, "User:client"), (False, ANONYMOUS_PRINCIPAL)])
async def test_only_another_broker_adds_partitions_for_its_client(is_peer: bool, expected: str) -> None:
    rig = TransactionRig(is_clustered=is_peer)
    rig.budget.limit.resize(2_000)  # so that one transaction exceeds the guaranteed fraction
    verify = VerificationRouter(
        node_id=2,
        verify_locally=None,
        find_coordinator=lambda key: 1,
        peers=SimpleNamespace(request=lambda node_id, request, version: rig.call(request, version)),
        tasks=rig.tasks,
    )
    await verify("x", *await rig.begin("x"), [TopicPartition("t", 0)], add=True, principal="User:client")
    assert list(rig.budget.usage[StateKind.OPEN_TRANSACTIONS].created_bytes) == [expected]


async def test_a_backlog_of_one_principal_does_not_delay_another() -> None:
    rig = TransactionRig(partition_count=1)
    for key in IDS:
        await rig.begin(key)
    rig.log.stall = asyncio.Event()
    finished = []

    async def run(key: str, principal: str) -> None:
        await add(rig, key, principal)
        finished.append(principal)

    calls = asyncio.gather(*(run(key, "User:greedy") for key in IDS[1:]), run(IDS[0], "User:modest"))
    await settle()
    rig.log.stall.set()
    await calls
    assert "User:modest" in finished[:5]


async def test_measurement_omits_ids_that_are_admitted_while_it_runs() -> None:
    rig = TransactionRig(partition_count=1)
    await rig.begin("earlier")
    [measurement] = [source.measure() for source in rig.budget.sources if source.kind is StateKind.TRANSACTIONAL_IDS]
    await rig.begin("later")  # the budget adds this id to the result, and would otherwise count it twice
    assert list(measurement) == [("earlier", estimate_id_bytes("earlier"))]
