"""Attacks on the memory, sessions and files of the Kafka ports."""

from odradek.broker.runtime.limits import FETCHED_PARTITION_BYTES, MIN_CACHE_BYTES, MIN_LOGIN_BYTES
from odradek.broker.share.in_flight import MAX_STEP_RANGES
from odradek.broker.share.partition import RANGE_BYTES
from tests.support.clients.groups import RawClassicMember
from tests.support.clients.raw_client import eventually, fetch_row, fetch_values
from tests.support.clients.share_queue import join_share_group
from tests.support.faults.large_requests import exchange
from tests.support.faults.tenant_attacks.deployment import REQUEST_MEMORY, TOPIC, Tenant
from tests.support.faults.tenant_attacks.neighbour import build_batch
from tests.support.faults.tenant_attacks.registry import Area

MIB = 1024 * 1024
AREA = Area(
    {
        REQUEST_MEMORY: 16 * MIB,
        "odradek.request.max.elements": 10_000,
        "odradek.response.max.bytes": 8 * MIB,
        "group.share.max.share.sessions": 100,
    }
)
ASSIGNMENT_BYTES = 900_000


def build_describe_request(attacker: Tenant, response_bytes: int) -> bytes:
    """Return a small request for the group coordinator whose response exceeds a size."""
    client = attacker.connect(attacker.deployment.group_coordinator)
    member = RawClassicMember(client, attacker.new_id(), session_timeout_ms=1_800_000)
    member.become_stable(bytes(ASSIGNMENT_BYTES))
    return client.frame("describe_groups", 5, groups=[member.group] * (response_bytes // ASSIGNMENT_BYTES + 1))[1]


@AREA.attack(REQUEST_MEMORY)
def send_partial_frames(attacker: Tenant, maximum: int) -> None:
    for size, total in ((5 * MIB, maximum // 2), (MIB, maximum // 4)):
        for _ in range(total // size + 2):
            attacker.send_unread(size.to_bytes(4) + bytes(size - 1))


@AREA.attack(REQUEST_MEMORY)
def leave_responses_unread(attacker: Tenant, maximum: int) -> None:
    frame = build_describe_request(attacker, 2 * MIB)
    for _ in range(maximum // 2 // MIB):
        attacker.send_unread(frame * 4, attacker.deployment.group_coordinator)


@AREA.attack("odradek.request.max.elements")
def send_too_many_elements(attacker: Tenant, maximum: int) -> None:
    attacker.flood([attacker.connect().frame("describe_groups", 5, groups=["g"] * (maximum + 1))[1]])


@AREA.attack("odradek.response.max.bytes")
def request_oversized_response(attacker: Tenant, maximum: int) -> None:
    exchange(attacker.connect(attacker.deployment.group_coordinator), build_describe_request(attacker, maximum))


@AREA.attack(REQUEST_MEMORY)
def open_large_fetch_sessions(attacker: Tenant, maximum: int) -> None:
    client = attacker.connect()
    for size, count in ((500, maximum // 4 // FETCHED_PARTITION_BYTES // 500 + 1), (50, 10), (5, 10), (1, 5)):
        topics = [{"topic": TOPIC, "partitions": [fetch_row(1 + index, 0) for index in range(size)]}]
        _, frame = client.frame("fetch", 11, **fetch_values(topics, version=11, session_epoch=0))
        for _ in range(count):
            exchange(client, frame)


@AREA.attack(REQUEST_MEMORY)
def wait_without_sessions(attacker: Tenant, maximum: int) -> None:
    count = 250
    topics = [{"topic": attacker.create_topic(count), "partitions": [fetch_row(index, 0) for index in range(count)]}]
    _, frame = attacker.connect().frame("fetch", 11, **fetch_values(topics, version=11, max_wait_ms=600_000))
    for _ in range(maximum // 2 // FETCHED_PARTITION_BYTES // count + 1):
        attacker.send_unread(frame)


@AREA.attack("group.share.max.share.sessions")
def open_share_sessions(attacker: Tenant, maximum: int) -> None:
    client, group = attacker.connect(), attacker.new_id()
    while not client.request("share_fetch", 1, group_id=group, member_id=attacker.new_id()).error_code:
        pass


@AREA.attack(REQUEST_MEMORY)
def lock_records_separately(attacker: Tenant, maximum: int) -> None:
    client, coordinator = attacker.connect(), attacker.connect(attacker.deployment.group_coordinator)
    topic, record_count = attacker.create_topic(1), 2000
    topics = [{"topic_id": client.topic(topic).topic_id, "partitions": [{"partition_index": 0}]}]
    values = {"member_id": "member", "topics": topics, "max_records": record_count, "max_bytes": MIB, "batch_size": 1}

    def acquire(group: str) -> bool:
        response = client.request("share_fetch", 1, group_id=group, **values)
        return any(row.acquired_records for topic in response.responses for row in topic.partitions)

    groups = [attacker.new_id() for _ in range(max(MIN_CACHE_BYTES, maximum // 4) // RANGE_BYTES // record_count + 2)]
    for group in groups:  # a new share group starts at the end of the log
        join_share_group(coordinator, group, topic, "member")
        eventually(lambda group=group: client.append(topic, build_batch()) >= 0 and acquire(group))
    for _ in range(record_count):
        client.append(topic, build_batch())
    for group in groups * (record_count // MAX_STEP_RANGES):
        acquire(group)


@AREA.attack(REQUEST_MEMORY, is_stranger=True)
def send_partial_logins(attacker: Tenant, maximum: int) -> None:
    size = MIB // 2
    for _ in range(max(MIN_LOGIN_BYTES, maximum // 16) // size):
        attacker.send_unread(size.to_bytes(4) + bytes(size // 3))
