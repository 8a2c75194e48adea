"""Measures heartbeats of 1,000 groups of 5 members, rebalances of 200 members, and offset commit rates."""

import itertools
import statistics
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from tests.bench.connection_pool import ConnectionPool, CpuMeter, open_pool
from tests.bench.load import PinnedBroker, Result
from tests.bench.members import (
    CONSUMER_HEARTBEAT_VERSION,
    HEARTBEAT_VERSION,
    JOIN_VERSION,
    SYNC_VERSION,
    ClassicMembers,
    ConsumerMembers,
    decode_response,
    frame,
)
from tests.support.groups import find_coordinator
from tests.support.raw_client import RawClient, eventually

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
def _broker(directory: Path, **properties: str) -> Iterator[tuple[PinnedBroker, RawClient]]:
    broker = PinnedBroker(directory)
    broker.properties.update({key.replace("_", "."): value for key, value in properties.items()})
    broker.start()
    try:
        with RawClient((broker.host, broker.port)) as client:
            find_coordinator(client, "any")
            yield broker, client
    finally:
        broker.close()


# -- heartbeats ------------------------------------------------------------------------------------------------------


def heartbeats(directory: Path, rounds: int) -> Iterator[Result]:
    """Send heartbeats for longer than the session timeout and check that no member is evicted. Runs once."""
    count = GROUPS * MEMBERS
    with _broker(directory, group_initial_rebalance_delay_ms="3000") as (broker, client):
        client.create_topic("beats", PARTITIONS)
        with open_pool(client.address, count) as pool:
            classic = ClassicMembers(pool, MEMBERS, "beats", PARTITIONS, SESSION_MS)
            classic.join_and_sync()
            frames = [classic.heartbeat_frame(index, classic.generation) for index in range(count)]
            yield from _measure_heartbeats(
                broker, pool, "classic", frames, CLASSIC_INTERVAL_S, _check_classic_heartbeat
            )
            _assert_groups_stable(client, [classic.group(index) for index in range(0, count, MEMBERS)])
        with open_pool(client.address, count) as pool:
            consumer = ConsumerMembers(pool, MEMBERS, "beats")
            for index, response in enumerate(pool.exchange([consumer.join_frame(index) for index in range(count)])):
                consumer.apply_response(index, response)
            consumer.reconcile(PARTITIONS)
            frames = [consumer.heartbeat_frame(index, include_owned=False) for index in range(count)]
            yield from _measure_heartbeats(
                broker, pool, "consumer", frames, CONSUMER_INTERVAL_S, _check_consumer_heartbeat
            )
            assert all(consumer.is_stable(client, first) for first in range(0, count, MEMBERS))


def _measure_heartbeats(
    broker: PinnedBroker,
    pool: ConnectionPool,
    name: str,
    frames: Sequence[bytes],
    interval_s: float,
    check: Callable[[bytes], None],
) -> Iterator[Result]:
    meter = CpuMeter(broker.pid)
    latencies = pool.send_periodically(frames, interval_s, HEARTBEAT_DURATION_S, check)
    percent = meter.percent()
    title = f"{GROUPS:,} {name} groups of {MEMBERS}, every {interval_s:.0f} s"
    yield Result(f"{title}: sent", "beats/s", [len(latencies) / HEARTBEAT_DURATION_S])
    yield from _latencies("  latency", [latencies])
    yield Result("  broker CPU", "% CPU", [percent], "no evictions")


def _latencies(name: str, rounds: Sequence[Sequence[float]]) -> Iterator[Result]:
    percentiles = [statistics.quantiles(latencies, n=100) for latencies in rounds]
    yield Result(f"{name}, p50", "ms", [percentile[49] for percentile in percentiles])
    yield Result(f"{name}, p99", "ms", [percentile[98] for percentile in percentiles])
    yield Result(f"{name}, max", "ms", [max(latencies) for latencies in rounds])


def _check_classic_heartbeat(response: bytes) -> None:
    heartbeat = decode_response("heartbeat", HEARTBEAT_VERSION, response)
    assert heartbeat.error_code == 0, heartbeat


