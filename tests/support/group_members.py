"""Consumer group members backed by librdkafka consumers in background threads."""

from __future__ import annotations

import threading
from collections.abc import Iterable
from contextlib import suppress

from confluent_kafka import Consumer, KafkaException

from odradek.broker.client.client import ClusterClient
from odradek.broker.client.errors import ResponseError
from odradek.broker.client.groups import describe_group, fetch_committed_offsets
from tests.support.raw_client import eventually

STABLE_TIMEOUT_S = 60
"""With the consumer protocol, members learn of changes only through heartbeats, every five seconds."""


class BackgroundConsumer:
    """A consumer that runs in its own thread and commits every record."""

    def __init__(self, bootstrap: str, group: str, topics: Iterable[str], protocol: str, instance: str = "") -> None:
        config = {
            "bootstrap.servers": bootstrap,
            "group.id": group,
            "client.id": f"client-of-{group}",
            "group.protocol": protocol,
            "auto.offset.reset": "earliest",
            "enable.auto.commit": False,
            "log_level": 0,
        }
        self._consumer = Consumer({**config, "group.instance.id": instance} if instance else config)
        self._consumer.subscribe(list(topics))
        self.committed_count = 0  # changed by the thread
        self._stop_requested = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def _run(self) -> None:
        while not self._stop_requested.is_set():
            message = self._consumer.poll(0.05)
            if message is not None and message.error() is None:
                with suppress(KafkaException):  # during a rebalance; the record will be redelivered
                    self._consumer.commit(message, asynchronous=False)
                    self.committed_count += 1
        self._consumer.close()

    def stop(self) -> None:
        """Leave the group and stop the thread."""
        self._stop_requested.set()
        self._thread.join()


def wait_until_stable(bootstrap: str, group: str, *, members: int, committed: int) -> None:
    """Wait until the group is stable, every member has partitions, and the committed total is reached."""

    def is_stable() -> bool:
        try:
            description = describe_group(client, group)
        except ResponseError as error:  # no member has joined yet
            raise AssertionError(error.message) from error
        partition_counts = [len(member.partitions) for member in description.members]
        committed_total = sum(commit.offset for commit in fetch_committed_offsets(client, group).values())
        assert (description.state, len(partition_counts), committed_total) == ("Stable", members, committed) and all(
            partition_counts
        ), (description, committed_total)
        return True

    with ClusterClient(bootstrap) as client:
        eventually(is_stable, timeout_s=STABLE_TIMEOUT_S)
