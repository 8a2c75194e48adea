"""Measures heartbeats of 1,000 groups of 5 members, rebalances of 200 members, and offset commit rates."""

import itertools
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager

from tests.bench.harness.bench import Bench
from tests.bench.harness.brokers import Broker
from tests.bench.harness.connection_pool import open_pool
from tests.bench.harness.process import CpuMeter
from tests.bench.harness.requests import commit_values, decode_response, frame
from tests.bench.micro.members import (
    CONSUMER_HEARTBEAT_VERSION,
    HEARTBEAT_VERSION,
    JOIN_VERSION,
    SYNC_VERSION,
    ClassicMembers,
    ConsumerMembers,
)
from tests.support.clients.groups import find_coordinator
from tests.support.clients.raw_client import RawClient, eventually

GROUPS = 1_000
MEMBERS = 5
PARTITIONS = 10
CLASSIC_INTERVAL_S = 3.0
CONSUMER_INTERVAL_S = 5.0
SESSION_MS = 15_000
HEARTBEAT_DURATION_S = 20.0
"""Longer than the session timeout, so that a member with missed heartbeats would be evicted."""

LARGE_GROUP = 200
LARGE_PARTITIONS = 1_000

COMMITS, FLUSHED_COMMITS = 20_000, 4_000
COMMIT_VERSION = 9


@contextmanager
def _run_coordinator(bench: Bench, properties: Mapping[str, str]) -> Iterator[tuple[Broker, RawClient]]:
    with bench.run_broker(properties) as (broker, client):
        find_coordinator(client, "any")
        yield broker, client


# -- heartbeats ------------------------------------------------------------------------------------------------------


def heartbeats(bench: Bench) -> None:
    """Send heartbeats for longer than the session timeout and check that no member is evicted. Runs once."""
    count, duration_s = bench.scaled(GROUPS) * MEMBERS, HEARTBEAT_DURATION_S * bench.scale

    def measure(protocol: str, api: str, version: int, frames: Sequence[bytes], interval_s: float) -> None:
        def check(response: bytes) -> None:
            heartbeat = decode_response(api, version, response)
            assert heartbeat.error_code == 0, heartbeat

        name = f"{GROUPS:,} {protocol} groups of {MEMBERS}, every {interval_s:.0f} s"
        meter = CpuMeter(broker.pid)
        latencies = pool.send_periodically(frames, interval_s, duration_s, check)
        bench.add(f"{name}: broker CPU", "%", meter.read().percent, "no evictions")
        bench.add(f"{name}: sent", "beats/s", len(latencies) / duration_s)
        bench.add_latencies(f"{name}: latency", latencies)

    with _run_coordinator(bench, {"group.initial.rebalance.delay.ms": "3000"}) as (broker, client):
        client.create_topic("beats", PARTITIONS)
        with open_pool(client.address, count) as pool:
            classic = ClassicMembers(pool, MEMBERS, "beats", PARTITIONS, SESSION_MS)
            classic.join_and_sync()
            frames = [classic.heartbeat_frame(index, classic.generation) for index in range(count)]
            measure("classic", "heartbeat", HEARTBEAT_VERSION, frames, CLASSIC_INTERVAL_S)
            _assert_groups_stable(client, [classic.group(index) for index in range(0, count, MEMBERS)])
        with open_pool(client.address, count) as pool:
            consumer = ConsumerMembers(pool, MEMBERS, "beats")
            for index, response in enumerate(pool.exchange([consumer.join_frame(index) for index in range(count)])):
                consumer.apply_response(index, response)
            consumer.reconcile(PARTITIONS)
            frames = [consumer.heartbeat_frame(index, include_owned=False) for index in range(count)]
            measure("consumer", "consumer_group_heartbeat", CONSUMER_HEARTBEAT_VERSION, frames, CONSUMER_INTERVAL_S)
            assert all(consumer.is_stable(client, first) for first in range(0, count, MEMBERS))


def _assert_groups_stable(client: RawClient, groups: Sequence[str]) -> None:
    described = client.request("describe_groups", 4, groups=list(groups)).groups
    assert all(row.group_state == "Stable" and len(row.members) == MEMBERS for row in described)


# -- rebalances ------------------------------------------------------------------------------------------------------


def rebalances(bench: Bench) -> None:
    """Rebalance a large group. The time counts from the last join."""
    with _run_coordinator(bench, {"group.initial.rebalance.delay.ms": "1000"}) as (_, client):
        client.create_topic("large", LARGE_PARTITIONS)
        with open_pool(client.address, LARGE_GROUP) as pool:
            classic = ClassicMembers(pool, LARGE_GROUP, "large", LARGE_PARTITIONS, 60_000)
            is_leader = classic.join_and_sync()
            samples = [_rejoin_all(classic, is_leader) for _ in range(bench.rounds)]
        bench.add(f"rebalance of {LARGE_GROUP} classic members", "ms", samples, "<= 2,000")
        for number in range(bench.rounds):
            with open_pool(client.address, LARGE_GROUP) as pool:
                group = ConsumerMembers(pool, LARGE_GROUP, "large", name=f"large-{number}")
                bench.add(f"{LARGE_GROUP} consumer members join concurrently", "ms", _join_all(group), "<= 2,000")
                bench.add(
                    f"one of {LARGE_GROUP} consumer members rejoins", "ms", _replace_last(group, client), "<= 2,000"
                )


