"""Partitions over real logs in a temporary directory, driven by metadata images that the test builds."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from hashlib import sha256
from pathlib import Path
from types import SimpleNamespace

from odradek.broker.background.log_io import DurabilityManager
from odradek.broker.metadata.image import (
    BROKER_RESOURCE,
    TOPIC_RESOURCE,
    BrokerImage,
    EndpointImage,
    MetadataDelta,
    MetadataImage,
    PartitionImage,
    TopicImage,
    iter_partition_deltas,
)
from odradek.broker.network.route import RequestContext
from odradek.broker.partition.delivery import DeliveryScheduler
from odradek.broker.partition.manager import PartitionManager
from odradek.broker.partition.partition import Partition
from odradek.broker.partition.single_node import SingleNodeHosting
from odradek.broker.runtime.executors import Executors
from odradek.broker.runtime.instruments import DeliveryStats
from odradek.broker.runtime.state_budget import StateBudget
from odradek.config.views import ListenerConfig, LogConfig
from odradek.protocol.api_keys import ApiKey
from odradek.storage.dirs.manager import LogManager
from odradek.storage.env.fs import FileSystem
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.log.page_cache import PageCacheBudget
from odradek.storage.segment.direct_io import TailCacheLimit
from odradek.storage.stats import StorageStats
from odradek.storage.types import TopicPartition
from tests.support.harnesses.clocks import NOW_MS, ManualClock, ManualTimers
from tests.support.sim.rng import SeededRng

NODE_ID = 1
OTHER_ID = 2
LISTENER = ListenerConfig("PLAINTEXT", "PLAINTEXT", "127.0.0.1", 9092, "127.0.0.1", 9092)


def topic_id_for(name: str, incarnation: int = 1) -> bytes:
    """Return a deterministic topic id for a topic name."""
    return sha256(f"{name}/{incarnation}".encode()).digest()[:16]


def broker_image(node_id: int) -> BrokerImage:
    """Return a registered broker with one PLAINTEXT endpoint."""
    endpoint = EndpointImage("PLAINTEXT", f"host{node_id}", 9000 + node_id, 0)
    return BrokerImage(node_id, 0, bytes(16), (endpoint,), (), f"rack{node_id}", False, False, ())


class RecordingDiskIo:
    """Records the background I/O that partitions request, without performing it."""

    def __init__(self) -> None:
        self.requests: list[tuple[str, int, int]] = []  # (operation, partition, offset)
        self.completes_flushes = False  # report each flush as done in the next event loop iteration

    def request_flush(self, partition: Partition, below: int) -> None:
        self.requests.append(("flush", partition.tp.partition, below))
        if self.completes_flushes:
            asyncio.get_running_loop().call_soon(partition.acknowledgement.on_flushed, below)

    def schedule_timed_flush(self, partition: Partition) -> None:
        if partition.log.durability.ms_until_flush(NOW_MS) is not None:
            self.requests.append(("timed flush", partition.tp.partition, -1))

    def start_direct_write(self, partition: Partition) -> None:
        self.requests.append(("write", partition.tp.partition, partition.log.log_end_offset))

    def get_journal(self, disk: object) -> None:
        return None

    def get_direct_write_queue(self, disk: object) -> None:
        return None

    def start_writeback(self, partition: Partition) -> None:
        self.requests.append(("write back", partition.tp.partition, partition.log.log_end_offset))


class PartitionHost:
    """One broker's partitions as API handlers see them. Background I/O runs only if `executors` is given."""

    def __init__(
        self,
        *directories: Path,
        executors: Executors | None = None,
        page_cache_bytes: int = -1,
        fs: FileSystem | None = None,
        seed: int = 1,
    ) -> None:
        self.clock = ManualClock()
        self.executors = executors or Executors()
        self.fs: FileSystem = fs or PosixFileSystem()
        self.page_cache = PageCacheBudget(page_cache_bytes)
        self.page_cache_evictions: list[tuple[str, int, int]] = []  # (path, position, size)
        self.delivery_stats = DeliveryStats()
        storage_stats = StorageStats(observe_delivery_lateness=self.delivery_stats.observe_lateness)
        self.logs = LogManager(
            self.fs,
            self.clock,
            SeededRng(seed),
            [str(path) for path in directories],
            stats=storage_stats,
            page_cache=self.page_cache,
        )
        self.logs.open_dirs(NODE_ID)
        self.logs.load_all(lambda tp: LogConfig())
        self.configs: dict[str, LogConfig] = {}
        self.default_config = LogConfig()
        self.failed_dirs: list[str] = []
        self.recording_disk = RecordingDiskIo()
        self.tail_caches = TailCacheLimit(1 << 40)
        self.budget = StateBudget()
        self.disk: DurabilityManager | None = None
        if executors is not None:
            self.disk = DurabilityManager(
                executors,
                self.clock,
                self.page_cache,
                SimpleNamespace(drop_cached=lambda *drop: self.page_cache_evictions.append(drop)),
                tail_caches=self.tail_caches,
            )
        self.timers = ManualTimers(self.clock)
        self.delivery_scheduler = DeliveryScheduler(
            self.timers,
            self.clock,
            self.executors,
            LogConfig().delivery_clock_uncertainty_ms,
            self.delivery_stats,
        )
        self.manager = PartitionManager(
            logs=self.logs,
            node_id=NODE_ID,
            get_log_config=self._config_for,
            now_ms=self.clock.now_ms,
            on_dir_failure=lambda failed_dir, _: self.failed_dirs.append(failed_dir.path),
            background_io=self.disk or self.recording_disk,
            delivery_scheduler=self.delivery_scheduler,
            create_hosting=self._create_hosting,
            state_budget=self.budget,
        )
        self.current_image = MetadataImage(
            "cluster", brokers={node: broker_image(node) for node in (NODE_ID, OTHER_ID)}
        )

    def _create_hosting(self, partitions: PartitionManager) -> SingleNodeHosting:
        self.hosting = SingleNodeHosting(partitions, logs=self.logs, node_id=NODE_ID)
        return self.hosting

    def _config_for(self, topic: str, image: MetadataImage) -> LogConfig:
        return self.configs.get(topic, self.default_config)

    def image(self) -> MetadataImage:
        return self.current_image

    def create(
        self,
        name: str,
        partitions: int = 1,
        *,
        leader: int = NODE_ID,
        isr: tuple[int, ...] | None = None,
        replicas: tuple[int, ...] = (NODE_ID,),
        epoch: int = 0,
        incarnation: int = 1,
        config: LogConfig | None = None,
    ) -> Partition:
        """Create a topic and return its partition 0, if it is hosted on this broker."""
        if config is not None:
            self.configs[name] = config
        partition_image = PartitionImage(leader, epoch, 0, replicas, isr if isr is not None else replicas, (bytes(16),))
        topic = TopicImage(name, topic_id_for(name, incarnation), (partition_image,) * partitions)
        self._publish(
            {**self.current_image.topics_by_name, name: topic},
            MetadataDelta(created_topics=(topic,), created_partitions=tuple(iter_partition_deltas(topic))),
        )
        return self.manager.find((name, 0))  # type: ignore[return-value]

    def publish_initial_image(
        self, incarnations: Mapping[str, int], epoch: int = 0, *, directory_id: bytes = bytes(16)
    ) -> None:
        """Publish a full image with these topics in one log directory, as happens at startup."""
        partition_image = PartitionImage(NODE_ID, epoch, 0, (NODE_ID,), (NODE_ID,), (directory_id,))
        topics = {
            name: TopicImage(name, topic_id_for(name, incarnation), (partition_image,))
            for name, incarnation in incarnations.items()
        }
        created = tuple(topics.values())
        partitions = tuple(entry for topic in created for entry in iter_partition_deltas(topic))
        self._publish(topics, MetadataDelta(created_topics=created, created_partitions=partitions))

    def set_leader(self, name: str, leader: int, epoch: int, isr: tuple[int, ...] = (NODE_ID,)) -> None:
        """Set the leader, leader epoch and ISR of all the topic's partitions."""
        previous = self.current_image.topics_by_name[name]
        partitions = tuple(
            partition._replace(leader=leader, leader_epoch=epoch, isr=isr) for partition in previous.partitions
        )
        topic = TopicImage(name, previous.topic_id, partitions)
        self._publish(
            {**self.current_image.topics_by_name, name: topic},
            MetadataDelta(changed_partitions=tuple(iter_partition_deltas(topic))),
        )

    def configure(self, name: str, config: LogConfig) -> None:
        """Change a topic's config."""
        self.configs[name] = config
        self._publish(
            self.current_image.topics_by_name, MetadataDelta(changed_configs=frozenset({(TOPIC_RESOURCE, name)}))
        )

    def configure_broker(self, name: str, default_config: LogConfig) -> None:
        """Change the topic defaults through one broker's config, or the cluster default if `name` is empty."""
        self.default_config = default_config
        self._publish(
            self.current_image.topics_by_name, MetadataDelta(changed_configs=frozenset({(BROKER_RESOURCE, name)}))
        )

    def delete(self, name: str) -> None:
        """Delete a topic."""
        topics = dict(self.current_image.topics_by_name)
        deleted = topics.pop(name)
        self._publish(
            topics, MetadataDelta(deleted_topics=(deleted,), deleted_partitions=tuple(iter_partition_deltas(deleted)))
        )

    def _publish(self, topics: Mapping[str, TopicImage], delta: MetadataDelta) -> None:
        self.current_image = MetadataImage(
            "cluster",
            topics_by_name=topics,
            topics_by_id={topic.topic_id: topic for topic in topics.values()},
            brokers=self.current_image.brokers,
        )
        self.hosting.on_metadata_update(delta, self.current_image)

    def log_path(self, name: str, partition: int = 0) -> Path:
        """Return the directory of a partition's log."""
        return Path(self.logs.logs[TopicPartition(name, partition)].path)


def request_context(api_key: ApiKey, version: int, *, client_id: str = "test") -> RequestContext:
    """Build the request context that is passed to a handler."""
    return RequestContext(1, LISTENER, "127.0.0.1", api_key, version, 7, client_id)
