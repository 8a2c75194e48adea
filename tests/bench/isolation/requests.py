"""The isolation benchmark's single-request loads, most of which are generated from the routes and message schemas."""

import struct
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.primitives import BYTES_PER_ELEMENT
from odradek.protocol.codec.serde import decode, encode_incrementally
from odradek.protocol.errors import ErrorCode
from odradek.protocol.headers import encode_response_header
from odradek.protocol.messages import REQUESTS, RESPONSES
from tests.bench.harness.requests import now_ms
from tests.bench.isolation.run import Run
from tests.support.faults.large_requests import array_paths, build_request, counts_along, exchange, to_frame
from tests.support.faults.tenant_attacks.deployment import STATE_MEMORY
from tests.support.formats import batches

MAX_ELEMENTS = 120_000
"""The default of odradek.request.max.elements."""
LONG_NAME_BYTES = 30_000
LONG_NAME_COUNT = 50
USED_PARTITION_BYTES = 10_000
"""Includes an offset, a producer id and an open transaction."""


def send(run: Run, label: str, request: Any, version: int) -> bytes | None:
    frame = to_frame(request, version)
    with run.connect() as client, run.measure(f"{request.API_KEY.name} v{version} {label}"):
        response = exchange(client, frame)
        run.outcome = f"{len(frame) / 1e6:.1f} MB -> " + (f"{len(response) / 1e6:.1f} MB" if response else "closed")
    return response


def send_valid(run: Run, label: str, request: Any, version: int) -> None:
    """Send a request that must succeed completely."""
    data = send(run, label, request, version)
    assert data is not None, "the connection was closed"
    key, errors = request.API_KEY, {}
    response = decode(RESPONSES[key], version, data, len(encode_response_header(key, version, 0)))
    list(encode_incrementally(response, version, bytearray(), errors))
    assert errors.keys() <= {ErrorCode.ELECTION_NOT_NEEDED}, errors


def start_coordinators(run: Run) -> None:
    with run.connect() as client:
        for key_type in (0, 1):
            client.request("find_coordinator", 3, key="n0", key_type=key_type)
        client.request("find_coordinator", 6, coordinator_keys=[f"n0:{'A' * 22}:0"], key_type=2)


def largest_requests(key: ApiKey, run: Run) -> None:
    """Fill each array of a request in turn, with unknown names, with one existing name, and with long names."""
    start_coordinators(run)
    with run.connect() as client:
        topic_id = client.create_topic("known")
        supported = client.supported_versions(key.name.lower())  # from the broker's route table
    if not supported:
        return
    message_type = REQUESTS[key]
    versions = {path: version for version in supported for path in array_paths(message_type, version)}
    records = batches.from_values("x", timestamp=now_ms())

    def long_name(index: int) -> str:
        return str(index).rjust(LONG_NAME_BYTES if index < LONG_NAME_COUNT else 0, "x")

    if not versions:
        send(run, "long names", build_request(message_type, {}, long_name), supported[-1])
    for path, version in versions.items():
        counts, label = counts_along(path, MAX_ELEMENTS - 1), ".".join(path)  # a tag also counts as an element
        request = build_request(message_type, counts, "n{}".format, lambda index: index.to_bytes(16, "big"))
        assert send(run, f"{label} unknown", request, version) is not None
        request = build_request(
            message_type, counts, lambda _: "known", lambda _: topic_id, lambda _: 0, records=records
        )
        send(run, f"{label} repeated", request, version)
        first_version = next(v for v in supported if path in array_paths(message_type, v))
        counts[path] -= (LONG_NAME_COUNT + 2) * LONG_NAME_BYTES // BYTES_PER_ELEMENT  # long strings count as elements
        send(run, f"{label} long names", build_request(message_type, counts, long_name), first_version)
    if versions:
        request = build_request(message_type, counts_along(path, MAX_ELEMENTS + 1), str)
        assert send(run, "oversized", request, version) is None
    elif supported[-1] >= message_type.FLEXIBLE_SINCE:
        with run.connect() as client:
            tags = {100: bytes(MAX_ELEMENTS * BYTES_PER_ELEMENT)}
            _, frame = client.frame(key.name.lower(), supported[-1], extra_tags=tags)
            with run.measure(f"{key.name} v{supported[-1]} oversized"):
                assert exchange(client, frame) is None


