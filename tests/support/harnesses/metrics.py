"""All of the broker's metric sources, over real partitions and simple fakes."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

from odradek.broker.api.telemetry.otlp import DataPoint
from odradek.broker.api.telemetry.store import ClientMetricsStore
from odradek.broker.background.log_io import FsyncMetrics
from odradek.broker.background.recovery import LogRecoveryManager
from odradek.broker.coordinator.runtime.metrics import CoordinatorRuntimeMetrics, GroupCoordinatorMetrics
from odradek.broker.coordinator.schema.state import RegistryState
from odradek.broker.monitoring.collectors import cluster
from odradek.broker.monitoring.collectors.registry import broker_sources
from odradek.broker.monitoring.components import MonitoredComponents
from odradek.broker.monitoring.early_deletions import TopicLoss
from odradek.broker.monitoring.lag.snapshot import LagSnapshot
from odradek.broker.monitoring.metrics.loop_monitor import EventLoopMonitor
from odradek.broker.partition.partition import Partition
from odradek.broker.runtime.executors import Executors
from odradek.broker.runtime.instruments import BrokerStats, Histogram
from odradek.broker.security.audit import AuditLog
from odradek.broker.server.publishers import ClientQuotaPublisher
from odradek.config.views import BrokerConfig, ConnectionLimits, LogConfig, MetricsConfig, NetworkConfig, QuotaConfig
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.errors import ErrorCode
from odradek.protocol.records.builder import build_batch
from odradek.protocol.stored.schema_registry import SchemaDefinition, SchemaVersion
from odradek.storage.env.fs import DiskSpace
from odradek.storage.types import TopicPartition
from tests.support.checkers.prometheus import build_registry
from tests.support.harnesses.clocks import NOW_MS
from tests.support.harnesses.log_cleaner import CleanerHarness
from tests.support.harnesses.monitored_cluster import fake_cluster_monitor
from tests.support.harnesses.monitored_mirrors import fake_mirror_manager
from tests.support.harnesses.monitored_remote import fake_remote_monitor
from tests.support.harnesses.monitored_security import FakeSecurity
from tests.support.harnesses.partition_host import PartitionHost


def build_metrics_harness(directory: Path) -> MetricsHarness:
    """Build a harness with one two-partition topic, three records and a few requests."""
    host = PartitionHost(directory, executors=Executors())
    partition = host.create("t", partitions=2)
    partition.append(build_batch([(None, b"a"), (None, b"b")], timestamp=NOW_MS))
    host.manager.get("t", 1).append(build_batch([(None, b"c")], timestamp=NOW_MS))
    partition.log.increment_log_start_offset(1)
    harness = MetricsHarness(host)
    stats = harness.stats.for_api("produce")
    stats.received_bytes += 100
    for seconds in (0.0004, 0.003, 99.0):
        stats.latency.observe(seconds)
    harness.stats.rejected_frames += 2
    stats.observe_delayed(0.0001, 0.2)
    stats.count_errors([int(ErrorCode.MESSAGE_TOO_LARGE)] * 2)
    return harness


class MetricsHarness:
    """Metric sources over real partitions; other components return fixed values."""

    def __init__(self, host: PartitionHost) -> None:
        self.host = host
        self.stats = BrokerStats()
        self.stats.deliveries = host.delivery_stats
        self.config = MetricsConfig()
        self.phase = SimpleNamespace(current_phase="running")
        self.group_stats, self.runtime_stats = GroupCoordinatorMetrics(), CoordinatorRuntimeMetrics()
        self.coordinators: Any = SimpleNamespace(
            image=host.current_image,
            groups=SimpleNamespace(
                NAME="group-coordinator",
                count_partitions=lambda: Counter(active=50),
                failed_partitions=lambda: [],
                group_stats=self.group_stats,
                stats=self.runtime_stats,
            ),
            transactions=SimpleNamespace(
                NAME="transaction-coordinator",
                count_by_state=lambda: {"Ongoing": 3},
                completing_transaction_count=5,
                retrying_marker_count=2,
                timed_out_count=7,
                count_partitions=lambda: Counter(loading=1, active=49),
                failed_partitions=lambda: [7],
                TOPIC="__transaction_state",
                stats=CoordinatorRuntimeMetrics(),
            ),
            verifier=SimpleNamespace(latency_seconds=Histogram(), failure_count=4),
        )
        self.coordinators.all = (self.coordinators.groups, self.coordinators.transactions)
        connections: Any = _FakeConnections()
        assert host.disk is not None
        executors = scheduler = cast(Any, None)  # unused: only the recovery results are read
        recovery = LogRecoveryManager(host.logs, executors, scheduler, 1, lambda: 0)
        self.cleaner = CleanerHarness(host).cleaner
        self.cleaner._passes[TopicPartition("t", 1)] = cast(
            Any, SimpleNamespace(tp=TopicPartition("t", 1), read_bytes=70, remaining_bytes=30)
        )
        self.client_metrics = ClientMetricsStore()
        self.client_metrics.put("i", "app", [DataPoint("m.x", (("node", "1"),), 2.5, False)])
        self.now_ns = 0
        self.quotas = ClientQuotaPublisher(QuotaConfig(), NetworkConfig(), lambda: self.now_ns, cast(Any, None))
        self._exceed_quotas()
        self.security = FakeSecurity(lambda: self.now_ns)
        self.remote = fake_remote_monitor()
        fsync_stats = FsyncMetrics(lambda: 0)
        fsync_stats.register_dirs(log_dir.path for log_dir in host.logs.dirs)
        components = MonitoredComponents(
            executors=host.executors,
            get_static_config=lambda key: math.inf,  # only the stall timeout is read
            stats=self.stats,
            lifecycle=self.phase,
            socket_server=connections,
            partitions=host.manager,
            delivery_scheduler=host.delivery_scheduler,
            fetch_sessions=_FakeFetchSessions(),
            recovery=recovery,
            durability=host.disk,
            disk_budget=cast(Any, None),
            cleaner=self.cleaner,
            log_dir_moves=cast(Any, _FakeLogDirMoves()),
            log_manager=host.logs,
            log_dir_monitor=cast(
                Any, SimpleNamespace(disk_space={host.logs.dirs[0]: DiskSpace(900, 400)}, volatile_paths=())
            ),
            client_metrics=self.client_metrics,
            fsync_stats=fsync_stats,
            audit=AuditLog(lambda: 0),
            client_quotas=self.quotas.clients,
            connection_quotas=self.quotas.connections,
            config=BrokerConfig(node_id=1),
            clock=cast(Any, SimpleNamespace(monotonic_ns=lambda: self.now_ns, now_ms=host.clock.now_ms)),
            started_ns=0,
            retention=cast(Any, SimpleNamespace(last_run_duration_seconds=0.25)),
            get_coordinators=lambda: self.coordinators,
            get_mirrors=fake_mirror_manager,
            security=self.security,
            remote=self.remote,
            registry=fake_schema_registry(),
        )
        components.lag_monitor.latest = _lag_snapshot()
        losses = [("t", TopicLoss(size_bytes=7))]
        components.early_deletions = cast(Any, SimpleNamespace(total_bytes=7, list_losses=losses.copy))
        components.loop_monitor = EventLoopMonitor(lambda: 0, lambda: 0)
        components.audit.console_actions["create_topic", True] = 1
        self.sources = (
            *broker_sources(components),
            *cluster.PROCESS_METRICS.bind(components),
            *cluster.METRICS.bind(fake_cluster_monitor()),
        )
        self.registry = build_registry(self.sources, lambda: self.config)

    def _exceed_quotas(self) -> None:
        """Make two clients exceed their quotas, and exceed the connection rate limit."""
        quotas, connections = self.quotas.clients, self.quotas.connections
        quotas.update_quotas({(("client-id", None),): {"producer_byte_rate": 100.0, "controller_mutation_rate": 2.0}})
        for client_id, size in (("a", 2_000), ("b", 1_500), ("a", 0)):
            request_quotas = quotas.create_request_quotas("User:ann", client_id, size, 0)
            request_quotas.record_produce(expects_response=True)
            request_quotas.record_and_get_throttle_ms()
        quota = quotas.create_request_quotas("User:ann", "a", 0, 0).new_mutation_quota(strict=True)
        assert quota is not None and quota.try_record(5)
        connections.update_limits(ConnectionLimits(max_connection_creation_rate=1))
        for _ in range(11):
            connections.record_listener_connection("PLAINTEXT")

    def create_scheduled_topic(self, *delays_ms: int) -> Partition:
        """Create the scheduled topic "later" with one record per delay and return its partition."""
        partition = self.host.create("later", config=LogConfig(delivery_mode="scheduled", delivery_max_delay_ms=-1))
        for delay_ms in delays_ms:
            partition.append(build_batch([(None, b"x")], timestamp=NOW_MS + delay_ms))
        return partition

    def value(self, name: str, **labels: str) -> float | None:
        """Return the value of a series, or None if it is absent."""
        return self.registry.get_sample_value(name, labels)


def fake_schema_registry() -> Any:
    """Return a registry with two subjects that share a schema."""
    state = RegistryState("NONE")
    for subject in "ab":
        version = SchemaVersion(subject, 1, 1, SchemaDefinition("AVRO", '"int"'))
        state.apply(version.key, version)
    store = SimpleNamespace(loaded_state=state, skipped_count=3)
    return SimpleNamespace(store=store, response_counts=Counter({200: 9, 404: 5, 500: 4}))


def _lag_snapshot() -> LagSnapshot:
    """Return a lag snapshot with one group, one topic and one partition."""
    snapshot = LagSnapshot()
    snapshot.group_counts.update({("classic", "Stable"): 1, ("consumer", "Stable"): 1})
    snapshot.group_labels, snapshot.state_labels = [("g",)], [("g", "classic", "Stable")]
    snapshot.member_counts, snapshot.epochs, snapshot.last_commit_seconds = [2], [7], [NOW_MS / 1000]
    snapshot.max_lags, snapshot.max_lag_seconds = [5], [0.5]
    snapshot.topic_labels, snapshot.topic_offset_sums, snapshot.topic_lag_sums = [("g", "t")], [11], [5]
    snapshot.partition_labels, snapshot.committed_offsets, snapshot.lags, snapshot.lag_seconds = (
        [("g", "t", "0")],
        [11],
        [5],
        [0.5],
    )
    snapshot.oldest_timestamp_labels, snapshot.oldest_timestamp_seconds = [("t", "0")], [NOW_MS / 1000]
    snapshot.share_labels, snapshot.share_start_offsets, snapshot.share_lags = [("s", "t", "0")], [11], [5]
    snapshot.omitted_counts["partitions"] = 3
    return snapshot


class _FakeConnections:
    """One idle connection, and one with a delayed Fetch and a partially received large request."""

    accepted_count = 9

    def __iter__(self) -> Iterator[Any]:
        listener = SimpleNamespace(name="PLAINTEXT")
        yield SimpleNamespace(
            frames=SimpleNamespace(buffered_bytes=4, large_frame=bytearray(100), large_frame_received_bytes=60),
            send_queue=SimpleNamespace(size_bytes=7),
            pipeline=SimpleNamespace(
                requests=[SimpleNamespace(context=SimpleNamespace(api_key=ApiKey.FETCH), outcome=None)]
            ),
            listener=listener,
        )
        yield SimpleNamespace(
            frames=SimpleNamespace(buffered_bytes=0, large_frame=b"", large_frame_received_bytes=0),
            send_queue=SimpleNamespace(size_bytes=0),
            pipeline=SimpleNamespace(requests=[]),
            listener=listener,
        )


class _FakeFetchSessions:
    partition_count = 30
    evicted_count = 1

    def __len__(self) -> int:
        return 3


class _FakeLogDirMoves:
    """Reports one log directory move in progress."""

    failing_count, completed_count, copied_bytes = 1, 5, 900
    throttle = SimpleNamespace(max_bytes_per_second=1000)
    move = SimpleNamespace(
        tp=TopicPartition("t", 0),
        source=SimpleNamespace(path="/a"),
        destination=SimpleNamespace(path="/b"),
        future_log_bytes=300,
        remaining_bytes=100,
        offset_lag=7,
        bytes_per_second=lambda now_ns: now_ns / 2,
        remaining_seconds=lambda now_ns: 2.0,
    )

    def active_moves(self) -> list[Any]:
        return [self.move]

    def monotonic_ns(self) -> int:
        return 100
