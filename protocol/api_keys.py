"""Kafka API keys and version ranges, from Kafka's message schemas.

Keys 4 to 7 were used only with ZooKeeper. They are neither advertised nor accepted.
"""

from enum import IntEnum
from typing import NamedTuple


class ApiKey(IntEnum):
    """The request type, sent as the first int16 of the request header."""

    PRODUCE = 0
    FETCH = 1
    LIST_OFFSETS = 2
    METADATA = 3
    OFFSET_COMMIT = 8
    OFFSET_FETCH = 9
    FIND_COORDINATOR = 10
    JOIN_GROUP = 11
    HEARTBEAT = 12
    LEAVE_GROUP = 13
    SYNC_GROUP = 14
    DESCRIBE_GROUPS = 15
    LIST_GROUPS = 16
    SASL_HANDSHAKE = 17
    API_VERSIONS = 18
    CREATE_TOPICS = 19
    DELETE_TOPICS = 20
    DELETE_RECORDS = 21
    INIT_PRODUCER_ID = 22
    OFFSET_FOR_LEADER_EPOCH = 23
    ADD_PARTITIONS_TO_TXN = 24
    ADD_OFFSETS_TO_TXN = 25
    END_TXN = 26
    WRITE_TXN_MARKERS = 27
    TXN_OFFSET_COMMIT = 28
    DESCRIBE_ACLS = 29
    CREATE_ACLS = 30
    DELETE_ACLS = 31
    DESCRIBE_CONFIGS = 32
    ALTER_CONFIGS = 33
    ALTER_REPLICA_LOG_DIRS = 34
    DESCRIBE_LOG_DIRS = 35
    SASL_AUTHENTICATE = 36
    CREATE_PARTITIONS = 37
    CREATE_DELEGATION_TOKEN = 38
    RENEW_DELEGATION_TOKEN = 39
    EXPIRE_DELEGATION_TOKEN = 40
    DESCRIBE_DELEGATION_TOKEN = 41
    DELETE_GROUPS = 42
    ELECT_LEADERS = 43
    INCREMENTAL_ALTER_CONFIGS = 44
    ALTER_PARTITION_REASSIGNMENTS = 45
    LIST_PARTITION_REASSIGNMENTS = 46
    OFFSET_DELETE = 47
    DESCRIBE_CLIENT_QUOTAS = 48
    ALTER_CLIENT_QUOTAS = 49
    DESCRIBE_USER_SCRAM_CREDENTIALS = 50
    ALTER_USER_SCRAM_CREDENTIALS = 51
    VOTE = 52
    BEGIN_QUORUM_EPOCH = 53
    END_QUORUM_EPOCH = 54
    DESCRIBE_QUORUM = 55
    ALTER_PARTITION = 56
    UPDATE_FEATURES = 57
    ENVELOPE = 58
    FETCH_SNAPSHOT = 59
    DESCRIBE_CLUSTER = 60
    DESCRIBE_PRODUCERS = 61
    BROKER_REGISTRATION = 62
    BROKER_HEARTBEAT = 63
    UNREGISTER_BROKER = 64
    DESCRIBE_TRANSACTIONS = 65
    LIST_TRANSACTIONS = 66
    ALLOCATE_PRODUCER_IDS = 67
    CONSUMER_GROUP_HEARTBEAT = 68
    CONSUMER_GROUP_DESCRIBE = 69
    CONTROLLER_REGISTRATION = 70
    GET_TELEMETRY_SUBSCRIPTIONS = 71
    PUSH_TELEMETRY = 72
    ASSIGN_REPLICAS_TO_DIRS = 73
    LIST_CONFIG_RESOURCES = 74
    DESCRIBE_TOPIC_PARTITIONS = 75
    SHARE_GROUP_HEARTBEAT = 76
    SHARE_GROUP_DESCRIBE = 77
    SHARE_FETCH = 78
    SHARE_ACKNOWLEDGE = 79
    ADD_RAFT_VOTER = 80
    REMOVE_RAFT_VOTER = 81
    UPDATE_RAFT_VOTER = 82
    INITIALIZE_SHARE_GROUP_STATE = 83
    READ_SHARE_GROUP_STATE = 84
    WRITE_SHARE_GROUP_STATE = 85
    DELETE_SHARE_GROUP_STATE = 86
    READ_SHARE_GROUP_STATE_SUMMARY = 87
    STREAMS_GROUP_HEARTBEAT = 88
    STREAMS_GROUP_DESCRIBE = 89
    DESCRIBE_SHARE_GROUP_OFFSETS = 90
    ALTER_SHARE_GROUP_OFFSETS = 91
    DELETE_SHARE_GROUP_OFFSETS = 92
    STREAMS_GROUP_TOPOLOGY_DESCRIPTION_UPDATE = 93
    UNREGISTER_CONTROLLER = 94
    ALTER_MIRROR = 30000
    DESCRIBE_MIRRORS = 30001
    RUN_MIRROR_STEP = 30002
    DESCRIBE_DELETED_TOPICS = 30003
    ALTER_DELETED_TOPIC = 30004


