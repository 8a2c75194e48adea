"""Creates the mirror manager when the first mirror or mirror request appears, so that other brokers never import it."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from importlib import import_module
from typing import TYPE_CHECKING

from odradek.broker.client.peers import Peers
from odradek.broker.metadata.image import MIRROR_RESOURCE, MIRROR_TOPIC_RESOURCE, MetadataDelta, MetadataImage
from odradek.broker.runtime.errors import BrokerStopping
from odradek.broker.runtime.executors import Pool
from odradek.broker.server.components import RuntimeComponents
from odradek.broker.server.coordinators import CoordinatorComponents
from odradek.broker.server.mode import BrokerMode

if TYPE_CHECKING:
    from odradek.broker.mirror.manager import MirrorManager

MANAGER_MODULE = "odradek.broker.mirror.manager"


class MirrorComponents:
    """Owns the manager between `start` and `close`.

    Attributes:
        manager: None until it is first needed.
    """

    def __init__(self, runtime: RuntimeComponents, mode: BrokerMode) -> None:
        self._runtime = runtime
        self._mode = mode
        self._coordinators: CoordinatorComponents | None = None
        self.manager: MirrorManager | None = None

    async def start(self, coordinators: CoordinatorComponents, peers: Peers) -> None:
        """Start the existing mirrors."""
        self._coordinators, self._peers = coordinators, peers
        if any(kind == MIRROR_RESOURCE for kind, _ in self._mode.controller.image.configs):
            await self.load()

    async def close(self) -> None:
        """Stop the mirrors."""
        manager, self.manager, self._coordinators = self.manager, None, None
        if manager is not None:
            await manager.close()

    async def before_metadata_update(self, delta: MetadataDelta, image: MetadataImage) -> None:
        """Decode the changed mirror topics before the new metadata image is published."""
        if self.manager is not None:
            await self.manager.before_metadata_update(delta, image)

    def on_metadata_update(self, delta: MetadataDelta, image: MetadataImage) -> None:
        """Pass a metadata change to the manager, or create the manager if the change adds a mirror."""
        if self._coordinators is None:
            return
        kinds = {kind for kind, _ in delta.changed_configs}
        if MIRROR_TOPIC_RESOURCE in kinds:  # a promotion: only new blocks are certain to exceed the copied ids
            self._coordinators.producer_ids.discard_block()
        if self.manager is not None:
            self.manager.on_metadata_update(delta, image)
        elif MIRROR_RESOURCE in kinds:
            self._runtime.tasks.spawn("load mirrors", self.load())

    async def load(self) -> MirrorManager:
        """Return the manager, or raise BrokerStopping."""
        if self.manager is None:
            await self._runtime.executors.run(Pool.READ, partial(import_module, MANAGER_MODULE))
        if self._coordinators is None:
            raise BrokerStopping
        if self.manager is None:
            self.manager = self._create_manager(self._coordinators)
        return self.manager

    async def _measure_free_space(self) -> tuple[int, bool]:
        if self._runtime.static_resolver.is_clustered:  # the disks are only a cache of the object store
            return -1, False
        has_budget = any(log_dir.disk.budget is not None for log_dir in self._mode.storage.logs.dirs)
        return await self._mode.maintenance.disk_budget.measure_free_bytes(), has_budget

    def _create_manager(self, coordinators: CoordinatorComponents) -> MirrorManager:
        from odradek.broker.mirror.context import MirrorContext
        from odradek.broker.mirror.groups import GroupSynchronizer
        from odradek.broker.mirror.log import MirrorLogs
        from odradek.broker.mirror.manager import MirrorManager
        from odradek.broker.mirror.source import SourceCluster

        runtime, controller, partitions = self._runtime, self._mode.controller, self._mode.storage.partitions

        def create_source(configs: Mapping[str, str], cluster_id: str | None) -> SourceCluster:
            return SourceCluster(
                configs,
                cluster_id=cluster_id,
                client_id=f"odradek-mirror-{runtime.config.node_id}",
                run_in_executor=partial(runtime.executors.run, Pool.READ),
                allowed_urls=runtime.static_resolver.get("odradek.mirror.allowed.urls"),
            )

        logs = MirrorLogs(partitions, self._mode.maintenance.persist_log_starts)
        return MirrorManager(
            MirrorContext(
                node_id=runtime.config.node_id,
                controller=controller,
                partitions=partitions,
                logs=logs,
                groups=GroupSynchronizer(coordinators.groups, controller, logs, partitions),
                peers=self._peers,
                clock=runtime.clock,
                rng=runtime.rng,
                get_resolver=lambda: runtime.dynamic_config.resolver(controller.image),
                create_source=create_source,
                measure_free_space=self._measure_free_space,
                remote_reader=self._mode.remote_reader,
            )
        )
