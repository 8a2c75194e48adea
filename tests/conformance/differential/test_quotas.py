"""Quota enforcement and throttle times match Kafka."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from tests.support.brokers.pair import BrokerPair
from tests.support.brokers.process import BrokerProcess
from tests.support.clients.quotas import Entity, set_quota
from tests.support.clients.raw_client import (
    ConnectionClosed,
    RawClient,
    eventually,
    fetch_row,
    fetch_values,
    produce_values,
)
from tests.support.formats import batches
from tests.support.formats.batches import Record

pytestmark = pytest.mark.jvm

TOTAL_QUOTA_WINDOW_MS = 10_000
TOLERANCE_MS = 400
"""Allowance for a few slow requests on a loaded machine."""


def _wait_until_enforced(admin: RawClient) -> None:
    """Wait until all earlier quota changes are enforced.

    Kafka describes a metadata image before it has applied its quotas, but applies them before it describes the next
    one. Two further changes, each awaited, therefore prove that the earlier ones are in effect.
    """
    marker = [{"entity_type": "client-id", "match_type": 0, "match": "marker"}]

    def is_marked() -> bool:
        return bool(admin.request("describe_client_quotas", 1, components=marker, strict=True).entries)

    set_quota(admin, {"client-id": "marker"}, consumer_byte_rate=1)
    eventually(is_marked)
    set_quota(admin, {"client-id": "marker"}, consumer_byte_rate=None)
    eventually(lambda: not is_marked())


def _set_quotas(admin: RawClient, values: dict[str, dict[str, float]]) -> None:
    """Set client id quotas and wait until they are enforced."""
    for client_id, quotas in values.items():
        set_quota(admin, {"client-id": client_id}, **quotas)
    _wait_until_enforced(admin)


def _batch(size: int) -> bytes:
    return batches.build([Record(bytes(size), b"k", timestamp=int(time.time() * 1000))])


@contextlib.contextmanager
def _client(broker: BrokerProcess, client_id: str | None) -> Iterator[RawClient]:
    with RawClient((broker.host, broker.port), client_id=client_id) as client:
        yield client


def _produce(client: RawClient, topic: str, size: int, *, version: int = 9, acks: int = -1) -> int:
    response = client.request("produce", version, **produce_values(topic, {0: _batch(size)}, acks))
    assert response.responses[0].partition_responses[0].error_code == 0
    return response.throttle_time_ms


def _approx_equal(ours: Any, kafka: Any, tolerance_ms: int = TOLERANCE_MS) -> bool:
    return len(ours) == len(kafka) and all(abs(a - b) <= tolerance_ms for a, b in zip(ours, kafka, strict=True))


def test_produce_throttle_times(pair: BrokerPair, unique: str) -> None:
    def run(broker: BrokerProcess, admin: RawClient) -> list[int]:
        admin.create_topic(unique)
        _set_quotas(admin, {unique: {"producer_byte_rate": 50_000}})
        times = []
        with _client(broker, unique) as client:
            for size in (300_000, 190_000, 30_000, 10, 50_000):
                times.append(_produce(client, unique, size))
        return times

    ours, kafka = pair.run_on_both(run)
    assert _approx_equal(ours, kafka), (ours, kafka)
    assert kafka[:2] == [0, 0] and kafka[2] > 0 and kafka[4] > 0


def test_first_throttle_time_matches_to_the_millisecond(pair: BrokerPair, unique: str) -> None:
    """Without earlier traffic, the throttle time depends only on the request size."""

    def run(broker: BrokerProcess, admin: RawClient) -> list[int]:
        admin.create_topic(unique)
        times = []
        sizes = {f"{unique}-{size}": size for size in (20_000, 54_321, 700_000)}
        _set_quotas(admin, {name: {"producer_byte_rate": 1_000} for name in sizes})
        for name, size in sizes.items():
            with _client(broker, name) as client:
                times.append(_produce(client, unique, size))
        return times

    ours, kafka = pair.run_on_both(run)
    assert _approx_equal(ours, kafka, tolerance_ms=2), (ours, kafka)


def test_throttled_fetch_responses(pair: BrokerPair, unique: str) -> None:
    def run(broker: BrokerProcess, admin: RawClient) -> tuple[list[Any], list[int]]:
        admin.create_topic(unique)
        for _ in range(30):
            admin.append(unique, _batch(50_000))
        _set_quotas(admin, {unique: {"consumer_byte_rate": 50_000}})
        observed, times = [], []

        def fetch(client: RawClient, offset: int, session_id: int, epoch: int) -> int:
            row = fetch_row(0, offset, partition_max_bytes=400_000 - 400_000 % len(_batch(50_000)))
            values = fetch_values(
                [{"topic": unique, "partitions": [row]}], version=11, session_id=session_id, session_epoch=epoch
            )
            response = client.request("fetch", 11, **values)
            size = sum(len(part.records or b"") for topic in response.responses for part in topic.partitions)
            same_session = response.session_id == session_id
            observed.append((response.error_code, size, len(response.responses), response.session_id > 0, same_session))
            times.append(response.throttle_time_ms)
            return response.session_id

        with _client(broker, unique) as client, _client(broker, unique) as second, _client(broker, unique) as third:
            session_id = fetch(client, 0, 0, 0)
            fetch(second, 7, 0, 0)
            fetch(third, 7, 0, -1)
            fetch(client, 7, session_id, 1)
        return observed, times

    (observed, ours), (kafka_observed, kafka) = pair.run_on_both(run)
    assert observed == kafka_observed
    assert _approx_equal(ours, kafka), (ours, kafka)
    assert kafka[0] == 0 and min(kafka[1:]) > 0


ENTITIES_BY_PRECEDENCE: tuple[Callable[[str], Entity], ...] = (
    lambda name: {"client-id": None},
    lambda name: {"client-id": name},
    lambda name: {"user": None},
    lambda name: {"user": None, "client-id": None},
    lambda name: {"user": None, "client-id": name},
    lambda name: {"user": "ANONYMOUS"},
    lambda name: {"user": "ANONYMOUS", "client-id": None},
    lambda name: {"user": "ANONYMOUS", "client-id": name},
)
"""Factories for quota entities, from least to most specific."""


def test_most_specific_quota_entity_applies(pair: BrokerPair, unique: str) -> None:
    """Add increasingly specific quotas, and infer the effective one from a request's throttle time."""
    limits = [1_000 + 500 * level for level in range(8)]

    def effective_limit(broker: BrokerProcess, client_id: str | None) -> int:
        with _client(broker, client_id) as client:
            size = len(client.frame("produce", 9, **produce_values(unique, {0: _batch(80_000)}))[1]) - 4
            throttle_ms = _produce(client, unique, 80_000)
        return round(size * 1000 / (throttle_ms + TOTAL_QUOTA_WINDOW_MS)) if throttle_ms else 0

    def run(broker: BrokerProcess, admin: RawClient) -> list[tuple[int, int]]:
        admin.create_topic(unique)
        effective_limits: list[tuple[int, int]] = []
        for with_id in (True, False):
            try:
                for level, entity in enumerate(ENTITIES_BY_PRECEDENCE):
                    name = f"{unique}-{level}"
                    set_quota(admin, entity(name), producer_byte_rate=limits[level])
                    _wait_until_enforced(admin)
                    effective_limits.append((level, effective_limit(broker, name if with_id else None)))
            finally:
                for level, entity in enumerate(ENTITIES_BY_PRECEDENCE):
                    set_quota(admin, entity(f"{unique}-{level}"), producer_byte_rate=None)
        return effective_limits

    ours, kafka = pair.run_on_both(run)
    assert [level for level, _ in ours] == [level for level, _ in kafka]
    differing = [(a, b) for a, b in zip(ours, kafka, strict=True) if abs(a[1] - b[1]) > max(a[1], b[1]) * 0.1]
    assert not differing, (ours, kafka)


