"""A producer and share consumers that record their history while they and the brokers are killed.

The consumers speak the wire protocol from threads, so that every acquisition and acknowledgement is recorded exactly.
To a broker, a killed consumer is a connection that closes without any acknowledgement, final request or heartbeat.
"""

from __future__ import annotations

import itertools
import math
import random
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress

from tests.support.brokers.process import BrokerProcess
from tests.support.checkers.history.share_checker import (
    ACCEPT,
    REJECT,
    RELEASE,
    Delivery,
    Rules,
    Violation,
    find_violations,
)
from tests.support.checkers.history.share_client import PartitionConsumer, join_share_group, read_share_offsets
from tests.support.clients.raw_client import ConnectionClosed, RawClient, eventually
from tests.support.formats import batches

TOPIC = GROUP = "queue"
PARTITION_COUNT = 2
CONSUMERS_PER_PARTITION = 3
DELIVERY_LIMIT = 3
LOCK_DURATION_MS = 1_000
TIMEOUT_S = 90.0
PROPERTIES = {
    "group.share.delivery.count.limit": str(DELIVERY_LIMIT),
    "group.share.min.record.lock.duration.ms": str(LOCK_DURATION_MS),
    "group.share.record.lock.duration.ms": str(LOCK_DURATION_MS),
    "offsets.topic.num.partitions": "1",
    "share.coordinator.state.topic.num.partitions": "3",
    "share.coordinator.snapshot.update.records.per.snapshot": "20",
    "share.coordinator.cold.partition.snapshot.interval.ms": "300",
    "share.coordinator.state.topic.prune.interval.ms": "500",
    "log.flush.start.offset.checkpoint.interval.ms": "200",
    "log.initial.task.delay.ms": "0",
    "log.retention.ms": "-1",
}
INVALID_RECORD_STATE = 121
_CONNECTION_ERRORS = (ConnectionClosed, OSError)


