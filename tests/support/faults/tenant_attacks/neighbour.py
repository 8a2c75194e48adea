"""The work that a new tenant must be able to do during any attack."""

import json
import time

from tests.support.brokers.process import BrokerProcess
from tests.support.clients.consumer_groups import RawConsumerMember
from tests.support.clients.groups import RawClassicMember
from tests.support.clients.raw_client import RawClient, eventually, fetch_row, fetch_values
from tests.support.clients.share_queue import join_share_group
from tests.support.clients.streams_groups import RawStreamsMember, subtopology, topology
from tests.support.clients.transactional_producer import RawProducer
from tests.support.faults.tenant_attacks.deployment import PARTITION_COUNT, TOPIC, Deployment, Tenant, get_registry_port
from tests.support.formats import batches

RECORD_BYTES = 150_000
"""Large enough that the request needs a memory reservation."""


def build_batch(value: bytes = b"v", **options: object) -> bytes:
    return batches.from_values(value, timestamp=int(time.time() * 1000), **options)


def build_schema(doc: str, field_count: int = 1) -> str:
    fields = [{"name": f"f{index}", "type": "int", "default": 0} for index in range(field_count)]
    return json.dumps({"type": "record", "name": "R", "doc": doc, "fields": fields})


def work_as_neighbour(deployment: Deployment) -> None:
    """Connect as a new tenant, use every kind of client and the console, and assert that all succeed."""
    with deployment.create_tenant() as tenant:
        leader, coordinator = tenant.connect(), tenant.connect(deployment.group_coordinator)
        assert TOPIC in leader.topic_names()
        _create_topic(tenant, leader)
        _produce_and_fetch(leader)
        group = _join_and_commit(tenant, coordinator)
        _consume_from_share_group(tenant, leader, coordinator)
        _join_streams_group(tenant, coordinator)
        _run_transaction(tenant, leader, coordinator, group)
        for path in ("/readyz", "/", f"/groups/{group}", f"/topics/{TOPIC}/records?partition=1"):
            result = tenant.http(path)
            assert result.status == 200, (path, result)
        for node in filter(get_registry_port, deployment.nodes):
            _register_and_look_up(tenant, node)


def _register_and_look_up(tenant: Tenant, node: BrokerProcess) -> None:
    def call(path: str, schema: str | None = None) -> dict:
        result = tenant.call_registry(path, schema, node)
        assert result.status == 200, (path, result)
        return json.loads(result.text)

    subject = tenant.new_id()
    for schema in (build_schema(subject), build_schema(subject, 2)):  # the second one needs a compatibility check
        schema_id = call(f"/subjects/{subject}/versions", schema)["id"]
        assert call(f"/subjects/{subject}", schema)["id"] == schema_id
        assert json.loads(call(f"/schemas/ids/{schema_id}")["schema"]) == json.loads(schema)


def _create_topic(tenant: Tenant, client: RawClient) -> None:
    configs = [{"name": "retention.ms", "value": "60000"}]
    topic = {"name": tenant.new_id(), "num_partitions": 1, "replication_factor": 1, "configs": configs}
    [result] = client.request("create_topics", 7, topics=[topic], timeout_ms=30_000).topics
    assert result.error_code == 0, result


def _produce_and_fetch(leader: RawClient) -> None:
    batch = build_batch(bytes(RECORD_BYTES), producer_id=leader.producer_id(), producer_epoch=0, base_sequence=0)
    offset = leader.append(TOPIC, batch)
    assert leader.append(TOPIC, batch) == offset, "the duplicate was not detected"
    topics = [{"topic": TOPIC, "partitions": [fetch_row(0, offset)]}]
    response = leader.request("fetch", 11, **fetch_values(topics, version=11, max_wait_ms=20_000, session_epoch=0))
    assert len(response.responses[0].partitions[0].records) >= RECORD_BYTES, response


def _join_and_commit(tenant: Tenant, coordinator: RawClient) -> str:
    classic = RawClassicMember(coordinator, tenant.new_id())
    classic.become_stable()
    consumer = RawConsumerMember(coordinator, tenant.new_id(), "member")
    codes = [consumer.join(TOPIC).error_code, classic.commit(TOPIC, 1), classic.leave()]
    assert not any(codes), codes
    eventually(lambda: consumer.report_owned().error_code == 0 and consumer.assigned, what="an assignment")
    consumer.leave()
    return classic.group


def _consume_from_share_group(tenant: Tenant, leader: RawClient, coordinator: RawClient) -> None:
    group = tenant.new_id()
    join_share_group(coordinator, group, TOPIC, "member")
    topics = [{"topic_id": tenant.deployment.topic_id, "partitions": [{"partition_index": 0}]}]
    values = {"group_id": group, "member_id": "member", "topics": topics, "max_records": 1, "batch_size": 1}

    def acquire_record() -> bool:
        leader.append(TOPIC, build_batch())  # a new share group starts at the end of the log
        response = leader.request("share_fetch", 1, max_bytes=1000, **values)
        assert response.error_code == 0, response
        return any(row.acquired_records for topic in response.responses for row in topic.partitions)

    eventually(acquire_record, what="a record from the share group")


def _join_streams_group(tenant: Tenant, coordinator: RawClient) -> None:
    member = RawStreamsMember(coordinator, tenant.new_id(), "member")
    response = member.join(topology(subtopology("0", TOPIC, changelogs=[tenant.new_id()])))
    assert response.error_code == 0, response
    eventually(lambda: member.report_owned().error_code == 0 and member.active, what="active tasks")
    member.leave()


def _run_transaction(tenant: Tenant, leader: RawClient, group_coordinator: RawClient, group: str) -> None:
    coordinator = tenant.connect(tenant.deployment.transaction_coordinator)
    producer = RawProducer(coordinator, tenant.new_id()).init()
    codes = [*producer.add_partitions(TOPIC, *range(PARTITION_COUNT)), producer.add_group(group)]
    producer.client = leader
    offset = producer.send(TOPIC, "v")
    producer.client = group_coordinator
    codes += producer.commit_offsets(group, [(TOPIC, 0, offset)])
    producer.client = coordinator
    codes.append(producer.finish(commit=True))
    assert not any(codes), codes
    eventually(lambda: leader.list_offset(TOPIC, -1, isolation=1).offset > offset, what="the commit marker")
