"""The transaction coordinator's error codes, epochs and stored records match Kafka."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import pytest

from odradek.broker.coordinator.transaction.records import parse_key, parse_value
from tests.support.brokers.pair import BrokerPair
from tests.support.brokers.process import BrokerProcess
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.transactional_producer import CONCURRENT_TRANSACTIONS, RETRIABLE_TXN_ERRORS, RawProducer
from tests.support.clients.wire import Struct
from tests.support.formats.segment_files import stored_batches

pytestmark = pytest.mark.jvm

STATE_TOPIC = "__transaction_state"
INVALID_TXN_STATE, PRODUCER_FENCED = 48, 90


def _retry_transient(send: Callable[[], Struct]) -> Struct:
    """Retry a request until it no longer fails with a transient error."""

    def attempt() -> Struct | None:
        result = send()
        return None if result.error_code in RETRIABLE_TXN_ERRORS else result

    return eventually(attempt, what="a response without a retriable error")


def _init_producer_id(client: RawClient, name: str, version: int, **fields: Any) -> Struct:
    values = {"transactional_id": name, "transaction_timeout_ms": 60_000, **fields}
    if version >= 3:
        values = {"producer_id": -1, "producer_epoch": -1, **values}
    return _retry_transient(lambda: client.request("init_producer_id", version, **values))


def _end_txn(client: RawClient, name: str, version: int, producer: tuple[int, int], *, commit: bool) -> Struct:
    return _retry_transient(
        lambda: client.request(
            "end_txn",
            version,
            transactional_id=name,
            producer_id=producer[0],
            producer_epoch=producer[1],
            committed=commit,
        )
    )


def _add_partitions(
    client: RawClient,
    name: str,
    version: int,
    producer: tuple[int, int],
    topics: Mapping[str, list[int]],
    **overrides: Any,
) -> list[tuple[str, int, int]]:
    requested = [{"name": topic, "partitions": numbers} for topic, numbers in topics.items()]
    if version < 4:
        response = client.request(
            "add_partitions_to_txn",
            version,
            v3_and_below_transactional_id=name,
            v3_and_below_producer_id=producer[0],
            v3_and_below_producer_epoch=producer[1],
            v3_and_below_topics=requested,
        )
        results = response.results_by_topic_v3_and_below
    else:
        transaction = {
            "transactional_id": name,
            "producer_id": producer[0],
            "producer_epoch": producer[1],
            "verify_only": False,
            "topics": requested,
            **overrides,
        }
        response = client.request("add_partitions_to_txn", version, transactions=[transaction])
        results = response.results_by_transaction[0].topic_results
    return sorted(
        (topic.name, row.partition_index, row.partition_error_code)
        for topic in results
        for row in topic.results_by_partition
    )


def _prepare(client: RawClient, topic: str) -> None:
    if topic not in client.topic_names():
        client.create_topic(topic, 2)
    RawProducer(client, f"{topic}-warm").init()


@pytest.mark.parametrize("version", range(6))
def test_init_producer_id(pair: BrokerPair, unique: str, version: int) -> None:
    def run(_: BrokerProcess, client: RawClient) -> Any:
        _prepare(client, unique)
        first = _init_producer_id(client, unique, version)
        observed: list[Any] = [(first.error_code, first.producer_epoch)]

        def observe(response: Struct) -> None:
            id_delta = response.producer_id - first.producer_id if response.producer_id >= 0 else None
            observed.append((response.error_code, id_delta, response.producer_epoch))

        for timeout_ms in (0, -1, 900_001, 900_000):
            observe(_init_producer_id(client, unique, version, transaction_timeout_ms=timeout_ms))
        observe(_init_producer_id(client, "", version))
        if version >= 3:
            producer_id_and_epoch = {"producer_id": first.producer_id, "producer_epoch": 1}
            for fields in (
                {"producer_id": 5},
                {"producer_epoch": 5},
                producer_id_and_epoch,
                producer_id_and_epoch,
                {**producer_id_and_epoch, "producer_epoch": 2},
                {**producer_id_and_epoch, "producer_epoch": 0},
                {**producer_id_and_epoch, "producer_epoch": 9},
                {**producer_id_and_epoch, "producer_id": first.producer_id + 7_777},
            ):
                observe(_init_producer_id(client, unique, version, **fields))
        # An open transaction is aborted first.
        current = _init_producer_id(client, unique, version)
        producer = (current.producer_id, current.producer_epoch)
        observed.append(_add_partitions(client, unique, 3, producer, {unique: [0]}))
        first_attempt = client.request(
            "init_producer_id",
            version,
            transactional_id=unique,
            transaction_timeout_ms=60_000,
            **({"producer_id": -1, "producer_epoch": -1} if version >= 3 else {}),
        )
        observed.append((first_attempt.error_code, first_attempt.producer_id, first_attempt.producer_epoch))
        observe(_init_producer_id(client, unique, version))
        return observed

    pair.assert_same(run)


@pytest.mark.parametrize("version", range(6))
def test_add_partitions_to_txn(pair: BrokerPair, unique: str, version: int) -> None:
    def run(_: BrokerProcess, client: RawClient) -> Any:
        _prepare(client, unique)
        result = _init_producer_id(client, unique, 4)
        good, stale, other = (
            (result.producer_id, result.producer_epoch),
            (result.producer_id, result.producer_epoch + 1),
            (result.producer_id + 7_777, result.producer_epoch),
        )
        observed = [
            _add_partitions(client, unique, version, good, {unique: [0], "missing": [0]}),
            _add_partitions(client, unique, version, good, {unique: [0, 2]}),
            _add_partitions(client, unique, version, stale, {unique: [0, 1]}),
            _add_partitions(client, unique, version, other, {unique: [0]}),
            _add_partitions(client, "unknown-" + unique, version, good, {unique: [0]}),
            _add_partitions(client, "", version, good, {unique: [0]}),
            _add_partitions(client, unique, version, good, {unique: [0]}),
            _add_partitions(client, unique, version, good, {unique: [0, 1]}),
            _add_partitions(client, unique, version, good, {unique: [1]}),
        ]
        if version >= 4:
            observed += [
                _add_partitions(client, unique, version, good, {unique: [0, 1]}, verify_only=True),
                _add_partitions(client, unique, version, stale, {unique: [0]}, verify_only=True),
                _add_partitions(client, unique, version, other, {unique: [0]}, verify_only=True),
                _add_partitions(client, "", version, good, {unique: [0]}, verify_only=True),
            ]
        observed.append([(_end_txn(client, unique, 4, good, commit=True).error_code, 0, 0)])
        return observed

    pair.assert_same(run)


@pytest.mark.parametrize("version", range(5))
def test_add_offsets_to_txn(pair: BrokerPair, unique: str, version: int) -> None:
    def run(_: BrokerProcess, client: RawClient) -> Any:
        _prepare(client, unique)
        result = _init_producer_id(client, unique, 4)

        def add(name: str, producer_id: int, epoch: int) -> int:
            fields = {"transactional_id": name, "producer_id": producer_id, "producer_epoch": epoch, "group_id": unique}
            return _retry_transient(lambda: client.request("add_offsets_to_txn", version, **fields)).error_code

        return [
            add(unique, result.producer_id, result.producer_epoch),
            add(unique, result.producer_id, result.producer_epoch),
            add(unique, result.producer_id, result.producer_epoch + 1),
            add(unique, result.producer_id + 7_777, result.producer_epoch),
            add("unknown-" + unique, result.producer_id, result.producer_epoch),
            add("", result.producer_id, result.producer_epoch),
        ]

    pair.assert_same(run)


@pytest.mark.parametrize("version", range(6))
def test_end_txn(pair: BrokerPair, unique: str, version: int) -> None:
    def run(broker: BrokerProcess, client: RawClient) -> Any:
        _prepare(client, unique)
        result = _init_producer_id(client, unique, 4)
        first_id = result.producer_id
        observed: list[Any] = []
        current = [first_id, result.producer_epoch]

        def end(*, commit: bool, epochs_behind: int = 0, id_offset: int = 0) -> None:
            response = _end_txn(
                client, unique, version, (current[0] + id_offset, current[1] - epochs_behind), commit=commit
            )
            if version < 5:
                observed.append(response.error_code)
            else:
                id_delta = response.producer_id - first_id if response.producer_id >= 0 else None
                observed.append((response.error_code, id_delta, response.producer_epoch))
                if response.error_code == 0:
                    current[1] = response.producer_epoch

        def begin() -> None:
            observed.append(_add_with_retries(client, unique, (current[0], current[1])))

        for commit in (True, False):  # no transaction has started yet
            end(commit=commit, epochs_behind=1)
            end(commit=commit)
        for outcome in (True, False):
            begin()
            end(commit=outcome, epochs_behind=1)
            end(commit=outcome, epochs_behind=-1)
            end(commit=outcome, id_offset=7_777)
            end(commit=outcome)
            for commit in (True, False):
                end(commit=commit, epochs_behind=1)
                if version >= 5 and commit and not outcome:  # Kafka 4.4 lacks the fix for KAFKA-20785
                    assert observed.pop()[0] == (INVALID_TXN_STATE if broker is pair.kafka else PRODUCER_FENCED)
                end(commit=commit, epochs_behind=2)
                end(commit=commit, epochs_behind=-1)
                end(commit=commit, id_offset=7_777)
            end(commit=not outcome)
            end(commit=outcome)
        observed.append(_end_txn(client, "unknown-" + unique, version, (1, 1), commit=True).error_code)
        observed.append(_end_txn(client, "", version, (1, 1), commit=True).error_code)
        return observed

    pair.assert_same(run)


def _add_with_retries(client: RawClient, topic: str, producer: tuple[int, int]) -> list[tuple[str, int, int]]:
    def attempt() -> list[tuple[str, int, int]] | None:
        codes = _add_partitions(client, topic, 3, producer, {topic: [0]})
        return None if codes[0][2] == CONCURRENT_TRANSACTIONS else codes

    return eventually(attempt, what="partition added")


@pytest.mark.parametrize("version", range(3))
def test_transactions_are_described_and_listed(pair: BrokerPair, unique: str, version: int) -> None:
    def run(_: BrokerProcess, client: RawClient) -> Any:
        _prepare(client, unique)
        names = [f"{unique}-{number}" for number in range(4)]
        first = None
        for number, name in enumerate(names):
            result = _init_producer_id(client, name, 4)
            producer = (result.producer_id, result.producer_epoch)
            first = result.producer_id if first is None else first
            if number:
                _add_partitions(client, name, 3, producer, {unique: [0, 1]})
            if number >= 2:
                _end_txn(client, name, 4, producer, commit=number == 2)
        assert first is not None

        def describe() -> list[Any] | None:
            response = client.request("describe_transactions", 0, transactional_ids=[*names, f"{unique}-none", ""])
            rows = [
                (
                    row.error_code,
                    row.transactional_id[len(unique) :],
                    row.transaction_state,
                    row.transaction_timeout_ms,
                    row.transaction_start_time_ms > 0,
                    row.producer_epoch,
                    sorted((topic.topic == unique, sorted(topic.partitions)) for topic in row.topics),
                )
                for row in response.transaction_states
            ]
            return None if any(row[2].startswith("Prepare") for row in rows) else rows

        def list_transactions(**filters: Any) -> Any:
            fields = {"state_filters": [], "producer_id_filters": [], **filters}
            if version >= 1:
                fields.setdefault("duration_filter", -1)
            if version >= 2:
                fields.setdefault("transactional_id_pattern", None)
            response = client.request("list_transactions", version, **fields)
            rows = sorted(
                (row.transactional_id[len(unique) :], row.producer_id - first, row.transaction_state)
                for row in response.transaction_states
                if row.transactional_id.startswith(f"{unique}-") and not row.transactional_id.endswith("warm")
            )
            return response.error_code, sorted(response.unknown_state_filters), rows

        observed = [
            eventually(describe, what="completed transactions"),
            list_transactions(),
            list_transactions(state_filters=["Ongoing"]),
            list_transactions(state_filters=["Empty", "CompleteAbort", "nonsense", "Dead"]),
            list_transactions(state_filters=["nonsense"]),
            list_transactions(producer_id_filters=[first, first + 1]),
        ]
        if version >= 1:
            observed += [list_transactions(duration_filter=0), list_transactions(duration_filter=3_600_000)]
        if version >= 2:
            for pattern in (f"{unique}-[12]", f"{unique}", f".*{unique}.*", "", "["):
                observed.append(list_transactions(transactional_id_pattern=pattern))
        return observed

    pair.assert_same(run)


@pytest.mark.parametrize("version", [3, 5])
def test_stored_records_match(pair: BrokerPair, unique: str, version: int) -> None:
    def run(broker: BrokerProcess, client: RawClient) -> Any:
        _prepare(client, unique)
        result = _init_producer_id(client, unique, 4)
        first_id, epoch = result.producer_id, result.producer_epoch
        for commit in (True, False):
            _add_with_retries(client, unique, (first_id, epoch))
            response = _end_txn(client, unique, version, (first_id, epoch), commit=commit)
            epoch = response.producer_epoch if version >= 5 else epoch
        # Start a transaction and reinitialize the producer while it is open.
        _add_with_retries(client, unique, (first_id, epoch))
        _init_producer_id(client, unique, 4)
        return [
            (
                name == unique,
                transaction.producer_id - first_id,
                transaction.producer_epoch,
                transaction.previous_producer_id - first_id,
                transaction.next_producer_id,
                transaction.state,
                sorted((tp.topic == unique, tp.partition) for tp in transaction.partitions),
                transaction.timeout_ms,
                transaction.started_ms > 0,
                transaction.client_transaction_version,
                value_version,
            )
            for name, transaction, value_version in _read_state_records(broker)
            if name == unique
        ]

    pair.assert_same(run)


def _read_state_records(broker: BrokerProcess) -> list[tuple[str, Any, int]]:
    """Return (transactional id, metadata, value version) for each `__transaction_state` record."""
    result = []
    for batch in stored_batches(broker.data_directory, STATE_TOPIC):
        for record in batch.records():
            name = None if record.key is None else parse_key(record.key)
            if name is not None and record.value is not None:
                result.append((name, parse_value(record.value), record.value[1]))
    return result
