"""A console over real partitions and groups, with simple fakes for the other components."""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Mapping
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

from odradek.broker.background.recovery import LogRecoveryManager
from odradek.broker.coordinator.errors import GroupIdNotFound
from odradek.broker.coordinator.group.limits import AnyGroup
from odradek.broker.coordinator.group.records import CommittedOffset
from odradek.broker.coordinator.runtime.metrics import GroupCoordinatorMetrics
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.monitoring.components import MonitoredComponents
from odradek.broker.monitoring.lag.history import LAG_SAMPLE_INTERVAL_MS
from odradek.broker.runtime.executors import Executors
from odradek.broker.runtime.instruments import BrokerStats
from odradek.broker.security.audit import AuditLog
from odradek.broker.web.console.lazy import LazyConsolePages
from odradek.broker.web.console.pages import ConsolePages
from odradek.broker.web.server import HttpRequest, HttpResponse
from odradek.config.views import BrokerConfig, ListenerConfig
from odradek.storage.env.fs import DiskSpace
from odradek.storage.types import TopicPartition
from tests.support.harnesses.log_cleaner import CleanerHarness
from tests.support.harnesses.partition_host import NODE_ID, PartitionHost, broker_image

SECOND_NS = 1_000_000_000


class FakeGroupCoordinator:
    """The part of the group coordinator that the console reads: groups and committed offsets."""

    TOPIC = "__consumer_offsets"

    def __init__(self) -> None:
        self.groups_by_id: dict[str, AnyGroup] = {}
        self.committed: dict[str, dict[str, dict[int, CommittedOffset]]] = {}
        self.partitions: Counter[str] = Counter(active=50)
        self.group_stats = GroupCoordinatorMetrics()
        self.error: Exception | None = None

    def add(self, group: AnyGroup, committed: Mapping[str, Mapping[int, int]] = {}) -> None:
        """Add a group with offsets by topic and partition."""
        self.groups_by_id[group.group_id] = group
        self.committed[group.group_id] = {
            topic: {number: CommittedOffset(offset, -1, "", 0) for number, offset in offsets.items()}
            for topic, offsets in committed.items()
        }

    def shards(self) -> list[Any]:
        """Return two shards, the second one empty."""
        shard = SimpleNamespace(
            all_groups=lambda: iter(self.groups_by_id.values()),
            offsets=SimpleNamespace(get_group_offsets=self.committed_offsets),
            share_groups={},
        )
        return [shard, SimpleNamespace(all_groups=lambda: iter(()), share_groups={})]

    def get_group(self, group_id: str) -> AnyGroup:
        if self.error is not None:
            raise self.error
        if group_id not in self.groups_by_id:
            raise GroupIdNotFound(group_id)
        return self.groups_by_id[group_id]

    def committed_offsets(self, group_id: str) -> Mapping[str, Mapping[int, CommittedOffset]]:
        return self.committed[group_id]

    def failed_partitions(self) -> list[int]:
        return []

    def count_partitions(self) -> Counter[str]:
        return self.partitions


def fake_move(host: PartitionHost, **fields: Any) -> Any:
    """Return a fake log directory move of t-0 between the first two directories that is 25% complete."""
    source, destination = host.logs.dirs[:2]
    defaults = {
        "tp": TopicPartition("t", 0),
        "source": source,
        "destination": destination,
        "future_log_bytes": 100,
        "remaining_bytes": 300,
        "last_error": "",
        "started_ns": 0,
        "bytes_per_second": lambda now_ns: 50.0,
        "remaining_seconds": lambda now_ns: 6.0,
    }
    return SimpleNamespace(**{**defaults, **fields})


class _FakeCoordinators:
    def __init__(self, harness: StatusHarness) -> None:
        self._host = harness.host
        self.groups = harness.groups
        self.transactions = harness.transactions
        self.share_state = SimpleNamespace(count_partitions=Counter, failed_partitions=list, shards=list)
        self.all = (self.share_state, self.groups, self.transactions)

    @property
    def image(self) -> MetadataImage:
        return self._host.image()


