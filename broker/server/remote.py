"""Construction and lifecycle of tiered storage. Imported only if `remote.log.storage.system.enable` is set."""

from __future__ import annotations

import logging
from typing import Final

from odradek import _platform
from odradek.broker.background.tiering.context import TieringContext
from odradek.broker.background.tiering.manager import RemoteLogManager
from odradek.broker.metadata.controller.quorum_controller import QuorumController
from odradek.broker.metadata.dynamic_config import DynamicConfigCache
from odradek.broker.metadata.image import MetadataDelta, MetadataImage
from odradek.broker.monitoring.remote import STORE_RECHECK_INTERVAL_MS, RemoteTierMonitor
from odradek.broker.partition.partition import Partition
from odradek.broker.remote.claimer import StoreClaimer
from odradek.broker.remote.fence import StoreFence
from odradek.broker.remote.reader import MAINTENANCE_INTERVAL_MS
from odradek.broker.remote.stats import RemoteStats
from odradek.broker.remote.store import ObjectStore
from odradek.broker.remote.topic_catalog import TopicBasedCatalog
from odradek.broker.server.components import MaintenanceComponents, RuntimeComponents, StorageComponents
from odradek.broker.server.remote_reader import create_remote_reader
from odradek.config.builders import build_remote_log_manager_config
from odradek.storage.dirs.manager import normalize_path
from odradek.storage.env.log_rate_limiter import LogRateLimiter

logger: Final = logging.getLogger(__name__)

SNAPSHOT_WARNING_INTERVAL_NS: Final = 600 * 10**9


class RemoteComponents:
    """The object store, the catalog, the remote log manager and the reader.

    It is created before the log directories and the metadata log are opened, so that monitoring can refer to it.

    Raises:
        InvalidConfig: The store's URL or an environment variable is invalid.
    """

    def __init__(
        self,
        *,
        runtime: RuntimeComponents,
        storage: StorageComponents,
        controller: QuorumController,
        maintenance: MaintenanceComponents,
    ) -> None:
        _platform.use_single_heap()  # many threads allocate transfer buffers
        self._runtime = runtime
        self._storage = storage
        self._controller = controller
        self._maintenance = maintenance
        self._manager: RemoteLogManager | None = None  # created by `load`
        self._snapshot_log = LogRateLimiter(SNAPSHOT_WARNING_INTERVAL_NS)
        self.stats = RemoteStats()
        self.store = ObjectStore(
            runtime.static_resolver.get("odradek.object.store.url"),
            self.stats,
            has_remote_segments=lambda: self.catalog.failure is not None or self.catalog.has_ever_copied,
            create_backend=runtime.environment.open_store_backend,
        )
        config = build_remote_log_manager_config(runtime.static_resolver)
        self._claimer = StoreClaimer(self.store, config.retry_backoff_s)
        self._fence = StoreFence(
            store=self.store,
            stats=self.stats,
            fs=storage.fs,
            directory=normalize_path(runtime.config.metadata_log_dir),
            run_io=storage.run_metadata_io,
            rng=runtime.rng,
            task_interval_ms=config.task_interval_ms,
        )
        self.catalog = TopicBasedCatalog(
            node_id=runtime.config.node_id,
            partitions=storage.partitions,
            image=controller.get_image,
            create_topic=lambda name: controller.auto_create_topics([name]),
            delete_old_segments=maintenance.retention.delete_old_segments,
            executors=runtime.executors,
            clock=runtime.clock,
            rng=runtime.rng,
        )
        self.monitor = RemoteTierMonitor(store=self.store, catalog=self.catalog, stats=self.stats)
        self.reader = create_remote_reader(runtime, storage, controller, self.store, self.stats)

    async def load(self) -> None:
        """Load the catalog and attach it to the partitions, which must be hosted. Does not access the store."""
        runtime, storage, controller, maintenance = self._runtime, self._storage, self._controller, self._maintenance
        self._manager = RemoteLogManager(
            context=TieringContext(
                store=self.store,
                check_ownership=self._fence.check,
                catalog=self.catalog,
                stats=self.stats,
                partitions=storage.partitions,
                image=controller.get_image,
                log_config=runtime.dynamic_config.log_config,
                config=DynamicConfigCache(
                    runtime.dynamic_config, controller.get_image, build_remote_log_manager_config
                ),
                clock=runtime.expiry_clock,
                rng=runtime.rng,
            ),
            executors=runtime.executors,
            delete_old_segments=maintenance.retention.delete_old_segments,
            checkpoint_log_start_offsets=maintenance.checkpoints.checkpoint_log_start_offsets,
        )
        await self.reader.start()
        await self._manager.load(controller.removed_tiered_ids)

    async def before_metadata_update(self, delta: MetadataDelta, image: MetadataImage) -> None:
        """Prepare for a committed metadata update, which is published afterwards."""
        if self._manager is not None:
            await self._manager.before_metadata_update(delta, image)

    def on_flushed(self, partition: Partition) -> None:
        """Copy the segments that a flush has covered. Does nothing before `load`."""
        if self._manager is not None:
            self._manager.on_flushed(partition)

    def can_snapshot(self) -> bool:
        """Return whether the catalog knows all deletions of tiered topics, which a metadata snapshot would hide."""
        has_unread_deletions = bool(self._controller.removed_tiered_ids) and not self.catalog.is_loaded
        if not has_unread_deletions and (self._manager is None or not self._manager.has_pending_removals):
            return True
        failure, now_ns = self.catalog.failure, self._runtime.clock.monotonic_ns()
        if failure is not None and self._snapshot_log.allow(now_ns):
            logger.warning("metadata snapshot postponed until a tiered topic's deletion is recorded reason=%s", failure)
        return False

    async def open_store(self) -> None:
        """Claim the store's prefix, after `load`. Fails if the store is misconfigured, but not if it is unavailable."""
        # Even the startup check of the store would change it: it writes probes and aborts unfinished uploads.
        if not await self._fence.fence_if_restored():
            await self._claimer.start(self._storage.cluster_id)
            self._fence.start()

    async def close_store(self) -> None:
        """Stop accessing the store, after `stop`."""
        await self._fence.close()
        await self._claimer.close()
        await self.reader.close()
        await self.store.close()

    def on_metadata_update(self, delta: MetadataDelta, image: MetadataImage) -> None:
        """Apply a metadata update, after the partitions have applied it. Also called before `load`."""
        if self._manager is not None:
            self._manager.on_metadata_update(delta, image)

    def start(self) -> None:
        """Start copying and deleting segments."""
        assert self._manager is not None
        self._manager.start()
        self._runtime.scheduler.schedule_periodic("remote reader", MAINTENANCE_INTERVAL_MS, self.reader.run_maintenance)
        self._runtime.scheduler.schedule_periodic(
            "object store check", STORE_RECHECK_INTERVAL_MS, self.monitor.recheck_store
        )

    async def stop(self) -> None:
        """Stop copying and deleting segments, while the logs can still be written and flushed. Idempotent."""
        assert self._manager is not None
        await self._manager.close()
        await self.catalog.close()
