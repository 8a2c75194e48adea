"""Tests for all versions of InitProducerId, AddPartitionsToTxn, AddOffsetsToTxn, EndTxn and FindCoordinator."""

from __future__ import annotations

import pytest

from odradek.broker.coordinator.transaction.state import ProducerIdAndEpoch, TransactionState
from odradek.protocol.errors import ErrorCode as E
from odradek.protocol.messages.add_offsets_to_txn import AddOffsetsToTxnRequest
from odradek.protocol.messages.add_partitions_to_txn import (
    AddPartitionsToTxnRequest,
    AddPartitionsToTxnTopic,
    AddPartitionsToTxnTransaction,
)
from odradek.protocol.messages.end_txn import EndTxnRequest
from odradek.protocol.messages.find_coordinator import FindCoordinatorRequest
from odradek.protocol.messages.init_producer_id import InitProducerIdRequest
from odradek.storage.types import TopicPartition
from tests.support.runner.waiting import settle
from tests.support.sim.groups import NODE_ID
from tests.support.sim.transactions import TransactionRig

S = TransactionState


async def init_producer_id(harness: TransactionRig, version: int, **fields: object) -> tuple[int, int, int]:
    request = InitProducerIdRequest(**{"transactional_id": "x", "transaction_timeout_ms": 60_000, **fields})
    response = await harness.call(request, version)
    return response.error_code, response.producer_id, response.producer_epoch


async def add_partitions(
    harness: TransactionRig,
    version: int,
    producer: ProducerIdAndEpoch,
    topics: dict[str, list[int]],
    *,
    transactional_id: str = "x",
    verify_only: bool = False,
) -> dict[tuple[str, int], int]:
    requested = [AddPartitionsToTxnTopic(name=name, partitions=numbers) for name, numbers in topics.items()]
    if version < 4:
        request = AddPartitionsToTxnRequest(
            v3_and_below_transactional_id=transactional_id,
            v3_and_below_producer_id=producer.producer_id,
            v3_and_below_producer_epoch=producer.epoch,
            v3_and_below_topics=requested,
        )
        results = (await harness.call(request, version)).results_by_topic_v3_and_below
    else:
        item = AddPartitionsToTxnTransaction(
            transactional_id=transactional_id,
            producer_id=producer.producer_id,
            producer_epoch=producer.epoch,
            verify_only=verify_only,
            topics=requested,
        )
        response = await harness.call(AddPartitionsToTxnRequest(transactions=[item]), version)
        assert response.error_code == 0
        (result,) = response.results_by_transaction
        assert result.transactional_id == transactional_id
        results = result.topic_results
    return {
        (topic.name, item.partition_index): item.partition_error_code
        for topic in results
        for item in topic.results_by_partition
    }


async def end_txn(
    harness: TransactionRig, version: int, producer: ProducerIdAndEpoch, *, committed: bool = True
) -> tuple[int, int, int]:
    request = EndTxnRequest(
        transactional_id="x", producer_id=producer.producer_id, producer_epoch=producer.epoch, committed=committed
    )
    response = await harness.call(request, version)
    return response.error_code, response.producer_id, response.producer_epoch


# -- producers --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("version", range(6))
async def test_reinitialization_keeps_producer_id_and_bumps_epoch(version: int) -> None:
    harness = TransactionRig()
    assert [await init_producer_id(harness, version) for _ in range(3)] == [(0, 1_000, 0), (0, 1_000, 1), (0, 1_000, 2)]
    assert await init_producer_id(harness, version, transactional_id="y") == (0, 1_001, 0)


@pytest.mark.parametrize("version", range(6))
async def test_invalid_init_producer_id_requests_are_rejected(version: int) -> None:
    harness = TransactionRig()
    assert await init_producer_id(harness, version, transactional_id="") == (E.INVALID_REQUEST, -1, -1)
    for timeout_ms in (0, -1, 900_001):
        response = await init_producer_id(harness, version, transaction_timeout_ms=timeout_ms)
        assert response == (E.INVALID_TRANSACTION_TIMEOUT, -1, -1)
    assert (await init_producer_id(harness, version, transaction_timeout_ms=900_000))[0] == 0
    if version >= 3:
        assert (await init_producer_id(harness, version, producer_id=5))[0] == E.INVALID_REQUEST
        assert (await init_producer_id(harness, version, producer_epoch=5))[0] == E.INVALID_REQUEST


@pytest.mark.parametrize(("version", "code"), [(3, 47), (4, 90), (5, 90)])
async def test_stale_producer_is_fenced(version: int, code: int) -> None:
    harness = TransactionRig()
    assert await init_producer_id(harness, version) == (0, 1_000, 0)
    assert await init_producer_id(harness, version, producer_id=1_000, producer_epoch=0) == (0, 1_000, 1)
    assert await init_producer_id(harness, version, producer_id=1_000, producer_epoch=0) == (0, 1_000, 1)
    assert await init_producer_id(harness, version) == (0, 1_000, 2)
    assert await init_producer_id(harness, version, producer_id=1_000, producer_epoch=1) == (code, -1, -1)
    assert await init_producer_id(harness, version, producer_id=77, producer_epoch=2) == (code, -1, -1)