CONTROLLER_ONLY_APIS = frozenset(
    {
        ApiKey.VOTE,
        ApiKey.BEGIN_QUORUM_EPOCH,
        ApiKey.END_QUORUM_EPOCH,
        ApiKey.ALTER_PARTITION,
        ApiKey.ENVELOPE,
        ApiKey.FETCH_SNAPSHOT,
        ApiKey.BROKER_REGISTRATION,
        ApiKey.BROKER_HEARTBEAT,
        ApiKey.ALLOCATE_PRODUCER_IDS,
        ApiKey.CONTROLLER_REGISTRATION,
        ApiKey.ASSIGN_REPLICAS_TO_DIRS,
        ApiKey.UPDATE_RAFT_VOTER,
    }
)
"""APIs that broker listeners do not advertise. Requesting one closes the connection, except Envelope in a cluster."""

EXTENSION_APIS = frozenset(key for key in ApiKey if key >= ApiKey.ALTER_MIRROR)
"""APIs that Kafka does not have."""

UNADVERTISED_APIS = EXTENSION_APIS | {ApiKey.ENVELOPE}
"""APIs that are served but omitted from ApiVersions, which equals Kafka's. Clients send version 0."""


class SchemaVersions(NamedTuple):
    """An API's inclusive version range and its first flexible version."""

    min_version: int
    max_version: int
    flexible_since: int


NEVER_FLEXIBLE = 1 << 15
"""The `flexible_since` of a schema that has no flexible versions. It is greater than any int16 version."""

