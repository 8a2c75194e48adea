"""Garbage collection and the orphan sweep. The live broker with the lowest node id runs both; concurrent runs are safe.

Garbage is a registered object that has had no reference for the deletion delay, and that no snapshot needs. Its row is
removed only after the object, so an interruption leaves nothing behind.

An orphan is an object that was uploaded and never registered. The sweep reads the writers before it looks an object up:
once a writer is fenced, or its floor is above the object's number, an unregistered object stays unregistered. Objects
of unknown writers are only reported, because they may belong to a later state of the database than a restored backup.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Final

from odradek.broker.cluster.context import ClusterContext
from odradek.broker.cluster.database import Membership
from odradek.broker.cluster.errors import DatabaseReplaced
from odradek.broker.cluster.snapshots.generations import record_deletion
from odradek.broker.cluster.snapshots.snapshotter import delete_expired_snapshots
from odradek.broker.cluster.writer import parse_object_key
from odradek.storage.env.clock import Clock
from odradek.storage.errors import RemoteStorageError
from odradek.storage.remote.layout import INDEXES_SUFFIX, LOG_SUFFIX, MANIFEST_SUFFIX, parse_segment_key

logger: Final = logging.getLogger(__name__)

MAX_KEYS_PER_STEP = 1_000
COLLECTIONS_PER_SWEEP: Final = 60
"""A sweep lists all WAL objects and packs."""


async def mark_garbage(context: ClusterContext) -> None:
    """Delete the rows of erased topics, and mark the objects that have no reference."""
    image = context.image()
    await context.database.delete_removed_topics({**image.topics_by_id, **image.retained_topics}, image.end_offset)
    await context.database.mark_garbage()


class GarbageCollector:
    """Deletes the rows of erased topics, unneeded WALs, unreferenced objects and orphans.

    Args:
        clock: Is compared with the modification times of objects.
        membership: Returns the live writers.

    Attributes:
        deleted_object_count: Unreferenced objects that this broker has deleted.
        deleted_orphan_count: Orphans that this broker has deleted.
        unknown_object_count: The objects of unknown writers in this broker's latest sweep.
        failure_count: Rounds that ended because the object store failed.
    """

    def __init__(self, context: ClusterContext, clock: Clock, membership: Callable[[], Membership]) -> None:
        self._context = context
        self._clock = clock
        self._membership = membership
        self._collections_until_sweep = 0
        self.deleted_object_count = 0
        self.deleted_orphan_count = 0
        self.unknown_object_count = 0
        self.failure_count = 0

    async def run_once(self) -> None:
        """Collect garbage, and sweep if that is due. Does nothing unless this broker has the lowest node id."""
        if any(member.node_id < self._context.writer.node_id for member in self._membership().members):
            self.unknown_object_count = self._collections_until_sweep = 0  # a stale count would keep an alert firing
            return
        try:
            await self.collect()
            self._collections_until_sweep -= 1
            if self._collections_until_sweep <= 0:
                await self.sweep()
                self._collections_until_sweep = COLLECTIONS_PER_SWEEP
        except (RemoteStorageError, DatabaseReplaced) as error:  # after a restore, `watch_generation` stops the broker
            self.failure_count += 1
            logger.warning("cannot delete unused objects reason=%s", error)

    async def collect(self) -> None:
        """Delete all garbage, or raise RemoteStorageError."""
        database, store = self._context.database, self._context.store
        await mark_garbage(self._context)
        await delete_expired_snapshots(self._context, self._clock.now_ms())
        while keys := await database.list_garbage(self._context.config.object_deletion_delay_ms, MAX_KEYS_PER_STEP):
            await record_deletion(self._context)
            # An imported segment of tiered storage has three objects, and counts as complete while it has a manifest.
            stems = [key.removesuffix(LOG_SUFFIX) for key in keys if parse_segment_key(key)]
            await store.delete([stem + MANIFEST_SUFFIX for stem in stems])
            await store.delete([*keys, *(stem + INDEXES_SUFFIX for stem in stems)])
            await database.forget_objects(keys)
            self.deleted_object_count += len(keys)
            if len(keys) < MAX_KEYS_PER_STEP:
                break

    async def sweep(self) -> None:
        """Delete abandoned uploads, and the orphans that are older than the deletion delay. Raises like `collect`."""
        await self._context.store.remove_abandoned_writes()
        # An object that is written after this time may belong to a writer that registers after the next line.
        start_ms = self._clock.now_ms()
        floors = await self._context.database.read_object_floors()
        unknown, candidates = Counter[int](), []
        for prefix in ("wal", "packs"):
            async for info in self._context.store.list(prefix):
                parsed = parse_object_key(info.key)
                if parsed is None or start_ms - info.modified_ms <= self._context.config.object_deletion_delay_ms:
                    continue
                writer_id, number = parsed
                if writer_id not in floors:
                    unknown[writer_id] += 1
                elif (floor := floors[writer_id]) is None or number < floor:
                    candidates.append(info.key)
                if len(candidates) >= MAX_KEYS_PER_STEP:
                    await self._delete_unregistered(candidates)
                    candidates = []
        await self._delete_unregistered(candidates)
        self.unknown_object_count = unknown.total()
        if unknown:
            logger.warning(
                "keeping objects of unknown writers count=%d writers=%d example=%016x",
                unknown.total(),
                len(unknown),
                min(unknown),
            )

    async def _delete_unregistered(self, keys: Sequence[str]) -> None:
        if orphans := await self._context.database.find_unregistered(keys):
            await self._context.store.delete(orphans)
            self.deleted_orphan_count += len(orphans)
            logger.info("deleted orphaned objects count=%d", len(orphans))
