"""Kafka's TransactionsCommand: listing, describing and aborting open and hanging transactions."""

from __future__ import annotations

import time
from collections.abc import Iterator

import pytest

from tests.support.brokers.process import BrokerProcess
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.routing_client import TRANSACTION_KEY
from tests.support.clients.tool_host import KafkaTools
from tests.support.clients.transactional_producer import RawProducer, wait_for_markers
from tests.support.clients.transactions import is_abort
from tests.support.formats import batches

pytestmark = pytest.mark.jvm

TRANSACTIONS = "kafka-transactions"
HOUR_MS = 3_600_000


@pytest.fixture
def client(shared_broker: BrokerProcess) -> Iterator[RawClient]:
    with shared_broker.connect() as connection:
        yield connection


def rows(table: str) -> list[list[str]]:
    """Split a table into rows of cells, omitting the header."""
    return [line.split() for line in table.splitlines()[1:]]


def coordinator_id(broker: BrokerProcess, producer: RawProducer) -> str:
    return str(broker.coordinator_of(producer.transactional_id, TRANSACTION_KEY).node_id)


def test_list_filters_by_duration_and_pattern(
    tools: KafkaTools, shared_broker: BrokerProcess, client: RawClient, unique: str
) -> None:
    client.create_topic(unique)
    first, second = RawProducer(client, f"{unique}-a").init(), RawProducer(client, f"{unique}-b").init()
    first.add_partitions(unique, 0)
    first.send(unique, "x")

    def list_transactions(*options: str) -> list[list[str]]:
        return [row for row in rows(tools.run(TRANSACTIONS, "list", *options)) if row[0].startswith(unique)]

    ongoing = [first.transactional_id, coordinator_id(shared_broker, first), str(first.producer_id), "Ongoing"]
    empty = [second.transactional_id, coordinator_id(shared_broker, second), str(second.producer_id), "Empty"]
    assert sorted(list_transactions()) == [ongoing, empty]
    # As in Kafka, an id that never had a transaction matches any duration filter.
    assert list_transactions("--duration-filter", str(HOUR_MS)) == [empty]
    assert sorted(list_transactions("--duration-filter", "0")) == [ongoing, empty]
    assert list_transactions("--transactional-id-pattern", f"{unique}-[a]") == [ongoing]
    assert list_transactions("--transactional-id-pattern", unique) == [], "the whole id has to match"
    assert list_transactions("--transactional-id-pattern", f"{unique}.*", "--duration-filter", str(HOUR_MS)) == [empty]
    assert "INVALID_REGULAR_EXPRESSION" in tools.run_expecting_error(
        TRANSACTIONS, "list", "--transactional-id-pattern", "a("
    )

    assert first.end(commit=True) == 0
    wait_for_markers(client, unique)
    eventually(lambda: list_transactions("--transactional-id-pattern", f"{unique}-a")[0][3] == "CompleteCommit")


def test_describe_transaction_and_producers(
    tools: KafkaTools, shared_broker: BrokerProcess, client: RawClient, unique: str
) -> None:
    client.create_topic(unique, 2)
    producer = RawProducer(client, unique, timeout_ms=50_000).init()
    producer.add_partitions(unique, 0, 1)
    producer.send(unique, "x", "y")
    [row] = rows(tools.run(TRANSACTIONS, "describe", "--transactional-id", unique))
    start_time_ms, duration_ms = int(row[6]), int(row[7])
    assert row[0] == coordinator_id(shared_broker, producer)
    assert row[1:6] == [unique, str(producer.producer_id), str(producer.epoch), "Ongoing", "50000"]
    assert 0 <= duration_ms < HOUR_MS and abs(start_time_ms + duration_ms - time.time() * 1000) < 60_000
    assert set(row[8].split(",")) == {f"{unique}-0", f"{unique}-1"}

    def describe_producers(partition: int, *options: str) -> list[list[str]]:
        partition_args = ("--topic", unique, "--partition", str(partition))
        return rows(tools.run(TRANSACTIONS, "describe-producers", *partition_args, *options))

    [active_producer] = describe_producers(0, "--broker-id", str(shared_broker.leader_of(unique).node_id))
    assert (
        active_producer[:4] == [str(producer.producer_id), str(producer.epoch), "-1", "1"] and active_producer[5] == "0"
    )
    assert describe_producers(1) == []
    assert producer.end(commit=False) == 0
    wait_for_markers(client, unique)
    eventually(lambda: describe_producers(0)[0][5] == "None")
    assert "the ID could not be found" in tools.run_expecting_error(
        TRANSACTIONS, "describe", "--transactional-id", f"{unique}-missing"
    )


