"""The consumer protocol embedded in classic members' metadata and assignments.

Each payload is an int16 version followed by a subscription or an assignment. For a classic group, the coordinator reads
only the subscribed topics, which are the first field in every version. For a classic member of a KIP-848 group, the
coordinator computes the assignment itself, so it decodes the whole payload.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from odradek.protocol.codec.serde import decode
from odradek.protocol.errors import ProtocolError
from odradek.protocol.stored.consumer_protocol import (
    ConsumerProtocolAssignment,
    ConsumerProtocolAssignmentTopicPartition,
    ConsumerProtocolSubscription,
)
from odradek.protocol.stored.framing import encode_versioned

CONSUMER_PROTOCOL_TYPE = "consumer"

MAX_PAYLOAD_ELEMENTS = 120_000
"""A payload with more topics and partitions is treated as malformed, because it is decoded on the event loop."""
MAX_SUBSCRIBED_TOPICS = 60_000
"""Limit on a classic group's distinct topic lists. Above it, the group counts as subscribed to every topic."""

_VERSION_SIZE = 2


def parse_subscribed_topics(*subscriptions: bytes) -> frozenset[str] | None:
    """Return the topics in serialized subscriptions, or None if one is malformed or they are too large together."""
    topics: list[str] = []
    prefix = b""  # the version and topics of the previous subscription
    try:
        for metadata in sorted(subscriptions):
            if prefix and metadata.startswith(prefix):
                continue  # members usually differ only in their user data and owned partitions
            budget = MAX_SUBSCRIBED_TOPICS - len(topics)
            names = decode(ConsumerProtocolSubscription, 0, metadata, _VERSION_SIZE, budget).topics
            topics += names
            prefix = metadata[: _VERSION_SIZE + 4 + 2 * len(names) + len("".join(names).encode())]
    except ProtocolError:
        return None
    return frozenset(topics)


def count_subscribed_topics(metadata: bytes) -> int:
    """Return the number of topics in a serialized subscription without decoding it, or 0 if that number is invalid."""
    count = int.from_bytes(metadata[_VERSION_SIZE : _VERSION_SIZE + 4], "big")
    return count if count <= min(len(metadata) // 2, MAX_SUBSCRIBED_TOPICS) else 0


def parse_subscription(metadata: bytes) -> ConsumerProtocolSubscription:
    """Decode a subscription, treating newer versions as the latest known one.

    Raises:
        ProtocolError: The subscription is malformed.
    """
    return decode(ConsumerProtocolSubscription, _parse_version(metadata), metadata, _VERSION_SIZE, MAX_PAYLOAD_ELEMENTS)


def parse_assignment(data: bytes) -> ConsumerProtocolAssignment:
    """Decode a member assignment, treating newer versions as the latest known one.

    Args:
        data: Assignment bytes from the leader's SyncGroup request.

    Returns:
        The assigned partitions and user data.

    Raises:
        ProtocolError: The assignment is malformed.
    """
    return decode(ConsumerProtocolAssignment, _parse_version(data), data, _VERSION_SIZE, MAX_PAYLOAD_ELEMENTS)


def serialize_assignment(partitions: Mapping[str, Sequence[int]], *, subscription: bytes) -> bytes:
    """Encode an assignment with the same version as the member's serialized subscription.

    Raises:
        ProtocolError: The subscription has no valid version.
    """
    assignment = ConsumerProtocolAssignment(
        assigned_partitions=[
            ConsumerProtocolAssignmentTopicPartition(topic=topic, partitions=list(partition_ids))
            for topic, partition_ids in sorted(partitions.items())
        ]
    )
    return encode_versioned(assignment, _parse_version(subscription))


def _parse_version(data: bytes) -> int:
    if len(data) < _VERSION_SIZE:
        raise ProtocolError("consumer protocol data is too short to contain a version")
    version = int.from_bytes(data[:_VERSION_SIZE], "big", signed=True)
    if version < 0:
        raise ProtocolError(f"invalid consumer protocol version {version}")
    return min(version, ConsumerProtocolSubscription.MAX_VERSION)
