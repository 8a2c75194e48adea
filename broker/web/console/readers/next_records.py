"""Finds the next record that a read_committed consumer would receive.

Such a consumer may commit only the offset after its last record. Transaction markers and aborted records then look like
a lag that never shrinks, and only the partition's log can tell the difference.
"""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from heapq import nsmallest
from itertools import islice
from typing import NamedTuple

from odradek.broker.metadata.image import NO_LEADER, MetadataImage
from odradek.broker.monitoring.components import MonitoredComponents
from odradek.broker.runtime.slicing import sliced
from odradek.broker.runtime.stalls import unless_stalled
from odradek.broker.runtime.timeouts import loop_time_s, timeout
from odradek.broker.security.acl import PRINCIPAL_WITHOUT_ACLS
from odradek.broker.web.console.peer_calls import decode_reply, send_call
from odradek.broker.web.console.readers.disk import read_from_disk
from odradek.broker.web.server import HttpError, HttpUser
from odradek.storage.errors import CorruptRecord, LogClosed, StorageFailure
from odradek.storage.log.partition_log import PartitionLog

MAX_LOOKUPS = 200
"""Per diagnosis. The following ones continue with the remaining positions."""
MAX_REMOTE_MARKERS = 20
CACHE_S = 10.0
SCAN_TIME_S = 0.75
TIMEOUT_S = 1.5
"""Shorter than the time for which another broker waits for the diagnosis."""


class Position(NamedTuple):
    """A committed offset. Without a commit, `client_hash` identifies the member that reads the partition."""

    topic: str
    partition: int
    offset: int
    client_hash: int | None = None


class _Result(NamedTuple):
    time_s: float = -math.inf
    next_offset: int | None = None


class NextRecords:
    """Caches the results of `read_next_records` from the partition leaders."""

    def __init__(self) -> None:
        self._results: dict[Position, _Result] = {}

    def get(self, position: Position) -> int | None:
        """Return the offset of the next record at or after `position`, or None if it is unknown."""
        return self._results[position].next_offset if position in self._results else None

    async def find(
        self, components: MonitoredComponents, image: MetadataImage, offsets: list[tuple[str, int, int]]
    ) -> dict[tuple[str, int, int], int]:
        """Like `refresh` for committed offsets with their topic and partition, but return the known results."""
        await self.refresh(components, image, [Position(*each) async for each in sliced(offsets)])
        results = sliced(self._results.items())
        return {each[:3]: offset async for each, (_, offset) in results if offset is not None}

    async def refresh(
        self, components: MonitoredComponents, image: MetadataImage, positions: Iterable[Position]
    ) -> None:
        """Look up those `positions` whose results are the oldest, and forget all other positions."""
        now_s, missing = loop_time_s(), _Result()
        results = self._results = {each: self._results.get(each, missing) async for each in sliced(positions)}
        by_leader: defaultdict[int, list[Position]] = defaultdict(list)
        for each in nsmallest(MAX_LOOKUPS, results, key=lambda each: results[each].time_s):
            topic = image.topics_by_name.get(each.topic)
            if now_s - results[each].time_s >= CACHE_S and topic and each.partition < len(topic.partitions):
                results[each] = results[each]._replace(time_s=now_s)
                by_leader[topic.partitions[each.partition].leader].append(each)

        async def look_up(leader: int, led: list[Position]) -> None:
            user, args = HttpUser(PRINCIPAL_WITHOUT_ACLS, "127.0.0.1"), map(list, zip(*led, strict=True))
            with suppress(HttpError, TimeoutError):
                async with timeout(TIMEOUT_S):
                    if leader == components.config.node_id:
                        found = await read_next_records(components, user, *args)
                    else:
                        reply = await send_call(components, user, leader, read_next_records, *args)
                        found = decode_reply(read_next_records, reply)
                for index, position in enumerate(led):
                    is_done = index < len(found)
                    results[position] = (
                        _Result(now_s, found[index]) if is_done else _Result(next_offset=self.get(position))
                    )

        await asyncio.gather(*(look_up(leader, led) for leader, led in by_leader.items() if leader != NO_LEADER))


async def read_next_records(
    components: MonitoredComponents,
    user: HttpUser,
    topics: list[str],
    indexes: list[int],
    offsets: list[int],
    client_hashes: list[int | None],
) -> list[int | None]:
    """Skip the transaction markers and aborted records at some offsets in the partitions of this broker.

    Args:
        user: Needs no ACL. Only brokers call this reader, and they apply the ACLs to the resulting findings.
        topics: The topic of each offset.
        indexes: The partition of each offset.
        client_hashes: Also skips the records before the first fetch of these clients.

    Returns:
        The resulting offsets, or None where the local log does not show them. The list ends early after SCAN_TIME_S.
    """
    found: list[int | None] = []
    deadline_s = loop_time_s() + SCAN_TIME_S
    for position in islice(map(Position, topics, indexes, offsets, client_hashes), MAX_LOOKUPS):
        found.append(await _find_next_record(components, position))
        if loop_time_s() >= deadline_s:
            break
    return found


async def _find_next_record(components: MonitoredComponents, position: Position) -> int | None:
    partition = components.partitions.find((position.topic, position.partition))
    if partition is None:
        return None
    log = partition.log
    offset = max(position.offset, log.log_start_offset)
    if position.client_hash is not None:
        started = components.partitions.fetch_positions.find_lowest(partition, (position.client_hash,))
        offset = max(offset, min(started, default=0))
    if offset >= log.log_end_offset:
        return offset
    with suppress(LogClosed, StorageFailure, CorruptRecord):  # fetches report these faults
        start_offset = max(offset, log.local_log_start_offset)
        lookup = log.plan_next_record_lookup(start_offset)
        result = await unless_stalled(partial(read_from_disk, components, lookup.run, log.disk), log.disk)
        if log.is_search_valid(lookup):
            return result if start_offset == offset else _estimate_remote(log, offset, result)
    return None


def _estimate_remote(log: PartitionLog, offset: int, next_local_offset: int) -> int | None:
    """Estimate the next record for an offset in the remote tier, which is not read."""
    stable_offset = log.offsets.last_stable_offset
    if offset <= stable_offset < log.local_log_start_offset:
        return None
    is_short = log.local_log_start_offset - offset <= MAX_REMOTE_MARKERS
    if is_short and any(entry.coordinator_epoch >= 0 for entry in log.active_producers()):
        return next_local_offset if next_local_offset != stable_offset or stable_offset == log.high_watermark else None
    return offset if next_local_offset < stable_offset else None  # a later record is waiting in any case