class ShareWorkload:
    """Runs the clients of one share group against brokers that use PROPERTIES.

    Attributes:
        stats: Counts of kills, deliveries and acknowledgements.
    """

    def __init__(self, brokers: Sequence[BrokerProcess], rng: random.Random) -> None:
        self._brokers = brokers
        self._rng = rng
        self._deliveries: list[list[Delivery]] = [[] for _ in range(PARTITION_COUNT)]
        self._produced_ends = [0] * PARTITION_COUNT
        # In a cluster, a partition can move at any time, so only a confirmed acknowledgement proves a lock.
        self._outages = [] if len(brokers) == 1 else [(-math.inf, math.inf)]
        self._member_ids = itertools.count()
        self._consumer_kills = threading.Semaphore(0)
        self._is_producing = self._is_consuming = True
        self._clients: list[Future[None]] = []
        self._confirmed_counts = [0] * PARTITION_COUNT
        self.stats: Counter[str] = Counter()

    @contextmanager
    def running(self) -> Iterator[None]:
        """Create the topic and the group, and run the clients."""
        with self._brokers[0].connect() as client:
            topic = {"name": TOPIC, "num_partitions": PARTITION_COUNT, "replication_factor": len(self._brokers)}
            self._topic_id = client.request("create_topics", 7, topics=[topic], timeout_ms=30_000).topics[0].topic_id
            join_share_group(client, GROUP, TOPIC, PARTITION_COUNT)
        with ThreadPoolExecutor(PARTITION_COUNT * (1 + CONSUMERS_PER_PARTITION)) as pool:
            self._clients = [pool.submit(self._produce, partition) for partition in range(PARTITION_COUNT)]
            for partition in [*range(PARTITION_COUNT)] * CONSUMERS_PER_PARTITION:
                self._clients.append(pool.submit(self._consume, partition, random.Random(self._rng.random())))
            try:
                yield
            finally:
                self._is_producing = self._is_consuming = False
        self._raise_client_failure()

    def wait_for_progress(self) -> None:
        """Wait for further confirmed acknowledgements on every partition."""
        targets = [count + 3 for count in self._confirmed_counts]
        self._wait(lambda: all(map(int.__ge__, self._confirmed_counts, targets)), "acknowledgements")

    def kill_consumer(self) -> None:
        """Kill the next consumer that acquires records."""
        target = self.stats["consumer kills"] + 1
        self._consumer_kills.release()
        self._wait(lambda: self.stats["consumer kills"] >= target, "a consumer to be killed")

    @contextmanager
    def broker_outage(self) -> Iterator[None]:
        """Mark the time from the kill of a broker until its restart."""
        start_s = time.monotonic()
        yield
        self._outages.append((start_s, time.monotonic()))
        self.stats["broker kills"] += 1

    def drain_and_check(self) -> dict[Violation, list[Delivery]]:
        """Stop producing, wait until the share coordinator reports that all records are complete, and check them."""
        self._is_producing = False
        for producer in self._clients[:PARTITION_COUNT]:
            producer.result(TIMEOUT_S)
        ends = [self._read_end_offset(partition) for partition in range(PARTITION_COUNT)]
        assert all(map(int.__ge__, ends, self._produced_ends))
        with self._brokers[0].connect() as client:
            self._wait(lambda: read_share_offsets(client, GROUP, TOPIC) == [(end, 0) for end in ends], "no lag")
        self._is_consuming = False
        for consumer in self._clients:
            consumer.result(TIMEOUT_S)
        self.stats.update(records=sum(ends), deliveries=sum(map(len, self._deliveries)))
        for deliveries in self._deliveries:
            completed = Counter(
                row.offset for row in deliveries if row.confirmed_s < math.inf and row.ack_type != RELEASE
            )
            self.stats["records with a late confirmation"] += sum(count > 1 for count in completed.values())
        rules, found = Rules(DELIVERY_LIMIT, LOCK_DURATION_MS / 1000 - 0.01, self._outages), {}
        for deliveries, end_offset in zip(self._deliveries, ends, strict=True):
            found |= find_violations(deliveries, end_offset, rules)
        return found

    def _wait(self, condition: Callable[[], bool], what: str) -> None:
        eventually(lambda: self._raise_client_failure() or condition(), timeout_s=TIMEOUT_S, what=what)

    def _raise_client_failure(self) -> None:
        for client in self._clients:
            if client.done() and (failure := client.exception()):
                raise RuntimeError("a client failed") from failure

    def _read_end_offset(self, partition: int) -> int:
        def read() -> list[int]:
            with self._connect_to_leader(partition) as client:
                return [client.end_offset(TOPIC, partition)]

        return eventually(read, timeout_s=TIMEOUT_S)[0]

    def _connect_to_leader(self, partition: int) -> RawClient:
        with self._rng.choice(self._brokers).connect() as client:
            metadata = client.metadata([TOPIC])
        leaders = [row.leader_id for row in metadata.topics[0].partitions if row.partition_index == partition]
        for broker in metadata.brokers:
            if broker.node_id in leaders:
                return RawClient((broker.host, broker.port), timeout_s=TIMEOUT_S)
        raise ConnectionClosed("no leader")

    def _produce(self, partition: int) -> None:
        while self._is_producing:
            with suppress(*_CONNECTION_ERRORS), self._connect_to_leader(partition) as client:
                while self._is_producing:
                    result = client.produce(TOPIC, batches.from_values(*"abcde"), partition)
                    if result.error_code:
                        break
                    self._produced_ends[partition] = result.base_offset + 5
                    time.sleep(0.02)
            time.sleep(0.05)

    def _consume(self, partition: int, rng: random.Random) -> None:
        """Run one member after another. Each ends with a kill or an error."""
        while self._is_consuming:
            held: list[Delivery] = []
            with suppress(*_CONNECTION_ERRORS), self._connect_to_leader(partition) as client:
                member = PartitionConsumer(client, GROUP, f"m{next(self._member_ids)}", self._topic_id, partition)
                try:
                    while self._is_consuming and self._poll(member, held, rng):
                        pass
                finally:
                    for delivery in held:
                        delivery.given_up_s = min(delivery.given_up_s, time.monotonic())
            time.sleep(0.05)

    def _poll(self, member: PartitionConsumer, held: list[Delivery], rng: random.Random) -> bool:
        """Fetch and acknowledge once. Return whether the member can continue."""
        requested_s = time.monotonic()
        acquired = member.fetch(max_records=rng.randint(1, 12), max_wait_ms=100, is_strict=rng.random() < 0.5)
        if not acquired:
            return acquired is not None
        received_s = time.monotonic()
        deliveries = [Delivery(member.member_id, *row, requested_s, received_s) for row in acquired.items()]
        self._deliveries[member.partition].extend(deliveries)
        held.extend(deliveries)
        is_killed = self._consumer_kills.acquire(blocking=False)
        if is_killed:
            self.stats["consumer kills"] += 1
            if rng.random() < 0.5:
                return False
        # A stall ends at about the time of the expiry, or so much later that the start offset may have passed.
        stall_s = LOCK_DURATION_MS / 1000 * rng.choice((rng.uniform(0.9, 1.1), rng.uniform(2, 3)))
        time.sleep(stall_s if rng.random() < 0.01 else rng.uniform(0, 0.02))
        # The other records are left until their locks expire.
        acknowledged = [delivery for delivery in deliveries if rng.random() < 0.98]
        for delivery in acknowledged:
            delivery.ack_type = rng.choices((ACCEPT, RELEASE, REJECT), (6, 3, 1))[0]
            delivery.given_up_s = time.monotonic()
        if not acknowledged:
            return not is_killed
        member.send_acknowledgements({delivery.offset: delivery.ack_type for delivery in acknowledged})
        if is_killed:
            return False
        error_code = member.receive_acknowledgement()
        for delivery in acknowledged:
            if error_code == 0:
                delivery.confirmed_s = time.monotonic()
            elif error_code == INVALID_RECORD_STATE:
                delivery.ack_type = None
        self._confirmed_counts[member.partition] += error_code == 0
        self.stats[f"acknowledgements with code {error_code}"] += 1
        return error_code in (0, INVALID_RECORD_STATE)
