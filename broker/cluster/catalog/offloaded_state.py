"""Opening a partition's log at its offloaded offset."""

from __future__ import annotations

from odradek.broker.cluster.database import StoredPartition
from odradek.storage.errors import CorruptSnapshot
from odradek.storage.log.cluster_state import StoredState, decode_state, restore_state
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.remote.metadata import RemoteLog


def read_state(stored: StoredPartition) -> StoredState:
    """Return a partition's state at its offloaded offset, or raise CorruptSnapshot."""
    state = StoredState(0, 0, 0, [], []) if stored.state is None else decode_state(stored.state)
    if state.end_offset != stored.offloaded_offset:
        raise CorruptSnapshot(f"the partition state is for offset {state.end_offset}, not {stored.offloaded_offset}")
    return state


def restore_log(log: PartitionLog, stored: StoredPartition) -> RemoteLog:
    """Make a new, empty log continue at the offloaded offset. May write a file; may run in any thread.

    The stored log start offset may be above the offloaded offset. Apply it after replaying the WALs.
    If scheduled records below the offloaded offset are unreleased, the delivery watermark stops until they are local.

    Args:
        log: The log, which was created at the offloaded offset. Nothing else uses it yet.
        stored: The partition's rows in the database.

    Returns:
        The remote segments, which are attached to the log.

    Raises:
        CorruptSnapshot: The stored state is damaged, or has an unknown version.
        StorageFailure: A file operation failed.
    """
    remote = RemoteLog(stored.segments)
    restore_state(log, read_state(stored), remote, min(stored.log_start_offset, stored.offloaded_offset))
    return remote