@pytest.mark.parametrize("version", range(6))
async def test_init_during_open_transaction_returns_concurrent_transactions(version: int) -> None:
    harness = TransactionRig()
    await harness.begin("x", ("t", 0))
    assert await init_producer_id(harness, version) == (E.CONCURRENT_TRANSACTIONS, -1, -1)
    await settle()
    assert await init_producer_id(harness, version) == (0, 1_000, 2)


async def test_missing_state_topic_returns_not_coordinator() -> None:
    harness = TransactionRig(is_started=False)
    assert await init_producer_id(harness, 5) == (E.NOT_COORDINATOR, -1, -1)


# -- partitions -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("version", range(6))
async def test_adding_partitions_is_idempotent(version: int) -> None:
    harness = TransactionRig()
    producer = await harness.begin("x")
    for _ in range(2):
        codes = await add_partitions(harness, version, producer, {"t": [0, 2, 0], "u": [1]})
        assert codes == {("t", 0): 0, ("t", 2): 0, ("u", 1): 0}
    assert harness.state("x").partitions == {("t", 0), ("t", 2), ("u", 1)}
    assert harness.state("x").state is S.ONGOING
    assert harness.state("x").client_transaction_version == (2 if version >= 4 else 0)


@pytest.mark.parametrize("version", range(6))
async def test_unknown_partition_fails_whole_request(version: int) -> None:
    harness = TransactionRig()
    producer = await harness.begin("x")
    codes = await add_partitions(harness, version, producer, {"t": [0, 3], "nope": [0], "u": [-1]})
    unknown = E.UNKNOWN_TOPIC_OR_PARTITION
    assert codes == {
        ("t", 0): E.OPERATION_NOT_ATTEMPTED,
        ("t", 3): unknown,
        ("nope", 0): unknown,
        ("u", -1): unknown,
    }
    assert harness.state("x").state is S.EMPTY


@pytest.mark.parametrize("version", range(6))
async def test_unknown_or_fenced_producer_cannot_add_partitions(version: int) -> None:
    harness = TransactionRig()
    await harness.begin("x")
    producer = await harness.begin("x")
    stale = ProducerIdAndEpoch(producer.producer_id, 0)
    fenced = E.PRODUCER_FENCED if version >= 2 else E.INVALID_PRODUCER_EPOCH
    assert await add_partitions(harness, version, stale, {"t": [0, 1]}) == {("t", 0): fenced, ("t", 1): fenced}
    mapping = {("t", 0): E.INVALID_PRODUCER_ID_MAPPING}
    assert await add_partitions(harness, version, ProducerIdAndEpoch(5, 1), {"t": [0]}) == mapping
    assert await add_partitions(harness, version, producer, {"t": [0]}, transactional_id="y") == mapping
    assert await add_partitions(harness, version, producer, {"t": [0]}, transactional_id="") == {
        ("t", 0): E.INVALID_REQUEST
    }
    assert harness.state("x").state is S.EMPTY


@pytest.mark.parametrize("version", [4, 5])
async def test_verify_only_and_batched_transactions(version: int) -> None:
    harness = TransactionRig()
    producer = await harness.begin("x", ("t", 0))
    codes = await add_partitions(harness, version, producer, {"t": [0, 1]}, verify_only=True)
    assert codes == {("t", 0): 0, ("t", 1): E.TRANSACTION_ABORTABLE}
    stale = ProducerIdAndEpoch(producer.producer_id, 9)
    assert await add_partitions(harness, version, stale, {"t": [0]}, verify_only=True) == {("t", 0): E.PRODUCER_FENCED}
    other = await harness.begin("y")
    requested = [
        AddPartitionsToTxnTransaction(
            transactional_id=name,
            producer_id=owner.producer_id,
            producer_epoch=owner.epoch,
            verify_only=False,
            topics=[AddPartitionsToTxnTopic(name="t", partitions=[1])],
        )
        for name, owner in (("x", producer), ("y", other), ("z", other))
    ]
    response = await harness.call(AddPartitionsToTxnRequest(transactions=requested), version)
    codes_by_id = {
        item.transactional_id: item.topic_results[0].results_by_partition[0].partition_error_code
        for item in response.results_by_transaction
    }
    assert codes_by_id == {"x": 0, "y": 0, "z": E.INVALID_PRODUCER_ID_MAPPING}


