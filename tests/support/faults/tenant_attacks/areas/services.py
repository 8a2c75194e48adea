"""Attacks on the controller, quota sensors, remote reads and the state of a cluster member."""

from odradek.broker.api.forwarding import MAX_LOCAL_REQUESTS
from odradek.broker.client.connection_state import encode_request
from odradek.broker.metadata.controller.base import LARGE_SLOTS, SLOTS
from odradek.broker.remote.timestamps import MAX_SEARCHES
from odradek.protocol.messages.envelope import EnvelopeRequest
from tests.support.brokers import tiered
from tests.support.brokers.process import BrokerProcess
from tests.support.clients.raw_client import fetch_row, fetch_values, produce_values
from tests.support.faults.tenant_attacks.deployment import REQUEST_MEMORY, Tenant
from tests.support.faults.tenant_attacks.registry import Area, grows, is_served
from tests.support.formats import batches

MAX_PENDING_KEY = "remote.log.reader.max.pending.tasks"
DEFAULT_MAX_PENDING = 100
MAX_REJECTED_PRODUCERS = 10_000
TOPIC_RESOURCE = 2
PRODUCE_ERRORS = 'kafka_network_requestmetrics_errors_total{request="Produce"'
DELAYED_FETCHES = 'kafka_server_delayedoperationpurgatory_purgatorysize{delayedOperation="Fetch"}'


def throttle_remote_reads(node: BrokerProcess) -> None:
    properties = tiered.tiered_properties(node.directory / "store")
    if "odradek.cluster.postgres.url" in node.properties:
        del properties["odradek.object.store.url"]
        properties |= {"remote.log.storage.system.enable": "false", "odradek.cluster.offload.interval.ms": "1000"}
    node.properties |= properties | {"remote.log.manager.fetch.max.bytes.per.second": "1"}


AREA = Area(small_limits={MAX_PENDING_KEY: 2, REQUEST_MEMORY: 64_000_000}, configure=throttle_remote_reads)


@AREA.attack(SLOTS, is_served)
def alter_configs(attacker: Tenant, maximum: int) -> None:
    client, topic = attacker.connect(), {"resource_type": TOPIC_RESOURCE, "resource_name": attacker.create_topic(1)}
    changes = [topic | {"configs": [{"name": "segment.jitter.ms", "value": value}]} for value in "12"]
    attacker.flood([client.frame("alter_configs", 2, resources=[change])[1] for change in changes], maximum + 2)


@AREA.attack(LARGE_SLOTS, is_served)
def validate_large_topics(attacker: Tenant, maximum: int) -> None:
    topic = {"name": attacker.new_id(), "num_partitions": 1000, "replication_factor": 1}
    _, frame = attacker.connect().frame("create_topics", 7, topics=[topic], timeout_ms=30_000, validate_only=True)
    attacker.flood([frame], 4 * maximum)


@AREA.attack(REQUEST_MEMORY, grows("odradek_quota_uses", 50))
def invent_client_ids(attacker: Tenant, maximum: int) -> None:
    client = attacker.connect()
    entity = [
        {"entity_type": "user", "entity_name": attacker.user or "ANONYMOUS"},
        {"entity_type": "client-id", "entity_name": None},
    ]
    client.request(
        "alter_client_quotas", 1, entries=[{"entity": entity, "ops": [{"key": "request_percentage", "value": 1e6}]}]
    )
    for _ in range(maximum // 4 // 32_000):  # more than the cache holds
        client.client_id = attacker.new_id(32_000)
        client.metadata([])


@AREA.attack(MAX_REJECTED_PRODUCERS, grows(PRODUCE_ERRORS, MAX_REJECTED_PRODUCERS), needs_cluster=True)
def produce_to_missing_partitions(attacker: Tenant, maximum: int) -> None:
    client, batch = attacker.connect(), batches.from_values("v", producer_id=1, producer_epoch=0, base_sequence=0)
    client.send("produce", 9, **produce_values(attacker.new_id(), dict.fromkeys(range(maximum + 1), batch)))
    client.receive_frame()


@AREA.attack(MAX_LOCAL_REQUESTS, grows(DELAYED_FETCHES, MAX_LOCAL_REQUESTS // 2), needs_cluster=True)
def forward_waiting_fetches(attacker: Tenant, maximum: int) -> None:
    topics = [{"topic": attacker.create_topic(1), "partitions": [fetch_row(0, 0)]}]
    _, fetch = attacker.connect().frame("fetch", 11, **fetch_values(topics, version=11, max_wait_ms=60_000))
    envelope = EnvelopeRequest(request_data=fetch[4:], request_principal=b"User:any", client_host_address=bytes(4))
    payload = bytes(encode_request(envelope, 0, 0, "attacker"))
    for _ in range(2 * maximum):
        attacker.send_unread(len(payload).to_bytes(4) + payload)


def create_remote_topic(attacker: Tenant, partition_count: int) -> str:
    """Return a new topic in which the first segment of each partition is only in the object store."""
    client, topic = attacker.connect(), attacker.create_topic(partition_count)
    configs = [{"name": key.replace("_", "."), "value": value} for key, value in tiered.TIERED_TOPIC.items()]
    resource = {"resource_type": TOPIC_RESOURCE, "resource_name": topic, "configs": configs}
    [result] = client.request("alter_configs", 2, resources=[resource]).responses
    assert not result.error_code, result
    offsets = [tiered.fill_segments(client, topic, 1, partition) for partition in range(partition_count)]
    for partition, offset in enumerate(offsets):
        tiered.wait_until_remote_only(attacker.deployment.leader, topic, offset, partition)
    return topic


@AREA.attack(DEFAULT_MAX_PENDING, grows("odradek_remote_pending_reads"))
def fetch_remote_segments(attacker: Tenant, maximum: int) -> None:
    count = int(attacker.deployment.leader.properties.get(MAX_PENDING_KEY, maximum)) + 4
    client, topic = attacker.connect(), create_remote_topic(attacker, count)
    for partition in range(count):
        topics = [{"topic": topic, "partitions": [fetch_row(partition, 0)]}]
        attacker.flood([client.frame("fetch", 11, **fetch_values(topics, version=11))[1]], pause_s=0.5)


@AREA.attack(MAX_SEARCHES, grows('odradek_remote_requests_total{operation="fetch"}'))
def search_remote_segments(attacker: Tenant, maximum: int) -> None:
    partitions = [{"partition_index": index, "timestamp": 0} for index in range(3)]
    topics = [{"name": create_remote_topic(attacker, len(partitions)), "partitions": partitions}]
    for _ in range(maximum):
        attacker.connect().send("list_offsets", 5, replica_id=-1, topics=topics)