VERSIONS: dict[ApiKey, SchemaVersions] = {
    ApiKey.PRODUCE: SchemaVersions(3, 13, 9),
    ApiKey.FETCH: SchemaVersions(4, 18, 12),
    ApiKey.LIST_OFFSETS: SchemaVersions(1, 11, 6),
    ApiKey.METADATA: SchemaVersions(0, 13, 9),
    ApiKey.OFFSET_COMMIT: SchemaVersions(2, 10, 8),
    ApiKey.OFFSET_FETCH: SchemaVersions(1, 10, 6),
    ApiKey.FIND_COORDINATOR: SchemaVersions(0, 6, 3),
    ApiKey.JOIN_GROUP: SchemaVersions(0, 9, 6),
    ApiKey.HEARTBEAT: SchemaVersions(0, 4, 4),
    ApiKey.LEAVE_GROUP: SchemaVersions(0, 5, 4),
    ApiKey.SYNC_GROUP: SchemaVersions(0, 5, 4),
    ApiKey.DESCRIBE_GROUPS: SchemaVersions(0, 6, 5),
    ApiKey.LIST_GROUPS: SchemaVersions(0, 5, 3),
    ApiKey.SASL_HANDSHAKE: SchemaVersions(0, 1, NEVER_FLEXIBLE),
    ApiKey.API_VERSIONS: SchemaVersions(0, 5, 3),
    ApiKey.CREATE_TOPICS: SchemaVersions(2, 7, 5),
    ApiKey.DELETE_TOPICS: SchemaVersions(1, 6, 4),
    ApiKey.DELETE_RECORDS: SchemaVersions(0, 2, 2),
    ApiKey.INIT_PRODUCER_ID: SchemaVersions(0, 6, 2),
    ApiKey.OFFSET_FOR_LEADER_EPOCH: SchemaVersions(2, 4, 4),
    ApiKey.ADD_PARTITIONS_TO_TXN: SchemaVersions(0, 5, 3),
    ApiKey.ADD_OFFSETS_TO_TXN: SchemaVersions(0, 4, 3),
    ApiKey.END_TXN: SchemaVersions(0, 5, 3),
    ApiKey.WRITE_TXN_MARKERS: SchemaVersions(1, 2, 1),
    ApiKey.TXN_OFFSET_COMMIT: SchemaVersions(0, 6, 3),
    ApiKey.DESCRIBE_ACLS: SchemaVersions(1, 3, 2),
    ApiKey.CREATE_ACLS: SchemaVersions(1, 3, 2),
    ApiKey.DELETE_ACLS: SchemaVersions(1, 3, 2),
    ApiKey.DESCRIBE_CONFIGS: SchemaVersions(1, 4, 4),
    ApiKey.ALTER_CONFIGS: SchemaVersions(0, 2, 2),
    ApiKey.ALTER_REPLICA_LOG_DIRS: SchemaVersions(1, 2, 2),
    ApiKey.DESCRIBE_LOG_DIRS: SchemaVersions(1, 5, 2),
    ApiKey.SASL_AUTHENTICATE: SchemaVersions(0, 2, 2),
    ApiKey.CREATE_PARTITIONS: SchemaVersions(0, 3, 2),
    ApiKey.CREATE_DELEGATION_TOKEN: SchemaVersions(1, 3, 2),
    ApiKey.RENEW_DELEGATION_TOKEN: SchemaVersions(1, 2, 2),
    ApiKey.EXPIRE_DELEGATION_TOKEN: SchemaVersions(1, 2, 2),
    ApiKey.DESCRIBE_DELEGATION_TOKEN: SchemaVersions(1, 3, 2),
    ApiKey.DELETE_GROUPS: SchemaVersions(0, 3, 2),
    ApiKey.ELECT_LEADERS: SchemaVersions(0, 2, 2),
    ApiKey.INCREMENTAL_ALTER_CONFIGS: SchemaVersions(0, 1, 1),
    ApiKey.ALTER_PARTITION_REASSIGNMENTS: SchemaVersions(0, 1, 0),
    ApiKey.LIST_PARTITION_REASSIGNMENTS: SchemaVersions(0, 0, 0),
    ApiKey.OFFSET_DELETE: SchemaVersions(0, 0, NEVER_FLEXIBLE),
    ApiKey.DESCRIBE_CLIENT_QUOTAS: SchemaVersions(0, 1, 1),
    ApiKey.ALTER_CLIENT_QUOTAS: SchemaVersions(0, 1, 1),
    ApiKey.DESCRIBE_USER_SCRAM_CREDENTIALS: SchemaVersions(0, 0, 0),
    ApiKey.ALTER_USER_SCRAM_CREDENTIALS: SchemaVersions(0, 0, 0),
    ApiKey.DESCRIBE_QUORUM: SchemaVersions(0, 2, 0),
    ApiKey.UPDATE_FEATURES: SchemaVersions(0, 2, 0),
    ApiKey.ENVELOPE: SchemaVersions(0, 0, 0),
    ApiKey.DESCRIBE_CLUSTER: SchemaVersions(0, 2, 0),
    ApiKey.DESCRIBE_PRODUCERS: SchemaVersions(0, 0, 0),
    ApiKey.UNREGISTER_BROKER: SchemaVersions(0, 0, 0),
    ApiKey.UNREGISTER_CONTROLLER: SchemaVersions(0, 0, 0),
    ApiKey.DESCRIBE_TRANSACTIONS: SchemaVersions(0, 0, 0),
    ApiKey.LIST_TRANSACTIONS: SchemaVersions(0, 2, 0),
    ApiKey.CONSUMER_GROUP_HEARTBEAT: SchemaVersions(0, 1, 0),
    ApiKey.CONSUMER_GROUP_DESCRIBE: SchemaVersions(0, 1, 0),
    ApiKey.STREAMS_GROUP_HEARTBEAT: SchemaVersions(0, 1, 0),
    ApiKey.STREAMS_GROUP_DESCRIBE: SchemaVersions(0, 1, 0),
    ApiKey.STREAMS_GROUP_TOPOLOGY_DESCRIPTION_UPDATE: SchemaVersions(0, 0, 0),
    ApiKey.SHARE_GROUP_HEARTBEAT: SchemaVersions(1, 1, 0),
    ApiKey.SHARE_GROUP_DESCRIBE: SchemaVersions(1, 1, 0),
    ApiKey.DESCRIBE_SHARE_GROUP_OFFSETS: SchemaVersions(0, 1, 0),
    ApiKey.ALTER_SHARE_GROUP_OFFSETS: SchemaVersions(0, 0, 0),
    ApiKey.DELETE_SHARE_GROUP_OFFSETS: SchemaVersions(0, 0, 0),
    ApiKey.SHARE_FETCH: SchemaVersions(1, 2, 0),
    ApiKey.SHARE_ACKNOWLEDGE: SchemaVersions(1, 2, 0),
    ApiKey.GET_TELEMETRY_SUBSCRIPTIONS: SchemaVersions(0, 0, 0),
    ApiKey.PUSH_TELEMETRY: SchemaVersions(0, 0, 0),
    ApiKey.LIST_CONFIG_RESOURCES: SchemaVersions(0, 1, 0),
    ApiKey.DESCRIBE_TOPIC_PARTITIONS: SchemaVersions(0, 0, 0),
    ApiKey.ADD_RAFT_VOTER: SchemaVersions(0, 1, 0),
    ApiKey.REMOVE_RAFT_VOTER: SchemaVersions(0, 0, 0),
    ApiKey.INITIALIZE_SHARE_GROUP_STATE: SchemaVersions(0, 0, 0),
    ApiKey.READ_SHARE_GROUP_STATE: SchemaVersions(0, 0, 0),
    ApiKey.WRITE_SHARE_GROUP_STATE: SchemaVersions(0, 1, 0),
    ApiKey.DELETE_SHARE_GROUP_STATE: SchemaVersions(0, 0, 0),
    ApiKey.READ_SHARE_GROUP_STATE_SUMMARY: SchemaVersions(0, 1, 0),
    ApiKey.ALTER_MIRROR: SchemaVersions(0, 0, 0),
    ApiKey.DESCRIBE_MIRRORS: SchemaVersions(0, 0, 0),
    ApiKey.RUN_MIRROR_STEP: SchemaVersions(0, 0, 0),
    ApiKey.DESCRIBE_DELETED_TOPICS: SchemaVersions(0, 0, 0),
    ApiKey.ALTER_DELETED_TOPIC: SchemaVersions(0, 0, 0),
}
"""The versions that the schemas define. The broker's request handlers may support only some of them."""
