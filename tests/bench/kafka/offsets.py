"""Measures the time until committed offsets are available after a restart with a million uncompacted commits."""

import struct
from functools import partial

from tests.bench.harness.brokers import REQUEST_TIMEOUT_S, START_TIMEOUT_S, time_startup
from tests.bench.harness.requests import commit_values, count_records, decode_response, frame
from tests.bench.kafka import partitions
from tests.bench.kafka.session import Session
from tests.support.clients.raw_client import RawClient, connections, eventually

GROUPS = [f"group-{number}" for number in range(100)]
PARTITIONS = 100
COMMITS_PER_PARTITION = 100
COMMIT_VERSION = 8
OFFSETS_TOPIC = "__consumer_offsets"
OFFSETS_PARTITIONS = 50
_POLL_INTERVAL_S = 0.05
_OFFSET_PLACEHOLDER = 0x1122334455667788


def run(session: Session, name: str) -> None:
    """Record the seconds from exec until every group returns its last committed offset."""
    last_offset = session.bench.scaled(COMMITS_PER_PARTITION)
    if name not in session.client.topic_names():
        _commit(session, name, last_offset)
    broker = session.broker
    assert count_records(session.client, OFFSETS_TOPIC, OFFSETS_PARTITIONS) >= len(GROUPS) * PARTITIONS * last_offset
    segments = list(broker.data_directory.glob(f"{OFFSETS_TOPIC}-*/*.log"))
    assert len(segments) == OFFSETS_PARTITIONS, "a segment was rolled and may have been compacted"
    broker.stop()
    offsets: list[int] = []
    session.add_sample(name, time_startup(broker, partial(_fetch_offsets, name, offsets), _POLL_INTERVAL_S))
    session.reconnect()
    assert set(offsets) == {last_offset}, offsets


def _commit(session: Session, topic: str, last_offset: int) -> None:
    partitions.create_topic(session.client, topic, PARTITIONS)
    session.client.request("find_coordinator", 1, key=GROUPS[0], key_type=0)  # creates the offsets topic
    eventually(partial(_fetch_offsets, topic, [], session.client), timeout_s=START_TIMEOUT_S, what="the coordinators")
    values = (commit_values(group, [topic], PARTITIONS, _OFFSET_PLACEHOLDER) for group in GROUPS)
    requests = [frame("offset_commit", COMMIT_VERSION, **each) for each in values]
    responses = set()
    with connections(session.client.address, len(GROUPS), timeout_s=REQUEST_TIMEOUT_S) as clients:
        for offset in range(1, last_offset + 1):
            for client, request in zip(clients, requests, strict=True):
                client.socket.sendall(
                    request.replace(struct.pack(">q", _OFFSET_PLACEHOLDER), struct.pack(">q", offset))
                )
            responses.update(client.receive_frame() for client in clients)
    for response in responses:
        [result] = decode_response("offset_commit", COMMIT_VERSION, response).topics
        assert all(row.error_code == 0 for row in result.partitions), result


def _fetch_offsets(topic: str, offsets: list[int], client: RawClient) -> bool:
    """Extend `offsets` by those of the last partition in the remaining groups, and return whether all are loaded."""
    topics = [{"name": topic, "partition_indexes": [PARTITIONS - 1]}]
    for group in GROUPS[len(offsets) :]:
        response = client.request("offset_fetch", 7, group_id=group, topics=topics, require_stable=False)
        if response.error_code:
            return False
        offsets.append(response.topics[0].partitions[0].committed_offset)
    return True
