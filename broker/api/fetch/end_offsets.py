"""Lookups of partition offsets on this broker and on others, for computing the lag of groups."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from typing import Final

from odradek.broker.client.peers import Peers, PeerUnavailable
from odradek.broker.metadata.image import NO_LEADER, MetadataImage
from odradek.broker.partition.manager import PartitionManager
from odradek.broker.runtime.slicing import sliced
from odradek.protocol.messages.list_offsets import LATEST

PARTITIONS_PER_REQUEST: Final = 500
PARTITION_TIMEOUT_MS: Final = 200
"""How long a leader waits for partitions that it is still opening."""
LIST_OFFSETS_VERSION: Final = 10


async def list_end_offsets(
    partitions: PartitionManager,
    image: Callable[[], MetadataImage],
    peers: Peers,
    keys: Collection[tuple[bytes, int]],
) -> dict[tuple[bytes, int], int]:
    """Return the end offsets that consumers see.

    Args:
        keys: Topic ids and partition indexes.

    Returns:
        The offsets of those partitions that exist and whose leader is available.
    """
    offsets: dict[tuple[bytes, int], int] = {}
    keys_by_leader: dict[int, dict[tuple[str, int], tuple[bytes, int]]] = {}
    async for topic_id, index in sliced(keys):
        topic = image().topics_by_id.get(topic_id)
        if topic is None or index >= len(topic.partitions):
            continue
        partition = partitions.find((topic.name, index))
        if partition is not None and partition.is_leader:
            offsets[topic_id, index] = partition.log.consumable_end_offset
        elif (leader := topic.partitions[index].leader) != NO_LEADER:
            keys_by_leader.setdefault(leader, {})[topic.name, index] = (topic_id, index)

    async def ask(leader: int, led: dict[tuple[str, int], tuple[bytes, int]]) -> None:
        names = sorted(led)
        with suppress(PeerUnavailable):  # the client logs and counts it
            for start in range(0, len(names), PARTITIONS_PER_REQUEST):
                found = await list_peer_offsets(peers, leader, names[start : start + PARTITIONS_PER_REQUEST], LATEST)
                offsets.update((led[name], offset) for name, offset in found.items())

    await asyncio.gather(*(ask(leader, led) for leader, led in keys_by_leader.items()))
    return offsets


async def list_peer_offsets(
    client: Peers, leader: int, keys: Iterable[tuple[str, int]], timestamp: int, *, is_read_committed: bool = False
) -> dict[tuple[str, int], int]:
    """Send one ListOffsets request to another broker.

    Args:
        keys: Topic names and partition indexes.
        timestamp: EARLIEST or LATEST.
        is_read_committed: Makes LATEST return the last stable offset.

    Returns:
        The offsets of the partitions without an error.

    Raises:
        PeerUnavailable: The broker did not respond.
    """
    from odradek.broker.client.requests import build_list_offsets, parse_list_offsets

    request = build_list_offsets(
        keys, timestamp, timeout_ms=PARTITION_TIMEOUT_MS, isolation_level=int(is_read_committed)
    )
    response = await client.request(leader, request, LIST_OFFSETS_VERSION)
    return {partition: offset for partition, code, offset in parse_list_offsets(response) if not code}
