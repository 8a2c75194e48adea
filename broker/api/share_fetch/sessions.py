"""Share sessions, and the share-partitions that they keep in memory.

A session belongs to a group and a member id, and lasts until the member closes it or its connection closes. The
member's records are then released. When a group's last session ends, its share-partitions are unloaded, so that a
change of the group's offsets takes effect. They first store their changes and write their dead letters.

See Kafka's ShareSessionCache and SharePartitionManager.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Final

from odradek.broker.coordinator.share.state import SharePartitionKey
from odradek.broker.network.memory import Holders
from odradek.broker.partition.partition import Partition
from odradek.broker.runtime.resource_limit import ResourceLimit
from odradek.broker.runtime.slicing import TimeSlice
from odradek.broker.runtime.tasks import start_inline
from odradek.broker.share.in_flight import ShareError
from odradek.broker.share.partition import ShareFetchWaiter, SharePartition, ShareServices
from odradek.config.share_groups import PerShareGroupConfig, ShareGroupConfig
from odradek.protocol.errors import ErrorCode

INITIAL_EPOCH: Final = 0
FINAL_EPOCH: Final = -1
_MAX_EPOCH: Final = 0x7FFFFFFF

MAX_SESSION_PARTITIONS: Final = 10_000
"""The most partitions in a session or a request. It bounds the time for which a request blocks the event loop."""

TopicIdPartition = tuple[bytes, int]


class ShareGroupCache:
    """The sessions and share-partitions of one group on this broker.

    Args:
        on_empty: Called when the group has neither sessions nor share-partitions.
    """

    def __init__(self, group_id: str, services: ShareServices, on_empty: Callable[[str], object]) -> None:
        self.group_id = group_id
        self.sessions: dict[str, ShareSession] = {}
        self.partitions: dict[TopicIdPartition, SharePartition] = {}
        self.config = PerShareGroupConfig()
        self._config_sources: tuple[object, object] = (None, None)
        self._services = services
        self._on_empty = on_empty
        self._departed: set[str] = set()  # the members for the next pass of `_release_departed`
        self._is_releasing = False

    def update_config(self, broker_config: ShareGroupConfig, overrides: Mapping[str, str]) -> None:
        """Resolve the group's config if one of its sources has changed."""
        if broker_config is not self._config_sources[0] or overrides != self._config_sources[1]:
            self._config_sources = broker_config, overrides
            self.config = broker_config.for_group(overrides)
            for share_partition in self.partitions.values():
                share_partition.config = self.config

    def load(self, key: TopicIdPartition, partition: Partition, tenant: str) -> SharePartition:
        """Create the share-partition for a topic partition that this broker leads. It may already have failed."""
        share_partition = self.partitions[key] = SharePartition(
            key=SharePartitionKey(self.group_id, *key),
            partition=partition,
            config=self.config,
            tenant=tenant,
            services=self._services,
            on_idle=self._unload_if_unused,
        )
        self._services.stats.partition_count += 1
        share_partition.start()
        return share_partition

    def release_member(self, member_id: str) -> None:
        """Release the records of a member whose session has been removed. A large group continues in a task."""
        if not self.sessions and not self.partitions:
            self._on_empty(self.group_id)
        self._departed.add(member_id)
        if not self._is_releasing:
            is_done, continuation = start_inline(self._release_departed())
            if not is_done:
                self._services.tasks.spawn("share-release", continuation)

    async def _release_departed(self) -> None:
        self._is_releasing, time_slice = True, TimeSlice()
        try:
            while self._departed:
                member_ids, self._departed = self._departed, set()
                for share_partition in list(self.partitions.values()):
                    for member_id in share_partition.records.lock_holders() & member_ids:
                        if member_id not in self.sessions:  # otherwise it has returned, and may be processing them
                            share_partition.release_member(member_id)
                    self._unload_if_unused(share_partition)
                    await time_slice.maybe_yield()
        finally:
            self._is_releasing = False

    def _unload_if_unused(self, share_partition: SharePartition) -> None:
        if share_partition.failure is None:
            if not self.sessions and not share_partition.is_writing and not share_partition.records.archiving_count:
                share_partition.close(ShareError(ErrorCode.NOT_LEADER_OR_FOLLOWER))
        elif self.partitions.get(key := share_partition.key[1:]) is share_partition:
            del self.partitions[key]
            self._services.stats.partition_count -= 1
            if not self.sessions and not self.partitions:
                self._on_empty(self.group_id)


class ShareSession:
    """One member's share session.

    Attributes:
        epoch: The epoch that the next request must have.
        partitions: Whether each partition must appear in the next response even if it has no records.
        is_open: False once the session has been closed or replaced.
        fetch: The delayed fetch. Only one may wait, because its partitions count once towards the limit.
    """

    __slots__ = ("connection_id", "epoch", "fetch", "group", "is_open", "member_id", "partitions")

    def __init__(self, group: ShareGroupCache, member_id: str, connection_id: int) -> None:
        self.group = group
        self.member_id = member_id
        self.connection_id = connection_id
        self.epoch = 1
        self.partitions: dict[TopicIdPartition, bool] = {}
        self.is_open = True
        self.fetch: ShareFetchWaiter | None = None

    def replace_fetch(self, fetch: ShareFetchWaiter | None) -> None:
        """Set the delayed fetch, and wake the previous one, which responds without records."""
        if self.fetch is not None:
            self.fetch.wake(None)
        self.fetch = fetch


