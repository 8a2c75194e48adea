"""Tests for all versions of DescribeTransactions and ListTransactions."""

from __future__ import annotations

import pytest

from odradek.protocol.errors import ErrorCode as E
from odradek.protocol.messages.describe_transactions import DescribeTransactionsRequest
from odradek.protocol.messages.list_transactions import ListTransactionsRequest
from tests.support.runner.waiting import settle
from tests.support.sim.groups import START_MS
from tests.support.sim.transactions import TransactionRig


async def test_an_open_transaction_is_described_with_its_partitions() -> None:
    harness = TransactionRig()
    await harness.time.advance(5)
    producer = await harness.begin("x", ("u", 1), ("t", 2), ("t", 0))
    request = DescribeTransactionsRequest(transactional_ids=["x", "unknown-id", ""])
    found, unknown, empty = (await harness.call(request, 0)).transaction_states
    assert (found.error_code, found.transactional_id, found.transaction_state) == (0, "x", "Ongoing")
    assert (found.producer_id, found.producer_epoch) == producer
    assert (found.transaction_timeout_ms, found.transaction_start_time_ms) == (60_000, START_MS + 5)
    assert [(topic.topic, topic.partitions) for topic in found.topics] == [("t", [0, 2]), ("u", [1])]
    assert (unknown.error_code, unknown.transactional_id) == (E.TRANSACTIONAL_ID_NOT_FOUND, "unknown-id")
    assert (empty.error_code, empty.transactional_id) == (E.INVALID_REQUEST, "")


async def test_completed_transaction_keeps_start_time_until_reinitialized() -> None:
    harness = TransactionRig()
    producer = await harness.begin("x", ("t", 0))
    await harness.end_transaction("x", producer, is_commit=True, client_transaction_version=2)
    await settle()
    request = DescribeTransactionsRequest(transactional_ids=["x"])
    (ended,) = (await harness.call(request, 0)).transaction_states
    assert (ended.transaction_state, ended.transaction_start_time_ms) == ("CompleteCommit", START_MS)
    assert ended.topics == []
    await harness.begin("x")
    (fresh,) = (await harness.call(request, 0)).transaction_states
    assert (fresh.transaction_state, fresh.transaction_start_time_ms) == ("Empty", -1)


async def test_unavailable_coordinator_returns_error() -> None:
    request = DescribeTransactionsRequest(transactional_ids=["x"])
    harness = TransactionRig(is_started=False)
    assert (await harness.call(request, 0)).transaction_states[0].error_code == E.NOT_COORDINATOR
    harness.coordinator.close()
    assert (await harness.call(request, 0)).transaction_states[0].error_code == E.COORDINATOR_NOT_AVAILABLE
    assert (await harness.call(ListTransactionsRequest(), 2)).error_code == E.COORDINATOR_NOT_AVAILABLE


@pytest.mark.parametrize("version", range(3))
async def test_ids_are_listed_with_their_state_and_producer(version: int) -> None:
    harness = TransactionRig()
    x = await harness.begin("x", ("t", 0))
    y = await harness.begin("y")
    response = await harness.call(ListTransactionsRequest(), version)
    listed = {(s.transactional_id, s.producer_id, s.transaction_state) for s in response.transaction_states}
    assert listed == {("x", x.producer_id, "Ongoing"), ("y", y.producer_id, "Empty")}
    response = await harness.call(ListTransactionsRequest(state_filters=["Empty", "Frozen"]), version)
    assert [s.transactional_id for s in response.transaction_states] == ["y"]
    assert response.unknown_state_filters == ["Frozen"]
    response = await harness.call(ListTransactionsRequest(producer_id_filters=[x.producer_id]), version)
    assert [s.transactional_id for s in response.transaction_states] == ["x"]


async def test_duration_and_pattern_filters() -> None:
    harness = TransactionRig()
    await harness.begin("x", ("t", 0))
    await harness.time.advance(100)
    await harness.begin("y", ("t", 0))
    for version in (1, 2):
        response = await harness.call(ListTransactionsRequest(duration_filter=99), version)
        assert [s.transactional_id for s in response.transaction_states] == ["x"]
    response = await harness.call(ListTransactionsRequest(transactional_id_pattern="[y-z]"), 2)
    assert [s.transactional_id for s in response.transaction_states] == ["y"]
    response = await harness.call(ListTransactionsRequest(transactional_id_pattern=""), 2)
    assert len(response.transaction_states) == 2
    response = await harness.call(ListTransactionsRequest(transactional_id_pattern="["), 2)
    assert (response.error_code, response.transaction_states) == (E.INVALID_REGULAR_EXPRESSION, [])
