"""Ends a writer that sends heartbeats but cannot do its work, so that other brokers take over its partitions.

Leaving does not help if the cause is common to all brokers. A broker that cannot use PostgreSQL or the object store
therefore only reports that in its heartbeats. The others, even idle ones, then probe both services and report their
successes. The broker leaves once one of them has passed REQUIRED_PEER_PROBES in a row while it kept failing, and
rejoins only after passing a probe itself. A healthy cluster sends probes only before it moves partitions.

A clock that disagrees with PostgreSQL's fails every probe. If the database's clock is wrong, no broker leaves.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import Final

from odradek.broker.cluster.catalog.offloader import Offloader
from odradek.broker.cluster.context import ClusterContext
from odradek.broker.cluster.errors import ClusterError
from odradek.broker.cluster.membership.manager import MembershipManager
from odradek.broker.cluster.wal.log import WriteAheadLog
from odradek.broker.remote.stats import RemoteStats
from odradek.broker.runtime.timeouts import timeout
from odradek.storage.dirs.log_dir import LogDir
from odradek.storage.errors import RemoteStorageError
from odradek.storage.remote.layout import CLUSTER_KEY

logger: Final = logging.getLogger(__name__)

WATCHDOG_INTERVAL_MS: Final = 5_000
MAX_FAILED_CHECKS: Final = 6
REQUIRED_PEER_PROBES: Final = 6
PROBE_TIMEOUT_S: Final = 10.0
PROBE_OBJECT_BYTES: Final = 256 << 10
"""Enough to fail on a network that drops large packets."""
_SERVER_WIDE_SQLSTATES: Final = ("53100", "25006")  # disk full, read-only


async def probe(context: ClusterContext) -> str | None:
    """Write to PostgreSQL, and read from and write to the object store. Return an error message, or None on success."""
    service = "PostgreSQL"
    try:
        async with timeout(PROBE_TIMEOUT_S):
            await context.database.probe()
            service = "the object store"
            await context.store.get(CLUSTER_KEY)
            await context.store.put(f"probes/{context.writer.node_id}", bytes(PROBE_OBJECT_BYTES))
    except (ClusterError, RemoteStorageError, TimeoutError) as error:
        return str(error) or f"{service} is not responding"
    return context.writer.clock_error


async def wait_until_probe_passes(context: ClusterContext, cluster_id: str, interval_s: float) -> None:
    """Probe at an interval, so that a broker that has left does not take partitions only to give them up again."""
    has_logged = False
    while True:
        with suppress(RemoteStorageError):  # the probe reports it
            await context.store.claim(cluster_id, is_shared=True)
        if (problem := await probe(context)) is None:
            return
        if not has_logged:
            has_logged = True
            logger.warning("waiting to rejoin the cluster reason=%s", problem)
        await asyncio.sleep(interval_s)


class WriteWatchdog:
    """Detects that this broker alone cannot use PostgreSQL or the object store, or that its cache disk stays full.

    Args:
        offloader: Frees the cache.
        remote_stats: Has the outcome of the latest request to the store.
        log_dirs: The cache directories.
        on_isolated: Called with an error message to restart the broker.
        on_disk_full: Called with an error message to shut the broker down.
    """

    def __init__(
        self,
        context: ClusterContext,
        *,
        membership: MembershipManager,
        wal: WriteAheadLog,
        offloader: Offloader,
        remote_stats: RemoteStats,
        log_dirs: Collection[LogDir],
        on_isolated: Callable[[str], None],
        on_disk_full: Callable[[str], None],
    ) -> None:
        self._context = context
        self._membership = membership
        self._wal = wal
        self._offloader = offloader
        self._remote_stats = remote_stats
        self._log_dirs = log_dirs
        self._on_isolated = on_isolated
        self._on_disk_full = on_disk_full
        self._sequence = 0
        self._baselines: dict[int, int] = {}  # each peer's lowest passed_probe_count since this broker began to fail
        self._full_check_count = 0

    async def check(self) -> None:
        """Check both conditions. Call every WATCHDOG_INTERVAL_MS."""
        if reason := self._check_disks():
            self._on_disk_full(f"{reason}; other brokers take over")
        elif reason := await self._check_services():
            self._on_isolated(f"{reason}; other brokers do not have this problem, and take over")

    async def _check_services(self) -> str | None:
        writer, connection = self._context.writer, self._context.database.wal_connection
        sequence, self._sequence = self._sequence, self._wal.committed_sequence
        problem = None
        # A commit can fail where a probe would pass, for example because it is larger.
        if connection.last_error is not None and sequence == self._sequence and self._wal.capacity.uncommitted_bytes:
            problem = f"cannot commit to PostgreSQL: {connection.last_error}"
        elif self._needs_probe():
            problem = await probe(self._context)
            writer.passed_probe_count += 1
        writer.is_failing = problem is not None
        if writer.is_failing:
            writer.passed_probe_count = 0
        is_server_wide = any(
            each.last_error is not None and each.last_sqlstate in _SERVER_WIDE_SQLSTATES
            for each in (connection, *self._context.database.store_write_connections)
        )
        if problem is None or is_server_wide or not writer.has_lease():
            self._baselines = {}
            return None
        members = self._membership.current.members
        counts = {member.writer_id: member.passed_probe_count for member in members if member.writer_id != writer.id}
        self._baselines = {peer: min(count, self._baselines.get(peer, count)) for peer, count in counts.items()}
        has_healthy_peer = any(count - self._baselines[peer] >= REQUIRED_PEER_PROBES for peer, count in counts.items())
        return problem if has_healthy_peer else None

    def _needs_probe(self) -> bool:
        errors = [connection.last_error for connection in self._context.database.connections]
        errors += self._remote_stats.store_error, self._offloader.last_error, self._context.writer.clock_error
        members = self._membership.current.members
        return any(errors) or self._context.writer.is_failing or any(member.is_failing for member in members)

    def _check_disks(self) -> str | None:
        """Count the checks at which a disk is still full, and an offload has completed recently."""
        path = next((log_dir.path for log_dir in self._log_dirs if log_dir.disk.is_full), None)
        if path is not None:
            self._offloader.free_space()
        writer = self._context.writer
        peers = [member.node_id for member in self._membership.current.members if member.writer_id != writer.id]
        if path is None or not peers or not writer.has_lease():
            self._full_check_count = 0
            return None
        if self._offloader.age_s * 1000 < 2 * WATCHDOG_INTERVAL_MS:
            self._full_check_count += 1
        # If all disks fill up together, the lowest node id waits longer and remains.
        if self._full_check_count <= MAX_FAILED_CHECKS * (2 if writer.node_id < min(peers) else 1):
            return None
        return f"log directory {path} stays full after the eviction of its offloaded segments"
