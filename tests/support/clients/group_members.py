"""Consumer group members backed by librdkafka consumers in background threads."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

from confluent_kafka import KafkaException, Message

from odradek.broker.client.client import ClusterClient
from odradek.broker.client.errors import ResponseError
from odradek.broker.client.groups import describe_group, fetch_committed_offsets
from tests.support.clients.raw_client import eventually
from tests.support.clients.stock.librdkafka import GroupMember

STABLE_TIMEOUT_S = 60
"""With the consumer protocol, members learn of changes only through heartbeats, every five seconds."""


class CommittingMember(GroupMember):
    """Commits every record before it counts as consumed."""

    def __init__(self, bootstrap: str, group: str, topics: Iterable[str], protocol: str, instance: str = "") -> None:
        config = {"group_instance_id": instance} if instance else {}
        super().__init__(
            bootstrap, group, topics, protocol, client_id=f"client-of-{group}", enable_auto_commit=False, **config
        )

    def _on_message(self, message: Message) -> None:
        with suppress(KafkaException):  # during a rebalance; the record will be redelivered
            self._consumer.commit(message, asynchronous=False)
            super()._on_message(message)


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
