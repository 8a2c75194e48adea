"""Attacks on the state of coordinators and producers."""

import itertools
from collections.abc import Callable

from tests.support.clients.consumer_groups import RawConsumerMember
from tests.support.clients.groups import RawClassicMember, subscription
from tests.support.clients.offsets import commit as commit_offset
from tests.support.clients.raw_client import produce_values
from tests.support.clients.transactional_producer import RawProducer, init_producer_id
from tests.support.faults.tenant_attacks.deployment import TOPIC, Tenant
from tests.support.faults.tenant_attacks.neighbour import build_batch
from tests.support.faults.tenant_attacks.registry import Area, Evidence

AREA = Area(
    {
        "odradek.groups.max.bytes": 2_000_000,
        "odradek.group.members.max.bytes": 2_000_000,
        "odradek.group.offsets.max.bytes": 500_000,
        "odradek.transactional.ids.max.bytes": 500_000,
        "odradek.open.transactions.max.bytes": 500_000,
        "odradek.coordinator.queued.max.bytes": 300_000,
        "odradek.max.producer.ids": 600,
    }
)
MAX_ID_LENGTH = 32_000
MAX_METADATA_LENGTH = 4096


def fill(send: Callable[[int], object], size: int) -> None:
    """Call `send` until it returns an error, with ever smaller sizes, so that not even a small request fits."""
    while size:
        if send(size):
            size //= 4


@AREA.attack("odradek.group.members.max.bytes", is_stored=True)
def join_with_large_metadata(attacker: Tenant, maximum: int) -> None:
    client = attacker.connect(attacker.deployment.group_coordinator)

    def join(size: int) -> int:
        protocols = [("range", subscription(user_data=bytes(size)))]
        member = RawClassicMember(client, attacker.new_id(), protocols, session_timeout_ms=1_800_000)
        return member.try_join(3).error_code or member.try_sync().error_code

    fill(join, 900_000)


@AREA.attack("odradek.open.transactions.max.bytes", is_stored=True)
def leave_offsets_uncommitted(attacker: Tenant, maximum: int) -> None:
    deployment, count = attacker.deployment, min(200, maximum // 50_000)
    groups, transactions = map(attacker.connect, (deployment.group_coordinator, deployment.transaction_coordinator))
    topic, group = attacker.create_topic(count), attacker.new_id()
    for index in range(count):  # so that the transactions add nothing to the limit on offsets
        commit_offset(groups, group, topic, 0, partition=index, metadata="x" * MAX_METADATA_LENGTH)

    def commit(size: int) -> bool:
        producer = RawProducer(transactions, attacker.new_id(), timeout_ms=900_000).init()
        producer.client, metadata = groups, "x" * min(size, MAX_METADATA_LENGTH)
        offsets = [(topic, index, 0) for index in range(size // len(metadata))]
        return any(producer.commit_offsets(group, offsets, version=5, metadata=metadata))

    fill(commit, count * MAX_METADATA_LENGTH)


@AREA.attack("odradek.groups.max.bytes", is_stored=True)
def create_groups_with_long_ids(attacker: Tenant, maximum: int) -> None:
    client = attacker.connect(attacker.deployment.group_coordinator)
    fill(lambda size: RawClassicMember(client, attacker.new_id(size)).commit(TOPIC, 0), MAX_ID_LENGTH)


@AREA.attack("odradek.group.offsets.max.bytes", is_stored=True)
def commit_long_metadata(attacker: Tenant, maximum: int) -> None:
    client, count = attacker.connect(attacker.deployment.group_coordinator), min(200, maximum // 50_000)
    topic = attacker.create_topic(count)

    def commit(size: int) -> bool:
        metadata = "x" * min(size, MAX_METADATA_LENGTH)
        rows = [{"partition_index": index, "committed_metadata": metadata} for index in range(size // len(metadata))]
        topics = [{"name": topic, "partitions": rows}]
        response = client.request("offset_commit", 8, group_id=attacker.new_id(), topics=topics)
        return any(row.error_code for row in response.topics[0].partitions)

    fill(commit, count * MAX_METADATA_LENGTH)


@AREA.attack("odradek.transactional.ids.max.bytes", is_stored=True)
def create_long_transactional_ids(attacker: Tenant, maximum: int) -> None:
    client = attacker.connect(attacker.deployment.transaction_coordinator)
    fill(lambda size: init_producer_id(client, attacker.new_id(size)).error_code, MAX_ID_LENGTH)


@AREA.attack("odradek.max.producer.ids", is_stored=True)
def invent_producer_ids(attacker: Tenant, maximum: int) -> None:
    client, producer_ids, count = attacker.connect(), itertools.count(10**9), min(1000, maximum // 100)

    def produce(topic: str, partition_count: int) -> bool:
        records = {
            index: build_batch(producer_id=next(producer_ids), producer_epoch=0, base_sequence=0)
            for index in range(partition_count)
        }
        response = client.request("produce", 9, **produce_values(topic, records))
        return all(row.error_code for row in response.responses[0].partition_responses)

    for _ in range(40):  # enough for the partition's own limit to apply
        produce(TOPIC, 1)
    topic = attacker.create_topic(count)
    fill(lambda size: produce(topic, size), count)


@AREA.attack("coordinator.threads", evidence=Evidence.SLOTS)
def resolve_slow_regexes(attacker: Tenant, maximum: int) -> None:
    _subscribe_repeatedly(attacker, group_count=2 * maximum, padding=1)


@AREA.attack("odradek.coordinator.queued.max.bytes")
def queue_long_regexes(attacker: Tenant, maximum: int) -> None:
    _subscribe_repeatedly(attacker, group_count=2 * maximum // MAX_ID_LENGTH, padding=MAX_ID_LENGTH)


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
        member.join(subscribed_topic_regex=regex)
        member.leave()

    attacker.repeat(subscribe)
