"""The monitoring HTTP listener: wires the metrics, health and status endpoints to the broker."""

from __future__ import annotations

import asyncio
from functools import partial
from importlib import import_module
from typing import TYPE_CHECKING

from odradek.broker.metadata.image import MetadataImage
from odradek.broker.monitoring.components import MonitoredComponents
from odradek.broker.monitoring.damage import describe_storage_problems
from odradek.broker.monitoring.health_history import HEALTH_SAMPLE_INTERVAL_MS
from odradek.broker.monitoring.lag.history import LAG_SAMPLE_INTERVAL_MS
from odradek.broker.monitoring.lag.snapshot import Position
from odradek.broker.monitoring.metrics.endpoint import MetricsEndpoint, ScrapeResult
from odradek.broker.monitoring.metrics.table import MetricSource
from odradek.broker.monitoring.sampler import SAMPLE_INTERVAL_MS
from odradek.broker.runtime.executors import Pool
from odradek.broker.runtime.gc_tuning import GcGuard
from odradek.broker.runtime.scheduler import Scheduler
from odradek.broker.web.backup import BackupRoutes
from odradek.broker.web.console import lazy
from odradek.broker.web.health import NOT_FOUND_HINT, metrics_and_health_routes
from odradek.broker.web.server import HttpGate, HttpServer, ServeConnection

if TYPE_CHECKING:
    from odradek.broker.web.console.readers.next_records import NextRecords

CONSOLE_PEERS_MODULE = "odradek.broker.web.console.peers"
NEXT_RECORDS_MODULE = "odradek.broker.web.console.readers.next_records"
FORECAST_MODULE = "odradek.broker.web.console.readers.forecast"


