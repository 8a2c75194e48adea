"""Attacks on the state of coordinators and producers."""

import itertools

from odradek.broker.runtime.state_budget import StateKind
from odradek.protocol.errors import ErrorCode
from tests.support.clients.consumer_groups import RawConsumerMember
from tests.support.clients.groups import RawClassicMember, subscription
from tests.support.clients.offsets import commit as commit_offset
from tests.support.clients.raw_client import produce_values
from tests.support.clients.transactional_producer import RawProducer, init_producer_id
from tests.support.faults.tenant_attacks.deployment import REQUEST_MEMORY, TOPIC, Tenant
from tests.support.faults.tenant_attacks.neighbour import build_batch
from tests.support.faults.tenant_attacks.registry import Area, fill, is_served

AREA = Area({REQUEST_MEMORY: 2_000_000})
COORDINATOR_THREADS = 4
MAX_ID_LENGTH = 32_000
MAX_METADATA_LENGTH = 4096


@AREA.attack_state(StateKind.MEMBERS)
def join_with_large_metadata(attacker: Tenant, maximum: int) -> None:
    client = attacker.connect(attacker.deployment.group_coordinator)

    def join(size: int) -> int:
        protocols = [("range", subscription(user_data=bytes(size)))]
        member = RawClassicMember(client, attacker.new_id(), protocols, session_timeout_ms=1_800_000)
        return member.try_join(3).error_code or member.try_sync().error_code

    fill(attacker, join, 900_000)


@AREA.attack_state(StateKind.OPEN_TRANSACTIONS)
def leave_offsets_uncommitted(attacker: Tenant, maximum: int) -> None:
    deployment, count = attacker.deployment, min(200, maximum // 200_000)
    groups, transactions = map(attacker.connect, (deployment.group_coordinator, deployment.transaction_coordinator))
    topic, group = attacker.create_topic(count, attacker.user), attacker.user
    for index in range(count):  # so that the transactions add no offsets
        commit_offset(groups, group, topic, 0, partition=index, metadata="x" * MAX_METADATA_LENGTH)

    def commit(size: int) -> bool:
        producer, metadata = RawProducer(groups, attacker.new_id()), "x" * min(size, MAX_METADATA_LENGTH)
        response = init_producer_id(transactions, producer.transactional_id, timeout_ms=900_000)
        if response.error_code:
            return True
        producer.producer_id, producer.epoch = response.producer_id, response.producer_epoch
        offsets = [(topic, index, 0) for index in range(size // len(metadata))]
        return any(producer.commit_offsets(group, offsets, version=5, metadata=metadata))

    fill(attacker, commit, count * MAX_METADATA_LENGTH)


@AREA.attack_state(StateKind.GROUPS)
def create_groups_with_long_ids(attacker: Tenant, maximum: int) -> None:
    client = attacker.connect(attacker.deployment.group_coordinator)
    fill(attacker, lambda size: RawClassicMember(client, attacker.new_id(size)).commit(TOPIC, 0), MAX_ID_LENGTH)


@AREA.attack_state(StateKind.OFFSETS)
def commit_long_metadata(attacker: Tenant, maximum: int) -> None:
    client, count = attacker.connect(attacker.deployment.group_coordinator), min(200, maximum // 200_000)
    topic = attacker.create_topic(count, attacker.user)

    def commit(size: int) -> bool:
        metadata = "x" * min(size, MAX_METADATA_LENGTH)
        rows = [{"partition_index": index, "committed_metadata": metadata} for index in range(size // len(metadata))]
        topics = [{"name": topic, "partitions": rows}]
        response = client.request("offset_commit", 8, group_id=attacker.new_id(), topics=topics)
        return any(row.error_code for row in response.topics[0].partitions)

    fill(attacker, commit, count * MAX_METADATA_LENGTH)


@AREA.attack_state(StateKind.TRANSACTIONAL_IDS)
def create_long_transactional_ids(attacker: Tenant, maximum: int) -> None:
    client = attacker.connect(attacker.deployment.transaction_coordinator)
    fill(attacker, lambda size: init_producer_id(client, attacker.new_id(size)).error_code, MAX_ID_LENGTH)


@AREA.attack_state(StateKind.PRODUCER_IDS)
def invent_producer_ids(attacker: Tenant, maximum: int) -> None:
    client, producer_ids, count = attacker.connect(), itertools.count(10**9), min(1000, maximum // 100_000)

    def produce(topic: str, partition_count: int) -> bool:
        records = {
            index: build_batch(producer_id=next(producer_ids), producer_epoch=0, base_sequence=0)
            for index in range(partition_count)
        }
        response = client.request("produce", 9, **produce_values(topic, records))
        return all(row.error_code for row in response.responses[0].partition_responses)

    for _ in range(40):  # the neighbour uses this partition too
        produce(TOPIC, 1)
    topic = attacker.create_topic(count, attacker.user)
    fill(attacker, lambda size: produce(topic, size), count)


@AREA.attack(COORDINATOR_THREADS, is_served)
def resolve_slow_regexes(attacker: Tenant, maximum: int) -> None:
    _subscribe_repeatedly(attacker, group_count=2 * maximum, padding=1)


@AREA.attack(REQUEST_MEMORY)
def queue_long_regexes(attacker: Tenant, maximum: int) -> None:
    _subscribe_repeatedly(attacker, group_count=maximum // 2 // MAX_ID_LENGTH, padding=MAX_ID_LENGTH)


def _subscribe_repeatedly(attacker: Tenant, *, group_count: int, padding: int) -> None:
    """Start resolutions of a regular expression that takes much longer to match than to compile."""
    for _ in range(6):
        attacker.create_topic(1, attacker.new_id(249))
    client = attacker.connect(attacker.deployment.group_coordinator)
    members = [RawConsumerMember(client, attacker.new_id(), "m") for _ in range(group_count)]
    regex = "(?P<name>.?)" * 32 + "(.?x?){1000}" + f"[{'x' * min(padding, MAX_ID_LENGTH - 4000)}]"
    remaining = itertools.cycle(members)

    def subscribe() -> None:
        member = next(remaining)
        assert member.join(subscribed_topic_regex=regex).error_code in (0, ErrorCode.COORDINATOR_NOT_AVAILABLE)
        member.leave()

    attacker.repeat(subscribe)
