"""Startup and shutdown of a single node, whose log directories hold the metadata log and all partitions."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from odradek.broker.api.admin.log_dirs import AlterLogDirsApi
from odradek.broker.api.admin.partitions import DeleteRecordsApi
from odradek.broker.api.produce.handler import ProduceApi
from odradek.broker.api.transactions.admin import PartitionTransactionsApi
from odradek.broker.background.backup.manager import BackupManager
from odradek.broker.background.backup.source import BackupSource
from odradek.broker.background.dir_monitor import LogDirReporter
from odradek.broker.background.retained_logs import LocalDeletedTopicManager
from odradek.broker.client.peers import NoPeers
from odradek.broker.metadata.controller.quorum_controller import QuorumController
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.metadata.loader import METADATA_LOG_KIND, build_snapshot_policy, open_metadata_log
from odradek.broker.partition.journal import EXPIRY_INTERVAL_FRACTION, Journal
from odradek.broker.partition.manager import PartitionManager
from odradek.broker.partition.partition import Partition
from odradek.broker.partition.single_node import SingleNodeHosting
from odradek.broker.partition.transactions import LocalMarkerAppender
from odradek.broker.runtime.lifecycle import LifecycleStep, noop
from odradek.broker.runtime.tasks import TaskOwner
from odradek.broker.server.components import (
    MaintenanceComponents,
    NetworkComponents,
    RuntimeComponents,
    StorageComponents,
)
from odradek.broker.server.coordinators import CoordinatorComponents
from odradek.broker.server.mode import SharedSteps, ShutdownControl
from odradek.protocol.uuids import random_uuid
from odradek.storage.dirs.log_dir import LogDir
from odradek.storage.dirs.manager import LogManager
from odradek.storage.errors import StorageFailure

if TYPE_CHECKING:
    from odradek.broker.server.remote import RemoteComponents

LOG_CREATION_RETRY_MS = 1_000


class SingleNodeMode:
    """The BrokerMode without odradek.cluster.postgres.url.

    Raises:
        InvalidConfig: A setting of tiered storage is invalid.
    """

    serves_peers = False

    def __init__(
        self, *, runtime: RuntimeComponents, shutdown: ShutdownControl, while_disk_blocked: Callable[[], None]
    ) -> None:
        self._runtime = runtime
        self._shutdown = shutdown
        self.storage = storage = StorageComponents(
            runtime=runtime,
            create_hosting=self._create_hosting,
            on_dir_failure=self._on_dir_failure,
            while_disk_blocked=while_disk_blocked,
            on_flushed=self._on_flushed,
        )
        self._journals = storage.background_io.journals
        for log_dir in storage.logs.dirs:
            self._journals[log_dir.disk] = Journal(
                fs=storage.fs,
                log_dir=log_dir,
                flusher=storage.background_io.flusher,
                executors=runtime.executors,
                first_generation=int.from_bytes(runtime.rng.random_bytes(7)),
                on_failure=storage.partitions.handle_storage_failure,
            )
        self.controller = controller = QuorumController(
            limits=runtime.limits,
            topic_policy=storage.topic_policy,
            snapshot_policy=build_snapshot_policy(runtime.config),
            clock=runtime.clock,
            rng=runtime.rng,
            run_in_executor=storage.run_metadata_io,
            tasks=TaskOwner("controller", self._on_metadata_failure),
            can_snapshot=self._can_snapshot,
        )
        self._dir_reporter: LogDirReporter = LogDirReporter(
            logs=storage.logs,
            hosting=self._hosting,
            controller=controller,
            is_metadata_dir=lambda log_dir: log_dir is storage.metadata_dir,
            on_fatal_error=shutdown.fail,
            timeout_ms=runtime.static_resolver.get("log.dir.failure.timeout.ms"),
        )
        self.maintenance = maintenance = MaintenanceComponents(runtime=runtime, storage=storage, controller=controller)
        maintenance.disk_budget.checkpoint_journal = lambda disk: self._journals[disk].checkpoint()
        self.deleted_topics = LocalDeletedTopicManager(
            controller,
            storage.partitions,
            runtime.dynamic_config.resolver,
            runtime.expiry_clock.now_ms,
            fs=storage.fs,
            logs=storage.logs,
            executors=runtime.executors,
            durability=storage.background_io,
            checkpoints=maintenance.checkpoints,
            dir_monitor=storage.log_dir_monitor,
            stop_maintenance=maintenance.stop_work_on,
        )
        maintenance.disk_budget.free_retained_logs = self.deleted_topics.free
        self._remote: RemoteComponents | None = None
        if runtime.config.is_tiering_enabled:
            from odradek.broker.server import remote

            self._remote = remote.RemoteComponents(
                runtime=runtime, storage=storage, controller=controller, maintenance=maintenance
            )
        self.remote_reader = None if self._remote is None else self._remote.reader
        self.cluster_monitor = None
        self.remote_monitor = None if self._remote is None else self._remote.monitor
        self.backups = BackupManager(
            BackupSource(
                node_id=runtime.config.node_id,
                object_store_url="" if self._remote is None else self._remote.store.url,
                controller=controller,
                partitions=storage.partitions,
                logs=storage.logs,
                posix=storage.fs.posix,
                executors=runtime.executors,
                clock=runtime.clock,
                rng=runtime.rng,
            )
        )

    def _create_hosting(self, partitions: PartitionManager, logs: LogManager) -> SingleNodeHosting:
        self._hosting = SingleNodeHosting(partitions, logs=logs, node_id=self._runtime.config.node_id)
        return self._hosting

    def _can_snapshot(self) -> bool:
        """A snapshot hides topic deletions, which startup needs until their effects are durable."""
        if self.storage.logs.deleted_logs.has_unsynced_renames():
            return False
        return self._remote is None or self._remote.can_snapshot()

    def _on_dir_failure(self, log_dir: LogDir, failure: StorageFailure) -> None:
        if (journal := self._journals.get(log_dir.disk)) is not None:
            journal.stop()
        self._dir_reporter.on_dir_failure(log_dir, failure)

    def _on_flushed(self, partition: Partition) -> None:
        if self._remote is not None:
            self._remote.on_flushed(partition)

    def lifecycle_steps(self, shared: SharedSteps) -> Sequence[LifecycleStep]:
        """See `BrokerMode`."""
        return (
            # 1. Lock the directories before reading from them.
            LifecycleStep(
                "log directories", partial(self.storage.lock_dirs, self._runtime.config.cluster_id), shared.close_logs
            ),
            # 2. Fail on a port conflict before a potentially long recovery.
            shared.ports,
            # 3. Load the metadata before the partition logs, which need their topic configs.
            LifecycleStep("metadata log", partial(self._load_metadata, shared), self._close_metadata),
            # 4. Recover the logs before becoming their leader.
            LifecycleStep("log recovery", self._load_logs, noop),
            # 5. Publish the metadata image, which defines the partitions and their leaders.
            LifecycleStep(
                "cluster metadata", partial(self._start_controller, shared), partial(self._stop_tasks, shared)
            ),
            # 6. Load the catalog before any client or retention check sees a tiered log without its remote segments.
            *([] if self._remote is None else self._remote_steps(self._remote)),
            # 7. Repair before new records hide an offset beyond the log end, or a marker ends the wrong transaction.
            LifecycleStep("consistency repair", self._repair_consistency, noop),
            *shared.services,
        )

    def _remote_steps(self, remote: RemoteComponents) -> Sequence[LifecycleStep]:
        return (
            LifecycleStep("remote log metadata", remote.load, remote.stop),
            LifecycleStep("object store", remote.open_store, remote.close_store),
        )

    async def create_peer_client(self, network: NetworkComponents) -> NoPeers:
        """See `BrokerMode`."""
        return NoPeers()

    def create_coordinators(self) -> CoordinatorComponents:
        """See `BrokerMode`."""
        return CoordinatorComponents(
            runtime=self._runtime, controller=self.controller, partitions=self.storage.partitions, peers=NoPeers()
        )

    def create_write_handlers(
        self,
        create_produce_api: Callable[..., ProduceApi],
        marker_appender: LocalMarkerAppender,
        internal_topics: frozenset[str],
    ) -> Sequence[object]:
        """See `BrokerMode`."""
        partitions, maintenance = self.storage.partitions, self.maintenance
        return (
            create_produce_api(),
            DeleteRecordsApi(partitions, maintenance.checkpoints.checkpoint_log_start_offsets, internal_topics),
            PartitionTransactionsApi(partitions, marker_appender),
            AlterLogDirsApi(maintenance.log_dir_moves.alter),
        )

    def start_background(self) -> None:
        """See `BrokerMode`."""
        self._runtime.scheduler.schedule_periodic("postponed logs", LOG_CREATION_RETRY_MS, self._create_postponed_logs)
        checkpoint_interval_ms = self._runtime.static_resolver.get("log.flush.offset.checkpoint.interval.ms")
        interval_ms = math.ceil(EXPIRY_INTERVAL_FRACTION * checkpoint_interval_ms)
        for journal in self._journals.values():
            self._runtime.scheduler.schedule_periodic("journal", interval_ms, journal.expire_entries)
        if self._remote is not None:
            self._remote.start()

    async def stop_background(self) -> None:
        """See `BrokerMode`."""
        await self.backups.close()
        if self._remote is not None:
            await self._remote.stop()

    def describe_unavailability(self) -> str:
        """Return an empty string, because a running single node depends on no other service."""
        return ""

    async def _load_metadata(self, shared: SharedSteps) -> None:
        runtime, storage = self._runtime, self.storage
        open_log = partial(
            open_metadata_log,
            fs=storage.fs,
            clock=runtime.clock,
            rng=runtime.rng,
            directory=storage.metadata_dir,
            cluster_id=storage.cluster_id,
            config=runtime.config,
            stats=storage.logs.stats,
            has_partition_logs=storage.logs.has_logs,
            bootstrap=runtime.bootstrap_records,
        )
        log = await storage.stall_monitor.run_startup_step(open_log)
        storage.metadata_dir.mark_loaded(METADATA_LOG_KIND)
        try:
            self.controller.load(log)
            storage.logs.deleted_logs.deleted_topic_ids = log.removed_ids
            storage.logs.retained_logs.topic_ids = set(self.controller.image.retained_topics)
            await shared.apply_configs()
            storage.metadata_dir.persist_meta_properties()
        except BaseException:
            await self._close_metadata()  # the lifecycle does not stop a step that failed to start
            raise

    async def _load_logs(self) -> None:
        try:
            await self.storage.load_logs(self.controller.image)
        finally:
            for log_dir in self.storage.logs.online_dirs():
                log_dir.needs_consistency_repair = not (log_dir.had_clean_shutdown or log_dir.is_new)

    async def _repair_consistency(self) -> None:
        if any(log_dir.needs_consistency_repair for log_dir in self.storage.logs.dirs):
            from odradek.broker.server.consistency import ConsistencyRepair

            if await ConsistencyRepair(self._runtime, self.storage.partitions, self.controller.image).run():
                for log_dir in self.storage.logs.dirs:
                    log_dir.needs_consistency_repair = False

    def _on_metadata_failure(self, failure: BaseException) -> None:
        """Shut down, because without its metadata log the broker could only serve stale metadata."""
        if isinstance(failure, StorageFailure):
            self.storage.partitions.handle_log_dir_failure(self.storage.metadata_dir, failure)
        self._shutdown.fail(f"the cluster metadata failed: {failure}")

    async def _close_metadata(self) -> None:
        was_online = self.storage.metadata_dir.is_online
        try:
            await self.controller.close()
        except StorageFailure as failure:
            self.storage.metadata_dir.fail(failure)  # prevents a clean shutdown marker for a log that was not closed
            if was_online:
                raise

    async def _start_controller(self, shared: SharedSteps) -> None:
        runtime, storage = self._runtime, self.storage
        prepare_update = partial(self._hosting.prepare_update, run_io=storage.run_log_creation)
        self.controller.subscribe(lambda delta, image: None, self.deleted_topics.before_metadata_update)
        self.controller.subscribe(self._hosting.on_metadata_update, prepare_update)
        shared.subscribe(self._subscribe_services)
        unload_duplicates = partial(self._hosting.unload_unused_duplicates, self.controller.image)
        await storage.stall_monitor.run_startup_step(unload_duplicates)
        await self.controller.start(
            shared.build_registration(random_uuid(runtime.rng.random_bytes)),
            self._hosting.startup_assignments(self.controller.image),
            self._reconcile_logs,
        )
        storage.partitions.log_offline_partitions()
        storage.stall_monitor.start()

    async def _create_postponed_logs(self) -> None:
        assignments = await self._hosting.create_postponed_logs(
            self.controller.get_image, self.storage.run_log_creation
        )
        self._dir_reporter.report_assignments(assignments)

    async def _reconcile_logs(self, image: MetadataImage) -> None:
        """Do the disk I/O for the first image, before it is published."""
        await self.storage.stall_monitor.run_startup_step(partial(self._hosting.reconcile_logs, image))
        self.storage.allow_file_eviction()

    async def _stop_tasks(self, shared: SharedSteps) -> None:
        await self._dir_reporter.close()
        await shared.stop_tasks()

    def _subscribe_services(self) -> None:
        self.controller.subscribe(self._dir_reporter.on_metadata_update)
        if self._remote is not None:
            self.controller.subscribe(self._remote.on_metadata_update, self._remote.before_metadata_update)
