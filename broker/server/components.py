"""Construction of the broker's components.

Each class creates and holds the components of one layer. It gets its dependencies from lower layers.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from typing import TYPE_CHECKING

from odradek.broker.api.fetch.sessions import FetchSessionCache, random_session_id
from odradek.broker.api.telemetry.store import ClientMetricsStore
from odradek.broker.background.checkpoints import CheckpointScheduler
from odradek.broker.background.cleaner.log_cleaner import LogCleaner
from odradek.broker.background.dir_monitor import DiskStallMonitor, LogDirMonitor
from odradek.broker.background.disk_budget import DiskBudgetManager
from odradek.broker.background.log_io import DurabilityManager, FsyncMetrics
from odradek.broker.background.moves.manager import AlterLogDirsManager
from odradek.broker.background.recovery import LogRecoveryManager
from odradek.broker.background.retention import RetentionManager
from odradek.broker.background.scrubber import LogScrubber
from odradek.broker.background.strict_retention import StrictRetention
from odradek.broker.metadata.bootstrap import build_bootstrap_records
from odradek.broker.metadata.controller.base import Controller
from odradek.broker.metadata.controller.partitions import LOCAL_REPLICAS
from odradek.broker.metadata.dynamic_config import DynamicBrokerConfig
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.metadata.initial_topics import parse_initial_topics
from odradek.broker.metadata.loader import build_topic_policy, find_metadata_dir, open_dedicated_dir
from odradek.broker.network.prefetch import ExecutorPageLoader
from odradek.broker.network.socket_server import SocketServer
from odradek.broker.partition.delivery import DeliveryScheduler
from odradek.broker.partition.manager import DirFailureCallback, PartitionHosting, PartitionManager
from odradek.broker.partition.partition import Partition
from odradek.broker.runtime.descriptors import DescriptorShortageHandler
from odradek.broker.runtime.executors import Executors, Pool, RunInExecutor
from odradek.broker.runtime.expiry_clock import ExpiryClock
from odradek.broker.runtime.instruments import BrokerStats
from odradek.broker.runtime.limits import (
    MIN_SOCKETS,
    ResourceLimits,
    default_page_cache_bytes,
    max_client_sockets,
    max_open_segment_files,
)
from odradek.broker.runtime.scheduler import Scheduler
from odradek.broker.runtime.tasks import TaskOwner
from odradek.broker.runtime.threads import current_threads
from odradek.broker.security.audit import AuditLog
from odradek.broker.security.authorizer import StandardAuthorizer
from odradek.broker.security.sasl_config import SaslListeners
from odradek.broker.server.environment import Environment
from odradek.broker.server.publishers import ClientQuotaPublisher, accepts_replicas
from odradek.config.builders import (
    build_alter_log_dirs_config,
    build_authorizer_config,
    build_broker_config,
    build_cleaner_config,
    build_disk_budget_config,
    build_log_manager_config,
    build_network_config,
    build_quota_config,
    build_resource_limits,
    list_tls_listeners,
)
from odradek.config.resolver import ConfigResolver
from odradek.config.views import NetworkConfig, build_log_config
from odradek.storage.checkpoints.metadata_files import read_meta_properties
from odradek.storage.dirs.cluster_cache import CacheLogManager, skip_partition_syncs
from odradek.storage.dirs.errors import NoUsableDir
from odradek.storage.dirs.manager import LogManager, normalize_path
from odradek.storage.dirs.reconciliation import ensure_formatted
from odradek.storage.env.disk import Disk
from odradek.storage.env.disk_fs import DiskFileSystem
from odradek.storage.env.posix import RunSync
from odradek.storage.errors import CorruptCheckpoint, StorageFailure
from odradek.storage.log.page_cache import PageCacheBudget
from odradek.storage.segment.direct_io import TailCacheLimit
from odradek.storage.segment.open_files import OpenSegmentCache
from odradek.storage.stats import StorageStats
from odradek.storage.types import TopicPartition

if TYPE_CHECKING:
    from odradek.broker.network.tls_transport import TlsAcceptor
    from odradek.broker.remote.reader import RemoteLogReader

logger = logging.getLogger(__name__)


class RuntimeComponents:
    """The config, clock, executors and authorizer that all higher layers share."""

    def __init__(self, *, static_resolver: ConfigResolver, open_files_limit: int, environment: Environment) -> None:
        current_threads.set(environment.threads)
        self.environment = environment
        self.open_files_limit = open_files_limit
        self.static_resolver = static_resolver  # dynamic configs come from the metadata image
        self.config = build_broker_config(static_resolver)
        self.dynamic_config = DynamicBrokerConfig(static_resolver, self.config.node_id, environment.memory_bytes)
        self.bootstrap_records = build_bootstrap_records(static_resolver)
        self.initial_topics = parse_initial_topics(self.config.initial_topics)
        self.replica_policy = LOCAL_REPLICAS  # of a single node; `odradek.testing` replaces it
        self.clock = environment.clock
        self.expiry_clock = ExpiryClock(self.clock, environment.lease_clock_s)
        self.rng = environment.rng
        self.started_ns = self.clock.monotonic_ns()
        self.limits = ResourceLimits(build_resource_limits(static_resolver, environment.memory_bytes))
        self.stats = BrokerStats(self.limits)
        self.audit = AuditLog(self.clock.monotonic_ns)
        authorizer_config = build_authorizer_config(static_resolver)
        self.authorizer = None if authorizer_config is None else StandardAuthorizer(authorizer_config, self.audit)
        self.executors = Executors()
        self.scheduler = Scheduler()
        self.tasks = TaskOwner("broker")


class StorageComponents:
    """The log directories, their logs and the hosted partitions.

    Args:
        create_hosting: Returns the mode's hosting of the given partitions and logs.
        on_dir_failure: Called once per failed directory.
        while_disk_blocked: Called repeatedly while a disk is stalled or completely full.
        on_flushed: Called after each flush of a partition.
        is_cache: Whether the logs are discarded at startup, so that they need not be durable. Otherwise a directory
            that holds a cache is rejected.
    """

    def __init__(
        self,
        *,
        runtime: RuntimeComponents,
        create_hosting: Callable[[PartitionManager, LogManager], PartitionHosting],
        on_dir_failure: DirFailureCallback,
        while_disk_blocked: Callable[[], None],
        on_flushed: Callable[[Partition], None] = lambda partition: None,
        is_cache: bool = False,
    ) -> None:
        self._runtime = runtime
        self.is_cache = is_cache
        self.cluster_id = ""
        self.run_log_creation: RunInExecutor = partial(runtime.executors.run, Pool.METADATA)
        self.fsync_stats = FsyncMetrics(runtime.clock.monotonic_ns)
        limits = runtime.limits
        limits.descriptors.resize(runtime.open_files_limit)
        max_files = max_open_segment_files(runtime.open_files_limit)
        limits.pinned_files.resize(max_files)
        open_files = OpenSegmentCache(max_files, limits.pinned_files)
        self._on_descriptor_shortage = DescriptorShortageHandler(open_files, limits.descriptors)
        run_sync: RunSync = self.fsync_stats.run
        log_manager_type: type[LogManager] = LogManager
        if is_cache:
            run_sync = skip_partition_syncs(run_sync, {normalize_path(path) for path in runtime.config.log_dirs})
            log_manager_type = CacheLogManager
        posix = runtime.environment.create_file_system(run_sync, self._on_descriptor_shortage, limits.pinned_files)
        self.fs = DiskFileSystem(posix, _create_disks(runtime), limits.pinned_files)
        metadata_disk = self.fs.disk_for(normalize_path(runtime.config.metadata_log_dir))
        self.run_metadata_io: RunInExecutor = partial(runtime.executors.run, Pool.METADATA, disk=metadata_disk)
        log_manager_config = build_log_manager_config(runtime.static_resolver)
        budget_bytes = runtime.static_resolver.get("odradek.log.page.cache.budget.bytes")
        page_cache = PageCacheBudget(default_page_cache_bytes() if budget_bytes is None else budget_bytes)
        self.logs = log_manager_type(
            self.fs,
            runtime.clock,
            runtime.rng,
            runtime.config.log_dirs,
            producer_id_expiration_ms=log_manager_config.producer_id_expiration_ms,
            stats=StorageStats(runtime.stats.deliveries.observe_lateness),
            page_cache=page_cache,
            open_files=open_files,
        )
        self.metadata_dir = find_metadata_dir(self.fs, self.logs, runtime.config)
        self.fsync_stats.register_dirs((*(log_dir.path for log_dir in self.logs.dirs), runtime.config.metadata_log_dir))
        self.recovery = LogRecoveryManager(
            logs=self.logs,
            executors=runtime.executors,
            scheduler=runtime.scheduler,
            thread_count=log_manager_config.recovery_threads_per_data_dir,
            monotonic_ns=runtime.clock.monotonic_ns,
        )
        self.background_io = DurabilityManager(
            runtime.executors,
            runtime.clock,
            page_cache,
            self.fs,
            on_flushed,
            TailCacheLimit(limits.tail_cache_bytes),
        )
        self.delivery_scheduler = DeliveryScheduler(
            timers=runtime.scheduler,
            clock=runtime.clock,
            executors=runtime.executors,
            uncertainty_ms=build_log_config(runtime.static_resolver, {}).delivery_clock_uncertainty_ms,
            stats=runtime.stats.deliveries,
        )
        self.partitions = PartitionManager(
            logs=self.logs,
            node_id=runtime.config.node_id,
            get_log_config=runtime.dynamic_config.log_config,
            now_ms=runtime.clock.now_ms,
            on_dir_failure=on_dir_failure,
            background_io=self.background_io,
            delivery_scheduler=self.delivery_scheduler,
            create_hosting=lambda partitions: create_hosting(partitions, self.logs),
            state_budget=limits.state,
        )
        self.log_dir_monitor = LogDirMonitor(
            self.logs, self.partitions, runtime.executors, log_manager_config.dir_min_free_bytes
        )
        self.stall_monitor = DiskStallMonitor(
            self.logs,
            self.partitions,
            runtime.executors,
            log_manager_config,
            while_blocked=while_disk_blocked,
            fails_stalled_dirs=is_cache,  # so that other brokers can take over
        )
        self.topic_policy = build_topic_policy(
            runtime.static_resolver,
            runtime.config,
            runtime.dynamic_config.resolver,
            partial(accepts_replicas, runtime.dynamic_config, self.logs),
        )._replace(replicas=runtime.replica_policy, find_log_start=self._find_log_start)

    def _find_log_start(self, tp: TopicPartition, topic_id: bytes) -> int | None:
        log = None if self.is_cache else self.logs.logs.get(tp)  # a cluster's database stores the offset
        return log.log_start_to_checkpoint if log is not None and log.topic_id == topic_id else None

    async def lock_dirs(self, configured_id: str | None) -> None:
        """Lock the log and metadata directories and read the cluster id.

        Args:
            configured_id: The cluster id for unformatted directories.
        """
        config, stored = self._runtime.config, None
        with suppress(OSError, CorruptCheckpoint):  # reported when the directory is opened
            stored = read_meta_properties(self.fs, config.metadata_log_dir)

        def open_dirs() -> str:
            self.stall_monitor.limit_waits()
            if not (config.auto_format or self.is_cache):
                ensure_formatted(self.fs, [*config.log_dirs, config.metadata_log_dir])
            new_id = stored.cluster_id if stored else configured_id
            return self.logs.open_dirs(config.node_id, new_id, is_cache=self.is_cache)

        self.stall_monitor.watch_startup()
        self.cluster_id = await self.run_metadata_io(open_dirs)  # health probes get a response while a disk hangs
        self.stall_monitor.limit_waits()
        if configured_id not in (None, self.cluster_id):
            logger.info(
                "using stored cluster id instead of configured one cluster.id=%s odradek.cluster.id=%s",
                self.cluster_id,
                configured_id,
            )
        try:
            if self.metadata_dir not in self.logs.dirs:
                open_dedicated_dir(self.fs, self._runtime.rng, self.metadata_dir, config.node_id, self.cluster_id)
        except BaseException:
            self.logs.release_locks()  # the lifecycle does not stop a step that failed to start
            raise

    async def load_logs(self, image: MetadataImage) -> None:
        """Open and recover all logs with their topic configs."""
        topic_config = cache(lambda topic: self._runtime.dynamic_config.log_config(topic, image))
        await self.recovery.load(lambda tp: topic_config(tp.topic), self.stall_monitor.run_startup_step)
        if not any(self.logs.online_dirs()):
            reasons = "; ".join(str(log_dir.failure) for log_dir in self.logs.dirs)
            raise NoUsableDir(
                f"all log directories failed during log loading: {reasons}; "
                "fix the disk and start the broker again, and do not delete any *.journal file"
            )
        if self.metadata_dir.failure is not None:
            raise self.metadata_dir.failure

    def allow_file_eviction(self) -> None:
        """Enable the eviction of open segments when the process runs out of file descriptors.

        Call it after the last startup step that accesses the logs from a worker thread.
        """
        self._on_descriptor_shortage.may_evict = True


def _create_disks(runtime: RuntimeComponents) -> list[Disk]:
    """Isolate every log directory except that of the metadata log, without which the broker cannot work."""
    paths = [normalize_path(path) for path in runtime.config.log_dirs]
    metadata_path = normalize_path(runtime.config.metadata_log_dir)
    parents = [path for path in paths if (metadata_path + os.sep).startswith(path + os.sep)]
    metadata_path = max(parents, key=len, default=metadata_path)
    threads = runtime.environment.threads
    disks = [Disk(path, is_isolated=len(paths) > 1, threads=threads) for path in paths if path != metadata_path]
    for disk in disks:
        disk.max_waiting_bytes = runtime.limits.disk_waiting_bytes // len(disks)
    return [*disks, Disk(metadata_path, threads=threads)]


class MaintenanceComponents:
    """Checkpointing, retention, the disk budget, compaction and log directory moves."""

    def __init__(self, *, runtime: RuntimeComponents, storage: StorageComponents, controller: Controller) -> None:
        logs, partitions, executors, clock = storage.logs, storage.partitions, runtime.executors, runtime.clock
        log_manager_config = build_log_manager_config(runtime.static_resolver)
        self._is_cache = storage.is_cache
        self._is_cleaner_enabled = build_cleaner_config(runtime.static_resolver).enable
        self.checkpoints = CheckpointScheduler(
            logs, partitions, storage.background_io.flusher, executors, runtime.expiry_clock, log_manager_config
        )
        self.retention = RetentionManager(
            partitions=partitions,
            executors=executors,
            clock=runtime.expiry_clock,
            config=log_manager_config,
            checkpoints=self.checkpoints,
            is_cleaning=lambda tp: self.cleaner.is_cleaning(tp),
        )
        self.strict_retention = StrictRetention(partitions, self.retention, self.checkpoints, runtime.expiry_clock)
        self.scrubber = LogScrubber(logs, partitions, executors, log_manager_config)
        self.cleaner = LogCleaner(
            logs=logs,
            partitions=partitions,
            executors=executors,
            clock=runtime.expiry_clock,
            rng=runtime.rng,
            config=lambda: build_cleaner_config(
                runtime.dynamic_config.resolver(controller.image), runtime.environment.memory_bytes
            ),
            start_child=partial(runtime.environment.start_cleaner, partial(executors.run, Pool.DEDICATED)),
            after_pass=self.retention.delete_old_segments,
            get_ignored_step_ms=runtime.expiry_clock.get_ignored_step_ms,
        )
        self.disk_budget = DiskBudgetManager(
            fs=storage.fs,
            clock=clock,
            logs=logs,
            partitions=partitions,
            executors=executors,
            dir_monitor=storage.log_dir_monitor,
            checkpoints=self.checkpoints,
            retention=self.retention,
            config=build_disk_budget_config(runtime.static_resolver),
            cleaner=self.cleaner,
        )
        self.log_dir_moves = AlterLogDirsManager(
            logs=logs,
            partitions=partitions,
            cleaner=self.cleaner,
            durability=storage.background_io,
            checkpoints=self.checkpoints,
            executors=executors,
            monotonic_ns=clock.monotonic_ns,
            config=build_alter_log_dirs_config(runtime.static_resolver),
            assign_directories=controller.assign_directories,
            ensure_fits=self.disk_budget.ensure_fits,
        )

    async def persist_log_starts(self) -> None:
        """Checkpoint the log start offsets, unless the cluster's database stores them."""
        if not self._is_cache:
            await self.checkpoints.checkpoint_log_start_offsets()

    async def start(self, scheduler: Scheduler) -> None:
        """Start the services and their periodic jobs."""
        if not self._is_cache:
            self.checkpoints.start(scheduler)
        self.checkpoints.start_cleanup(scheduler)
        self.retention.start(scheduler)
        self.strict_retention.start(scheduler)
        self.scrubber.start(scheduler)
        await self.log_dir_moves.start()
        if self._is_cleaner_enabled:
            self.cleaner.start()
        await self.disk_budget.start(scheduler)  # last, because its first check may need the cleaner

    def stop_work_on(self, tp: TopicPartition) -> bool:
        """Abort the cleaning of a log, and return whether no thread or process changes its files any more."""
        self.cleaner.abort(tp, "the partition was released")
        return not self.cleaner.is_cleaning(tp) and not self.retention.is_renaming(tp)

    async def close(self) -> None:
        """Stop log directory moves and the cleaner. Periodic jobs stop with the scheduler."""
        await self.log_dir_moves.close()
        await self.cleaner.close()
        await self.scrubber.close()
        await self.strict_retention.close()