def _create_topics(client: RawClient, version: int, names: dict[str, int], *, validate_only: bool = False) -> Any:
    response = client.request(
        "create_topics",
        version,
        topics=[
            {"name": name, "num_partitions": partitions, "replication_factor": 1} for name, partitions in names.items()
        ],
        timeout_ms=15_000,
        validate_only=validate_only,
    )
    return sorted((row.name, row.error_code, row.error_message) for row in response.topics), response.throttle_time_ms


def _create_partitions(client: RawClient, version: int, names: dict[str, int]) -> Any:
    topics = [{"name": name, "count": count, "assignments": None} for name, count in names.items()]
    response = client.request("create_partitions", version, topics=topics, timeout_ms=15_000, validate_only=False)
    return sorted((row.name, row.error_code, row.error_message) for row in response.results), response.throttle_time_ms


def _delete_topics(client: RawClient, version: int, names: list[str]) -> Any:
    values = {"topics": [{"name": name} for name in names]} if version >= 6 else {"topic_names": names}
    response = client.request("delete_topics", version, timeout_ms=15_000, **values)
    rows = sorted((row.name, row.error_code, getattr(row, "error_message", None)) for row in response.responses)
    return rows, response.throttle_time_ms


def test_controller_mutation_quota(pair: BrokerPair, unique: str) -> None:
    """Each step uses a new client, so that a muted connection does not affect the next step."""

    def run(broker: BrokerProcess, admin: RawClient) -> tuple[list[Any], list[int]]:
        observed, times = [], []
        steps: dict[str, tuple[Callable[[RawClient], Any], ...]] = {}

        def step(name: str, *calls: Callable[[RawClient], Any]) -> None:
            steps[name] = calls

        def named(*names: str) -> list[str]:
            return [f"{unique}.{name}" for name in names]

        a, b, c, d, e, f, g, h, i = named(*"abcdefghi")
        step(
            "fits", lambda client: _create_topics(client, 7, {a: 11}), lambda client: _create_topics(client, 7, {b: 4})
        )
        step("refused", *(2 * [lambda client: _create_topics(client, 6, {c: 6, d: 6, e: 2})]))
        step(
            "delayed",
            lambda client: _create_topics(client, 5, {e: 20}),
            lambda client: _create_topics(client, 5, {f: 1}),
        )
        step("checked", lambda client: _create_topics(client, 7, {g: 20}, validate_only=True))
        step(
            "checked again",
            lambda client: _create_topics(client, 7, {g: 12}),
            lambda client: _create_topics(client, 7, {d: 1}),
        )
        step(
            "extended",
            lambda client: _create_partitions(client, 3, {a: 30}),
            lambda client: _create_partitions(client, 3, {a: 31}),
        )
        step(
            "extended, old",
            lambda client: _create_partitions(client, 2, {b: 30}),
            lambda client: _create_partitions(client, 2, {b: 31}),
        )
        step("deleted", lambda client: _delete_topics(client, 6, [a]), lambda client: _delete_topics(client, 5, [b]))
        step(
            "deleted, old", lambda client: _delete_topics(client, 4, [b]), lambda client: _delete_topics(client, 4, [c])
        )
        step("mixed", lambda client: _create_topics(client, 7, {h: 12, i: 1, a: 1, "in valid": 1}))
        _set_quotas(admin, {f"{unique}-{name}": {"controller_mutation_rate": 1} for name in steps})
        for name, calls in steps.items():
            for call in calls:
                with _client(broker, f"{unique}-{name}") as client:
                    rows, throttle_ms = call(client)
                # Messages differ for errors unrelated to quotas.
                results = [(row[0].replace(unique, "t"), row[1], row[2] if row[1] in (0, 89) else "") for row in rows]
                observed.append((name, results, throttle_ms > 0))
                times.append(throttle_ms)
        return observed, times

    (observed, ours), (kafka_observed, kafka) = pair.run_on_both(run)
    assert observed == kafka_observed
    assert _approx_equal(ours, kafka, tolerance_ms=1_000), (ours, kafka)


