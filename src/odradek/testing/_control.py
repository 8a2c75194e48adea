"""The broker side of the test hooks: a subclass of `Broker`, and the commands that operate on it.

No config or request leads here. `odradek serve` never imports this module, and commands arrive only from the process
that has started the broker.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from collections.abc import Callable, Container, Iterable
from contextlib import nullcontext, suppress
from typing import TYPE_CHECKING, Any, cast

from odradek.broker.coordinator.errors import NotCoordinator
from odradek.broker.metadata.controller.partitions import ReplicaPlacer, ReplicaPolicy, place_replicas
from odradek.broker.metadata.controller.producer_ids import plan_allocate_block
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.runtime.gc_tuning import GcGuard
from odradek.broker.server.broker import Broker
from odradek.broker.server.environment import Environment
from odradek.broker.server.mode import BrokerMode
from odradek.config.resolver import ConfigResolver
from odradek.storage.env.clock import SystemClock
from odradek.storage.log.hydration import needs_hydration
from odradek.testing._injector import FaultInjector
from odradek.testing._messages import (
    COMMAND_TIMEOUT_S,
    POLL_INTERVAL_S,
    AddFault,
    Command,
    CommandResult,
    Compact,
    ExpireMember,
    RemoveFault,
    SampleLag,
    SetClock,
    WaitUntilSettled,
)
from odradek.testing._time import monotonic_ns, wall_clock_ms

if TYPE_CHECKING:
    from odradek.broker.api.share_fetch.handler import ShareFetchApi
    from odradek.broker.server.cluster import ClusterMode

logger = logging.getLogger(__name__)


class _OffsetClock(SystemClock):
    """Shifts only the wall clock. Sessions, leases, quotas and request timeouts use the monotonic clock."""

    monotonic_ns = staticmethod(monotonic_ns)

    def __init__(self, offset_ms: int) -> None:
        super().__init__()
        self.offset_ms = offset_ms

    def now_ms(self) -> int:
        return wall_clock_ms() + self.offset_ms


class _AnyFactorPolicy(ReplicaPolicy):
    """Accepts any replication factor and creates one replica, as a cluster with one broker does."""

    def new_placer(self, image: MetadataImage, cordoned_brokers: Container[int]) -> ReplicaPlacer:
        return lambda count, factor, existing: place_replicas(image.brokers, count, 1, cordoned_brokers)


class _ControlledBroker(Broker):
    min_producer_id = 0
    waits_for_clients = True

    async def _drain_listeners(self) -> None:
        if not self.waits_for_clients:
            self._network.socket_server.stop_accepting()
            await self._network.socket_server.drain(0)
        await super()._drain_listeners()

    async def _start_coordinators(self) -> None:
        if self.min_producer_id:
            node_id = self._runtime.config.node_id
            await self._controller.execute(lambda image: plan_allocate_block(image, node_id, self.min_producer_id))
        await super()._start_coordinators()

    async def _start_background(self) -> None:
        if not self._runtime.static_resolver.is_set("log.retention.check.interval.ms"):
            # On an advanced clock, each check would delete the records that clients have just produced.
            self._maintenance.retention.check_time_ms = wall_clock_ms
        await super()._start_background()

    def _create_mode(self) -> BrokerMode:
        self._runtime.replica_policy = _AnyFactorPolicy()
        self._runtime.expiry_clock.max_step_ms = sys.maxsize  # the steps of `_OffsetClock` are deliberate
        return super()._create_mode()

    @property
    def _cluster(self) -> ClusterMode | None:
        return cast("ClusterMode", self._mode) if self._runtime.static_resolver.is_clustered else None

    async def wait_until_settled(self) -> None:
        """Wait until the metadata matches the live brokers, and this broker serves its partitions and coordinators."""
        while not await self._is_settled():  # noqa: ASYNC110
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _is_settled(self) -> bool:
        if not self._is_serving or self._coordinators is None:
            return False
        if (cluster := self._cluster) is not None:
            live = {member.node_id for member in await cluster.context.database.list_members()}
            await cluster.controller.catch_up()
            image = cluster.controller.image
            if live != {broker.broker_id for broker in image.unfenced_brokers()}:
                return False
            for topic in image.topics_by_name.values():
                for index, state in enumerate(topic.partitions):
                    partition = self._storage.partitions.find((topic.name, index))
                    is_serving = partition is not None and partition.is_leader
                    if state.leader not in live or set(state.isr) != live.intersection(state.replicas):
                        return False
                    if is_serving != (state.leader == self._runtime.config.node_id):
                        return False
        return not any(coordinator.is_loading for coordinator in self._coordinators.all)

    async def run_due_work(self) -> None:
        """Run the checks that depend on the wall clock, instead of waiting for their timers."""
        assert self._coordinators is not None
        groups, transactions = self._coordinators.groups, self._coordinators.transactions
        await transactions.abort_timed_out_transactions()
        await transactions.wait_for_writes()
        await _wait_until(lambda: not transactions.completing_transaction_count)
        await transactions.expire_transactional_ids()
        await groups.expire_offsets()
        await transactions.wait_for_writes()
        await groups.wait_for_writes()
        await self._maintenance.checkpoints.expire_producers()
        for partition in list(self._storage.partitions):
            config = partition.log.config
            if partition.is_leader and config.is_compact and config.min_compaction_lag_ms:
                partition.log.roll()  # a new record would otherwise protect the old ones in its segment
            await self._storage.delivery_scheduler.catch_up(partition)
        await self._maintenance.strict_retention.run_due()

    def shorten_share_locks(self, duration_ms: int) -> None:
        """Apply a step of the wall clock to the record locks, which use the monotonic clock."""
        if (handler := self._share_fetch.handler) is not None:
            for share_partition in cast("ShareFetchApi", handler).sessions.list_partitions():
                share_partition.shorten_locks(duration_ms)

    async def expire_member(self, group: str, member_id: str) -> None:
        """End a member's session if this broker is its coordinator."""
        assert self._coordinators is not None
        with suppress(NotCoordinator):
            await self._coordinators.groups.expire_member(group, member_id)

    async def sample_lag(self) -> None:
        """Add a sample to the console's lag history, instead of waiting for its timer."""
        await self._monitoring.sample_lag()

    async def compact(self, topic: str) -> None:
        """Compact the partitions of a topic that this broker leads, including their active segments."""
        logs = [each.log for each in self._storage.partitions if each.tp.topic == topic and each.is_leader]
        for log in logs:
            log.roll()
        if (cluster := self._cluster) is not None:  # it compacts only records that are both local and offloaded
            await cluster.offloader.offload([each for each in cluster.context.owned.values() if each.id.topic == topic])
            await _wait_until(lambda: not any(map(needs_hydration, logs)))
        for log in logs:
            while not await self._maintenance.cleaner.try_clean_fully(log):  # noqa: ASYNC110
                await asyncio.sleep(POLL_INTERVAL_S)
        # Until the result is uploaded, a failover would bring the removed records back.
        await _wait_until(lambda: not any(log.compaction.outdated_offsets for log in logs))


