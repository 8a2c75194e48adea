"""The broker components and recent history that the metrics and the status page read."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import NamedTuple

from odradek.broker.api.fetch.sessions import FetchSessionCache
from odradek.broker.api.telemetry.store import ClientMetricsStore
from odradek.broker.background.cleaner.log_cleaner import LogCleaner
from odradek.broker.background.dir_monitor import LogDirMonitor
from odradek.broker.background.durability import DurabilityManager, FsyncMetrics
from odradek.broker.background.moves.manager import AlterLogDirsManager
from odradek.broker.background.recovery import LogRecoveryManager
from odradek.broker.background.retention import RetentionManager
from odradek.broker.monitoring.metrics.loop_monitor import EventLoopMonitor
from odradek.broker.monitoring.sampler import TrafficSampler
from odradek.broker.network.socket_server import SocketServer
from odradek.broker.partition.delivery import DeliveryScheduler
from odradek.broker.partition.manager import PartitionManager
from odradek.broker.runtime.instruments import BrokerStats
from odradek.broker.runtime.lifecycle import Lifecycle
from odradek.broker.runtime.loggers import RecentLogHandler
from odradek.broker.server.coordinators import Coordinators
from odradek.broker.server.publishers import ClientQuotaPublisher
from odradek.config.views import BrokerConfig
from odradek.storage.dirs.manager import LogManager
from odradek.storage.env.clock import Clock
from odradek.storage.stats import StorageStats


class MonitoredComponents(NamedTuple):
    """The broker components read during a scrape, except for the coordinators, which start later."""

    stats: BrokerStats
    lifecycle: Lifecycle
    connections: SocketServer
    partitions: PartitionManager
    delivery_scheduler: DeliveryScheduler
    fetch_sessions: FetchSessionCache
    recovery: LogRecoveryManager
    disk_io: DurabilityManager
    storage_stats: StorageStats
    cleaner: LogCleaner
    log_dir_moves: AlterLogDirsManager
    log_manager: LogManager
    log_dir_monitor: LogDirMonitor
    client_metrics: ClientMetricsStore
    quotas: ClientQuotaPublisher
    fsync_stats: FsyncMetrics


class MonitoringContext:
    """The monitored components, plus recent traffic samples and log messages.

    Args:
        config: The broker config.
        components: The components that exist before startup.
        retention: The log retention job.
        coordinators: Returns the coordinators, or None before they have started.
        clock: Source of wall clock and monotonic time.
        started_ns: Monotonic time at which startup began.
    """

    def __init__(
        self,
        config: BrokerConfig,
        components: MonitoredComponents,
        retention: RetentionManager,
        coordinators: Callable[[], Coordinators | None],
        clock: Clock,
        *,
        started_ns: int,
    ) -> None:
        self.config = config
        self.components = components
        self.retention = retention
        self.coordinators = coordinators
        self.clock = clock
        self._started_ns = started_ns
        self.loop_monitor = EventLoopMonitor(clock.monotonic_ns, time.thread_time_ns)
        self.sampler = TrafficSampler(
            components.partitions.topic_stats, components.stats, self.loop_monitor, clock.monotonic_ns
        )
        self.recent_logs = RecentLogHandler()

    @property
    def uptime_seconds(self) -> float:
        """Seconds since startup began."""
        return (self.clock.monotonic_ns() - self._started_ns) / 1e9

    @property
    def not_ready_reason(self) -> str:
        """The reason the broker is not serving clients, or an empty string if it is ready."""
        step = self.components.lifecycle.current
        if step == "running":
            return ""
        progress = self.components.recovery.describe_progress()
        return f"{step}: {progress}" if progress else step
