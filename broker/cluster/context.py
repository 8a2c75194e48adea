"""The state that the components of cluster mode share."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from odradek.broker.cluster.database import ClusterDatabase
from odradek.broker.cluster.database_backend import DatabaseBackend
from odradek.broker.cluster.writer import Writer
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.partition.partition import Partition
from odradek.broker.remote.backend import Backend
from odradek.broker.remote.cache import PackCache
from odradek.broker.remote.stats import RemoteStats
from odradek.broker.remote.store import ObjectStore
from odradek.broker.runtime.executors import Executors
from odradek.broker.runtime.tasks import TaskOwner
from odradek.config.views import ClusterConfig
from odradek.storage.log.hydration import may_need_hydration
from odradek.storage.remote.metadata import RemoteLog, TopicIdPartition


def create_store(
    config: ClusterConfig,
    database: ClusterDatabase,
    stats: RemoteStats | None = None,
    *,
    has_remote_segments: Callable[[], bool] = lambda: False,
    create_backend: Callable[[str], Backend] | None = None,
) -> ObjectStore:
    """Return the store at the configured URL, or else the one in the database. See `ObjectStore` for the arguments."""
    return ObjectStore(
        config.store_url or "the database",
        stats,
        has_remote_segments=has_remote_segments,
        create_backend=create_backend if config.store_url else lambda _: DatabaseBackend(database),
    )


@dataclass(slots=True, eq=False)
class OwnedPartition:
    """A partition that this writer owns and has opened. It stays owned after its demotion, until it is released.

    Attributes:
        id: The partition.
        partition: Its leadership and local log.
        remote: Its segments in the catalog, which are attached to the log.
        offloaded_offset: The end of those segments. Later records are only in WALs and in the local log.
        has_other_sources: Whether the partition lists other writers' WALs, which only an offload can end.
        expired_producer_count: The number of expired producers that the offloaded state reflects.
    """

    id: TopicIdPartition
    partition: Partition
    remote: RemoteLog
    offloaded_offset: int
    has_other_sources: bool
    expired_producer_count: int = 0


@dataclass(frozen=True, slots=True)
class ClusterContext:
    """The collaborators of every cluster component.

    Attributes:
        config: The static config.
        writer: This broker's registration.
        database: PostgreSQL.
        store: The object store.
        executors: Run disk I/O and long computations.
        tasks: Owns the background tasks. A task that raises shuts the broker down, and other brokers take over.
        image: Returns the committed metadata.
        pack_cache: Local copies of uploaded packs. Checks of the store must not read them.
        owned: The open partitions. Only PartitionHost adds and removes entries.
        watched: The owned partitions that may need hydration or compaction. Frequent scans visit only these, so that
            other idle partitions cost nothing.
    """

    config: ClusterConfig
    writer: Writer
    database: ClusterDatabase
    store: ObjectStore
    executors: Executors
    tasks: TaskOwner
    image: Callable[[], MetadataImage]
    pack_cache: PackCache = field(default_factory=PackCache)
    owned: dict[TopicIdPartition, OwnedPartition] = field(default_factory=dict)
    watched: dict[TopicIdPartition, OwnedPartition] = field(default_factory=dict)

    def watch_if_needed(self, owned: OwnedPartition) -> None:
        """Add an owned partition to `watched` if its config requires that. Call after each change of the config.

        It stays there until its release, because the upload of compacted segments outlasts a change of cleanup.policy.
        """
        if self.owned.get(owned.id) is owned and may_need_hydration(owned.partition.log):
            self.watched[owned.id] = owned

    def is_leading(self, owned: OwnedPartition) -> bool:
        """Return whether a partition is still open, and neither demoted nor deleted."""
        partition = owned.partition
        return self.owned.get(owned.id) is owned and partition.is_leader and not partition.log.is_closed
