"""A broker's part in `odradek cluster repair`, which sends requests through the database."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from odradek.broker.cluster.catalog.compaction import RETRY_BACKOFF_S, CompactionUploader
from odradek.broker.cluster.catalog.offloader import Offloader
from odradek.broker.cluster.context import ClusterContext
from odradek.broker.cluster.errors import PreconditionFailed
from odradek.broker.runtime.executors import Pool
from odradek.storage.errors import CheckPending, RemoteStorageError, StorageFailure
from odradek.storage.remote.metadata import TopicIdPartition

logger: Final = logging.getLogger(__name__)

MIN_INTERVAL_S: Final = 0.25
PROBE_KEY: Final = "probes/repair"
"""Written before requests are handled, which shows the command that it uses the brokers' store and not a copy."""


@dataclass(frozen=True)
class RepairRequestHandler:
    """Handles the requests for the partitions that this broker owns.

    Attributes:
        context: The shared state.
        offloader: Offloads records whose WAL objects may be damaged.
        uploader: Replaces damaged segments with uploads from the local log.
        release_offline: Releases a partition if it is offline, and returns whether it was.
    """

    context: ClusterContext
    offloader: Offloader
    uploader: CompactionUploader
    release_offline: Callable[[TopicIdPartition], bool]

    async def run(self) -> None:
        """Look for requests after each notification. The command repeats its notification while it waits."""
        database, is_due = self.context.database, asyncio.Event()
        database.notification_listeners.append(is_due.set)
        while True:
            await is_due.wait()
            is_due.clear()
            if requests := await database.list_repair_requests():
                with suppress(RemoteStorageError):  # the command reports the missing object
                    await self.context.store.put(PROBE_KEY, b"\n")
            for request_id, topic_id, index, damaged_ids in requests:
                topic = self.context.image().topics_by_id.get(topic_id)
                if topic is None or await self._handle(TopicIdPartition(topic_id, topic.name, index), set(damaged_ids)):
                    await database.delete_repair_request(request_id)
                else:
                    is_due.set()
            await asyncio.sleep(MIN_INTERVAL_S)

    async def _handle(self, partition: TopicIdPartition, damaged_ids: Collection[bytes]) -> bool:
        """Return False if the request must be handled again, as for a partition that is being opened."""
        if (owned := self.context.owned.get(partition)) is None:
            return self.release_offline(partition)
        await self.context.database.reload_segments(partition, owned.remote)
        await self.offloader.offload([owned])
        segments, executors = iter(owned.remote), self.context.executors
        damaged = await executors.run(Pool.CPU, lambda: [s for s in segments if s.segment_id in damaged_ids])
        try:
            for segment in damaged:
                if not await self.uploader.upload_if_cached(owned, segment):
                    return False
        except (RemoteStorageError, PreconditionFailed, CheckPending, StorageFailure) as error:
            if isinstance(error, StorageFailure) and not error.is_transient:
                raise
            logger.warning("cannot replace a damaged segment partition=%s reason=%s", partition, error)
            await asyncio.sleep(RETRY_BACKOFF_S)
            return False
        return True