def amplification(run: Run) -> None:
    """Requests that are far above the limit, or that are small and cause much work."""
    start_coordinators(run)
    send(run, "10^6 topics", build_request(REQUESTS[ApiKey.METADATA], {("topics",): 10**6}, "t{}".format), 4)
    fetch = build_request(REQUESTS[ApiKey.FETCH], {("topics",): 1, ("topics", "partitions"): 10**6}, str)
    send(run, "10^6 partitions", fetch, 4)
    fetch.topics *= 6
    send(run, "6 topics of 10^6 partitions", fetch, 4)
    request = build_request(REQUESTS[ApiKey.DESCRIBE_CONFIGS], {("resources",): 10**5}, lambda _: "1", resource_type=4)
    send(run, "the broker 10^5 times", request, 4)
    for count in (50_000, MAX_ELEMENTS, 10**6):
        subscription = struct.pack(">hi", 0, count) + b"".join(b"\0\6%06d" % i for i in range(count)) + bytes(4)
        request = build_request(
            REQUESTS[ApiKey.JOIN_GROUP],
            {("protocols",): 1},
            str,
            group_id=str(count),
            member_id="",
            metadata=subscription,
        )
        send(run, f"subscription to {count} topics", request, 3)
        send(run, f"{count} topics", join_heartbeat(count), 1)


def concurrent_requests(run: Run) -> None:
    counts = counts_along(("topic_partitions", "partitions"), MAX_ELEMENTS)
    frame = to_frame(build_request(REQUESTS[ApiKey.ELECT_LEADERS], counts, str), 2)

    def send_one(_: int) -> bool:
        with run.connect() as client:
            return exchange(client, frame) is not None

    with run.measure("10 connections each send the largest ELECT_LEADERS"), ThreadPoolExecutor(10) as pool:
        assert all(pool.map(send_one, range(10)))


def join_heartbeat(topic_count: int) -> Any:
    counts = {("subscribed_topic_names",): topic_count, ("topic_partitions",): 0}
    return build_request(REQUESTS[ApiKey.CONSUMER_GROUP_HEARTBEAT], counts, "t{}".format, group_id="modern")


def real_partitions(run: Run) -> None:
    """Requests that cover 50,000 partitions, or as many as the state budget allows."""
    budget_bytes = run.deployment.read_maximum(STATE_MEMORY)
    cover_partitions(run, topic_count=min(10, budget_bytes // (5000 * USED_PARTITION_BYTES)), partition_count=5000)


def many_topics(run: Run) -> None:
    cover_partitions(run, topic_count=10_000, partition_count=1)


def cover_partitions(run: Run, *, topic_count: int, partition_count: int) -> None:
    start_coordinators(run)
    name, label = "t{}".format, f"{topic_count} topics of {partition_count} partitions"
    create = build_request(
        REQUESTS[ApiKey.CREATE_TOPICS], {("topics",): topic_count}, name, num_partitions=partition_count
    )
    topics, step = create.topics, 10_000 // partition_count
    for start in range(0, topic_count, step):
        create.topics = topics[start : start + step]
        send_valid(run, "10000 partitions", create, 7)
    with run.connect() as client:
        producer = client.request("init_producer_id", 4, transactional_id="t0", transaction_timeout_ms=600_000)
    values = {
        "records": batches.from_values("x", timestamp=now_ms()),
        "timestamp": -1,
        "member_id": "",
        "producer_id": producer.producer_id,
        "producer_epoch": producer.producer_epoch,
        "v3_and_below_producer_id": producer.producer_id,
        "committed": True,
    }
    send_valid(run, label, join_heartbeat(topic_count), 1)
    for key, version in COVERING_APIS:
        paths = list(array_paths(REQUESTS[key], version))[: 1 if key is ApiKey.DESCRIBE_CONFIGS else 2]
        counts = dict(zip(paths, (topic_count, partition_count), strict=False))
        send_valid(run, label, build_request(REQUESTS[key], counts, name, **values), version)
        if key is ApiKey.END_TXN:
            with run.connect() as client, run.measure(f"transaction markers for {label}"):
                while client.request("list_transactions", 0, state_filters=["PrepareCommit"]).transaction_states:
                    time.sleep(0.1)


COVERING_APIS = (
    (ApiKey.METADATA, 9),
    (ApiKey.PRODUCE, 9),
    (ApiKey.FETCH, 12),
    (ApiKey.LIST_OFFSETS, 7),
    (ApiKey.OFFSET_FOR_LEADER_EPOCH, 4),
    (ApiKey.OFFSET_COMMIT, 8),
    (ApiKey.OFFSET_FETCH, 7),
    (ApiKey.ADD_PARTITIONS_TO_TXN, 3),
    (ApiKey.ADD_OFFSETS_TO_TXN, 3),
    (ApiKey.TXN_OFFSET_COMMIT, 3),
    (ApiKey.END_TXN, 3),
    (ApiKey.DESCRIBE_CONFIGS, 4),
    (ApiKey.DESCRIBE_LOG_DIRS, 4),
    (ApiKey.DESCRIBE_PRODUCERS, 0),
    (ApiKey.ELECT_LEADERS, 2),
    (ApiKey.DELETE_RECORDS, 2),
    (ApiKey.DELETE_TOPICS, 5),
)
