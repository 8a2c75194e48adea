"""The offsets that clients fetch from, which the console shows beside a group's committed offsets.

A Fetch request contains no group id, so it is matched to a member by its client id and host. If several connections
match and have different fetch offsets, the member's fetch offset is unknown.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Container
from typing import Final

from odradek.broker.partition.partition import Partition
from odradek.broker.runtime.slicing import sliced

POSITION_BYTES: Final = 512
MAX_CONNECTIONS_PER_PARTITION: Final = 256


def hash_client(client_id: str, host: str) -> int:
    """Return a key of fixed size that is the same on all brokers. `host` may have the leading slash of a member's."""
    return zlib.crc32(f"{client_id}@{host.removeprefix('/')}".encode(errors="replace"))


class _Position:
    __slots__ = ("client_hash", "first_fetch_ms", "latest_offset", "lowest_offset")

    def __init__(self, client_hash: int, offset: int, now_ms: int) -> None:
        self.client_hash = client_hash
        self.first_fetch_ms = now_ms
        self.lowest_offset = offset
        self.latest_offset = offset


class FetchPositions:
    """The lowest and the latest fetch offset of each connection in each partition.

    Attributes:
        max_bytes: The memory limit, beyond which new positions are ignored. It is 0 unless `prune` runs periodically.
    """

    def __init__(self, now_ms: Callable[[], int]) -> None:
        self._now_ms = now_ms
        self.max_bytes = 0
        self._used_bytes = 0
        self._by_partition: dict[Partition, dict[int, _Position]] = {}

    def record(self, partition: Partition, offset: int, connection_id: int, client_id: str, host: str) -> None:
        """Record that a connection fetches from `offset`."""
        positions = self._by_partition.get(partition)
        position = None if positions is None else positions.get(connection_id)
        if position is not None:
            position.latest_offset = offset
            position.lowest_offset = min(position.lowest_offset, offset)
        elif self._used_bytes < self.max_bytes:
            positions = self._by_partition.setdefault(partition, {})
            if len(positions) < MAX_CONNECTIONS_PER_PARTITION:
                positions[connection_id] = _Position(hash_client(client_id, host), offset, self._now_ms())
                self._used_bytes += POSITION_BYTES

    def find_lowest(self, partition: Partition | None, client_hashes: Container[int], joined_ms: int = 0) -> set[int]:
        """Return the offsets at which the connections of the clients have started.

        A connection that fetched before the group was joined at `joined_ms` belongs to another consumer.
        """
        positions = self._select(partition, client_hashes)
        return {each.lowest_offset for each in positions if each.first_fetch_ms >= joined_ms}

    def find_latest(self, partition: Partition | None, client_hashes: Container[int]) -> int | None:
        """Return the offset of the clients' latest fetch, or None if it is unknown or ambiguous."""
        offsets = {each.latest_offset for each in self._select(partition, client_hashes)}
        return offsets.pop() if len(offsets) == 1 else None

    def _select(self, partition: Partition | None, client_hashes: Container[int]) -> list[_Position]:
        positions = {} if partition is None else self._by_partition.get(partition, {})
        return [each for each in positions.values() if each.client_hash in client_hashes]

    async def prune(self, open_connection_ids: Container[int]) -> None:
        """Forget the closed connections, and the partitions that this broker no longer leads."""
        async for partition in sliced(list(self._by_partition)):
            positions = self._by_partition.pop(partition, {})
            is_led = partition.is_leader and not partition.is_deleted
            kept = {key: each for key, each in positions.items() if is_led and key in open_connection_ids}
            self._used_bytes -= POSITION_BYTES * (len(positions) - len(kept))
            if kept:
                self._by_partition[partition] = kept