class MonitoringServer:
    """Serves the monitoring endpoints. It opens before the broker starts and closes at the end of shutdown.

    Args:
        scheduler: Runs the console's periodic traffic sampling.
        gc_guard: Defers garbage collection during a scrape or console request.
        gate: Provides TLS and logins; None if the broker uses no security feature.

    Attributes:
        routes: The route table of the HTTP port.
    """

    def __init__(
        self, components: MonitoredComponents, scheduler: Scheduler, gc_guard: GcGuard, gate: HttpGate | None
    ) -> None:
        self._components = components
        self._scheduler = scheduler
        self._gc_guard = gc_guard
        self._is_console_enabled = components.config.is_console_enabled
        run_in_executor = partial(components.executors.run, Pool.MONITORING)
        self._metrics = MetricsEndpoint(
            self._load_metric_sources,
            components.get_metrics_config,
            run_in_executor,
            components.clock.monotonic_ns,
            components.stats.scrapes,
            components.stats.limits.response_size,
        )
        limits = components.stats.limits
        self.routes = metrics_and_health_routes(self._scrape, self._describe_readiness, self._describe_problems)
        self.routes += BackupRoutes(components).routes()
        self._console = lazy.LazyConsolePages(components, run_in_executor, gc_guard)
        if self._is_console_enabled:
            self.routes += self._console.routes()
        self._server = HttpServer(
            partial(self._load_application, gate),
            limits=limits,
            response_memory=components.socket_server.response_memory,
            rate_quotas=components.connection_quotas,
        )
        self.port: int | None = None  # the bound port, set by open()
        self._next_records: NextRecords | None = None
        components.lag_monitor.find_next_records = self._find_next_records

    async def _find_next_records(self, image: MetadataImage, positions: list[Position]) -> dict[Position, int]:
        if self._next_records is None:
            reader = await self._components.executors.run(Pool.MONITORING, partial(import_module, NEXT_RECORDS_MODULE))
            self._next_records = reader.NextRecords()
        return await self._next_records.find(self._components, image, positions)

    def _load_metric_sources(self) -> list[MetricSource]:
        from odradek.broker.monitoring.collectors.registry import broker_sources

        return list(broker_sources(self._components))

    def _load_application(self, gate: HttpGate | None) -> ServeConnection:
        from odradek.broker.web.application import HttpApplication

        handler_class = None
        if gate is not None and self._is_console_enabled:
            from odradek.broker.web.login import SessionHandler

            handler_class = SessionHandler
        return HttpApplication(
            self.routes,
            limits=self._components.stats.limits,
            not_found_hint=lazy.NOT_FOUND_HINT if self._is_console_enabled else NOT_FOUND_HINT,
            gate=gate,
            path_prefix=self._components.config.http_path_prefix,
            handler_class=handler_class,
        ).serve

    async def open(self) -> None:
        """Start listening, unless odradek.http.listener is disabled.

        Raises:
            OSError: The address cannot be bound.
        """
        listener = self._components.config.http_listener
        if listener is None:
            return
        self._components.loop_monitor.start(asyncio.get_running_loop().call_later)
        self.port = await self._server.bind("odradek.http.listener", listener)
        if self._is_console_enabled:
            self._components.recent_logs.open()
            self._components.partitions.fetch_positions.max_bytes = self._components.stats.limits.cache_bytes
            self._components.stats.request_errors = self._components.request_errors
            self._scheduler.schedule_periodic(
                "status samples", SAMPLE_INTERVAL_MS, self._components.sampler.take_sample
            )
            self._scheduler.schedule_periodic("lag samples", LAG_SAMPLE_INTERVAL_MS, self._components.sample_lag)
            self._scheduler.schedule_periodic(
                "health samples",
                HEALTH_SAMPLE_INTERVAL_MS,
                self._console.check_health,
                initial_delay_ms=SAMPLE_INTERVAL_MS,
            )

    async def close(self) -> None:
        """Stop listening and cancel requests in progress."""
        self._components.loop_monitor.stop()
        self._components.recent_logs.close()
        await self._server.close()
        await self._components.console_tasks.close()
        await self._metrics.close()

    async def sample_lag(self) -> None:
        """Add a sample to the lag history now."""
        await self._components.sample_lag()

    async def stop_lag_monitor(self) -> None:
        """Stop the consumer lag monitor. It reads partition logs, so call this before the logs are closed."""
        await self._components.lag_monitor.close()

    async def flush_early_deletions(self) -> None:
        """Log the remaining early deletions. Call this after the disk budget stops, and before the coordinators do."""
        if self._components.early_deletions is not None:
            await self._components.early_deletions.close()

    async def read_forecasts(self) -> dict[str, str]:
        """Return the forecast of each log directory as JSON, by path. This also works with HTTP disabled."""
        async with self._components.console_readers:
            reader = await self._components.executors.run(Pool.MONITORING, partial(import_module, FORECAST_MODULE))
            forecasts: dict[str, str] = await reader.encode_forecasts(self._components)
            return forecasts

    async def read_for_peer(self, call: bytes, principal: str, host: str) -> bytes:
        """Run a console reader for the user of another broker's console. See `console.peers.serve_read`."""
        with self._gc_guard():
            peers = await self._components.executors.run(Pool.MONITORING, partial(import_module, CONSOLE_PEERS_MODULE))
            reply: bytes = await peers.serve_read(self._components, call, principal, host)
            return reply

    def _is_secured(self) -> bool:
        return self._components.security is not None and self._components.security.is_secured()

    def _describe_readiness(self) -> str:
        reason = self._components.not_ready_reason
        if not (reason and self._is_secured()):
            return reason
        phase = self._components.lifecycle.current_phase
        return "writes are failing; see the console or the broker log" if phase == "running" else phase

    def _describe_problems(self) -> list[str]:
        problems = describe_storage_problems(self._components)
        return ["See the console or the broker log."] if problems and self._is_secured() else problems

    async def _scrape(self, accept: str, accept_encoding: str) -> ScrapeResult:
        with self._gc_guard():
            await self._components.read_lag()
            return await self._metrics.scrape(accept, accept_encoding)