class BrokerControl:
    """Creates the brokers of one process or thread, and executes commands on the latest one.

    Args:
        clock_offset_ms: How far the wall clock has been advanced.
        faults: The faults that are active from the start.
        min_producer_id: Lower producer ids are not assigned.
    """

    broker: _ControlledBroker

    def __init__(self, clock_offset_ms: int, faults: Iterable[Any] = (), min_producer_id: int = 0) -> None:
        self._min_producer_id = min_producer_id
        self._clock = _OffsetClock(clock_offset_ms)
        self._lock = asyncio.Lock()  # results are matched with commands by their order
        self.injector = FaultInjector([AddFault(*fault) for fault in faults])

    def create_broker(
        self, resolver: ConfigResolver, open_files_limit: int, gc_guard: GcGuard = nullcontext, restart_count: int = 0
    ) -> Broker:
        """Return a broker with the test hooks. See `Broker` for the arguments."""
        environment = Environment()
        environment.clock = self._clock
        self.broker = _ControlledBroker(
            resolver, open_files_limit, gc_guard, restart_count, self.injector.wrap_routes, environment
        )
        self.broker.min_producer_id = self._min_producer_id
        return self.broker

    async def execute(self, command: Command) -> CommandResult:
        """Execute a command, and report any failure in the result."""
        async with self._lock:
            try:
                async with asyncio.timeout(COMMAND_TIMEOUT_S):
                    return await self._execute(command)
            except Exception as error:
                logger.exception("test command failed command=%s", command)
                return CommandResult(f"{command} failed: {error!r}")

    async def _execute(self, command: Command) -> CommandResult:
        match command:
            case AddFault():
                try:
                    self.injector.add(command)
                except (ValueError, TypeError, AttributeError) as error:  # includes arguments of the wrong type
                    return CommandResult(str(error), is_invalid=True)
            case RemoveFault():
                self.injector.remove(command.counter_path)
            case WaitUntilSettled():
                await self.broker.wait_until_settled()
            case SetClock():
                await self.broker.wait_until_settled()  # loading a coordinator restarts its transaction timeouts
                self.broker.shorten_share_locks(command.offset_ms - self._clock.offset_ms)
                self._clock.offset_ms = command.offset_ms
                await self.broker.run_due_work()
            case ExpireMember():
                await self.broker.expire_member(command.group, command.member_id)
            case SampleLag():
                await self.broker.sample_lag()
            case Compact():
                await self.broker.wait_until_settled()
                await self.broker.compact(command.topic)
        return CommandResult()


async def _wait_until(condition: Callable[[], bool]) -> None:
    while not condition():  # noqa: ASYNC110
        await asyncio.sleep(POLL_INTERVAL_S)
