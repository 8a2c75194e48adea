"""Reads the committed state of a share-partition from `__share_group_state`, as a new coordinator would."""

from __future__ import annotations

from collections.abc import Collection

from odradek.protocol.errors import ErrorCode
from odradek.protocol.stored.framing import decode_key, decode_versioned
from odradek.protocol.stored.share_state import ShareSnapshotKey, ShareSnapshotValue, ShareUpdateKey, ShareUpdateValue
from tests.simulation.client import Client, Retriable
from tests.simulation.runtime.kernel import Violation
from tests.simulation.workloads.ledger import EARLIEST
from tests.simulation.workloads.records import Fetched, fetch, list_offset

STATE_TOPIC = "__share_group_state"
VALUE_TYPES = {ShareSnapshotKey: ShareSnapshotValue, ShareUpdateKey: ShareUpdateValue}
ACKNOWLEDGED, ARCHIVING, ARCHIVED = 2, 3, 4


class ShareStateLog:
    """Follows the state of a group that has one share-partition.

    This finds a premature confirmation without a crash in the few milliseconds before its state is committed.
    """

    def __init__(self, group_id: str) -> None:
        self._group_id = group_id
        self._partition = (STATE_TOPIC, 0)
        self._position = 0
        self._start_offset: int | None = None
        self._completed_offsets: set[int] = set()

    async def locate(self, client: Client) -> None:
        """Make one attempt to find the partition that holds the group's initial state."""
        for row in (await client.describe_topic(STATE_TOPIC)).partitions:
            self._partition, self._position = (STATE_TOPIC, row.partition_index), 0
            await self._read(client)
            if self._start_offset is not None:
                return
        raise Retriable(f"{STATE_TOPIC} has no state of {self._group_id}")

    async def check_completed(self, client: Client, offsets: Collection[int]) -> None:
        """Make one attempt to check that the confirmed acceptance or rejection of these offsets is committed."""
        fetched = await self._read(client)
        missing = [each for each in offsets if each >= self._start_offset and each not in self._completed_offsets]
        if missing and fetched.next_offset >= fetched.row.high_watermark:
            await self._read(client)  # fails on a former leader, whose first response may have been outdated
            raise Violation(
                f"the acknowledgement of {missing} was confirmed, but was not stored below the high watermark "
                f"{fetched.row.high_watermark} of {self._partition}"
            )

    async def _read(self, client: Client) -> Fetched:
        expected = [ErrorCode.OFFSET_OUT_OF_RANGE]
        fetched = await fetch(client, self._partition, self._position, is_committed=False, expected=expected)
        if fetched.row.error_code:
            self._position = await list_offset(client, self._partition, EARLIEST)
            raise Retriable(f"{self._partition} has been pruned")
        for record in fetched.records:
            key = decode_key(record.key, tuple(VALUE_TYPES))
            if key.group_id == self._group_id:
                value = decode_versioned(VALUE_TYPES[type(key)], record.value)[0]
                self._start_offset = max(self._start_offset or 0, value.start_offset)
                for batch in value.state_batches:
                    if batch.delivery_state in (ACKNOWLEDGED, ARCHIVING, ARCHIVED):
                        self._completed_offsets.update(range(batch.first_offset, batch.last_offset + 1))
        self._position = max(self._position, fetched.next_offset)
        return fetched