class ShareSessionCache:
    """All share sessions of this broker.

    Args:
        session_limit: Counts the sessions. Its maximum follows the config.
        partition_limit: Counts the partitions in these sessions.
        watch_connection: Takes a connection id and a callback for when it closes. Returns False if it is closed.
    """

    def __init__(
        self,
        *,
        services: ShareServices,
        config: Callable[[], ShareGroupConfig],
        session_limit: ResourceLimit,
        partition_limit: ResourceLimit,
        watch_connection: Callable[[int, Callable[[int], None]], bool],
    ) -> None:
        self._services = services
        self._stats = services.stats
        self._config = config
        self._partition_limit = partition_limit
        self._slots: Holders[ShareSession] = Holders(session_limit)
        self._watch_connection = watch_connection
        self._groups: dict[str, ShareGroupCache] = {}
        self._by_connection: dict[int, dict[ShareSession, None]] = {}

    def open(self, group_id: str, member_id: str, connection_id: int, tenant: str) -> ShareSession:
        """Create an empty session. It replaces the member's previous one, whose records stay acquired.

        Raises:
            ShareError: There are too many sessions, or the connection has closed.
        """
        previous = self._find(group_id, member_id)
        if not self._watch_connection(connection_id, self._on_disconnect):
            raise ShareError(ErrorCode.SHARE_SESSION_NOT_FOUND)
        if previous is not None:
            self._remove(previous)
        else:
            self._free_slot(tenant)
        group = self._groups.get(group_id)
        if group is None:
            group = self._groups[group_id] = ShareGroupCache(group_id, self._services, self._groups.pop)
        session = group.sessions[member_id] = ShareSession(group, member_id, connection_id)
        self._slots.update(session, 1, tenant)
        self._by_connection.setdefault(connection_id, {})[session] = None
        self._stats.session_count += 1
        return session

    def _free_slot(self, tenant: str) -> None:
        """At the limit, close a session of a much heavier tenant. A share consumer cannot work without a session."""
        limit = self._slots.limit
        limit.resize(self._config().max_share_sessions)
        if limit.available() > 0:
            return
        heaviest, counts = limit.find_heaviest_tenant(), limit.used_by_tenant
        if counts.get(heaviest, 0) <= 2 * (counts.get(tenant, 0) + 1):
            limit.record_hit(tenant)
            raise ShareError(ErrorCode.SHARE_SESSION_LIMIT_REACHED)
        limit.record_hit(heaviest)
        self.close(next(iter(self._slots.by_tenant[heaviest])))

    def resume(self, group_id: str, member_id: str, epoch: int) -> ShareSession:
        """Return the session of a request that does not open one, and advance its epoch.

        Raises:
            ShareError: There is no such session, or it expects another epoch.
        """
        session = self._find(group_id, member_id)
        if session is None:
            raise ShareError(ErrorCode.SHARE_SESSION_NOT_FOUND)
        if epoch != FINAL_EPOCH:
            if epoch != session.epoch:
                raise ShareError(ErrorCode.INVALID_SHARE_SESSION_EPOCH)
            session.epoch = epoch % _MAX_EPOCH + 1
        return session

    def update(
        self, session: ShareSession, added: Collection[TopicIdPartition], forgotten: Collection[TopicIdPartition]
    ) -> None:
        """Add partitions to a session and then remove others, or close it and raise ShareError at a limit."""
        partitions, previous_count = session.partitions, len(session.partitions)
        for key in added:
            partitions.setdefault(key, True)
        for key in forgotten:
            partitions.pop(key, None)
        growth, limit = len(partitions) - previous_count, self._partition_limit
        tenant = self._slots.tenants[session]
        if len(partitions) > MAX_SESSION_PARTITIONS or not limit.try_acquire(growth, tenant):
            limit.add(growth, tenant)  # closing subtracts all partitions
            self.close(session)
            raise ShareError(ErrorCode.SHARE_SESSION_LIMIT_REACHED, "The share sessions have too many partitions.")
        if growth < 0:
            limit.add(growth, tenant)

    def close(self, session: ShareSession) -> None:
        """End a session, unless it has already ended, and release the member's records."""
        if session.is_open:
            self._remove(session)
            session.group.release_member(session.member_id)

    def list_partitions(self) -> list[SharePartition]:
        """Return the loaded share-partitions of all groups."""
        return [partition for group in self._groups.values() for partition in group.partitions.values()]

    def clear(self, failure: Exception) -> None:
        """Discard all sessions and share-partitions without storing anything."""
        for group in list(self._groups.values()):
            for share_partition in list(group.partitions.values()):
                share_partition.close(failure)
            for session in list(group.sessions.values()):
                self.close(session)

    def _find(self, group_id: str, member_id: str) -> ShareSession | None:
        group = self._groups.get(group_id)
        return None if group is None else group.sessions.get(member_id)

    def _remove(self, session: ShareSession) -> None:
        session.is_open = False
        session.replace_fetch(None)
        del session.group.sessions[session.member_id]
        siblings = self._by_connection[session.connection_id]
        siblings.pop(session, None)
        if not siblings:
            del self._by_connection[session.connection_id]
        self._partition_limit.add(-len(session.partitions), self._slots.tenants[session])
        self._slots.remove(session)
        self._stats.session_count -= 1

    def _on_disconnect(self, connection_id: int) -> None:
        for session in list(self._by_connection.get(connection_id, ())):
            self.close(session)
