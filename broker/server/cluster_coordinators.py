"""Construction of a cluster member's coordinators."""

from __future__ import annotations

from typing import Final

from odradek.broker.cluster.peers.client import PeerClient
from odradek.broker.cluster.peers.share_state import ShareStateRouter
from odradek.broker.cluster.peers.transactions import MarkerRouter, VerificationRouter
from odradek.broker.metadata.controller.base import Controller
from odradek.broker.partition.manager import PartitionManager
from odradek.broker.server.components import RuntimeComponents
from odradek.broker.server.coordinators import CoordinatorComponents

STALE_CHECK_INTERVAL_MS: Final = 250


class ClusterCoordinators(CoordinatorComponents):
    """Coordinators whose markers, verifications and share state go to the broker that is responsible for them."""

    def __init__(
        self,
        *,
        runtime: RuntimeComponents,
        controller: Controller,
        partitions: PartitionManager,
        peers: PeerClient,
        min_producer_id: int,
    ) -> None:
        self._peers = peers
        super().__init__(
            runtime=runtime,
            controller=controller,
            partitions=partitions,
            peers=peers,
            is_distributed=True,
            min_producer_id=min_producer_id,
        )
        self.peer_listener = peers.listener_name
        runtime.scheduler.schedule_periodic("stale-coordinators", STALE_CHECK_INTERVAL_MS, self._reload_stale_shards)

    def _route_markers(self) -> MarkerRouter:
        return MarkerRouter(
            node_id=self._runtime.config.node_id,
            write_locally=self.marker_appender.append_marker,
            peers=self._peers,
            image=self._controller.get_image,
            tasks=self._runtime.tasks,
            rng=self._runtime.rng,
        )

    def _route_verifications(self) -> VerificationRouter:
        return VerificationRouter(
            node_id=self._runtime.config.node_id,
            verify_locally=self.transactions.verify,
            find_coordinator=self.transactions.find_coordinator,
            peers=self._peers,
            tasks=self._runtime.tasks,
        )

    def _route_share_state(self) -> ShareStateRouter:
        runtime = self._runtime
        return ShareStateRouter(
            node_id=runtime.config.node_id, coordinator=self.share_state, peers=self._peers, tasks=runtime.tasks
        )

    def _reload_stale_shards(self) -> None:
        for coordinator in self.all:
            coordinator.reload_stale_shards()