def _check_consumer_heartbeat(response: bytes) -> None:
    heartbeat = decode_response("consumer_group_heartbeat", CONSUMER_HEARTBEAT_VERSION, response)
    assert heartbeat.error_code == 0, heartbeat


def _assert_groups_stable(client: RawClient, groups: Sequence[str]) -> None:
    described = client.request("describe_groups", 4, groups=list(groups)).groups
    assert all(row.group_state == "Stable" and len(row.members) == MEMBERS for row in described)


# -- rebalances ------------------------------------------------------------------------------------------------------


def rebalances(directory: Path, rounds: int) -> Iterator[Result]:
    """Rebalance a large group."""
    with _broker(directory, group_initial_rebalance_delay_ms="1000") as (_, client):
        client.create_topic("large", LARGE_PARTITIONS)
        with open_pool(client.address, LARGE_GROUP) as pool:
            members = ClassicMembers(pool, LARGE_GROUP, "large", LARGE_PARTITIONS, 60_000)
            is_leader = members.join_and_sync()
            samples = [_rejoin_all(members, is_leader) for _ in range(rounds)]
        yield Result(f"rebalance of {LARGE_GROUP} classic members", "ms", samples, "<= 2,000 from last join")
        joins, changes = [], []
        for number in range(rounds):
            with open_pool(client.address, LARGE_GROUP) as pool:
                consumer = ConsumerMembers(pool, LARGE_GROUP, "large", name=f"large-{number}")
                joins.append(_join_all(consumer))
                changes.append(_replace_last(consumer, client))
        yield Result(f"{LARGE_GROUP} consumer members join concurrently", "ms", joins, "<= 2,000 from last join")
        yield Result(f"one of {LARGE_GROUP} consumer members rejoins", "ms", changes, "<= 2,000 from its join")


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


def commits(directory: Path, rounds: int) -> Iterator[Result]:
    """Measure maximum commit throughput, with and without a flush per commit."""
    for flushes in (False, True):
        yield from _commits(directory / f"flushes-{flushes}", rounds, flushes=flushes)


def _commits(directory: Path, rounds: int, *, flushes: bool) -> Iterator[Result]:
    flush_mode = "flush per commit" if flushes else "page cache"
    cases = ((1, 8, 8), (1, 16, 1)) if flushes else ((1, 8, 8), (1, 50, 50), (10, 8, 8), (1, 16, 1))
    count = FLUSHED_COMMITS if flushes else COMMITS
    properties = {"odradek_log_flush_on_append": "true"} if flushes else {}
    with _broker(directory, **properties) as (broker, client):
        client.create_topic("commits", 10)
        for partitions, connections, groups in cases:
            rates, percents, costs, latencies = [], [], [], []
            for _ in range(rounds):
                meter = CpuMeter(broker.pid)
                elapsed_s, round_latencies = _commit(client, count, partitions, connections, groups)
                percents.append(meter.percent())
                costs.append(percents[-1] * 1e4 * elapsed_s / len(round_latencies))
                rates.append(len(round_latencies) / elapsed_s)
                latencies.append(round_latencies)
            title = f"{partitions}-partition commits, {connections} connections, {groups} groups, {flush_mode}"
            yield Result(title, "req/s", rates, ">= 10,000")
            yield from _latencies("  latency", latencies)
            yield Result("  broker CPU", "% CPU", percents)
            yield Result("  broker CPU per commit", "us CPU", costs)


def _commit(client: RawClient, count: int, partitions: int, connections: int, groups: int) -> tuple[float, list[float]]:
    frames = [_commit_frame(f"committers-{index % groups}", partitions) for index in range(connections)]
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


def _commit_frame(group: str, partitions: int) -> bytes:
    return frame(
        "offset_commit",
        COMMIT_VERSION,
        group_id=group,
        generation_id_or_member_epoch=-1,
        member_id="",
        group_instance_id=None,
        topics=[
            {
                "name": "commits",
                "partitions": [
                    {
                        "partition_index": number,
                        "committed_offset": 1_234_567 + number,
                        "committed_leader_epoch": 0,
                        "committed_metadata": "",
                    }
                    for number in range(partitions)
                ],
            }
        ],
    )
