"""The composition root, which creates the broker's components and wires them together."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import nullcontext
from functools import cache, partial
from typing import Any

from odradek.broker.api.controller_listener import build_controller_table
from odradek.broker.api.dispatcher import RequestDispatcher
from odradek.broker.api.fetch.handler import FetchApi
from odradek.broker.api.fetch.sessions import FetchSessionCache, random_session_id
from odradek.broker.api.handler_table import BrokerServices, build_fetch_handler, build_handler_table, build_handlers
from odradek.broker.api.telemetry.store import ClientMetricsStore
from odradek.broker.background.dir_monitor import LogDirMonitor, LogDirReporter
from odradek.broker.background.durability import DurabilityManager, FsyncMetrics
from odradek.broker.background.maintenance import LogMaintenance
from odradek.broker.background.recovery import LogRecoveryManager
from odradek.broker.metadata.controller.brokers import build_registration
from odradek.broker.metadata.controller.quorum_controller import Controller
from odradek.broker.metadata.dynamic_config import DynamicBrokerConfig
from odradek.broker.metadata.image import MetadataDelta, MetadataImage
from odradek.broker.metadata.loader import (
    METADATA_LOG,
    build_snapshot_policy,
    build_topic_policy,
    open_metadata_dir,
    open_metadata_log,
)
from odradek.broker.metadata.publishers import MetadataChangeLogger
from odradek.broker.monitoring.components import MonitoredComponents, MonitoringContext
from odradek.broker.monitoring.server import MonitoringServer
from odradek.broker.network.prefetch import ExecutorPageLoader
from odradek.broker.network.route import Route
from odradek.broker.network.socket_server import SocketServer
from odradek.broker.partition.delivery import DeliveryScheduler
from odradek.broker.partition.manager import PartitionManager
from odradek.broker.runtime.executors import Executors
from odradek.broker.runtime.gc_tuning import GcGuard
from odradek.broker.runtime.instruments import BrokerStats
from odradek.broker.runtime.lifecycle import Lifecycle, LifecycleStep, log_ready, noop
from odradek.broker.runtime.limits import (
    current_thread_predicate,
    default_page_cache_bytes,
    first_reserved_fd,
    max_open_segments,
)
from odradek.broker.runtime.scheduler import Scheduler
from odradek.broker.runtime.tasks import TaskOwner
from odradek.broker.server.coordinators import Coordinators
from odradek.broker.server.publishers import ClientQuotaPublisher, DynamicConfigPublisher
from odradek.config.builders import (
    build_broker_config,
    build_group_coordinator_config,
    build_log_manager_config,
    build_metrics_config,
    build_network_config,
    build_quota_config,
)
from odradek.config.resolver import ConfigResolver
from odradek.config.views import ListenerConfig, build_log_config
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.uuids import random_uuid
from odradek.storage.dirs.errors import NoUsableDir
from odradek.storage.dirs.log_dir import LogDir
from odradek.storage.dirs.manager import LogManager
from odradek.storage.env.clock import SystemClock, SystemRng
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.errors import StorageFailure
from odradek.storage.log.page_cache import PageCacheBudget
from odradek.storage.segment.open_files import OpenSegmentCache
from odradek.storage.stats import StorageStats

logger = logging.getLogger(__name__)

METADATA_MAINTENANCE_INTERVAL_MS = 60_000
"""Interval between metadata log retention checks, as in Kafka. A shorter snapshot interval lowers it."""
DRAIN_TIMEOUT_FRACTION = 0.5
"""Fraction of the shutdown timeout for draining connections. The rest is for flushing acknowledged data."""


class Broker:
    """A broker and its lifecycle. Must be created on the event loop that runs it.

    A process may host several brokers, so signals, resource limits, interpreter tuning and logging are left to `main`.

    Args:
        resolver: Static broker config.
        open_files_limit: The process's file descriptor limit, shared by segments and connections.
        gc_guard: Creates a context manager to enter around allocation-heavy work.
    """

    def __init__(self, resolver: ConfigResolver, open_files_limit: int, gc_guard: GcGuard = nullcontext) -> None:
        self._resolver = resolver  # static config only; dynamic configs come from the metadata image
        self._gc_guard = gc_guard
        self._config = build_broker_config(resolver)
        self._network = build_network_config(resolver)
        self._log_config = build_log_manager_config(resolver)
        self._dynamic_config = DynamicBrokerConfig(resolver, self._config.node_id)
        self._clock = SystemClock()
        self._sync_times = FsyncMetrics(self._clock.monotonic_ns)
        self._fs = PosixFileSystem(self._sync_times.run)
        self._rng = SystemRng()
        self._started_ns = self._clock.monotonic_ns()
        self._stats = BrokerStats()
        self._client_metrics = ClientMetricsStore()
        self._storage_stats = StorageStats()
        self._storage_stats.on_batch_released = self._stats.deliveries.observe_lateness
        self._executors = Executors()
        self._scheduler = Scheduler()
        self._tasks = TaskOwner("broker")
        self._shutdown_requested: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        self._exit_status = 0
        self.listeners: tuple[ListenerConfig, ...] = ()  # set when their ports are bound
        page_cache = PageCacheBudget(default_page_cache_bytes())
        self._logs = LogManager(
            self._fs,
            self._clock,
            self._rng,
            self._config.log_dirs,
            producer_id_expiration_ms=self._log_config.producer_id_expiration_ms,
            stats=self._storage_stats,
            page_cache=page_cache,
            open_files=OpenSegmentCache(max_open_segments(open_files_limit), current_thread_predicate()),
        )
        self._sync_times.register_dirs((*(log_dir.path for log_dir in self._logs.dirs), self._config.metadata_log_dir))
        self._recovery = LogRecoveryManager(
            self._logs,
            self._executors,
            self._scheduler,
            self._log_config.recovery_threads_per_data_dir,
            self._clock.monotonic_ns,
        )
        self._log_dir_reporter = LogDirReporter(
            self._logs,
            lambda log_dir: log_dir is self._metadata_dir,
            self._on_fatal_error,
            self._log_config.dir_failure_timeout_ms,
        )
        self._background_io = DurabilityManager(self._executors, self._clock, page_cache, self._fs.drop_cached)
        self._delivery_scheduler = DeliveryScheduler(
            self._scheduler,
            self._clock,
            self._executors.run_io,
            build_log_config(resolver, {}).delivery_clock_uncertainty_ms,
            self._stats.deliveries,
        )
        self._partitions = PartitionManager(
            self._logs,
            self._config.node_id,
            self._dynamic_config.log_config,
            self._clock.now_ms,
            self._log_dir_reporter.on_dir_failure,
            self._background_io,
            self._delivery_scheduler,
        )
        self._log_dir_monitor = LogDirMonitor(self._logs, self._log_dir_reporter, self._executors)
        self._maintenance = LogMaintenance(
            resolver,
            self._dynamic_config,
            self._logs,
            self._partitions,
            self._background_io,
            self._executors,
            self._clock,
            self._rng,
            self._image,
            lambda directories: self._controller.assign_directories(directories),
        )
        self._fetch_sessions = FetchSessionCache(
            self._config.max_incremental_fetch_session_cache_slots,
            partial(random_session_id, self._rng),
            self._scheduler.now_ms,
        )
        self._quotas = ClientQuotaPublisher(
            build_quota_config(resolver), self._network, self._clock.monotonic_ns, self._tasks
        )
        read_ahead_bytes = build_log_config(resolver, {}).read_ahead_max_bytes
        self._listeners = SocketServer(
            self._network,
            self._scheduler,
            ExecutorPageLoader(self._executors, self._tasks, read_ahead_bytes, self._partitions.handle_storage_failure),
            rates=self._quotas.connections,
            first_reserved_fd=first_reserved_fd(open_files_limit),
        )
        self._config_publisher = DynamicConfigPublisher(
            self._dynamic_config,
            self._logs,
            self._recovery,
            self._listeners,
            self._maintenance.moves,
            build_metrics_config(resolver),
        )
        self._cluster_id = ""
        self._metadata_dir: LogDir
        self._controller: Controller
        self._fetch: FetchApi
        self._coordinators: Coordinators | None = None
        self._monitoring: MonitoringServer
        self.lifecycle = Lifecycle(
            (
                # 1. First, so that health probes can report liveness and startup progress.
                LifecycleStep("http", self._open_http, self._close_http),
                # 2. Lock the directories before reading from them.
                LifecycleStep("log directories", self._lock_dirs, self._close_logs),
                # 3. Fail on a port conflict before a potentially long recovery.
                LifecycleStep("ports", self._bind, self._unbind),
                # 4. Loading the logs requires the topic configs.
                LifecycleStep("metadata log", self._load_metadata, self._close_metadata),
                # 5. Recover the logs before becoming their leader.
                LifecycleStep("log recovery", self._load_logs, noop),
                # 6. Publish the image, which defines the partitions and their leaders.
                LifecycleStep("cluster metadata", self._start_controller, self._stop_tasks),
                # 7. Coordinators load their state from partitions.
                LifecycleStep("coordinators", self._start_coordinators, self._stop_coordinators),
                # 8. Stopped before the logs close, since I/O on a closed file would look like a disk failure.
                LifecycleStep("background work", self._start_background, self._stop_background),
                # 9. Last, so that clients only see a fully initialized broker.
                LifecycleStep("listeners", self._open_listeners, self._drain_listeners),
            )
        )

    # --- lifecycle ---

    @property
    def http_port(self) -> int | None:
        """The monitoring port, or None if HTTP is disabled."""
        return self._monitoring.port

    async def start(self) -> None:
        """Start all components. On failure, those already started are stopped.

        Raises:
            StorageError: The log directories cannot be used.
            MetadataError: The metadata log cannot be used.
            OSError: A system call failed, such as binding a port.
        """
        await self.lifecycle.start()

    async def wait_for_shutdown_request(self) -> None:
        """Wait until shutdown is requested or a fatal error occurs."""
        reason = await asyncio.shield(self._shutdown_requested)
        logger.log(logging.ERROR if self._exit_status else logging.INFO, "stopping reason=%s", reason)

    def request_shutdown(self, reason: str) -> bool:
        """Wake up `wait_for_shutdown_request`.

        Args:
            reason: Text for the shutdown log line.

        Returns:
            False if shutdown had already been requested.
        """
        if self._shutdown_requested.done():
            return False
        self._shutdown_requested.set_result(reason)
        return True

    async def stop(self) -> int:
        """Shut down all components.

        Returns:
            The exit status: 0, or 1 after a fatal error or a failed shutdown step.

        Raises:
            TimeoutError: The shutdown timeout expired. Unclosed logs are recovered at the next startup.
        """
        timeout_ms = self._config.shutdown_timeout_ms
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                clean = await self.lifecycle.stop()
        except TimeoutError:
            logger.error("shutdown timed out step=%r timeout_ms=%d", self.lifecycle.current, timeout_ms)
            raise
        status = self._exit_status if clean else 1
        logger.info("stopped status=%d", status)
        return status

    def log_started(self) -> None:
        """Log that startup is complete."""
        elapsed_s = (self._clock.monotonic_ns() - self._started_ns) / 1e9
        log_ready(self._config, self._cluster_id, self.listeners, self.http_port, elapsed_s)

    def _on_fatal_error(self, reason: str) -> None:
        """Request shutdown with a non-zero exit status."""
        self._exit_status = 1
        self.request_shutdown(reason)

    def _on_metadata_failure(self, failure: BaseException) -> None:
        """Shut down, because without its metadata log the broker could only serve stale metadata."""
        if isinstance(failure, StorageFailure):
            self._log_dir_reporter.fail(self._metadata_dir, failure)
        self._on_fatal_error(f"the cluster metadata failed: {failure}")

    # --- startup and shutdown steps ---

    async def _open_http(self) -> None:
        components = MonitoringContext(
            self._config,
            self._monitored_components(),
            self._maintenance.retention,
            lambda: self._coordinators,
            self._clock,
            started_ns=self._started_ns,
        )
        self._monitoring = MonitoringServer(
            components, self._executors, self._scheduler, lambda: self._config_publisher.metrics, self._gc_guard
        )
        await self._monitoring.open()

    async def _close_http(self) -> None:
        await self._monitoring.close()
        self._executors.close()

    async def _lock_dirs(self) -> None:
        configured_id = self._config.cluster_id
        self._cluster_id = self._logs.open_dirs(self._config.node_id, configured_id)
        if configured_id not in (None, self._cluster_id):
            logger.info(
                "using stored cluster id instead of configured one cluster.id=%s odradek.cluster.id=%s",
                self._cluster_id,
                configured_id,
            )
        self._metadata_dir = open_metadata_dir(self._fs, self._rng, self._logs, self._config, self._cluster_id)

    async def _close_logs(self) -> None:
        await self._monitoring.stop_lag_monitor()
        await self._recovery.close()
        if self._metadata_dir not in self._logs.dirs:
            self._metadata_dir.mark_clean_shutdown(-1)
            self._metadata_dir.release()

    async def _bind(self) -> None:
        self.listeners = self._listeners.bind()

    async def _unbind(self) -> None:
        self._listeners.stop_accepting()

    async def _load_logs(self) -> None:
        image = self._image()
        topic_config = cache(lambda topic: self._dynamic_config.log_config(topic, image))
        await self._recovery.load(lambda tp: topic_config(tp.topic))
        if not any(self._logs.online_dirs()):
            raise NoUsableDir("all log directories failed during log loading")
        if self._metadata_dir.failure is not None:
            raise self._metadata_dir.failure

    async def _load_metadata(self) -> None:
        log = open_metadata_log(
            self._fs,
            self._clock,
            self._rng,
            self._metadata_dir,
            self._cluster_id,
            self._config,
            self._storage_stats,
            self._logs.has_logs,
        )
        self._controller = Controller(
            log,
            build_topic_policy(
                self._resolver, self._config, self._dynamic_config.resolver, self._config_publisher.accepts_replicas
            ),
            build_snapshot_policy(self._config),
            self._clock,
            self._rng,
            self._run_metadata_io,
            TaskOwner("controller", self._on_metadata_failure),
        )
        self._log_dir_reporter.attach(self._partitions, self._controller)
        self._metadata_dir.mark_loaded(METADATA_LOG)
        try:
            self._controller.load()
            self._config_publisher.apply(self._image())
            self._metadata_dir.write_identity()
        except BaseException:
            await self._close_metadata()  # the lifecycle does not stop a step that failed to start
            raise

    async def _start_controller(self) -> None:
        self._controller.subscribe(self._partitions.publish, self._prepare_logs)
        self._controller.subscribe(self._config_publisher.publish)
        self._controller.subscribe(self._quotas.publish)
        self._controller.subscribe(self._maintenance.cleaner.publish)
        self._controller.subscribe(self._maintenance.moves.publish)
        self._controller.subscribe(self._log_dir_reporter.publish)
        self._controller.subscribe(self._publish_to_coordinators)
        self._controller.subscribe(MetadataChangeLogger(self._image()).publish)
        await self._controller.start(
            build_registration(
                self._config,
                self.listeners,
                (log_dir.directory_id for log_dir in self._logs.online_dirs()),
                incarnation_id=random_uuid(self._rng.random_bytes),
            ),
            self._partitions.directory_assignments(self._image()),
        )
        self._partitions.log_offline_partitions()

    async def _stop_tasks(self) -> None:
        await self._log_dir_reporter.close()
        await self._delivery_scheduler.close()
        await self._tasks.close()

    async def _close_metadata(self) -> None:
        was_online = self._metadata_dir.is_online
        try:
            await self._controller.close()
        except StorageFailure as failure:
            self._metadata_dir.fail(failure)  # prevents a clean shutdown marker for a log that was not closed
            if was_online:
                raise

    async def _start_coordinators(self) -> None:
        self._coordinators = Coordinators(
            self._config.node_id,
            self._controller,
            self._partitions,
            self._tasks,
            self._scheduler,
            self._clock,
            self._rng,
            self._resolver,
            self._dynamic_config,
            self._executors,
        )
        self._coordinators.start()

    async def _stop_coordinators(self) -> None:
        if self._coordinators is not None:
            self._coordinators.close()

    async def _start_background(self) -> None:
        self._log_dir_monitor.start(self._scheduler, self._metadata_dir)
        self._quotas.start(self._scheduler)
        await self._maintenance.start(self._scheduler)
        interval_ms = self._config.metadata_log_max_snapshot_interval_ms or METADATA_MAINTENANCE_INTERVAL_MS
        self._scheduler.schedule_periodic(
            "metadata", min(interval_ms, METADATA_MAINTENANCE_INTERVAL_MS), self._controller.run_maintenance
        )

    async def _stop_background(self) -> None:
        await self._maintenance.close()
        await self._scheduler.close()
        await self._background_io.close()

    async def _open_listeners(self) -> None:
        assert self._coordinators is not None
        services = BrokerServices(
            self._config,
            build_group_coordinator_config(self._resolver),
            self._dynamic_config,
            self._executors,
            self._controller,
            self._partitions,
            self._coordinators.groups,
            self._coordinators.transactions,
            self._coordinators.producer_ids,
            self._fetch_sessions,
            self._maintenance.checkpoints.checkpoint_log_start_offsets,
            self._maintenance.moves,
            self._logs,
            self._coordinators.verifier,
            self._coordinators.markers,
            self._clock,
            self._rng,
            self._client_metrics,
            self._image,
            self._listeners.controller_listeners,
        )
        self._fetch = build_fetch_handler(services)
        routes: dict[ApiKey, Route] = {}
        routes.update(build_handler_table(build_handlers(services, self._fetch, routes)))
        create_dispatcher = partial(
            RequestDispatcher, stats=self._stats, quotas=self._quotas.clients, monotonic_ns=self._clock.monotonic_ns
        )
        controller_routes = build_controller_table(routes, self._image, self._config.node_id)
        self._listeners.open(
            create_dispatcher(routes),
            create_dispatcher(controller_routes) if self._listeners.controller_listeners else None,
        )

    async def _drain_listeners(self) -> None:
        self._listeners.stop_accepting()
        # Complete delayed requests first, or draining would wait for them.
        self._fetch.stop()
        await self._stop_coordinators()
        await self._listeners.drain(self._config.shutdown_timeout_ms * DRAIN_TIMEOUT_FRACTION)

    # --- wiring ---

    def _image(self) -> MetadataImage:
        return self._controller.image

    def _publish_to_coordinators(self, delta: MetadataDelta, image: MetadataImage) -> None:
        if self._coordinators is not None:
            self._coordinators.publish(delta, image)

    async def _prepare_logs(self, delta: MetadataDelta, image: MetadataImage) -> None:
        create = self._partitions.plan_log_creation(delta, image)
        if create is not None:
            for failure in await self._run_metadata_io(create):
                self._partitions.handle_storage_failure(failure)

    async def _run_metadata_io(self, call: Callable[[], Any]) -> Any:
        return await self._executors.run_io(self._config.metadata_log_dir, call)

    def _monitored_components(self) -> MonitoredComponents:
        return MonitoredComponents(
            self._stats,
            self.lifecycle,
            self._listeners,
            self._partitions,
            self._delivery_scheduler,
            self._fetch_sessions,
            self._recovery,
            self._background_io,
            self._storage_stats,
            self._maintenance.cleaner,
            self._maintenance.moves,
            self._logs,
            self._log_dir_monitor,
            self._client_metrics,
            self._quotas,
            self._sync_times,
        )