@pytest.mark.parametrize("version", range(5))
async def test_add_offsets_adds_group_offsets_partition(version: int) -> None:
    harness = TransactionRig()
    producer = await harness.begin("x")

    async def add_offsets(producer: ProducerIdAndEpoch, transactional_id: str = "x") -> int:
        request = AddOffsetsToTxnRequest(
            transactional_id=transactional_id,
            producer_id=producer.producer_id,
            producer_epoch=producer.epoch,
            group_id="g",
        )
        return int((await harness.call(request, version)).error_code)

    assert await add_offsets(producer) == 0
    assert harness.groups.created == ["__consumer_offsets"]
    partition = TopicPartition("__consumer_offsets", harness.groups.coordinator.partition_for("g"))
    assert harness.state("x").partitions == {partition}
    assert await add_offsets(producer) == 0
    assert await add_offsets(ProducerIdAndEpoch(1, 0)) == E.INVALID_PRODUCER_ID_MAPPING
    assert await add_offsets(producer, "") == E.INVALID_REQUEST
    fenced = E.PRODUCER_FENCED if version >= 2 else E.INVALID_PRODUCER_EPOCH
    assert await add_offsets(ProducerIdAndEpoch(producer.producer_id, 9)) == fenced


async def test_add_offsets_fails_without_offsets_topic() -> None:
    harness = TransactionRig()
    producer = await harness.begin("x")
    harness.groups.creation_failure = RuntimeError("no directory")
    request = AddOffsetsToTxnRequest(
        transactional_id="x", producer_id=producer.producer_id, producer_epoch=producer.epoch, group_id="g"
    )
    assert (await harness.call(request, 4)).error_code == E.COORDINATOR_NOT_AVAILABLE
    assert harness.state("x").state is S.EMPTY


# -- end --------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("version", range(5))
async def test_end_txn_keeps_epoch_before_v5(version: int) -> None:
    harness = TransactionRig()
    producer = await harness.begin("x", ("t", 0))
    assert (await end_txn(harness, version, producer))[0] == 0
    await settle()
    assert harness.state("x").producer == producer
    assert (await end_txn(harness, version, producer))[0] == 0
    assert (await end_txn(harness, version, producer, committed=False))[0] == E.INVALID_TXN_STATE
    assert (await end_txn(harness, version, ProducerIdAndEpoch(5, 0)))[0] == E.INVALID_PRODUCER_ID_MAPPING
    fenced = E.PRODUCER_FENCED if version >= 2 else E.INVALID_PRODUCER_EPOCH
    assert (await end_txn(harness, version, ProducerIdAndEpoch(producer.producer_id, 5)))[0] == fenced


async def test_end_txn_v5_returns_bumped_epoch() -> None:
    harness = TransactionRig()
    producer = await harness.begin("x", ("t", 0))
    assert await end_txn(harness, 5, producer) == (0, producer.producer_id, 1)
    await settle()
    assert await end_txn(harness, 5, producer) == (0, producer.producer_id, 1)
    assert await end_txn(harness, 5, producer, committed=False) == (E.INVALID_TXN_STATE, -1, -1)
    assert await end_txn(harness, 5, ProducerIdAndEpoch(producer.producer_id, 1), committed=False) == (
        0,
        producer.producer_id,
        2,
    )
    assert await end_txn(harness, 5, ProducerIdAndEpoch(producer.producer_id, 7)) == (E.CONCURRENT_TRANSACTIONS, -1, -1)
    await settle()
    assert await end_txn(harness, 5, ProducerIdAndEpoch(producer.producer_id, 7)) == (E.PRODUCER_FENCED, -1, -1)


# -- FindCoordinator --


@pytest.mark.parametrize("version", range(1, 7))
async def test_find_coordinator_creates_state_topic(version: int) -> None:
    harness = TransactionRig(is_started=False)
    request = FindCoordinatorRequest(key="x", key_type=1, coordinator_keys=["x", "y"])
    response = await harness.call(request, version)
    for item in [response] if version < 4 else response.coordinators:
        assert (item.error_code, item.node_id, item.host) == (0, NODE_ID, "broker.example")
    assert harness.created == ["__transaction_state"]
    assert harness.groups.created == []


@pytest.mark.parametrize("version", range(1, 7))
async def test_leaderless_partition_returns_coordinator_not_available(version: int) -> None:
    harness = TransactionRig(is_started=False)
    harness.creation_failure = RuntimeError("no directory")
    request = FindCoordinatorRequest(key="x", key_type=1, coordinator_keys=["x"])
    response = await harness.call(request, version)
    item = response if version < 4 else response.coordinators[0]
    assert (item.error_code, item.node_id) == (E.COORDINATOR_NOT_AVAILABLE, -1)
    harness = TransactionRig()
    harness.created.append("__transaction_state")
    harness.coordinator.update_leadership(4, ())
    response = await harness.call(request, version)
    item = response if version < 4 else response.coordinators[0]
    assert (item.error_code, item.node_id) == (E.COORDINATOR_NOT_AVAILABLE, -1)
