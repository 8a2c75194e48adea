"""Admin requests over a raw connection: config changes and DeleteRecords."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from tests.support.clients.raw_client import RawClient
from tests.support.clients.wire import Struct

TOPIC, BROKER = 2, 4
SET, DELETE, APPEND, SUBTRACT = range(4)
# ConfigSource values in DescribeConfigs responses.
TOPIC_SOURCE, STATIC_BROKER_SOURCE, DEFAULT_SOURCE = 1, 4, 5


def alter_configs(
    client: RawClient,
    name: str,
    configs: Mapping[str, str | None],
    *,
    resource_type: int = TOPIC,
    validate_only: bool = False,
) -> Struct:
    """Replace all configs of a resource and return its result."""
    rows = [{"name": key, "value": value} for key, value in configs.items()]
    resource = {"resource_type": resource_type, "resource_name": name, "configs": rows}
    return client.request("alter_configs", 2, resources=[resource], validate_only=validate_only).responses[0]


def incremental_alter_configs(
    client: RawClient,
    name: str,
    changes: Sequence[tuple[str, int, str | None]],
    *,
    resource_type: int = TOPIC,
    validate_only: bool = False,
) -> Struct:
    """Apply (key, operation, value) changes and return the resource's result."""
    rows = [{"name": key, "config_operation": operation, "value": value} for key, operation, value in changes]
    resource = {"resource_type": resource_type, "resource_name": name, "configs": rows}
    response = client.request("incremental_alter_configs", 1, resources=[resource], validate_only=validate_only)
    return response.responses[0]


def set_configs(client: RawClient, topic: str, **configs: str) -> None:
    """Set topic configs (underscores stand for dots) and assert success."""
    changes = [(key.replace("_", "."), SET, value) for key, value in configs.items()]
    result = incremental_alter_configs(client, topic, changes)
    assert result.error_code == 0, result


def describe_configs(
    client: RawClient, name: str, *keys: str, resource_type: int = TOPIC
) -> dict[str, tuple[str | None, int]]:
    """Return the value and source of the given configs."""
    resource = {"resource_type": resource_type, "resource_name": name, "configuration_keys": list(keys) or None}
    [result] = client.request("describe_configs", 4, resources=[resource], include_synonyms=False).results
    assert result.error_code == 0, result
    return {row.name: (row.value, row.config_source) for row in result.configs}


def delete_records(
    client: RawClient, topic: str, offset: int, partition: int = 0, *, timeout_ms: int = 15000
) -> Struct:
    """Send DeleteRecords and return the partition's result."""
    row = {"name": topic, "partitions": [{"partition_index": partition, "offset": offset}]}
    [response] = client.request("delete_records", 2, topics=[row], timeout_ms=timeout_ms).topics
    [result] = response.partitions
    assert result.partition_index == partition
    return result
