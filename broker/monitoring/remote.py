"""The state of the remote tier, for the metrics, the console and `/healthz`. Imported only if there is one.

Nothing here reads a disk or iterates over the readable remote segments.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final, NamedTuple

from odradek.broker.remote.catalog import RemoteLogCatalog
from odradek.broker.remote.stats import RemoteStats
from odradek.broker.remote.store import ObjectStore
from odradek.storage.errors import RemoteStorageError
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.log.upload import find_upload_due_ms
from odradek.storage.remote.layout import CLUSTER_KEY

STORE_RECHECK_INTERVAL_MS: Final = 30_000


class TieredLogState(NamedTuple):
    """The remote segments of a partition, and its copy lag: the sealed segments that are not copied yet."""

    remote_bytes: int
    remote_segment_count: int
    copy_lag_bytes: int
    copy_lag_segment_count: int
    waiting_since_ms: int | None
    """When the oldest segment of the copy lag was sealed, or when the log was loaded if that is later.

    If the topic delays its copies, this is when the segment is due, which may be in the future.
    """


class RemoteProblem(NamedTuple):
    """A fault of the remote tier. Only `detail` may name a topic, and `summary` may count partitions.

    `kind` names the console's `Problem`. It is None for a summary of partitions, which the console lists by topic.
    """

    summary: str
    detail: str
    kind: str | None = None


class RemoteTierMonitor:
    """Reports on the remote tier.

    Args:
        catalog: The catalog, which need not be loaded. None in a cluster, which has offloads instead of copies.
        stats: The counters and failures of copies, reads and deletions.
    """

    def __init__(self, *, store: ObjectStore, catalog: RemoteLogCatalog | None, stats: RemoteStats) -> None:
        self.store = store
        self.catalog = catalog
        self.stats = stats

    @property
    def catalog_failure(self) -> str | None:
        """Why the catalog of tiered storage cannot be used, or None."""
        return None if self.catalog is None else self.catalog.failure

    def describe_log(self, log: PartitionLog) -> TieredLogState | None:
        """Return the state of a log, or None if it is not tiered or its remote segments are unknown."""
        remote = log.remote
        if remote is None:
            return None
        is_copied = self.catalog is not None and not log.config.remote_log_copy_disable
        segments = log.log_segments(remote.end_offset) if is_copied else []
        waiting = segments[:-1]
        due_ms = find_upload_due_ms(log, waiting[0]) if waiting else None
        return TieredLogState(
            remote_bytes=remote.size_bytes,
            remote_segment_count=len(remote),
            copy_lag_bytes=sum(segment.size for segment in waiting),
            copy_lag_segment_count=len(waiting),
            waiting_since_ms=None if due_ms is None else max(due_ms, segments[1].created_ms),
        )

    def find_problems(self) -> list[RemoteProblem]:
        """Return at most one problem of each kind, with the first affected partition as its example."""
        stats, problems = self.stats, []
        if stats.store_error is not None:
            problems.append(RemoteProblem("The object store is unavailable", stats.store_error, "STORE_UNAVAILABLE"))
        if stats.fencing_error is not None:
            problems.append(
                RemoteProblem("This broker is fenced from the object store", stats.fencing_error, "STORE_FENCED")
            )
        if (failure := self.catalog_failure) is not None:
            problems.append(RemoteProblem("The catalog of remote segments has failed", failure, "CATALOG_FAILED"))
        if stats.damaged_segments:
            (partition, base_offset), reason = next(iter(stats.damaged_segments.items()))
            summary = f"Missing or corrupt remote segments ({len(stats.damaged_segments):,})"
            detail = f"{partition} at offset {base_offset}: {reason}; put the object back, or accept the loss"
            problems.append(RemoteProblem(summary, detail))
        if stats.copy_errors:
            partition, reason = next(iter(stats.copy_errors.items()))
            summary = f"Partitions that cannot be copied to the remote tier ({len(stats.copy_errors):,})"
            problems.append(RemoteProblem(summary, f"{partition}: {reason}"))
        return problems

    async def recheck_store(self) -> None:
        """Send a request if the last one failed. Otherwise an idle broker would report an outage that has ended."""
        if self.stats.store_error is not None:
            with suppress(RemoteStorageError):  # recorded in store_error
                await self.store.get(CLUSTER_KEY)
