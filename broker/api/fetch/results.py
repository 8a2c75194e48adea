"""Builds the parts of a Fetch response. The records of a result are either empty bytes or a region that it owns."""

from __future__ import annotations

from typing import Any, Final

from odradek.protocol.messages.fetch import (
    AbortedTransaction,
    EpochEndOffset,
    LeaderIdAndEpoch,
    PartitionData,
    SnapshotId,
)

TopicKey = str | bytes
"""A topic name, or a topic id in v13 and later."""

# All results share these defaults, so they must be replaced instead of modified.
NO_DIVERGING_EPOCH: Final = EpochEndOffset()
_NO_LEADER: Final = LeaderIdAndEpoch()
_NO_SNAPSHOT: Final = SnapshotId()


def create_result(index: int, error_code: int = 0) -> PartitionData:
    """Return a partition's result without records, and with offsets of -1."""
    return PartitionData(
        partition_index=index,
        error_code=error_code,
        high_watermark=-1,
        diverging_epoch=NO_DIVERGING_EPOCH,
        current_leader=_NO_LEADER,
        snapshot_id=_NO_SNAPSHOT,
        aborted_transactions=None,
    )


def set_aborted_transactions(result: PartitionData, aborted: list[tuple[int, int]]) -> None:
    """Store (producer id, first offset) pairs in a result."""
    result.aborted_transactions = [AbortedTransaction(producer_id, offset) for producer_id, offset in aborted]


def release_records(result: PartitionData) -> int:
    """Remove and release the records of a result, which will not be sent, and return their size."""
    region: Any = result.records
    size, result.records = len(region), b""
    if size:
        region.release()
    return size
