"""Runs a mixed load with topic, group, producer and connection churn, and reports resource trends.

Every cycle uses new names and ids, and all expiration times are seconds long, so any lasting growth is a leak. The
first third of the run is warm-up. Exits with 1 if the median of the last third exceeds that of the second by more than
the tolerance, the broker logs an error, or `odradek verify` fails.
"""

import argparse
import os
import time
from statistics import linear_regression, median
from typing import Any

from tests.bench.harness import process
from tests.bench.harness.bench import Bench
from tests.bench.harness.report import Table
from tests.bench.harness.requests import now_ms
from tests.support.brokers.process import BrokerProcess
from tests.support.clients import cli
from tests.support.clients.raw_client import RawClient, eventually, fetch_row, fetch_values, produce_values
from tests.support.clients.wire import Struct
from tests.support.formats import batches

TOLERANCES = {"RSS MB": 2.0, "descriptors": 5, "threads": 2}
PROPERTIES = {
    "offsets.topic.num.partitions": "4",
    "transaction.state.log.num.partitions": "4",
    "offsets.retention.minutes": "1",
    "max.incremental.fetch.session.cache.slots": "100",
    "group.consumer.heartbeat.interval.ms": "1000",
    "group.consumer.min.heartbeat.interval.ms": "1000",
    **dict.fromkeys(
        (
            "group.consumer.min.session.timeout.ms",
            "group.consumer.session.timeout.ms",
            "log.initial.task.delay.ms",
            "log.retention.check.interval.ms",
            "log.segment.delete.delay.ms",
            "offsets.retention.check.interval.ms",
            "producer.id.expiration.check.interval.ms",
            "transaction.remove.expired.transaction.cleanup.interval.ms",
        ),
        "5000",
    ),
    **dict.fromkeys(
        (
            "log.cleaner.delete.retention.ms",
            "log.retention.ms",
            "log.roll.ms",
            "producer.id.expiration.ms",
            "transactional.id.expiration.ms",
        ),
        "20000",
    ),
}
TOPICS = {"retained": {}, "compacted": {"cleanup_policy": "compact"}, "scheduled": {"delivery_mode": "scheduled"}}


def call(client: RawClient, api: str, version: int, **values: Any) -> Struct:
    """Send a request until it succeeds, because coordinators return errors while they load."""

    def attempt() -> Struct:
        response = client.request(api, version, **values)
        assert response.error_code == 0, response
        return response

    return eventually(attempt, what=api)


def build_batch(cycle: int, **fields: Any) -> bytes:
    due_ms = now_ms() + 500
    records = [batches.Record(os.urandom(50 << cycle % 7), b"%d" % key, timestamp=due_ms) for key in range(10)]
    return batches.build(records, codec=cycle % 5, **fields)


def produce_and_fetch(client: RawClient, cycle: int, topics: list[str]) -> None:
    batch = build_batch(cycle, producer_id=client.producer_id(), producer_epoch=0, base_sequence=0)
    for topic in topics:
        assert client.fetch(topic, client.append(topic, batch), session_epoch=0).error_code == 0
    assert client.list_offset(topics[-1], 1).error_code == 0


def run_transaction(client: RawClient, cycle: int, topic: str) -> None:
    """Commit, abort or abandon a transaction."""
    name = f"transaction-{cycle}"
    call(client, "find_coordinator", 3, key=name, key_type=1)
    response = call(client, "init_producer_id", 1, transactional_id=name, transaction_timeout_ms=10_000)
    producer = {"producer_id": response.producer_id, "producer_epoch": response.producer_epoch}
    batch = build_batch(cycle, attributes=batches.TRANSACTIONAL, base_sequence=0, **producer)
    for target in ("retained", topic):
        client.append(target, batch, version=12, transactional_id=name)
    if cycle % 3:
        call(client, "end_txn", 5, transactional_id=name, committed=cycle % 3 == 1, **producer)


def run_group(client: RawClient, cycle: int, topic: str) -> None:
    """Join a classic or consumer group and commit. Then delete the group, leave it or abandon it."""
    group, topics = f"group-{cycle}", ["retained", topic]
    call(client, "find_coordinator", 3, key=group, key_type=0)
    if cycle % 2:
        joined = call(
            client,
            "join_group",
            3,
            group_id=group,
            member_id="",
            session_timeout_ms=6000,
            rebalance_timeout_ms=6000,
            protocol_type="consumer",
            protocols=[{"name": "range", "metadata": bytes(10)}],
        )
        member, epoch = {"group_id": group, "member_id": joined.member_id}, joined.generation_id
        call(client, "sync_group", 2, generation_id=epoch, assignments=[], **member)
    else:
        member = {"group_id": group, "member_id": f"member-{cycle}"}
        epoch = call(
            client,
            "consumer_group_heartbeat",
            1,
            member_epoch=0,
            rebalance_timeout_ms=6000,
            subscribed_topic_names=topics,
            subscribed_topic_regex=f"{topic}|{cycle}",
            topic_partitions=[],
            **member,
        ).member_epoch
    offsets = [{"name": name, "partitions": [{"partition_index": 0, "committed_offset": 1}]} for name in topics]
    response = client.request("offset_commit", 9, generation_id_or_member_epoch=epoch, topics=offsets, **member)
    assert response.topics[0].partitions[0].error_code == 0, response
    if cycle % 3 and cycle % 2:
        call(client, "leave_group", 2, **member)
    elif cycle % 3:
        call(client, "consumer_group_heartbeat", 1, member_epoch=-1, **member)
    if cycle % 3 == 1:
        client.request("delete_groups", 2, groups_names=[group])


