"""Wiring of the API handlers. `api/routes.py` defines the supported APIs and versions."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from odradek.broker.api.admin.cluster import ClusterAdminApi
from odradek.broker.api.admin.configs import AlterConfigsApi, DescribeConfigsApi
from odradek.broker.api.admin.disabled import DisabledApis
from odradek.broker.api.admin.log_dirs import DescribeLogDirsApi, ReadForecasts
from odradek.broker.api.admin.partitions import ElectLeadersApi, ReassignmentsApi
from odradek.broker.api.admin.quotas import ClientQuotasApi
from odradek.broker.api.admin.security import AclsApi, SaslApi, ScramCredentialsApi
from odradek.broker.api.admin.topics import TopicsApi
from odradek.broker.api.audit import ChangeAuditor
from odradek.broker.api.fetch.handler import FetchApi, require_remote_reader
from odradek.broker.api.fetch.list_offsets import ListOffsetsApi
from odradek.broker.api.groups.admin import GroupAdminApi
from odradek.broker.api.groups.classic import ClassicGroupApi
from odradek.broker.api.groups.consumer import ConsumerGroupApi
from odradek.broker.api.groups.find_coordinator import FindCoordinatorApi
from odradek.broker.api.groups.offsets import GroupOffsetsApi
from odradek.broker.api.groups.share_routes import ShareGroupRoutes
from odradek.broker.api.groups.share_state import ShareStateApi
from odradek.broker.api.groups.streams_routes import StreamsGroupRoutes
from odradek.broker.api.leader_hints import LeaderHints
from odradek.broker.api.metadata import MetadataApi
from odradek.broker.api.produce.handler import ProduceApi
from odradek.broker.api.produce.schema_validation import SchemaIdVerifier
from odradek.broker.api.routes import build_handler_table
from odradek.broker.api.share_fetch.routes import ShareFetchHandler, ShareFetchRoutes
from odradek.broker.api.telemetry.handler import TelemetryApi
from odradek.broker.api.telemetry.subscriptions import ClientMetricsManager
from odradek.broker.api.transactions.admin import TransactionAdminApi
from odradek.broker.api.transactions.producer import InitProducerIdApi, TransactionsApi
from odradek.broker.api.versions import ApiVersionsApi
from odradek.broker.client.peers import Peers
from odradek.broker.metadata.dynamic_config import DynamicConfigCache
from odradek.broker.metadata.topic_names import read_only_topics
from odradek.broker.network.route import Handler, Route
from odradek.broker.server.components import (
    NetworkComponents,
    RuntimeComponents,
)
from odradek.broker.server.coordinators import CoordinatorComponents
from odradek.broker.server.mode import BrokerMode
from odradek.config.builders import build_group_coordinator_config
from odradek.config.describe import describe_topic
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.uuids import random_uuid
from odradek.storage.env.clock import monotonic_ms

if TYPE_CHECKING:
    from odradek.broker.schemas.interfaces import SchemaServices


def build_routes(
    *,
    auditor: ChangeAuditor,
    runtime: RuntimeComponents,
    mode: BrokerMode,
    network: NetworkComponents,
    coordinators: CoordinatorComponents,
    peers: Peers,
    schemas: SchemaServices | None,
    read_forecasts: ReadForecasts,
) -> tuple[dict[ApiKey, Route], FetchApi, ShareFetchRoutes]:
    """Create all API handlers.

    Returns:
        The routes by API key, and the Fetch and ShareFetch handlers, which the caller must stop at shutdown.
    """
    config, controller, image, executors = runtime.config, mode.controller, mode.controller.get_image, runtime.executors
    storage, remote_reader = mode.storage, mode.remote_reader
    partitions, groups, transactions = storage.partitions, coordinators.groups, coordinators.transactions
    now_ms = partial(monotonic_ms, runtime.clock)
    subscriptions = ClientMetricsManager(
        now_ms, runtime.rng.random_bytes, network.client_metrics.remove, runtime.limits.telemetry_instance_bytes
    )
    telemetry = TelemetryApi(
        image, subscriptions, network.client_metrics, executors, now_ms, config.telemetry_max_bytes
    )
    fetch = FetchApi(
        partitions,
        image,
        network.fetch_sessions,
        LeaderHints(image),
        config.fetch_max_bytes,
        runtime.limits,
        remote_reader,
    )
    list_offsets = ListOffsetsApi(partitions, executors, remote_reader)
    share_fetch = ShareFetchRoutes(
        lambda: _create_share_fetch_api(
            runtime=runtime,
            mode=mode,
            network=network,
            coordinators=coordinators,
            peers=peers,
            fetch=fetch,
            list_offsets=list_offsets,
            produce=routes[ApiKey.PRODUCE].handler,
        )
    )
    group_config = build_group_coordinator_config(runtime.static_resolver)
    internal_topics = read_only_topics(config)
    create_produce_api = partial(
        ProduceApi,
        partitions,
        image,
        LeaderHints(image),
        executors,
        coordinators.verifier,
        internal_topics,
        runtime.clock,
        schema_verifier=None if schemas is None else _create_schema_verifier(runtime, schemas),
    )
    handlers = (
        *mode.create_write_handlers(create_produce_api, coordinators.marker_appender, internal_topics),
        fetch,
        list_offsets,
        share_fetch,
        MetadataApi(controller, config, auditor.record_auto_creation),
        TopicsApi(controller, lambda overrides: describe_topic(runtime.dynamic_config.resolver(image()), overrides)),
        DescribeConfigsApi(image, runtime.dynamic_config.resolver, config.node_id, controller.refresh),
        AlterConfigsApi(
            controller,
            config.node_id,
            network.tls_listeners,
            mode.maintenance.disk_budget.validate_percent,
            [listener.name for listener in network.socket_server.controller_listeners],
        ),
        ReassignmentsApi(controller, image),
        ElectLeadersApi(controller),
        ClusterAdminApi(controller, runtime.clock.now_ms, network.socket_server.controller_listeners),
        ScramCredentialsApi(controller, image),
        SaslApi(),
        DisabledApis(image),
        AclsApi(controller, image, partial(random_uuid, runtime.rng.random_bytes)),
        ClientQuotasApi(controller, image),
        telemetry,
        DescribeLogDirsApi(storage.logs, executors, read_forecasts),
        InitProducerIdApi(coordinators.producer_ids, transactions),
        TransactionsApi(transactions, groups, image, coordinators.peer_listener),
        TransactionAdminApi(transactions),
        FindCoordinatorApi(groups, transactions, config.node_id, image, coordinators.share_state),
        ShareStateApi(coordinators.share_state, coordinators.peer_listener),
        ClassicGroupApi(groups),
        ConsumerGroupApi(groups, group_config, image),
        ShareGroupRoutes(groups, image),
        StreamsGroupRoutes(groups, group_config, controller, auditor.record_auto_creation),
        GroupOffsetsApi(groups, image, partitions),
        GroupAdminApi(groups),
        ApiVersionsApi(lambda: telemetry.select_advertised(routes), image, config.node_id),
    )
    routes: dict[ApiKey, Route] = auditor.wrap(build_handler_table(handlers))
    return routes, fetch, share_fetch


def _create_schema_verifier(runtime: RuntimeComponents, schemas: SchemaServices) -> SchemaIdVerifier:
    from odradek.broker.api.produce.schema_id_cache import SchemaIdCache

    return SchemaIdCache(schemas.registry, runtime.tasks)


def _create_share_fetch_api(
    *,
    runtime: RuntimeComponents,
    mode: BrokerMode,
    network: NetworkComponents,
    coordinators: CoordinatorComponents,
    peers: Peers,
    fetch: FetchApi,
    list_offsets: ListOffsetsApi,
    produce: Handler,
) -> ShareFetchHandler:
    from odradek.broker.api.produce.local import LocalProducer
    from odradek.broker.api.share_fetch.handler import ShareFetchApi
    from odradek.broker.api.share_fetch.sessions import ShareSessionCache
    from odradek.broker.share.dead_letters import PRODUCE_TIMEOUT_MS, PRODUCE_VERSION, DeadLetterWriter
    from odradek.broker.share.partition import RANGE_BYTES, RangeLimit, ShareServices
    from odradek.config.share_groups import build_share_group_config

    config = DynamicConfigCache(runtime.dynamic_config, lambda: coordinators.image, build_share_group_config)
    producer = LocalProducer(
        produce=produce,
        listener=network.listeners[0],
        clock=runtime.clock,
        version=PRODUCE_VERSION,
        timeout_ms=PRODUCE_TIMEOUT_MS,
    )
    services = ShareServices(
        persister=coordinators.persister,
        find_offset=list_offsets.find_offset,
        tasks=runtime.tasks,
        scheduler=runtime.scheduler,
        now_ms=runtime.clock.now_ms,
        stats=runtime.stats.share,
        ranges=RangeLimit(runtime.limits.request_memory.derive(runtime.limits.cache_bytes // RANGE_BYTES)),
        dead_letters=DeadLetterWriter(
            node_id=runtime.config.node_id,
            controller=mode.controller,
            dynamic_config=runtime.dynamic_config,
            partitions=mode.storage.partitions,
            get_remote_reader=partial(require_remote_reader, mode.remote_reader),
            produce=producer.send,
            peers=peers,
            executors=runtime.executors,
            clock=runtime.clock,
            stats=runtime.stats.share,
        ),
    )
    sessions = ShareSessionCache(
        services=services,
        config=config,
        session_limit=runtime.limits.share_sessions,
        partition_limit=runtime.limits.share_session_partitions,
        watch_connection=network.socket_server.watch_connection,
    )
    return ShareFetchApi(
        fetch=fetch,
        services=services,
        sessions=sessions,
        config=config,
        page_loader=network.page_loader,
        executors=runtime.executors,
    )