class _RoutedPages(ConsolePages):
    """Finds the route of a request that did not pass through the HTTP server."""

    async def handle(self, request: HttpRequest) -> HttpResponse:
        routes = LazyConsolePages(self._components, self._run_in_executor, nullcontext).routes()
        (route,) = (each.path for each in routes if re.fullmatch(each.pattern, request.path))
        return await super().handle(request._replace(route=route))


class StatusHarness:
    """Components that a test modifies before requesting a page."""

    def __init__(self, *directories: Path) -> None:
        self.host = PartitionHost(*directories, executors=Executors())
        # A single node has no other live broker.
        self.host.current_image = MetadataImage("cluster", brokers={NODE_ID: broker_image(NODE_ID)})
        self.groups = FakeGroupCoordinator()
        self.transactions = SimpleNamespace(
            TOPIC="__transaction_state",
            count_partitions=lambda: self.transaction_partitions,
            failed_partitions=list,
            shards=list,
            retrying_marker_count=0,
            max_timeout_ms=900_000,
        )
        self.transaction_partitions: Counter[str] = Counter(active=50)
        self.coordinators: Any = _FakeCoordinators(self)
        self.phase = SimpleNamespace(current_phase="running")
        self.moves: list[Any] = []
        self.spaces: dict[Any, DiskSpace] = {}
        self.cleaner = CleanerHarness(self.host).cleaner
        self.retention = SimpleNamespace(checked_count=0, total_count=0, last_run_duration_seconds=0.0)
        self.stats = BrokerStats()
        self.stats.deliveries = self.host.delivery_stats
        listener = ListenerConfig("PLAINTEXT", "PLAINTEXT", "127.0.0.1", 9092, "127.0.0.1", 9092)
        assert self.host.disk is not None
        unused = cast(Any, None)  # not read
        self.recovery = LogRecoveryManager(self.host.logs, unused, unused, 1, lambda: 0)
        self.context = MonitoredComponents(
            executors=self.host.executors,
            get_static_config=lambda key: math.inf if "stall" in key else 1_000,  # stalls are measured in real time
            stats=self.stats,
            lifecycle=cast(Any, self.phase),
            socket_server=cast(
                Any,
                SimpleNamespace(
                    connection_count=3,
                    connection_ids={1, 2},
                    bound_listeners=lambda: (listener,),
                    loopback=SimpleNamespace(problems={}),
                ),
            ),
            partitions=self.host.manager,
            delivery_scheduler=self.host.delivery_scheduler,
            fetch_sessions=unused,
            recovery=self.recovery,
            durability=self.host.disk,
            disk_budget=unused,
            cleaner=self.cleaner,
            log_dir_moves=cast(
                Any, SimpleNamespace(active_moves=lambda: self.moves, monotonic_ns=lambda: 0, completed_count=2)
            ),
            log_manager=self.host.logs,
            log_dir_monitor=cast(Any, SimpleNamespace(disk_space=self.spaces, volatile_paths=())),
            client_metrics=unused,
            client_quotas=cast(Any, SimpleNamespace(managers=())),
            connection_quotas=unused,
            fsync_stats=cast(Any, SimpleNamespace(latency_by_dir={})),
            audit=AuditLog(lambda: 0),
            config=BrokerConfig(node_id=1),
            retention=cast(Any, self.retention),
            get_coordinators=lambda: self.coordinators,
            clock=self.host.clock,
            started_ns=self.host.clock.monotonic_ns() - 90 * SECOND_NS,
        )
        self.pages = _RoutedPages(self.context, self._run_inline)

    async def observe(self, duration_ms: int) -> None:
        """Advance the clock and take the periodic lag samples, as a running broker does."""
        await self.context.sample_lag()
        for elapsed_ms in range(0, duration_ms, LAG_SAMPLE_INTERVAL_MS):
            self.host.timers.advance_ms(min(LAG_SAMPLE_INTERVAL_MS, duration_ms - elapsed_ms))
            await self.context.sample_lag()

    async def _run_inline(self, call: Any) -> Any:
        return call()
