"""Coordinators in cluster mode: outages, reloads, and transactions whose partitions are on other brokers."""

from __future__ import annotations

import asyncio

import pytest

from odradek.broker.coordinator.errors import CoordinatorError, CoordinatorNotAvailable, NotCoordinator
from odradek.broker.coordinator.transaction import coordinator as transaction_coordinator
from odradek.broker.coordinator.transaction.errors import ConcurrentTransactions
from odradek.broker.coordinator.transaction.state import TransactionState
from odradek.broker.partition.transactions import TransactionalProducer, TransactionSupportedOperation
from odradek.broker.runtime.waiting import resolve
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.find_coordinator import FindCoordinatorRequest
from odradek.protocol.messages.list_groups import ListGroupsRequest
from odradek.storage.types import TopicPartition
from tests.support.runner.waiting import settle
from tests.support.sim.groups import GroupRig
from tests.support.sim.members import heartbeat_request, join_request, sync_request
from tests.support.sim.transactions import TransactionRig


async def test_outage_gives_retriable_errors_and_restarts_session_timeouts() -> None:
    rig = GroupRig(is_clustered=True)
    joining = rig.start(join_request(session_timeout_ms=10_000), 3)
    await rig.time.advance(0)
    joined = await joining
    await rig.call(sync_request(joined.generation_id, joined.member_id), 3)
    heartbeat = heartbeat_request(joined.generation_id, joined.member_id)

    rig.log.lease.clear()
    await rig.time.advance(60_000)
    for request, version in ((heartbeat, 3), (ListGroupsRequest(), 4), (FindCoordinatorRequest(key="g"), 3)):
        assert (await rig.call(request, version)).error_code == ErrorCode.COORDINATOR_NOT_AVAILABLE

    rig.log.lease.set()
    await rig.time.advance(9_999)
    assert list(rig.coordinator.get_group("g").members) == [joined.member_id]
    await rig.time.advance(2)
    assert not rig.coordinator.get_group("g").members


async def test_outage_fails_waiting_requests_and_keeps_a_write_that_commits_later() -> None:
    rig = GroupRig(is_clustered=True)
    rig.log.stall = asyncio.Event()
    commits = [asyncio.ensure_future(rig.commit("g", offset)) for offset in (1, 2)]
    await settle()
    rig.log.lease.clear()
    rig.coordinator.reload_stale_shards()
    assert all(
        isinstance(result, CoordinatorError) for result in await asyncio.gather(*commits, return_exceptions=True)
    )
    with pytest.raises(CoordinatorNotAvailable):
        await rig.committed("g")

    rig.log.stall.set()
    await settle()
    rig.log.lease.set()
    await settle()
    assert await rig.committed("g") == {("t", 0): 1}


async def test_new_leader_epoch_reloads_state_and_deletes_offsets_of_topics_deleted_meanwhile() -> None:
    rig = GroupRig(is_clustered=True)
    rig.add_topic("recreated", 1)
    await rig.commit("g", 1)
    other_broker = rig.restarted()
    for topic in ("t", "u", "recreated"):
        await other_broker.commit("g", 2, topic=topic)
    del rig.topics["u"]
    rig.add_topic("recreated", 1)

    rig.log.stale.update(range(4))
    rig.coordinator.update_leadership(4, range(4))
    assert await rig.committed("g") == await rig.restarted().committed("g") == {("t", 0): 2}


async def test_offset_commit_is_retriable_if_the_log_is_reopened_during_verification() -> None:
    rig = GroupRig(is_clustered=True)
    verify = rig.verifier.verify

    async def verify_and_reopen(*args: object) -> object:
        rig.log.stale.update(range(4))
        rig.coordinator.reload_stale_shards()
        return await verify(*args)

    rig.verifier.verify = verify_and_reopen
    request = rig.commit_request("g", 1)
    producer = TransactionalProducer("x", 1, 0, TransactionSupportedOperation.DEFAULT_ERROR)
    with pytest.raises(NotCoordinator):
        await resolve(rig.coordinator.commit_transactional_offsets(request, producer))
    assert rig.log.batch_count() == 0


async def test_transaction_timeout_restarts_after_an_outage() -> None:
    rig = TransactionRig(is_clustered=True)
    await rig.begin("x", ("t", 0))
    rig.log.lease.clear()
    await rig.time.advance(120_000)
    rig.log.lease.set()
    await rig.time.advance(59_000)
    assert rig.state("x").state is TransactionState.ONGOING
    await rig.time.advance(20_000)
    assert rig.state("x").state is TransactionState.COMPLETE_ABORT


@pytest.mark.parametrize("version", [0, 2])
async def test_end_txn_waits_for_the_markers(version: int) -> None:
    rig = TransactionRig(is_clustered=True)
    producer = await rig.begin("x", ("t", 0), version=version)
    rig.partitions.stall = asyncio.Event()
    end = asyncio.ensure_future(rig.end_transaction("x", producer, is_commit=True, client_transaction_version=version))
    await settle()
    assert not end.done()
    rig.partitions.stall.set()
    await end
    assert rig.state("x").state is TransactionState.COMPLETE_COMMIT


async def test_end_txn_succeeds_before_its_markers_only_with_an_epoch_bump(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transaction_coordinator, "COMPLETION_WAIT_MS", 0)
    rig = TransactionRig(is_clustered=True)
    old, new = await rig.begin("old", ("t", 0)), await rig.begin("new", ("t", 0), version=2)
    rig.partitions.stall = asyncio.Event()
    end = rig.end_transaction
    assert (await end("new", new, is_commit=True, client_transaction_version=2)).epoch == new.epoch + 1
    for _ in range(2):
        with pytest.raises(ConcurrentTransactions):
            await end("old", old, is_commit=True, client_transaction_version=0)
    rig.partitions.stall.set()
    await settle()
    assert await end("old", old, is_commit=True, client_transaction_version=0) == old


async def test_several_leaders_add_their_partitions_concurrently() -> None:
    rig = TransactionRig(is_clustered=True)
    producer = await rig.begin("x")
    partitions = [TopicPartition("t", index) for index in range(3)]
    rig.log.stall = asyncio.Event()
    results = asyncio.gather(*(rig.verify("x", *producer, [tp], add=True) for tp in partitions))
    await settle()
    rig.log.stall.set()
    assert await results == [{tp: ErrorCode.NONE} for tp in partitions]
    assert rig.state("x").partitions == set(partitions)
