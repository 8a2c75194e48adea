"""Fetching with incremental fetch sessions (KIP-227) and topic ids, as the Java consumer does."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

from odradek.protocol.errors import ErrorCode
from tests.simulation.client import LEADER_ERRORS, Client, Connection, Retriable, check_error
from tests.simulation.workloads.records import Fetched, parse_fetched
from tests.support.checkers.history.model import Partition
from tests.support.clients.raw_client import fetch_row, fetch_values

SESSION_ERRORS = (ErrorCode.FETCH_SESSION_ID_NOT_FOUND, ErrorCode.INVALID_FETCH_SESSION_EPOCH)


class FetchSession(NamedTuple):
    """The id and the next epoch of a session, and the fetch offsets that the broker has cached."""

    id: int
    epoch: int
    offsets: dict[Partition, int]


class Fetcher:
    """Reads partitions of one topic from offset 0, with a session for each leader.

    Args:
        expected: The errors of a partition that are returned.

    Attributes:
        failures: The errors of the latest poll.
    """

    def __init__(
        self, client: Client, partitions: Sequence[Partition], *, is_committed: bool, expected: Sequence[int] = ()
    ) -> None:
        self.client = client
        self.positions = dict.fromkeys(partitions, 0)
        self.failures: list[Retriable] = []
        self._expected = expected
        self._topic = partitions[0][0]
        self._is_committed = is_committed
        self._partition_max_bytes = client.rng.choice((1_000, 1 << 20))
        self._max_bytes = client.rng.choice((2_000, 50 << 20))
        self._sessions: dict[Connection, FetchSession] = {}

    async def poll(self, partitions: Sequence[Partition], max_wait_ms: int = 1_000) -> list[tuple[Partition, Fetched]]:
        """Fetch once from each leader, and advance the positions. Raises Retriable only if nothing was returned."""
        by_leader: dict[Connection, list[Partition]] = defaultdict(list)
        results: list[tuple[Partition, Fetched]] = []
        failures = self.failures = []

        async def fetch_from(connection: Connection) -> None:
            try:
                await self._fetch(connection, by_leader[connection], max_wait_ms, results)
            except Retriable as failure:
                failures.append(failure)

        for partition in partitions:
            try:
                by_leader[await self.client.leader(partition)].append(partition)
            except Retriable as failure:
                failures.append(failure)
        await asyncio.gather(*map(fetch_from, by_leader))
        if failures and not results:
            raise failures[0]
        if failures:
            self.client.forget_metadata()
        return results

    async def _fetch(
        self,
        connection: Connection,
        partitions: list[Partition],
        max_wait_ms: int,
        results: list[tuple[Partition, Fetched]],
    ) -> None:
        session = self._sessions.pop(connection, FetchSession(0, 0, {}))
        topic_id = self.client.topic_ids[self._topic]
        offsets = {partition: self.positions[partition] for partition in partitions}
        changed = [
            fetch_row(partition[1], offset, partition_max_bytes=self._partition_max_bytes)
            for partition, offset in offsets.items()
            if session.offsets.get(partition) != offset
        ]
        forgotten = [partition[1] for partition in session.offsets if partition not in offsets]
        values = fetch_values(
            [{"topic_id": topic_id, "partitions": changed}] if changed else [],
            version=17,
            max_wait_ms=max_wait_ms,
            max_bytes=self._max_bytes,
            isolation=int(self._is_committed),
            session_id=session.id,
            session_epoch=session.epoch,
            forgotten_topics_data=[{"topic_id": topic_id, "partitions": forgotten}] if forgotten else [],
        )
        response = await connection.request("fetch", 17, **values)
        check_error(response.error_code, SESSION_ERRORS if session.id else (), f"Fetch of {self.client.name}")
        if response.session_id:
            self._sessions[connection] = FetchSession(response.session_id, session.epoch + 1, offsets)
        rows = [row for topic in response.responses for row in topic.partitions]
        for row in sorted(rows, key=lambda row: row.error_code != 0):
            partition = (self._topic, row.partition_index)
            check_error(
                row.error_code, LEADER_ERRORS, f"Fetch of {partition} at {offsets[partition]}", expected=self._expected
            )
            fetched = parse_fetched(row, offsets[partition], is_committed=self._is_committed)
            self.positions[partition] = fetched.next_offset
            results.append((partition, fetched))