def test_auto_topic_creation_respects_mutation_quota(pair: BrokerPair, unique: str) -> None:
    def run(broker: BrokerProcess, admin: RawClient) -> tuple[bool, int, int]:
        _set_quotas(admin, {unique: {"controller_mutation_rate": 0.001}})
        with _client(broker, unique) as client:
            times = [client.metadata([f"{unique}-{number}"], create=True).throttle_time_ms for number in range(3)]
            eventually(lambda: f"{unique}-0" in admin.topic_names())
            time.sleep(0.5)  # There is no event to wait for when a topic is not created.
            created = sorted(name.removeprefix(unique) for name in admin.topic_names() if name.startswith(unique))
        return sum(times), len(created), created == ["-0"]

    pair.assert_same(run)


def test_request_quota_applies_to_same_apis(pair: BrokerPair, unique: str) -> None:
    """With a near-zero quota, every non-exempt request is throttled, for at most one second."""
    requests: dict[str, tuple[int, dict[str, Any]]] = {
        "api_versions": (3, {"client_software_name": "a", "client_software_version": "1"}),
        "metadata": (9, {"topics": []}),
        "list_offsets": (5, {"replica_id": -1, "isolation_level": 0, "topics": []}),
        "find_coordinator": (3, {"key": "g", "key_type": 0}),
        "list_groups": (4, {"states_filter": []}),
        "describe_groups": (5, {"groups": ["g"], "include_authorized_operations": False}),
        "heartbeat": (4, {"group_id": "g", "generation_id": 1, "member_id": "m", "group_instance_id": None}),
        "offset_fetch": (7, {"group_id": "g", "topics": [], "require_stable": False}),
        "init_producer_id": (1, {"transactional_id": None, "transaction_timeout_ms": 60_000}),
        "describe_configs": (4, {"resources": []}),
        "describe_client_quotas": (1, {"components": [], "strict": False}),
        "describe_cluster": (0, {"include_cluster_authorized_operations": False}),
        "fetch": (11, fetch_values([], version=11, session_epoch=-1)),
    }

    def run(broker: BrokerProcess, admin: RawClient) -> dict[str, bool]:
        admin.create_topic(unique)
        # Without a coordinator, Kafka mutes the connection but omits the throttle time.
        eventually(lambda: admin.request("find_coordinator", 3, key="g", key_type=0).error_code == 0)
        throttled = {}
        names = [*requests, "acks-1", "acks-0"]
        _set_quotas(admin, {f"{unique}-{name}": {"request_percentage": 0.000001} for name in names})
        for name, (version, values) in requests.items():
            client_id = f"{unique}-{name}"
            with _client(broker, client_id) as client:
                response = client.request(name, version, **values)
            throttled[name] = 0 < response.throttle_time_ms <= 1_000
        for acks in (1, 0):
            client_id = f"{unique}-acks-{acks}"
            with _client(broker, client_id) as client:
                if acks:
                    assert _produce(client, unique, 10, acks=acks) == 1_000
                else:
                    started = time.monotonic()
                    client.send("produce", 9, **produce_values(unique, {0: _batch(10)}, 0))
                    client.request("metadata", 9, topics=[])
                    throttled["acks=0"] = time.monotonic() - started > 0.9
        return throttled

    throttled = pair.assert_same(run)
    assert [name for name, is_throttled in throttled.items() if not is_throttled] == ["acks=0"]


