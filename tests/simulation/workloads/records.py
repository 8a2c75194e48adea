"""Producing and fetching, as all workloads need it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from tests.simulation.client import LEADER_ERRORS, Client, check_error
from tests.support.checkers.history.model import Partition
from tests.support.clients.raw_client import fetch_row, fetch_values, produce_values
from tests.support.clients.transactions import without_aborted
from tests.support.clients.wire import Struct
from tests.support.formats import batches
from tests.support.formats.batches import Record


class Fetched(NamedTuple):
    """The records of one response, the offset after them, and the partition's row of the response."""

    records: list[Record]
    next_offset: int
    row: Struct


async def produce(
    client: Client, partition: Partition, batch: bytes, *, transactional_id: str | None = None, version: int = 11
) -> Struct:
    """Make one attempt to append a batch, and return the partition's row of the response."""
    values = produce_values(partition[0], {partition[1]: batch}, transactional_id=transactional_id)
    connection = await client.leader(partition)
    response = await connection.request("produce", version, **values | {"timeout_ms": 5_000})
    return response.responses[0].partition_responses[0]


async def fetch(
    client: Client,
    partition: Partition,
    offset: int,
    *,
    is_committed: bool,
    max_wait_ms: int = 0,
    max_bytes: int = 1 << 20,
    expected: Sequence[int] = (),
) -> Fetched:
    """Make one attempt to read the records at and after an offset. `expected` lists errors that are returned."""
    topics = [{"topic": partition[0], "partitions": [fetch_row(partition[1], offset, partition_max_bytes=max_bytes)]}]
    values = fetch_values(topics, version=12, max_wait_ms=max_wait_ms, isolation=int(is_committed))
    response = await (await client.leader(partition)).request("fetch", 12, **values)
    check_error(response.error_code, (), "Fetch")
    row = response.responses[0].partitions[0]
    check_error(row.error_code, LEADER_ERRORS, f"Fetch of {partition} at {offset}", expected=expected)
    return parse_fetched(row, offset, is_committed=is_committed)


async def list_offset(client: Client, partition: Partition, timestamp: int) -> int:
    """Make one attempt to look up an offset."""
    topics = [{"name": partition[0], "partitions": [{"partition_index": partition[1], "timestamp": timestamp}]}]
    response = await (await client.leader(partition)).request("list_offsets", 7, replica_id=-1, topics=topics)
    [row] = response.topics[0].partitions
    check_error(row.error_code, LEADER_ERRORS, f"ListOffsets of {partition} for {timestamp}")
    return row.offset


def parse_fetched(row: Struct, offset: int, *, is_committed: bool) -> Fetched:
    """Return the records that a consumer at an offset takes from a partition's row of a Fetch response."""
    fetched = batches.parse(row.records or b"")
    assert all(batch.has_valid_crc for batch in fetched), (row.partition_index, offset)
    aborted = [(each.first_offset, each.producer_id) for each in row.aborted_transactions or ()]
    records = without_aborted(fetched, aborted if is_committed else [])
    next_offset = max(offset, fetched[-1].next_offset) if fetched else offset
    return Fetched([record for record in records if record.offset >= offset], next_offset, row)


async def read_log(client: Client, partition: Partition, *, is_committed: bool, offset: int = 0) -> list[Record]:
    """Return the records from an offset to the high watermark. Waits until open transactions have ended. Retries."""
    records: list[Record] = []
    while True:
        fetched = await client.retry(
            lambda offset=offset: fetch(client, partition, offset, is_committed=is_committed, max_wait_ms=500)
        )
        records += fetched.records
        offset = fetched.next_offset
        if offset >= fetched.row.high_watermark:
            return records
