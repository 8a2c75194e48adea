"""Request and response schemas, one module per API.

`VERSIONS` lists the versions that the schemas define; the broker's routes determine which of them are supported.
`REQUESTS` and `RESPONSES` map API keys to message classes and import each module on first use.
"""

from collections.abc import Iterator, Mapping
from importlib import import_module
from typing import Any, NamedTuple

from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.schema import NEVER_FLEXIBLE


class SchemaVersions(NamedTuple):
    """An API's inclusive version range and its first flexible version."""

    min_version: int
    max_version: int
    flexible_since: int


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
    ApiKey.API_VERSIONS: SchemaVersions(0, 4, 3),
    ApiKey.CREATE_TOPICS: SchemaVersions(2, 7, 5),
    ApiKey.DELETE_TOPICS: SchemaVersions(1, 6, 4),
    ApiKey.DELETE_RECORDS: SchemaVersions(0, 2, 2),
    ApiKey.INIT_PRODUCER_ID: SchemaVersions(0, 6, 2),
    ApiKey.OFFSET_FOR_LEADER_EPOCH: SchemaVersions(2, 4, 4),
    ApiKey.ADD_PARTITIONS_TO_TXN: SchemaVersions(0, 5, 3),
    ApiKey.ADD_OFFSETS_TO_TXN: SchemaVersions(0, 4, 3),
    ApiKey.END_TXN: SchemaVersions(0, 5, 3),
    ApiKey.WRITE_TXN_MARKERS: SchemaVersions(1, 2, 1),
    ApiKey.TXN_OFFSET_COMMIT: SchemaVersions(0, 5, 3),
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
    ApiKey.DELETE_GROUPS: SchemaVersions(0, 2, 2),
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
    ApiKey.DESCRIBE_CLUSTER: SchemaVersions(0, 2, 0),
    ApiKey.DESCRIBE_PRODUCERS: SchemaVersions(0, 0, 0),
    ApiKey.UNREGISTER_BROKER: SchemaVersions(0, 0, 0),
    ApiKey.DESCRIBE_TRANSACTIONS: SchemaVersions(0, 0, 0),
    ApiKey.LIST_TRANSACTIONS: SchemaVersions(0, 2, 0),
    ApiKey.CONSUMER_GROUP_HEARTBEAT: SchemaVersions(0, 1, 0),
    ApiKey.CONSUMER_GROUP_DESCRIBE: SchemaVersions(0, 1, 0),
    ApiKey.GET_TELEMETRY_SUBSCRIPTIONS: SchemaVersions(0, 0, 0),
    ApiKey.PUSH_TELEMETRY: SchemaVersions(0, 0, 0),
    ApiKey.LIST_CONFIG_RESOURCES: SchemaVersions(0, 1, 0),
    ApiKey.DESCRIBE_TOPIC_PARTITIONS: SchemaVersions(0, 0, 0),
}


class _LazyClasses(Mapping[ApiKey, Any]):
    """ApiKey to message class; the module of a key is imported when the key is first looked up."""

    def __init__(self, suffix: str) -> None:
        self._suffix = suffix
        self._loaded: dict[ApiKey, Any] = {}

    def __getitem__(self, key: ApiKey) -> Any:
        """Return the message class for an API key, raising KeyError if it has no schema."""
        message_class = self._loaded.get(key)
        if message_class is None:
            module_name = ApiKey(key).name.lower() if key in VERSIONS else None
            if module_name is None:
                raise KeyError(key)
            class_name = "".join(word.capitalize() for word in module_name.split("_")) + self._suffix
            message_class = self._loaded[key] = getattr(import_module(f"{__name__}.{module_name}"), class_name)
        return message_class

    def __iter__(self) -> Iterator[ApiKey]:
        return iter(VERSIONS)

    def __len__(self) -> int:
        return len(VERSIONS)


REQUESTS: Mapping[ApiKey, Any] = _LazyClasses("Request")
RESPONSES: Mapping[ApiKey, Any] = _LazyClasses("Response")
