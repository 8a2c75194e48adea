"""Compares rebalances of a streams group with Apache Kafka: 100 members, 1,000 active and 1,000 standby tasks.

Every member has a query endpoint. The members send their heartbeats in rounds, without waiting for the heartbeat
interval, until all have their final tasks and the final endpoint information. Like the Java client, they report their
tasks only after a change. Requests are encoded before a round and responses are decoded after it, so the time is the
sum of the intervals in which the broker has work to do. The "generator" rows show how much CPU time the load generator
used within those intervals.

Meanwhile, another process produces a record and commits an offset of another group every 10 ms. "Delay" is its
longest round trip.
"""

import contextlib
import time
import uuid
from collections.abc import Callable, Iterator, Mapping

from odradek.broker.metadata.image import GROUP_RESOURCE
from odradek.protocol.codec.serde import decode
from odradek.protocol.messages.streams_group_heartbeat import StreamsGroupHeartbeatResponse
from tests.bench.harness import process, requests
from tests.bench.harness.bench import Bench, take_turns
from tests.bench.harness.brokers import SIDES, SINGLE_NODE, Broker
from tests.bench.harness.connection_pool import ConnectionPool, open_pool
from tests.bench.harness.report import log
from tests.support.clients.admin import alter_configs, describe_configs
from tests.support.clients.groups import find_coordinator
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.streams_groups import (
    IMMEDIATE_ASSIGNMENT,
    Fields,
    RawStreamsMember,
    Task,
    describe_streams_group,
    owned_tasks,
    subtopology,
    topology,
)

MEMBER_COUNT, SUBTOPOLOGY_COUNT, PARTITION_COUNT = 100, 10, 100
TOPOLOGY = topology(*(subtopology(str(n), f"source-{n}", changelogs=[f"store-{n}"]) for n in range(SUBTOPOLOGY_COUNT)))
PROPERTIES = {**SINGLE_NODE, **IMMEDIATE_ASSIGNMENT, "group.streams.num.standby.replicas": "1"}
VERSION, RESPONSE_HEADER_BYTES = 1, 5
HOST_PREFIX = "instance-"
WARM_UP_S, PROBE_INTERVAL_S, POLL_INTERVAL_S = 40, 0.01, 0.002
COLUMNS = (
    ("time", "ms", "ratio <= 1"),
    ("delay", "ms", "<= 100"),
    ("broker CPU without JIT", "ms", ""),
    ("generator CPU", "ms", ""),
    ("heartbeats", "", ""),
)
"""The name, unit and target of each value in a sample."""

Sample = tuple[float, ...]


