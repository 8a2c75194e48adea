"""Measures the time until committed offsets are available after a restart with a million uncompacted commits."""

import contextlib
import struct
import time

from tests.bench.kafka import partitions
from tests.bench.kafka.session import REQUEST_TIMEOUT_S, START_TIMEOUT_S, Session, reconnect, records_in
from tests.bench.members import decode_response, frame
from tests.support.raw_client import ConnectionClosed, RawClient, connections, eventually

GROUPS = [f"group-{number}" for number in range(100)]
PARTITIONS = 100
COMMITS_PER_PARTITION = 100
COMMIT_VERSION = 8
OFFSETS_TOPIC = "__consumer_offsets"
OFFSETS_PARTITIONS = 50
_OFFSET_PLACEHOLDER = 0x1122334455667788


def run(session: Session, name: str) -> None:
    """Record the seconds from exec until every group returns its last committed offset."""
    last_offset = session.scaled(COMMITS_PER_PARTITION)
    if name not in session.client.topic_names():
        _commit(session, name, last_offset)
    broker = session.broker
    assert records_in(session.client, OFFSETS_TOPIC, OFFSETS_PARTITIONS) >= len(GROUPS) * PARTITIONS * last_offset
    segments = list(broker.data_directory.glob(f"{OFFSETS_TOPIC}-*/*.log"))
    assert len(segments) == OFFSETS_PARTITIONS, "a segment was rolled and may have been compacted"
    broker.stop()
    start_time = time.perf_counter()
    broker.launch()
    offsets = _wait_for_offsets(session, name)
    session.add_sample(name, time.perf_counter() - start_time)
    reconnect(session)
    assert offsets == {last_offset}, offsets


def _commit(session: Session, topic: str, last_offset: int) -> None:
    partitions.create_topic(session.client, topic, PARTITIONS)
    session.client.request("find_coordinator", 1, key=GROUPS[0], key_type=0)  # creates the offsets topic
    _wait_for_offsets(session, topic)
    rows = [
        {"partition_index": index, "committed_offset": _OFFSET_PLACEHOLDER, "committed_metadata": ""}
        for index in range(PARTITIONS)
    ]
    values = {"generation_id_or_member_epoch": -1, "member_id": "", "topics": [{"name": topic, "partitions": rows}]}
    requests = [frame("offset_commit", COMMIT_VERSION, group_id=group, **values) for group in GROUPS]
    responses = set()
    with connections(session.address, len(GROUPS), timeout_s=REQUEST_TIMEOUT_S) as clients:
        for offset in range(1, last_offset + 1):
            for client, request in zip(clients, requests, strict=True):
                client.socket.sendall(
                    request.replace(struct.pack(">q", _OFFSET_PLACEHOLDER), struct.pack(">q", offset))
                )
            responses.update(client.receive_frame() for client in clients)
    for response in responses:
        [result] = decode_response("offset_commit", COMMIT_VERSION, response).topics
        assert all(row.error_code == 0 for row in result.partitions), result


def _wait_for_offsets(session: Session, topic: str) -> set[int]:
    """Wait until every group is loaded, and return the groups' distinct offsets for the last partition."""
    topics = [{"name": topic, "partition_indexes": [PARTITIONS - 1]}]
    offsets: list[int] = []

    def fetch_remaining() -> bool:
        with contextlib.suppress(OSError, ConnectionClosed), RawClient(session.address) as client:
            for group in GROUPS[len(offsets) :]:
                response = client.request("offset_fetch", 7, group_id=group, topics=topics, require_stable=False)
                if response.error_code:
                    break
                offsets.append(response.topics[0].partitions[0].committed_offset)
        return len(offsets) == len(GROUPS)

    eventually(fetch_remaining, timeout_s=START_TIMEOUT_S, interval_s=0.05, what="committed offsets")
    return set(offsets)
