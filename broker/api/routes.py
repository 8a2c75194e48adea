"""The table of supported APIs, from which the dispatchers, the ApiVersions response and the reference page are derived.

An API supports all versions of its schema (`protocol.api_keys.VERSIONS`), unless its row sets other limits. See
`Route` for the options.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Any

from odradek.broker.api.admin.cluster import ClusterAdminApi
from odradek.broker.api.admin.configs import AlterConfigsApi, DescribeConfigsApi
from odradek.broker.api.admin.disabled import DisabledApis
from odradek.broker.api.admin.log_dirs import AlterLogDirsApi, DescribeLogDirsApi
from odradek.broker.api.admin.partitions import DeleteRecordsApi, ElectLeadersApi, ReassignmentsApi
from odradek.broker.api.admin.quotas import ClientQuotasApi
from odradek.broker.api.admin.security import AclsApi, SaslApi, ScramCredentialsApi
from odradek.broker.api.admin.topics import TopicsApi
from odradek.broker.api.fetch.handler import FetchApi
from odradek.broker.api.fetch.list_offsets import ListOffsetsApi
from odradek.broker.api.groups.admin import GroupAdminApi
from odradek.broker.api.groups.classic import ClassicGroupApi
from odradek.broker.api.groups.consumer import ConsumerGroupApi
from odradek.broker.api.groups.find_coordinator import FindCoordinatorApi
from odradek.broker.api.groups.offsets import GroupOffsetsApi, fetches_all_topics
from odradek.broker.api.groups.share_routes import ShareGroupRoutes
from odradek.broker.api.groups.share_state import ShareStateApi
from odradek.broker.api.groups.streams_routes import StreamsGroupRoutes
from odradek.broker.api.metadata import MetadataApi
from odradek.broker.api.produce.handler import ProduceApi
from odradek.broker.api.share_fetch.routes import ShareFetchRoutes
from odradek.broker.api.telemetry.handler import TelemetryApi
from odradek.broker.api.transactions.admin import PartitionTransactionsApi, TransactionAdminApi
from odradek.broker.api.transactions.producer import InitProducerIdApi, TransactionsApi
from odradek.broker.api.versions import ApiVersionsApi
from odradek.broker.network.route import Route
from odradek.broker.security import acl
from odradek.protocol.api_keys import VERSIONS, ApiKey


def _route(key: ApiKey, method: Callable[..., Any], *permissions: acl.Permission, **options: Any) -> Route:
    options = {"min_version": VERSIONS[key].min_version, "max_version": VERSIONS[key].max_version, **options}
    return Route(key, handler=method, permissions=permissions, **options)


_TABLE = (
    _route(
        ApiKey.PRODUCE,
        ProduceApi.produce,
        acl.TOPIC_WRITE,
        acl.TRANSACTIONAL_ID_WRITE,
        min_version=0,
        reject_below_version=3,
        is_pipelined=True,
        is_forwardable=True,
    ),
    _route(ApiKey.FETCH, FetchApi.fetch, acl.TOPIC_READ, acl.CLUSTER_ACTION, is_forwardable=True),
    _route(ApiKey.LIST_OFFSETS, ListOffsetsApi.list_offsets, acl.TOPIC_DESCRIBE, is_forwardable=True),
    _route(
        ApiKey.METADATA,
        MetadataApi.metadata,
        acl.TOPIC_DESCRIBE,
        acl.TOPIC_CREATE,
        acl.CLUSTER_CREATE,
        acl.CLUSTER_DESCRIBE,
    ),
    _route(
        ApiKey.OFFSET_COMMIT,
        GroupOffsetsApi.offset_commit,
        acl.GROUP_READ,
        acl.TOPIC_READ,
        has_group_id=True,
        is_forwardable=True,
    ),
    _route(
        ApiKey.OFFSET_FETCH,
        GroupOffsetsApi.offset_fetch,
        acl.GROUP_DESCRIBE,
        acl.TOPIC_DESCRIBE,
        is_listing=fetches_all_topics,
        has_group_id=True,
        is_forwardable=True,
    ),
    _route(
        ApiKey.FIND_COORDINATOR,
        FindCoordinatorApi.find_coordinator,
        acl.GROUP_DESCRIBE,
        acl.TRANSACTIONAL_ID_DESCRIBE,
        acl.CLUSTER_ACTION,
    ),
    _route(ApiKey.JOIN_GROUP, ClassicGroupApi.join_group, acl.GROUP_READ, is_rebalance=True, has_group_id=True),
    _route(ApiKey.HEARTBEAT, ClassicGroupApi.heartbeat, acl.GROUP_READ, has_group_id=True),
    _route(ApiKey.LEAVE_GROUP, ClassicGroupApi.leave_group, acl.GROUP_READ, has_group_id=True),
    _route(ApiKey.SYNC_GROUP, ClassicGroupApi.sync_group, acl.GROUP_READ, is_rebalance=True, has_group_id=True),
    _route(
        ApiKey.DESCRIBE_GROUPS, GroupAdminApi.describe_groups, acl.GROUP_DESCRIBE, is_listing=True, is_forwardable=True
    ),
    _route(
        ApiKey.LIST_GROUPS,
        GroupAdminApi.list_groups,
        acl.GROUP_DESCRIBE,
        acl.CLUSTER_DESCRIBE,
        is_listing=True,
        is_forwardable=True,
    ),
    _route(ApiKey.SASL_HANDSHAKE, SaslApi.sasl_handshake, is_on_controller=True),  # used before login
    _route(ApiKey.API_VERSIONS, ApiVersionsApi.api_versions, is_on_controller=True),  # clients send it before login
    _route(
        ApiKey.CREATE_TOPICS,
        TopicsApi.create_topics,
        acl.CLUSTER_CREATE,
        acl.TOPIC_CREATE,
        acl.TOPIC_DESCRIBE_CONFIGS,
        is_on_controller=True,
    ),
    _route(
        ApiKey.DELETE_TOPICS,
        TopicsApi.delete_topics,
        acl.CLUSTER_DELETE,
        acl.TOPIC_DELETE,
        acl.TOPIC_DESCRIBE,
        is_on_controller=True,
    ),
    _route(ApiKey.DELETE_RECORDS, DeleteRecordsApi.delete_records, acl.TOPIC_DELETE, is_forwardable=True),
    _route(
        ApiKey.INIT_PRODUCER_ID,
        InitProducerIdApi.init_producer_id,
        acl.TRANSACTIONAL_ID_WRITE,
        acl.TOPIC_WRITE,
        acl.CLUSTER_IDEMPOTENT_WRITE,
        max_version=5,
    ),
    _route(
        ApiKey.OFFSET_FOR_LEADER_EPOCH, ListOffsetsApi.offset_for_leader_epoch, acl.TOPIC_DESCRIBE, acl.CLUSTER_ACTION
    ),
    _route(
        ApiKey.ADD_PARTITIONS_TO_TXN,
        TransactionsApi.add_partitions_to_txn,
        acl.TRANSACTIONAL_ID_WRITE,
        acl.TOPIC_WRITE,
        acl.CLUSTER_ACTION,
    ),
    _route(
        ApiKey.ADD_OFFSETS_TO_TXN,
        TransactionsApi.add_offsets_to_txn,
        acl.TRANSACTIONAL_ID_WRITE,
        acl.GROUP_READ,
        has_group_id=True,
    ),
    _route(ApiKey.END_TXN, TransactionsApi.end_txn, acl.TRANSACTIONAL_ID_WRITE),
    _route(
        ApiKey.WRITE_TXN_MARKERS,
        PartitionTransactionsApi.write_txn_markers,
        acl.CLUSTER_ALTER,
        acl.CLUSTER_ACTION,
        is_quota_exempt=True,
    ),
    _route(
        ApiKey.TXN_OFFSET_COMMIT,
        GroupOffsetsApi.txn_offset_commit,
        acl.TRANSACTIONAL_ID_WRITE,
        acl.GROUP_READ,
        acl.TOPIC_READ,
        has_group_id=True,
    ),
    _route(ApiKey.DESCRIBE_ACLS, AclsApi.describe_acls, acl.CLUSTER_DESCRIBE, is_listing=True, is_on_controller=True),
    _route(ApiKey.CREATE_ACLS, AclsApi.create_acls, acl.CLUSTER_ALTER, is_on_controller=True),
    _route(ApiKey.DELETE_ACLS, AclsApi.delete_acls, acl.CLUSTER_ALTER, is_on_controller=True),
    _route(
        ApiKey.DESCRIBE_CONFIGS,
        DescribeConfigsApi.describe_configs,
        acl.TOPIC_DESCRIBE_CONFIGS,
        acl.GROUP_DESCRIBE_CONFIGS,
        acl.CLUSTER_DESCRIBE_CONFIGS,
        is_listing=True,
        is_on_controller=True,
    ),
    _route(
        ApiKey.ALTER_CONFIGS,
        AlterConfigsApi.alter_configs,
        acl.TOPIC_ALTER_CONFIGS,
        acl.GROUP_ALTER_CONFIGS,
        acl.CLUSTER_ALTER_CONFIGS,
        is_on_controller=True,
    ),
    _route(ApiKey.ALTER_REPLICA_LOG_DIRS, AlterLogDirsApi.alter_replica_log_dirs, acl.CLUSTER_ALTER),
    _route(
        ApiKey.DESCRIBE_LOG_DIRS,
        DescribeLogDirsApi.describe_log_dirs,
        acl.CLUSTER_DESCRIBE,
        is_listing=True,
        is_forwardable=True,
    ),
    _route(ApiKey.SASL_AUTHENTICATE, SaslApi.sasl_authenticate, is_on_controller=True),
    _route(ApiKey.CREATE_PARTITIONS, TopicsApi.create_partitions, acl.TOPIC_ALTER, is_on_controller=True),
    _route(
        ApiKey.CREATE_DELEGATION_TOKEN,
        DisabledApis.create_delegation_token,
        acl.USER_CREATE_TOKENS,
        is_on_controller=True,
    ),
    _route(ApiKey.RENEW_DELEGATION_TOKEN, DisabledApis.access_delegation_token, is_on_controller=True),
    _route(ApiKey.EXPIRE_DELEGATION_TOKEN, DisabledApis.access_delegation_token, is_on_controller=True),
    _route(ApiKey.DESCRIBE_DELEGATION_TOKEN, DisabledApis.access_delegation_token, is_on_controller=True),
    _route(ApiKey.DELETE_GROUPS, GroupAdminApi.delete_groups, acl.GROUP_DELETE, is_forwardable=True),
    _route(ApiKey.ELECT_LEADERS, ElectLeadersApi.elect_leaders, acl.CLUSTER_ALTER, is_on_controller=True),
    _route(
        ApiKey.INCREMENTAL_ALTER_CONFIGS,
        AlterConfigsApi.incremental_alter_configs,
        acl.TOPIC_ALTER_CONFIGS,
        acl.GROUP_ALTER_CONFIGS,
        acl.CLUSTER_ALTER_CONFIGS,
        is_on_controller=True,
    ),
    _route(
        ApiKey.ALTER_PARTITION_REASSIGNMENTS,
        ReassignmentsApi.alter_partition_reassignments,
        acl.CLUSTER_ALTER,
        is_on_controller=True,
    ),
    _route(
        ApiKey.LIST_PARTITION_REASSIGNMENTS,
        ReassignmentsApi.list_partition_reassignments,
        acl.CLUSTER_DESCRIBE,
        is_on_controller=True,
    ),
    _route(ApiKey.OFFSET_DELETE, GroupOffsetsApi.offset_delete, acl.GROUP_DELETE, acl.TOPIC_READ, has_group_id=True),
    _route(
        ApiKey.DESCRIBE_CLIENT_QUOTAS,
        ClientQuotasApi.describe_client_quotas,
        acl.CLUSTER_DESCRIBE_CONFIGS,
        is_listing=True,
    ),
    _route(
        ApiKey.ALTER_CLIENT_QUOTAS,
        ClientQuotasApi.alter_client_quotas,
        acl.CLUSTER_ALTER_CONFIGS,
        is_on_controller=True,
    ),
    _route(
        ApiKey.DESCRIBE_USER_SCRAM_CREDENTIALS,
        ScramCredentialsApi.describe_user_scram_credentials,
        acl.CLUSTER_DESCRIBE,
        is_listing=True,
        is_on_controller=True,
    ),
    _route(
        ApiKey.ALTER_USER_SCRAM_CREDENTIALS,
        ScramCredentialsApi.alter_user_scram_credentials,
        acl.CLUSTER_ALTER,
        is_on_controller=True,
    ),
    _route(ApiKey.DESCRIBE_QUORUM, ClusterAdminApi.describe_quorum, acl.CLUSTER_DESCRIBE, is_on_controller=True),
    _route(ApiKey.UPDATE_FEATURES, ClusterAdminApi.update_features, acl.CLUSTER_ALTER, is_on_controller=True),
    _route(ApiKey.DESCRIBE_CLUSTER, MetadataApi.describe_cluster, acl.CLUSTER_DESCRIBE, is_on_controller=True),
    _route(
        ApiKey.DESCRIBE_PRODUCERS,
        PartitionTransactionsApi.describe_producers,
        acl.TOPIC_READ,
        is_listing=True,
        is_forwardable=True,
    ),
    _route(ApiKey.UNREGISTER_BROKER, ClusterAdminApi.unregister_broker, acl.CLUSTER_ALTER, is_on_controller=True),
    _route(
        ApiKey.DESCRIBE_TRANSACTIONS,
        TransactionAdminApi.describe_transactions,
        acl.TRANSACTIONAL_ID_DESCRIBE,
        acl.TOPIC_DESCRIBE,
        is_listing=True,
        is_forwardable=True,
    ),
    _route(
        ApiKey.LIST_TRANSACTIONS,
        TransactionAdminApi.list_transactions,
        acl.TRANSACTIONAL_ID_DESCRIBE,
        is_listing=True,
        is_forwardable=True,
    ),
    _route(
        ApiKey.CONSUMER_GROUP_HEARTBEAT,
        ConsumerGroupApi.consumer_group_heartbeat,
        acl.GROUP_READ,
        acl.TOPIC_DESCRIBE,
        has_group_id=True,
    ),
    _route(
        ApiKey.CONSUMER_GROUP_DESCRIBE,
        ConsumerGroupApi.consumer_group_describe,
        acl.GROUP_DESCRIBE,
        acl.TOPIC_DESCRIBE,
        is_listing=True,
        is_forwardable=True,
    ),
    _route(
        ApiKey.GET_TELEMETRY_SUBSCRIPTIONS, TelemetryApi.get_telemetry_subscriptions
    ),  # open to every client (KIP-714)
    _route(ApiKey.PUSH_TELEMETRY, TelemetryApi.push_telemetry),
    _route(
        ApiKey.LIST_CONFIG_RESOURCES,
        DescribeConfigsApi.list_config_resources,
        acl.CLUSTER_DESCRIBE_CONFIGS,
        is_listing=True,
    ),
    _route(
        ApiKey.DESCRIBE_TOPIC_PARTITIONS, MetadataApi.describe_topic_partitions, acl.TOPIC_DESCRIBE, is_listing=True
    ),
    _route(
        ApiKey.SHARE_GROUP_HEARTBEAT,
        ShareGroupRoutes.handle_share_group,
        acl.GROUP_READ,
        acl.TOPIC_DESCRIBE,
        has_group_id=True,
    ),
    _route(
        ApiKey.SHARE_GROUP_DESCRIBE,
        ShareGroupRoutes.handle_share_group,
        acl.GROUP_DESCRIBE,
        acl.TOPIC_DESCRIBE,
        is_listing=True,
        is_forwardable=True,
    ),
    _route(
        ApiKey.SHARE_FETCH,
        ShareFetchRoutes.share_fetch,
        acl.GROUP_READ,
        acl.TOPIC_READ,
        has_group_id=True,
    ),
    _route(
        ApiKey.SHARE_ACKNOWLEDGE, ShareFetchRoutes.share_acknowledge, acl.GROUP_READ, acl.TOPIC_READ, has_group_id=True
    ),
    _route(ApiKey.ADD_RAFT_VOTER, DisabledApis.change_raft_voter, acl.CLUSTER_ALTER, is_on_controller=True),
    _route(ApiKey.REMOVE_RAFT_VOTER, DisabledApis.change_raft_voter, acl.CLUSTER_ALTER, is_on_controller=True),
    _route(
        ApiKey.INITIALIZE_SHARE_GROUP_STATE, ShareStateApi.handle_share_state, acl.CLUSTER_ACTION, is_quota_exempt=True
    ),
    _route(ApiKey.READ_SHARE_GROUP_STATE, ShareStateApi.handle_share_state, acl.CLUSTER_ACTION, is_quota_exempt=True),
    _route(ApiKey.WRITE_SHARE_GROUP_STATE, ShareStateApi.handle_share_state, acl.CLUSTER_ACTION, is_quota_exempt=True),
    _route(ApiKey.DELETE_SHARE_GROUP_STATE, ShareStateApi.handle_share_state, acl.CLUSTER_ACTION, is_quota_exempt=True),
    _route(
        ApiKey.READ_SHARE_GROUP_STATE_SUMMARY,
        ShareStateApi.handle_share_state,
        acl.CLUSTER_ACTION,
        is_quota_exempt=True,
    ),
    _route(
        ApiKey.STREAMS_GROUP_HEARTBEAT,
        StreamsGroupRoutes.handle_streams_group,
        acl.GROUP_READ,
        acl.TOPIC_DESCRIBE,
        acl.TOPIC_CREATE,
        acl.CLUSTER_CREATE,
        has_group_id=True,
    ),
    _route(
        ApiKey.STREAMS_GROUP_DESCRIBE,
        StreamsGroupRoutes.handle_streams_group,
        acl.GROUP_DESCRIBE,
        acl.TOPIC_DESCRIBE,
        is_listing=True,
        is_forwardable=True,
    ),
    _route(
        ApiKey.DESCRIBE_SHARE_GROUP_OFFSETS,
        ShareGroupRoutes.handle_share_group,
        acl.GROUP_DESCRIBE,
        acl.TOPIC_DESCRIBE,
        is_listing=True,
        is_forwardable=True,
    ),
    _route(
        ApiKey.ALTER_SHARE_GROUP_OFFSETS,
        ShareGroupRoutes.handle_share_group,
        acl.GROUP_READ,
        acl.TOPIC_READ,
        has_group_id=True,
        is_forwardable=True,
    ),
    _route(
        ApiKey.DELETE_SHARE_GROUP_OFFSETS,
        ShareGroupRoutes.handle_share_group,
        acl.GROUP_DELETE,
        acl.TOPIC_READ,
        has_group_id=True,
    ),
    _route(
        ApiKey.STREAMS_GROUP_TOPOLOGY_DESCRIPTION_UPDATE,
        StreamsGroupRoutes.handle_streams_group,
        acl.GROUP_READ,
        has_group_id=True,
    ),
    _route(
        ApiKey.UNREGISTER_CONTROLLER, ClusterAdminApi.unregister_controller, acl.CLUSTER_ALTER, is_on_controller=True
    ),
)
ROUTES = {route.api_key: route for route in _TABLE}
"""The routes by API key, in ascending order. Their handlers are unbound methods; see `build_handler_table`."""


def build_handler_table(handlers: Iterable[object]) -> dict[ApiKey, Route]:
    """Bind routes to the objects that handle them.

    Args:
        handlers: Each object handles the routes whose handler has the same name as one of its methods. It need not be
            an instance of the class in the table, because a compiled class can be wrapped but not subclassed.

    Returns:
        The routes that have a handler, by API key, in ascending order.

    Raises:
        ValueError: Two objects handle the same API.
    """
    table: dict[ApiKey, Route] = {}
    for handler in handlers:
        for key, route in ROUTES.items():
            name = route.handler.__name__.rpartition(".")[2]  # a compiled coroutine's name includes its class
            if hasattr(type(handler), name):
                if key in table:
                    raise ValueError(f"{key.name} is served by two handlers")
                table[key] = replace(route, handler=getattr(handler, name))
    return dict(sorted(table.items()))