def test_quota_change_applies_to_open_connections(pair: BrokerPair, unique: str) -> None:
    def run(broker: BrokerProcess, admin: RawClient) -> list[bool]:
        admin.create_topic(unique)
        throttled = []
        with _client(broker, unique) as client:
            throttled.append(_produce(client, unique, 30_000) > 0)
            _set_quotas(admin, {unique: {"producer_byte_rate": 2_000}})
            throttled.append(_produce(client, unique, 30_000) > 0)
            _set_quotas(admin, {unique: {"producer_byte_rate": 200_000}})
            throttled.append(_produce(client, unique, 30_000) > 0)
            set_quota(admin, {"client-id": unique}, producer_byte_rate=None)
            _wait_until_enforced(admin)
            throttled.append(_produce(client, unique, 900_000) > 0)
        return throttled

    assert pair.assert_same(run) == [False, True, False, False]


def test_ip_connection_rate_quota_closes_connections(pair: BrokerPair, unique: str) -> None:
    def run(broker: BrokerProcess, admin: RawClient) -> tuple[int, int]:
        set_quota(admin, {"ip": broker.host}, connection_creation_rate=1)
        _wait_until_enforced(admin)
        served = closed = 0
        try:
            for _ in range(14):
                try:
                    with _client(broker, unique) as client:
                        client.request("api_versions", 0)
                    served += 1
                except (OSError, ConnectionClosed):
                    closed += 1
        finally:
            set_quota(admin, {"ip": broker.host}, connection_creation_rate=None)
        return served, closed

    ours, kafka = pair.run_on_both(run)
    assert abs(ours[0] - kafka[0]) <= 1 and kafka[1] > 0, (ours, kafka)
