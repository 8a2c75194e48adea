"""`odradek configs` for topic, broker, group, client metrics and broker logger configs."""

from __future__ import annotations

from argparse import Namespace
from typing import Any, NamedTuple

from odradek.broker.client.client import ClusterClient
from odradek.broker.client.errors import UnsupportedApiError, raise_for_error, single_result
from odradek.broker.client.requests import build_alter_configs, build_describe_configs
from odradek.broker.tools.cli.config_entities import (
    BROKERS,
    CLIENT_METRICS,
    DEFAULT_ENTITY_NAME,
    GROUPS,
    LOGGERS,
    TOPICS,
    ConfigEntity,
)
from odradek.broker.tools.cli.errors import CommandError
from odradek.broker.tools.cli.imports import fast_import
from odradek.broker.tools.cli.output import print_json, print_warning
from odradek.protocol.messages.list_config_resources import ListConfigResourcesRequest
from odradek.protocol.messages.list_groups import ListGroupsRequest

CONFIG_SOURCE_NAMES = (
    "UNKNOWN",
    "DYNAMIC_TOPIC_CONFIG",
    "DYNAMIC_BROKER_CONFIG",
    "DYNAMIC_DEFAULT_BROKER_CONFIG",
    "STATIC_BROKER_CONFIG",
    "DEFAULT_CONFIG",
    "DYNAMIC_BROKER_LOGGER_CONFIG",
    "DYNAMIC_CLIENT_METRICS_CONFIG",
    "DYNAMIC_GROUP_CONFIG",
)
"""Config source names as printed by kafka-configs.sh, indexed by source id."""


class ResourceKind(NamedTuple):
    """How an entity type is represented in DescribeConfigs.

    Attributes:
        resource_type: The ConfigResource type id.
        override_source: The ConfigSource id of values set on the entity itself. None matches every source.
    """

    resource_type: int
    override_source: int | None


RESOURCE_KINDS = {
    TOPICS: ResourceKind(2, 1),
    BROKERS: ResourceKind(4, 2),
    LOGGERS: ResourceKind(8, None),
    CLIENT_METRICS: ResourceKind(16, 7),
    GROUPS: ResourceKind(32, 8),
}
DYNAMIC_DEFAULT_BROKER_SOURCE = 3


def describe(client: ClusterClient, entities: list[ConfigEntity], options: Namespace) -> None:
    """Print the configs of one entity, or of every entity of a type."""
    [entity] = entities
    existing_names = _list_entities(client, entity.type)
    names = existing_names if entity.name is None else [entity.name]
    results = []
    for name in names:
        if name not in existing_names and name != DEFAULT_ENTITY_NAME:
            if not options.json:
                print(f"The {entity.singular_type} '{name}' doesn't exist and doesn't have dynamic config.")
            continue
        config_entries = _describe_configs(client, ConfigEntity(entity.type, name), options.all)
        if options.json:
            results.append(_as_json(entity.type, name, config_entries))
        else:
            _print_configs(ConfigEntity(entity.type, name), config_entries, options.all)
    if options.json:
        print_json({"entities": results})


def alter(
    client: ClusterClient, entities: list[ConfigEntity], configs_to_set: dict[str, str], keys_to_delete: list[str]
) -> None:
    """Atomically set and delete configs of one entity."""
    [entity] = entities
    assert entity.name is not None, "validated during option parsing"
    if entity.type == LOGGERS:
        existing_names = {config.name for config in _describe_configs(client, entity, include_all=True)}
        unknown_loggers = [name for name in (*keys_to_delete, *configs_to_set) if name not in existing_names]
        if unknown_loggers:
            raise CommandError(f"Invalid broker logger(s): {','.join(unknown_loggers)}")
    changes = [*configs_to_set.items(), *((name, None) for name in keys_to_delete)]
    request = build_alter_configs(RESOURCE_KINDS[entity.type].resource_type, entity.name, changes)
    broker = _target_broker(entity)
    if broker is None or (entity.type == BROKERS and broker not in client.fetch_metadata([]).brokers):
        broker = client.find_controller()  # it also accepts the changes for a stopped broker
    result = single_result(client.request_results(request, "responses", broker=broker))
    raise_for_error(result.error_code, result.error_message)
    if entity.type == BROKERS:  # as in Kafka, the broker accepts unknown keys
        for warning in fast_import("odradek.config.loader").describe_unknown_keys(configs_to_set):
            print_warning(warning)