class Group:
    """A new group with one connection per member, which adds up the cost of its heartbeats."""

    def __init__(self, client: RawClient, pool: ConnectionPool) -> None:
        self._client = client
        self._pool = pool
        self._name = uuid.uuid4().hex
        self.members: dict[int, RawStreamsMember] = {}
        self._reported: dict[int, tuple[set[Task], set[Task]]] = {}
        self.elapsed_s = self.generator_cpu_s = 0.0
        self.heartbeat_count = 0
        self._is_assignment_delayed = False

    def set_assignment_interval(self, interval_ms: int) -> None:
        key, value = "streams.assignment.interval.ms", str(interval_ms)
        assert alter_configs(self._client, self._name, {key: value}, resource_type=GROUP_RESOURCE).error_code == 0
        eventually(
            lambda: describe_configs(self._client, self._name, key, resource_type=GROUP_RESOURCE)[key][0] == value
        )
        self._is_assignment_delayed = interval_ms > 0
        self._exchange({})

    def join(self, *indexes: int) -> None:
        for index in indexes:
            self._reported[index] = set(), set()
            endpoint = (f"{HOST_PREFIX}{index}.example.com", 8080)
            self.members[index] = RawStreamsMember(self._client, self._name, uuid.uuid4().hex, endpoint=endpoint)
        self._exchange({index: self.members[index].build_join(TOPOLOGY) for index in indexes})

    def leave(self, *indexes: int) -> None:
        self._exchange({index: self.members[index].build_heartbeat(member_epoch=-1) for index in indexes})
        for index in indexes:
            del self.members[index]

    def reconcile(self) -> None:
        """Send rounds of heartbeats until one changes nothing. That round is not counted."""
        while True:
            totals = self.elapsed_s, self.generator_cpu_s, self.heartbeat_count
            if not self._exchange({index: self._build_heartbeat(index) for index in self.members}):
                self.elapsed_s, self.generator_cpu_s, self.heartbeat_count = totals
                return

    def _build_heartbeat(self, index: int) -> Fields:
        member = self.members[index]
        reported, self._reported[index] = self._reported[index], (member.active, member.standby)
        is_unchanged = reported == self._reported[index]
        return member.build_heartbeat(**{} if is_unchanged else owned_tasks(member.active, member.standby))

    def check(self) -> None:
        assert describe_streams_group(self._client, self._name).group_state == "Stable"
        for role in ("active", "standby"):
            tasks = [task for member in self.members.values() for task in getattr(member, role)]
            assert len(tasks) == len(set(tasks)) == SUBTOPOLOGY_COUNT * PARTITION_COUNT, role
        counts = [len(member.active) for member in self.members.values()]
        assert max(counts) <= -(-sum(counts) // len(counts)), counts
        endpoints = self.members[max(self.members)].heartbeat(endpoint_information_epoch=-1).partitions_by_user_endpoint
        assert {
            (row.user_endpoint.host, row.user_endpoint.port): {
                (each.topic.removeprefix("source-"), index)
                for each in row.active_partitions
                for index in each.partitions
            }
            for row in endpoints
        } == {member.endpoint: member.active for member in self.members.values()}

    def _exchange(self, heartbeats: Mapping[int, Fields]) -> bool:
        """Send heartbeats concurrently, and return whether any member has learned something."""
        frames = self._encode(heartbeats)
        start_s, cpu_start_s = time.perf_counter(), time.thread_time()
        responses = self._pool.exchange(frames)
        # A broker may assign tasks in the background, which must not overlap with the decoding below.
        while not self._is_assignment_delayed and self._is_assigning():
            last = max(self.members)
            self._apply(last, responses)
            responses[last] = self._pool.exchange(self._encode({last: self._build_heartbeat(last)}))[last]
            time.sleep(POLL_INTERVAL_S)
        self.elapsed_s += time.perf_counter() - start_s
        self.generator_cpu_s += time.thread_time() - cpu_start_s
        self.heartbeat_count += len(heartbeats)
        return sum(self._apply(index, responses) for index in self.members) > 0

    def _encode(self, heartbeats: Mapping[int, Fields]) -> list[bytes | None]:
        frames: list[bytes | None] = [None] * len(self._pool)
        for index, fields in heartbeats.items():
            frames[index] = requests.frame("streams_group_heartbeat", VERSION, **fields)
        return frames

    def _is_assigning(self) -> bool:
        listed = self._client.request("list_groups", 4, states_filter=["Assigning"]).groups
        return any(group.group_id == self._name for group in listed)

    def _apply(self, index: int, responses: list[bytes | None]) -> bool:
        """Remove a member's response from the list, apply it, and return whether it has any news."""
        data, responses[index], member = responses[index], None, self.members[index]
        if data is None:
            return False
        response = decode(StreamsGroupHeartbeatResponse, VERSION, drop_endpoints(data), RESPONSE_HEADER_BYTES)
        assert response.error_code == 0, response
        has_news = response.active_tasks is not None or response.partitions_by_user_endpoint is not None
        has_news |= response.member_epoch != member.epoch
        member.apply(response)
        return has_news


def drop_endpoints(response: bytes) -> bytes:
    """Empty the last field of a response, which takes the generator longer to decode than a broker takes to assign.

    The first host name follows the length of that array and its own length, which have one byte each.
    """
    position = response.find(HOST_PREFIX.encode())
    return response if position < 0 else response[: position - 2] + b"\x01\x00"


def join_separately(group: Group) -> None:
    """Without an assignment interval, every join causes a new assignment."""
    group.join(*range(MEMBER_COUNT))


def join_together(group: Group) -> None:
    """As with the default assignment interval, one assignment covers all members but the first."""
    group.set_assignment_interval(15_000)
    group.join(*range(MEMBER_COUNT))
    group.set_assignment_interval(0)


PARTS: dict[str, dict[str, Callable[[Group], None]]] = {
    "start": {"100 members join within the assignment interval": join_together},
    "changes": {
        "100 members join, with an assignment each": join_separately,
        "1 of 100 members leaves": lambda group: group.leave(0),
        "the 100th member joins": lambda group: group.join(0),
    },
}
"""The consecutive changes to one group, for each part."""


@contextlib.contextmanager
def probe(broker: Broker) -> Iterator[list[float]]:
    """Yield a list that holds the probe's round trips in milliseconds after the block."""
    frames = (
        requests.produce_frame("probe", {0: requests.build_record_batch()}),
        requests.frame("offset_commit", 8, **requests.commit_values("probe", ["probe"], 1)),
    )
    with RawClient((broker.host, broker.port)) as client:

        def send() -> float:
            return max(requests.time_round_trip_ms(client, frame) for frame in frames)

        send()
        with requests.repeat_in_process(send, PROBE_INTERVAL_S) as round_trips_ms:
            yield round_trips_ms


def measure(broker: Broker, part: str) -> list[Sample]:
    """Return one sample for each step."""
    samples = []
    # The client id must be that of the encoded frames, because a member that changes it causes a rebalance.
    with (
        RawClient((broker.host, broker.port), client_id="bench") as client,
        open_pool(client.address, MEMBER_COUNT) as pool,
    ):
        group = Group(client, pool)
        for change in PARTS[part].values():
            group.elapsed_s = group.generator_cpu_s = group.heartbeat_count = 0
            with probe(broker) as round_trips_ms:
                meter = process.CpuMeter(broker.pid)
                change(group)
                group.reconcile()
                cpu = meter.read()
            group.check()
            cpu_ms = 1e3 * (cpu.running_s - cpu.jit_s), 1e3 * group.generator_cpu_s
            samples.append((1e3 * group.elapsed_s, max(round_trips_ms), *cpu_ms, group.heartbeat_count))
        group.leave(*group.members)
    return samples


def run(bench: Bench) -> None:
    with contextlib.ExitStack() as stack:
        brokers = []
        for side in SIDES:
            log(f"starting {side}")
            broker, client = stack.enter_context(bench.run_broker(PROPERTIES, side))
            brokers.append(broker)
            find_coordinator(client, "probe")
            for number in range(SUBTOPOLOGY_COUNT):
                for kind in ("source", "store"):
                    client.create_topic(f"{kind}-{number}", PARTITION_COUNT)
            client.create_topic("probe")
        log("warming the brokers up")
        measure(brokers[0], "start")
        end_s = time.monotonic() + WARM_UP_S * bench.scale
        while time.monotonic() < end_s:
            measure(brokers[1], "changes")

        def compare(part: str) -> None:
            for turn in zip(*take_turns(brokers, bench.rounds, lambda broker: measure(broker, part)), strict=True):
                for step, *samples in zip(PARTS[part], *turn, strict=True):
                    for (label, unit, target), ours, theirs in zip(COLUMNS, *samples, strict=True):
                        bench.add(f"{step}: {label}", unit, ours, target, reference=theirs)

        bench.run_parts({part: lambda _, part=part: compare(part) for part in PARTS})