def _rejoin_all(members: ClassicMembers, is_leader: Sequence[bool]) -> float:
    """Rejoin all members and return the milliseconds from the last JoinGroup to the last assignment."""
    pool, generation = members.pool, members.generation + 1
    leader = is_leader.index(True)
    others = [index for index in range(len(pool)) if index != leader]
    # The leader's JoinGroup starts the rebalance. Timing starts after the last join is sent.
    pool.send(leader, members.join_frame(leader))
    for index in others[:-1]:
        pool.send(index, members.join_frame(index))
    last = members.join_frame(others[-1])
    syncs = [members.sync_frame(i, is_leader=is_leader[i], generation=generation) for i in range(len(pool))]
    joined: dict[int, bytes] = {}
    synced: dict[int, bytes] = {}
    pool.send(others[-1], last)
    started = time.perf_counter()
    while len(synced) < len(pool):
        for index, response in pool.poll_responses():
            if index in joined:
                synced[index] = response
            else:
                joined[index] = response
                pool.send(index, syncs[index])
    elapsed_ms = (time.perf_counter() - started) * 1e3
    members.apply_join_responses(
        [decode_response("join_group", JOIN_VERSION, joined[index]) for index in range(len(pool))]
    )
    assert all(decode_response("sync_group", SYNC_VERSION, response).error_code == 0 for response in synced.values())
    assert members.generation == generation
    return elapsed_ms


def _join_all(members: ConsumerMembers) -> float:
    frames = [members.join_frame(index) for index in range(len(members.pool))]
    responses = members.pool.exchange(frames)
    started = time.perf_counter()
    for index, response in enumerate(responses):
        members.apply_response(index, response)
    members.reconcile(LARGE_PARTITIONS)
    return (time.perf_counter() - started) * 1e3


def _replace_last(members: ConsumerMembers, client: RawClient) -> float:
    last = len(members.pool) - 1
    eventually(lambda: members.is_stable(client), what="a stable group")
    time.sleep(1.1)  # wait until the coordinator may compute a new target assignment
    members.epochs[last] = -1
    leave_response = members.pool.exchange([None] * last + [members.heartbeat_frame(last, include_owned=False)])[last]
    assert decode_response("consumer_group_heartbeat", CONSUMER_HEARTBEAT_VERSION, leave_response).error_code == 0
    members.owned[last] = {}
    response = members.pool.exchange([None] * last + [members.join_frame(last)])[last]
    started = time.perf_counter()
    members.apply_response(last, response)
    members.reconcile(LARGE_PARTITIONS)
    return (time.perf_counter() - started) * 1e3


# -- commits ---------------------------------------------------------------------------------------------------------


def commits(bench: Bench) -> None:
    """Measure maximum commit throughput, with and without a flush per commit."""
    for mode, properties, count, cases in (
        ("page cache", {}, COMMITS, ((1, 8, 8), (1, 50, 50), (10, 8, 8), (1, 16, 1))),
        ("flush per commit", {"odradek.log.flush.on.append": "true"}, FLUSHED_COMMITS, ((1, 8, 8), (1, 16, 1))),
    ):
        with _run_coordinator(bench, properties) as (broker, client):
            client.create_topic("commits", 10)
            for (partitions, connections, groups), _ in itertools.product(cases, range(bench.rounds)):
                meter = CpuMeter(broker.pid)
                elapsed_s, latencies = _commit(client, bench.scaled(count), partitions, connections, groups)
                percent, rate = meter.read().percent, len(latencies) / elapsed_s
                name = f"{partitions}-partition commits, {connections} connections, {groups} groups, {mode}"
                bench.add(name, "req/s", rate, ">= 10,000")
                bench.add_latencies(name, latencies)
                bench.add(f"{name}, CPU", "%", percent)
                bench.add(f"{name}, CPU per commit", "µs", 1e4 * percent / rate)


def _commit(client: RawClient, count: int, partitions: int, connections: int, groups: int) -> tuple[float, list[float]]:
    values = (commit_values(f"committers-{n % groups}", ["commits"], partitions, 1_234_567) for n in range(connections))
    frames = [frame("offset_commit", COMMIT_VERSION, **each) for each in values]
    sent_counter = itertools.count()

    def next_frame(index: int) -> bytes | None:
        return frames[index] if next(sent_counter) < count else None

    def check(response: bytes) -> None:
        assert len(response) == size and not any(response[4:9]), response

    with open_pool(client.address, connections) as pool:
        [first, *_] = pool.exchange([frames[0], *[None] * (connections - 1)])
        rows = decode_response("offset_commit", COMMIT_VERSION, first).topics[0].partitions
        assert [row.error_code for row in rows] == [0] * partitions
        assert first is not None
        size = len(first)
        started = time.perf_counter()
        latencies = pool.pipeline(next_frame, 4, check)
        return time.perf_counter() - started, latencies
