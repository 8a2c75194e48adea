"""The interface between Broker and its two modes: a single node, and a member of a cluster."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, NamedTuple, Protocol

from odradek.broker.api.produce.handler import ProduceApi
from odradek.broker.background.backup.manager import BackupManager
from odradek.broker.background.deleted_topics import DeletedTopicManager
from odradek.broker.client.peers import Peers
from odradek.broker.metadata.controller.base import Controller
from odradek.broker.metadata.controller.brokers import BrokerRegistration
from odradek.broker.partition.transactions import LocalMarkerAppender
from odradek.broker.runtime.lifecycle import LifecycleStep
from odradek.broker.server.components import MaintenanceComponents, NetworkComponents, StorageComponents
from odradek.broker.server.coordinators import CoordinatorComponents

if TYPE_CHECKING:
    from odradek.broker.monitoring.cluster import ClusterMonitor
    from odradek.broker.monitoring.remote import RemoteTierMonitor
    from odradek.broker.remote.reader import RemoteLogReader


class ShutdownControl(Protocol):
    """The ways in which a mode can end its broker."""

    @property
    def exit_status(self) -> int:
        """1 after `fail`, and otherwise 0."""

    def fail(self, reason: str) -> None:
        """Shut down with a non-zero exit status."""

    def request_restart(self, reason: str) -> None:
        """Shut down, and have a new broker started in this process."""

    async def wait_for_shutdown_request(self) -> None:
        """Wait until shutdown is requested for any reason."""


class SharedSteps(NamedTuple):
    """The parts of startup and shutdown that are the same in both modes, in the order in which they are used.

    Attributes:
        close_logs: Closes the logs and unlocks the log directories.
        ports: Binds the listeners.
        apply_configs: Checks and applies the dynamic configs, once the metadata is loaded.
        subscribe: Subscribes the publishers that follow the partitions' own. The argument subscribes further ones,
            before the coordinators.
        build_registration: Returns this broker's registration, given its incarnation id.
        stop_tasks: Cancels the tasks that publishing the metadata has started.
        services: Start the coordinators and the background work, and accept connections.
    """

    close_logs: Callable[[], Awaitable[None]]
    ports: LifecycleStep
    apply_configs: Callable[[], Awaitable[None]]
    subscribe: Callable[[Callable[[], None]], None]
    build_registration: Callable[[bytes], BrokerRegistration]
    stop_tasks: Callable[[], Awaitable[None]]
    services: Sequence[LifecycleStep]


class BrokerMode(Protocol):
    """Provides the metadata and the partitions, and selects every implementation that depends on the mode."""

    storage: StorageComponents
    maintenance: MaintenanceComponents
    serves_peers: bool
    """Whether other brokers may forward the console's requests to this one."""

    @property
    def controller(self) -> Controller:
        """Provides and changes the metadata, which one of the lifecycle steps loads."""

    @property
    def deleted_topics(self) -> DeletedTopicManager:
        """Keeps the deleted topics that can be undeleted."""

    @property
    def remote_reader(self) -> RemoteLogReader | None:
        """Reads from the object store, if there is one."""

    @property
    def remote_monitor(self) -> RemoteTierMonitor | None:
        """Reports on the object store, if there is one."""

    @property
    def cluster_monitor(self) -> ClusterMonitor | None:
        """Reports on the cluster, if there is one."""

    @property
    def backups(self) -> BackupManager | None:
        """Takes backups. It is None in a cluster."""

    def lifecycle_steps(self, shared: SharedSteps) -> Sequence[LifecycleStep]:
        """Return all steps after the HTTP server's."""

    async def create_peer_client(self, network: NetworkComponents) -> Peers:
        """Return the client for other brokers. The mode closes it."""

    def create_coordinators(self) -> CoordinatorComponents:
        """Return the coordinators, after `create_peer_client`."""

    def create_write_handlers(
        self,
        create_produce_api: Callable[..., ProduceApi],
        marker_appender: LocalMarkerAppender,
        internal_topics: frozenset[str],
    ) -> Sequence[object]:
        """Return the handlers of Produce, DeleteRecords, WriteTxnMarkers and AlterReplicaLogDirs.

        Args:
            create_produce_api: Takes the optional arguments of ProduceApi.
            internal_topics: The topics whose records clients may not delete.
        """

    def start_background(self) -> None:
        """Start the mode's own background work, after log maintenance."""

    async def stop_background(self) -> None:
        """Stop that work, before log maintenance."""

    def describe_unavailability(self) -> str:
        """Return why the running broker cannot serve clients, or an empty string if it can."""