def _target_broker(entity: ConfigEntity) -> int | None:
    """Return the broker that must receive requests for an entity, or None if any broker can handle them.

    A broker's static configs and loggers are known only to that broker.
    """
    return int(entity.name) if entity.type in (BROKERS, LOGGERS) and entity.name else None


def _describe_configs(client: ClusterClient, entity: ConfigEntity, include_all: bool) -> list[Any]:
    """Return an entity's configs sorted by key: only overrides, unless `include_all` is set."""
    kind = RESOURCE_KINDS[entity.type]
    request = build_describe_configs(kind.resource_type, [entity.name or ""], include_synonyms=True)
    result = single_result(client.request_results(request, "results", broker=_target_broker(entity)))
    raise_for_error(result.error_code, result.error_message)
    source = (
        DYNAMIC_DEFAULT_BROKER_SOURCE
        if entity.type == BROKERS and entity.name == DEFAULT_ENTITY_NAME
        else kind.override_source
    )
    config_entries = [
        config for config in result.configs if include_all or source is None or config.config_source == source
    ]
    return sorted(config_entries, key=lambda config: config.name)


def _list_entities(client: ClusterClient, type_: str) -> list[str]:
    """Return the sorted names of all entities of a type. For brokers and loggers, append the default entity."""
    if type_ == TOPICS:
        return sorted(client.fetch_metadata().topics)
    if type_ in (BROKERS, LOGGERS):
        return [*map(str, sorted(client.fetch_metadata([]).brokers)), DEFAULT_ENTITY_NAME]
    names = _list_config_resources(client, RESOURCE_KINDS[type_].resource_type)
    if type_ == GROUPS:
        response = client.request_with_retries(ListGroupsRequest())
        raise_for_error(response.error_code)
        names |= {group.group_id for group in response.groups}
    return sorted(names)


def _list_config_resources(client: ClusterClient, resource_type: int) -> set[str]:
    """Return the names of resources that have configs. Older brokers list only client metrics."""
    try:
        response = client.request_with_retries(ListConfigResourcesRequest(resource_types=[resource_type]))
    except UnsupportedApiError:
        return set()
    raise_for_error(response.error_code)
    return {resource.resource_name for resource in response.config_resources if resource.resource_type == resource_type}


def _print_configs(entity: ConfigEntity, config_entries: list[Any], include_all: bool) -> None:
    if entity.name == DEFAULT_ENTITY_NAME:
        print(f"Default configs for {entity.type} in the cluster are:")
    else:
        print(f"{'All' if include_all else 'Dynamic'} configs for {entity.singular_type} {entity.name} are:")
    for config in config_entries:
        synonyms = ", ".join(
            f"{_source_name(synonym.source)}:{synonym.name}={_format_value(synonym.value)}"
            for synonym in config.synonyms
        )
        sensitive = str(config.is_sensitive).lower()
        print(f"  {config.name}={_format_value(config.value)} sensitive={sensitive} synonyms={{{synonyms}}}")


def _source_name(source_id: int) -> str:
    return CONFIG_SOURCE_NAMES[source_id] if 0 <= source_id < len(CONFIG_SOURCE_NAMES) else CONFIG_SOURCE_NAMES[0]


def _format_value(value: str | None) -> str:
    return "null" if value is None else value


def _as_json(type_: str, name: str, config_entries: list[Any]) -> dict[str, Any]:
    return {
        "type": type_,
        "name": name,
        "configs": [
            {
                "name": config.name,
                "value": config.value,
                "source": _source_name(config.config_source),
                "sensitive": config.is_sensitive,
                "readOnly": config.read_only,
                "synonyms": [
                    {"name": synonym.name, "value": synonym.value, "source": _source_name(synonym.source)}
                    for synonym in config.synonyms
                ],
            }
            for config in config_entries
        ],
    }