class NetworkComponents:
    """The listeners and the per-client state: quotas, fetch sessions and telemetry."""

    def __init__(
        self,
        *,
        runtime: RuntimeComponents,
        storage: StorageComponents,
        controller: Controller,
        remote_reader: RemoteLogReader | None,
    ) -> None:
        config = build_network_config(runtime.static_resolver)
        self.listeners = config.listeners + config.controller_listeners
        self.sasl = SaslListeners(
            runtime.static_resolver,
            self.listeners,
            get_scram_credentials=lambda: controller.image.access.credentials,
            run_in_executor=partial(runtime.executors.run, Pool.CPU),
        )
        self.client_metrics = ClientMetricsStore()
        self.fetch_sessions = FetchSessionCache(
            runtime.config.max_incremental_fetch_session_cache_slots,
            partial(random_session_id, runtime.rng),
            runtime.scheduler.now_ms,
            runtime.limits,
            lambda: len(storage.partitions) + storage.partitions.offline_count,
        )
        self.quotas = ClientQuotaPublisher(
            build_quota_config(runtime.static_resolver),
            config,
            runtime.clock.monotonic_ns,
            runtime.tasks,
            runtime.limits.cache_bytes,
        )
        read_ahead_bytes = build_log_config(runtime.static_resolver, {}).read_ahead_max_bytes
        self.tls_acceptor = tls_acceptor = _create_tls_acceptor(runtime, controller, config)
        self.tls_listeners = None if tls_acceptor is None else tls_acceptor.listeners

        def on_read_failure(failure: StorageFailure) -> None:
            if remote_reader is None or not remote_reader.handle_cache_failure(failure):
                storage.partitions.handle_storage_failure(failure)

        self.page_loader = ExecutorPageLoader(
            runtime.executors, runtime.tasks, read_ahead_bytes, on_read_failure, storage.fs.disk_for
        )
        max_sockets = max_client_sockets(runtime.open_files_limit)
        runtime.limits.size_registry_connections(runtime.open_files_limit)
        if runtime.config.schema_registry_listener is not None:
            max_sockets = max(MIN_SOCKETS, max_sockets - runtime.limits.registry_connections.maximum)
        self.socket_server = SocketServer(
            config,
            runtime.scheduler,
            self.page_loader,
            rate_quotas=self.quotas.connections,
            resource_limits=runtime.limits,
            max_sockets=max_sockets,
            tls_acceptor=tls_acceptor,
            sockets=runtime.environment.sockets,
        )


def _create_tls_acceptor(
    runtime: RuntimeComponents, controller: Controller, config: NetworkConfig
) -> TlsAcceptor | None:
    """Return None, without importing the TLS libraries, if no listener uses TLS."""
    listeners = list_tls_listeners(runtime.static_resolver, config)
    if not listeners:
        return None
    from odradek.broker.network.tls_transport import TlsAcceptor
    from odradek.broker.security.tls_listeners import TlsListeners

    return TlsAcceptor(
        listeners=TlsListeners(
            listeners,
            lambda: runtime.dynamic_config.resolver(controller.image),
            partial(runtime.executors.run, Pool.DEDICATED),
        ),
        audit=runtime.audit,
        run_in_executor=partial(runtime.executors.run, Pool.DEDICATED),
        limit=runtime.limits.tls_handshakes,
        timeout_ms=config.authentication_timeout_ms,
        failure_delay_ms=runtime.static_resolver.get("connection.failed.authentication.delay.ms"),
    )
