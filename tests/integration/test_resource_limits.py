"""The state budget, and running out of file descriptors."""

import re
import resource
import time
from functools import partial

import pytest

from odradek.protocol.errors import ErrorCode
from tests.support.brokers.process import is_reference_run
from tests.support.clients.admin import BROKER, alter_configs
from tests.support.clients.groups import RawClassicMember, find_coordinator
from tests.support.clients.metrics_scraper import scrape
from tests.support.clients.raw_client import eventually, produce_values
from tests.support.clients.transactional_producer import (
    RawProducer,
    describe_producers,
    fetch_offset,
    init_producer_id,
    write_marker,
)
from tests.support.formats import batches

pytestmark = pytest.mark.skipif(is_reference_run(), reason="Kafka has no such limits")

BUDGET = "odradek.state.memory.bytes"
REJECTED = ErrorCode.POLICY_VIOLATION
LOADING = ErrorCode.COORDINATOR_LOAD_IN_PROGRESS


def commit_with_retries(member):
    """Return the error code of a commit, once the broker has measured its state."""
    [code] = eventually(lambda: {member.commit("t", 0)} - {LOADING}, what="a final response")
    return code


def produce_as(client, producer_id, *, sequence=0, partition=0):
    batch = batches.from_values(
        "v", timestamp=int(time.time() * 1000), producer_id=producer_id, producer_epoch=0, base_sequence=sequence
    )
    return client.produce("t", batch, partition)


def join_consumer_group(client, group):
    return client.request(
        "consumer_group_heartbeat",
        1,
        group_id=group,
        member_id="m",
        member_epoch=0,
        rebalance_timeout_ms=30_000,
        subscribed_topic_names=["t"],
        topic_partitions=[],
    )


def test_state_above_the_budget_is_loaded_and_usable_but_cannot_grow(broker_factory):
    broker = broker_factory()
    with broker.connect() as client:
        client.create_topic("t", 2)
        client.create_topic("other")
        find_coordinator(client, "g")
        member = RawClassicMember(client, "g")
        member.become_stable()
        assert member.commit("t", 5) == join_consumer_group(client, "c").error_code == 0
        RawProducer(client, "old").init()
        for producer_id in range(100, 140):
            assert produce_as(client, producer_id).error_code == 0
    broker.properties[BUDGET] = "1"
    broker.restart()
    with broker.connect() as client:
        member.client = client
        for group in ("g", "c", "new"):
            find_coordinator(client, group)
        assert 5 in fetch_offset(client, "g", "t", stable=False)
        member.become_stable()
        assert member.commit("t", 6) == join_consumer_group(client, "c").error_code == 0
        assert member.commit("other", 6) == REJECTED
        assert RawClassicMember(client, "g").try_join().error_code == ErrorCode.COORDINATOR_NOT_AVAILABLE
        assert RawClassicMember(client, "new").try_join().error_code == REJECTED
        assert BUDGET in join_consumer_group(client, "new").error_message

        producer = RawProducer(client, "old").init()
        assert init_producer_id(client, "new").error_code == REJECTED
        response = client.request(
            "add_offsets_to_txn",
            3,
            transactional_id="old",
            producer_id=producer.producer_id,
            producer_epoch=producer.epoch,
            group_id="g",
        )
        assert response.error_code == LOADING

        assert produce_as(client, 139).base_offset == 39  # still detected as a duplicate
        assert produce_as(client, 139, sequence=1).base_offset == 40
        assert BUDGET in produce_as(client, 140).error_message
        assert write_marker(client, "t", 141, 0) == 0  # a marker is never rejected, but it adds no producer
        assert 141 not in [row.producer_id for row in describe_producers(client, "t").active_producers]
        assert produce_as(client, 100, partition=1).error_code == REJECTED


def test_full_budget_explains_itself_and_is_freed_by_deletion_or_a_higher_value(broker_factory):
    broker = broker_factory({BUDGET: "200000", "offsets.topic.num.partitions": "1"})
    with broker.connect() as client:
        client.create_topic("t")
        find_coordinator(client, "any")
        members = (RawClassicMember(client, f"leaked-{index}-".ljust(5_000, "x")) for index in range(100))
        first = next(members)
        assert first.commit("t", 0) == 0
        while sum(scrape(broker)["odradek_state_bytes"].values()) < 170_000:
            assert next(members).commit("t", 0) == 0
        [warning] = eventually(lambda: re.findall(".*growing=.*", broker.log_text()), what="the warning at 80 %")
        assert all(part in warning for part in ("growing='groups'", "'leaked-", f"{BUDGET}=200000"))
        eventually(lambda: "leaked-" in broker.http_get("/broker"), what="the samples in the console")

        for free in (
            partial(client.request, "delete_groups", 1, groups_names=[first.group]),
            partial(alter_configs, client, "", {BUDGET: "400000"}, resource_type=BROKER),
        ):
            rejected = next(member for member in members if commit_with_retries(member) == REJECTED)
            free()
            eventually(lambda member=rejected: member.commit("t", 0) == 0, what="free memory")
    eventually(lambda: f"limit reached {BUDGET}" in broker.log_text(), what="the warning about rejections")


@pytest.mark.linux
def test_broker_recovers_from_having_no_descriptors(broker_factory):
    broker = broker_factory(
        {
            "log.flush.offset.checkpoint.interval.ms": "20",
            "log.retention.check.interval.ms": "20",
            "log.initial.task.delay.ms": "0",
            "log.cleaner.backoff.ms": "20",
        }
    )

    def record(index):
        return batches.build([batches.Record(b"v", key=b"%d" % index, timestamp=1_000 * (index + 1))])

    with broker.connect() as client, broker.connect() as admin, broker.connect() as other:
        client.create_topic("t", **{"segment.ms": "1", "cleanup.policy": "compact", "flush.ms": "1"})
        for index in range(3):
            client.append("t", record(index))
        client.fetch_all("t")
        limits = resource.prlimit(broker.pid, resource.RLIMIT_NOFILE)
        resource.prlimit(broker.pid, resource.RLIMIT_NOFILE, (3, limits[1]))
        try:
            assert client.produce("t", record(3)).error_code == ErrorCode.KAFKA_STORAGE_ERROR
            admin.send(
                "create_topics",
                7,
                topics=[{"name": "new", "num_partitions": 1, "replication_factor": 1}],
                timeout_ms=30_000,
            )
            late = broker.connect()
            other.send("produce", 9, **produce_values("t", {0: batches.from_values("v" * 100, codec=batches.LZ4)}))
            other.expect_close()  # the compression library cannot be imported
            eventually(lambda: client.fetch("t", 0).error_code == ErrorCode.KAFKA_STORAGE_ERROR, what="failed fetch")
            eventually(lambda: "limit reached file.descriptors" in broker.log_text(), what="warning")
        finally:
            resource.prlimit(broker.pid, resource.RLIMIT_NOFILE, limits)
        assert admin.receive("create_topics", 7)[1].topics[0].error_code == 0
        with late:
            assert late.append("new", batches.from_values("v", codec=batches.LZ4)) == 0
        assert client.append("t", record(3)) == 3
        assert len(batches.parse_records(client.fetch_all("t"))) == 4
    assert broker.stop() == 0
