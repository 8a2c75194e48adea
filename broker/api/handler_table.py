"""Builds the API handlers and the handler table, which defines the supported APIs and versions."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import partial
from typing import NamedTuple, Protocol

from odradek.broker.api.admin.cluster import ClusterAdminApi
from odradek.broker.api.admin.configs import AlterConfigsApi, DescribeConfigsApi
from odradek.broker.api.admin.log_dirs import AlterLogDirsApi, DescribeLogDirsApi
from odradek.broker.api.admin.partitions import DeleteRecordsApi, ElectLeadersApi, ReassignmentsApi
from odradek.broker.api.admin.quotas import ClientQuotasApi
from odradek.broker.api.admin.security import AclsApi, ScramCredentialsApi
from odradek.broker.api.admin.topics import TopicsApi
from odradek.broker.api.fetch.handler import FetchApi
from odradek.broker.api.fetch.list_offsets import ListOffsetsApi
from odradek.broker.api.fetch.sessions import FetchSessionCache
from odradek.broker.api.groups.admin import GroupAdminApi
from odradek.broker.api.groups.classic import ClassicGroupApi
from odradek.broker.api.groups.consumer import ConsumerGroupApi
from odradek.broker.api.groups.find_coordinator import FindCoordinatorApi
from odradek.broker.api.groups.offsets import GroupOffsetsApi, OffsetDeleteApi, TxnOffsetCommitApi
from odradek.broker.api.leader_hints import LeaderHints
from odradek.broker.api.metadata import MetadataApi
from odradek.broker.api.produce.handler import ProduceApi
from odradek.broker.api.telemetry.handler import TelemetryApi
from odradek.broker.api.telemetry.store import ClientMetricsStore
from odradek.broker.api.telemetry.subscriptions import ClientMetricsManager
from odradek.broker.api.transactions.admin import PartitionTransactionsApi, TransactionAdminApi
from odradek.broker.api.transactions.producer import InitProducerIdApi, TransactionsApi
from odradek.broker.api.versions import ApiVersionsApi
from odradek.broker.background.moves.manager import AlterLogDirsManager
from odradek.broker.coordinator.group.coordinator import GroupCoordinator
from odradek.broker.coordinator.runtime.internal_topics import INTERNAL_TOPICS
from odradek.broker.coordinator.transaction.coordinator import TransactionCoordinator
from odradek.broker.coordinator.transaction.producer_ids import ProducerIdManager
from odradek.broker.metadata.controller.quorum_controller import Controller
from odradek.broker.metadata.dynamic_config import DynamicBrokerConfig
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.network.route import Route
from odradek.broker.partition.manager import PartitionManager
from odradek.broker.partition.transactions import MarkerWriter, TransactionVerifier
from odradek.broker.runtime.executors import Executors
from odradek.config.describe import describe_topic
from odradek.config.views import BrokerConfig, GroupCoordinatorConfig, ListenerConfig
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.messages import REQUESTS
from odradek.protocol.uuids import random_uuid
from odradek.storage.dirs.manager import LogManager
from odradek.storage.env.clock import Clock, Rng, monotonic_ms


class ApiHandler(Protocol):
    """Handles a group of related APIs."""

    def routes(self) -> tuple[Route, ...]:
        """Return the routes for the APIs that this handler serves."""


def build_handler_table(handlers: Iterable[ApiHandler]) -> dict[ApiKey, Route]:
    """Combine the routes of several handlers into one table.

    Args:
        handlers: The handlers to register.

    Returns:
        Routes by API key, in ascending key order.

    Raises:
        ValueError: Two routes have the same API key.
    """
    table: dict[ApiKey, Route] = {}
    for handler in handlers:
        for route in handler.routes():
            if route.api_key in table:
                raise ValueError(f"{route.api_key.name} is served by two handlers")
            table[route.api_key] = route
    return dict(sorted(table.items()))


def validate_route_versions(table: dict[ApiKey, Route]) -> None:
    """Raise ValueError if an accepted version has no message schema. For tests only, as it loads all schemas."""
    for key, route in table.items():
        request = REQUESTS[key]
        min_version = route.min_accepted_version
        if not request.MIN_VERSION <= min_version <= route.max_version <= request.MAX_VERSION:
            raise ValueError(f"{key.name} {min_version}-{route.max_version} is not declared")


class BrokerServices(NamedTuple):
    """The broker components that API handlers depend on."""

    config: BrokerConfig
    group_config: GroupCoordinatorConfig
    dynamic_config: DynamicBrokerConfig
    pools: Executors
    controller: Controller
    partitions: PartitionManager
    group_coordinator: GroupCoordinator
    transaction_coordinator: TransactionCoordinator
    producer_ids: ProducerIdManager
    fetch_sessions: FetchSessionCache
    checkpoint_log_start_offsets: Callable[[], Awaitable[None]]
    alter_log_dirs_manager: AlterLogDirsManager
    logs: LogManager
    verifier: TransactionVerifier
    marker_writer: MarkerWriter
    clock: Clock
    rng: Rng
    client_metrics: ClientMetricsStore
    image: Callable[[], MetadataImage]
    """Returns the current metadata image."""
    controller_listeners: tuple[ListenerConfig, ...] = ()
    """The bound controller listeners."""


def build_fetch_handler(services: BrokerServices) -> FetchApi:
    """Build the Fetch handler.

    Args:
        services: The handler's dependencies.

    Returns:
        The handler. The caller must stop it at shutdown to complete delayed fetches.
    """
    leaders = LeaderHints(services.image)
    return FetchApi(
        services.partitions, services.image, services.fetch_sessions, leaders, services.config.fetch_max_bytes
    )


def build_handlers(services: BrokerServices, fetch: FetchApi, table: Mapping[ApiKey, Route]) -> tuple[ApiHandler, ...]:
    """Build all API handlers.

    Args:
        services: The handlers' dependencies.
        fetch: The handler from `build_fetch_handler`.
        table: The handler table that ApiVersions reports. The caller fills it afterwards.

    Returns:
        The handlers, to be passed to `build_handler_table`.
    """
    image, node_id = services.image, services.config.node_id
    controller, coordinator, transactions = (
        services.controller,
        services.group_coordinator,
        services.transaction_coordinator,
    )
    return (
        ProduceApi(services.partitions, image, LeaderHints(image), services.pools, services.verifier, INTERNAL_TOPICS),
        fetch,
        ListOffsetsApi(services.partitions, services.pools),
        DeleteRecordsApi(services.partitions, services.checkpoint_log_start_offsets),
        MetadataApi(controller, services.config),
        TopicsApi(controller, lambda overrides: describe_topic(services.dynamic_config.resolver(image()), overrides)),
        DescribeConfigsApi(image, services.dynamic_config.resolver, node_id),
        AlterConfigsApi(controller, node_id),
        ReassignmentsApi(controller, image),
        ElectLeadersApi(controller),
        ClusterAdminApi(controller, services.clock.now_ms, services.controller_listeners),
        ScramCredentialsApi(controller, image),
        AclsApi(
            controller,
            image,
            partial(random_uuid, services.rng.random_bytes),
            has_authorizer=bool(services.config.authorizer_class_name),
        ),
        ClientQuotasApi(controller, image),
        _build_telemetry_handler(services),
        DescribeLogDirsApi(services.logs, services.pools.run_io),
        AlterLogDirsApi(services.alter_log_dirs_manager.alter),
        InitProducerIdApi(services.producer_ids, transactions),
        TransactionsApi(transactions, coordinator, image),
        TransactionAdminApi(transactions),
        FindCoordinatorApi(coordinator, transactions, node_id),
        ClassicGroupApi(coordinator),
        ConsumerGroupApi(coordinator, services.group_config, image),
        GroupOffsetsApi(coordinator, image),
        TxnOffsetCommitApi(coordinator, image),
        OffsetDeleteApi(coordinator, image),
        GroupAdminApi(coordinator),
        PartitionTransactionsApi(services.partitions, services.marker_writer),
        ApiVersionsApi(lambda: table, image),
    )


def _build_telemetry_handler(services: BrokerServices) -> TelemetryApi:
    now_ms = partial(monotonic_ms, services.clock)
    store = services.client_metrics
    subscriptions = ClientMetricsManager(now_ms, services.rng.random_bytes, store.remove)
    return TelemetryApi(
        services.image, subscriptions, store, services.pools, now_ms, services.config.telemetry_max_bytes
    )