def test_force_terminate_aborts_transaction_and_fences_producer(
    tools: KafkaTools, client: RawClient, unique: str
) -> None:
    client.create_topic(unique)
    producer = RawProducer(client, unique).init()
    producer.add_partitions(unique, 0)
    producer.send(unique, "x")
    assert rows(tools.run(TRANSACTIONS, "find-hanging", "--topic", unique, "--max-transaction-timeout", "0")) == []
    tools.run(TRANSACTIONS, "forceTerminateTransaction", "--transactionalId", unique)
    wait_for_markers(client, unique)
    assert producer.end(commit=True) in (47, 90), "the producer must be fenced"
    [data, marker] = batches.parse(client.fetch_all(unique))
    assert data.producer_id == marker.producer_id == producer.producer_id and is_abort(marker)


@pytest.mark.parametrize("by", ["offset", "producer"])
def test_hanging_transaction_is_found_and_aborted(
    tools: KafkaTools, shared_broker: BrokerProcess, client: RawClient, unique: str, by: str
) -> None:
    """With verification disabled, an old producer can append outside its transaction."""
    client.create_topic(unique, 2)
    verification = ("kafka-configs", "--broker-defaults", "--alter")
    producer = RawProducer(client, unique).init()
    client.append(unique, batches.from_values("before"))
    tools.run(*verification, "--add-config", "transaction.partition.verification.enable=false")
    try:
        old_timestamp = int(time.time() * 1000) - HOUR_MS

        def try_append() -> bool:
            result = producer.produce(unique, producer.batch("x", timestamp=old_timestamp), version=9)
            return result.error_code == 0

        eventually(try_append, what="an unverified append")
    finally:
        tools.run(*verification, "--delete-config", "transaction.partition.verification.enable")

    def find_hanging(*options: str) -> list[list[str]]:
        return rows(tools.run(TRANSACTIONS, "find-hanging", *options))

    [hanging_row] = find_hanging("--topic", unique)
    assert hanging_row[:6] == [unique, "0", str(producer.producer_id), str(producer.epoch), "-1", "1"]
    assert 59 <= int(hanging_row[7]) <= 65
    leader = str(shared_broker.leader_of(unique).node_id)
    on_leader = find_hanging("--broker-id", leader, "--max-transaction-timeout", "15")
    assert [row for row in on_leader if row[0] == unique] == [hanging_row]
    assert find_hanging("--topic", unique, "--partition", "0") == [hanging_row]
    assert find_hanging("--topic", unique, "--partition", "1") == []
    assert find_hanging("--topic", unique, "--max-transaction-timeout", "100") == [], "not old enough"
    assert "requires either --topic or --broker-id" in tools.run_expecting_error(TRANSACTIONS, "find-hanging")

    assert client.list_offset(unique, -1, isolation=1).offset == 1, "the last stable offset is blocked"
    abort_args = ("abort", "--topic", unique, "--partition", "0")
    assert "any open transactions starting at offset 0" in tools.run_expecting_error(
        TRANSACTIONS, *abort_args, "--start-offset", "0"
    )
    producer_args = ("--producer-id", str(producer.producer_id), "--producer-epoch", str(producer.epoch))
    tools.run(
        *(TRANSACTIONS, *abort_args),
        *(("--start-offset", "1") if by == "offset" else (*producer_args, "--coordinator-epoch", "0")),
    )
    assert find_hanging("--topic", unique) == []
    assert client.list_offset(unique, -1, isolation=1).offset == client.end_offset(unique) == 3