def abandon_connections(address: tuple[str, int], topic: str) -> None:
    """Disconnect during a delayed fetch, before reading a response, and in the middle of a frame."""
    topics = [{"topic": topic, "partitions": [fetch_row(0, 0)]}]
    for min_bytes in (1 << 24, 1):
        with RawClient(address) as client:
            client.send("fetch", 11, **fetch_values(topics, version=11, min_bytes=min_bytes, max_wait_ms=3_600_000))
    with RawClient(address) as client:
        client.socket.sendall(client.frame("produce", 9, **produce_values(topic, {0: bytes(500_000)}))[1][:100_000])


def run_cycle(broker: BrokerProcess, cycle: int) -> None:
    address, topic = (broker.host, broker.port), f"topic-{cycle // 2}"
    with RawClient(address, client_id=f"client-{cycle}") as client:
        call(client, "api_versions", 3, client_software_name="soak", client_software_version=str(cycle))
        if cycle % 2 == 0:
            client.create_topic(topic, 2, **list(TOPICS.values())[cycle % 3])
        elif cycle > 10:
            client.delete_topic(f"topic-{cycle // 2 - 5}")
        produce_and_fetch(client, cycle, [*TOPICS, topic])
        run_transaction(client, cycle, topic)
        run_group(client, cycle, topic)
    abandon_connections(address, topic)
    if cycle % 50 == 0:
        for page in ("/metrics", "/", f"/topics/{topic}", "/groups"):
            broker.http_get(page)


def sample(broker: BrokerProcess) -> tuple[float, ...]:
    """Return a value for each key of TOLERANCES."""
    return broker.resident_bytes() / 1e6, process.count_descriptors(broker.pid), process.count_threads(broker.pid)


def cpu_seconds(broker: BrokerProcess) -> float:
    """Return the CPU time of this process, the broker and its children."""
    return time.process_time() + process.cpu_seconds(broker.pid)


def soak(broker: BrokerProcess, duration_s: float, cpu_share: float) -> bool:
    """Run the load, print the trends and return whether they are flat."""
    with broker.connect() as client:
        for name, configs in TOPICS.items():
            client.create_topic(name, **configs)
        # Fill the bounded cache of coordinator partitions, which would look like a leak for most of the run.
        call(client, "find_coordinator", 3, key="warm-up", key_type=0)
        client.request("find_coordinator", 4, key_type=0, coordinator_keys=[f"warm-up-{n}" for n in range(20_000)])
    started, started_cpu_s, next_report_s = time.monotonic(), cpu_seconds(broker), 0.0
    samples: dict[float, tuple[float, ...]] = {}
    table = Table(dict.fromkeys(("minutes", "cycles", *TOLERANCES), 12))
    while (elapsed_s := time.monotonic() - started) < duration_s:
        run_cycle(broker, len(samples))
        time.sleep(max(0, started + (cpu_seconds(broker) - started_cpu_s) / cpu_share - time.monotonic()))
        samples[elapsed_s] = sample(broker)
        if elapsed_s >= next_report_s:
            next_report_s += duration_s / 15
            table.print_row(*(str(round(value, 1)) for value in (elapsed_s / 60, len(samples), *samples[elapsed_s])))
    verdicts = []
    for index, (name, tolerance) in enumerate(TOLERANCES.items()):
        series = {at_s: values[index] for at_s, values in samples.items() if at_s >= duration_s / 3}
        before = median(value for at_s, value in series.items() if at_s < duration_s * 2 / 3)
        after = median(value for at_s, value in series.items() if at_s >= duration_s * 2 / 3)
        slope = linear_regression(list(series), list(series.values())).slope * 60
        verdicts.append(after - before <= tolerance)
        print(f"{name}: {before:.1f} -> {after:.1f}, {slope:+.2f} per minute, {'flat' if verdicts[-1] else 'GROWING'}")
    return all(verdicts)


def check_leaks(bench: Bench) -> None:
    with bench.run_broker(PROPERTIES) as (broker, client):
        client.close()
        is_flat = soak(broker, bench.options.minutes * 60, bench.options.cpu)
        assert broker.stop() == 0
        assert not broker.logged_errors(), broker.logged_errors()[:10]
        cli.run("verify", str(broker.data_directory))
    assert is_flat, "a resource keeps growing"


PARTS = {"leaks": check_leaks}


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--minutes", type=float, default=30)
    parser.add_argument("--cpu", type=float, default=0.15, help="share of one core for the broker and the load")
