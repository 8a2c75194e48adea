"""Validates AlterConfigs, IncrementalAlterConfigs and new topic configs, and generates their records.

Each resource is altered atomically and succeeds or fails independently. Checks run in Kafka's order: duplicates,
request structure, values, then existence. All functions are free of I/O.

Source: ConfigAdminManager.preprocess, ConfigurationControlManager, ControllerConfigurationValidator.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from odradek._extras import MissingExtra, require_extras
from odradek.broker.metadata.controller.result import MAX_RECORDS_PER_OPERATION, ControllerResult
from odradek.broker.metadata.controller.usage import UNLIMITED_BUDGET, MetadataBudget, measure_configs
from odradek.broker.metadata.errors import (
    InvalidConfiguration,
    InvalidRequest,
    MetadataError,
    PolicyViolation,
    UnknownTopicOrPartition,
)
from odradek.broker.metadata.features import supports_dead_letter_queues
from odradek.broker.metadata.image import (
    BROKER_RESOURCE,
    CLIENT_METRICS_RESOURCE,
    GROUP_RESOURCE,
    TOPIC_RESOURCE,
    ConfigResource,
    MetadataImage,
)
from odradek.broker.metadata.snapshot import config_records
from odradek.broker.metadata.topic_names import TOPIC_PROTECTIONS, check_topic_name
from odradek.config.constants import MIRROR_TOPIC_CONFIGS
from odradek.config.definition import AlterConfigOpType, ConfigKey, ConfigType, apply_list_operation
from odradek.config.errors import InvalidConfig
from odradek.config.keys import GROUP_KEYS, TOPIC_KEYS, find_broker_key
from odradek.config.resolver import ConfigResolver, ConfigSource
from odradek.config.share_groups import DEAD_LETTER_TOPIC_KEY
from odradek.config.validation import (
    RESTART_ONLY_KEYS,
    InvalidClientMetricsConfig,
    check_sasl_keys_are_static,
    check_scheduled_topics,
    filter_valid_configs,
    is_scheduled,
    validate_broker_configs,
    validate_client_metrics_configs,
    validate_group_configs,
    validate_topic_configs,
)
from odradek.protocol.stored.cluster import ConfigRecord

_OPERATIONS = frozenset(AlterConfigOpType)
_NOT_A_LIST_TEMPLATE = "Can't {operation} to key {key} because its type is not LIST."


class ScheduledDeliveryValidator:
    """Rejects broker config changes that conflict with a topic's `delivery.mode=scheduled`.

    A scheduled topic hides each record from consumers until the record's timestamp has passed. It must not inherit
    incompatible broker defaults, such as `log.cleanup.policy=compact`.

    Each resource in a request is validated as if the changes to the earlier resources had been applied. If two changes
    conflict, the later one is rejected.
    """

    def __init__(self, image: MetadataImage, resolver: ConfigResolver) -> None:
        self._image = image
        self.resolver = resolver  # the config that topics would inherit
        self._altered_topics: dict[str, Mapping[str, str]] = {}  # new overrides set earlier in this request

    def update_topic(self, name: str, overrides: Mapping[str, str]) -> None:
        """Record a topic's new overrides, which the caller has validated against `resolver`."""
        self._altered_topics[name] = overrides

    def update_broker(self, name: str, values: Mapping[str, str]) -> None:
        """Record a broker's new dynamic configs, or the cluster-wide defaults if `name` is empty.

        Raises:
            InvalidConfiguration: A scheduled topic would inherit a conflicting value.
        """
        source = ConfigSource.DYNAMIC_BROKER if name else ConfigSource.DYNAMIC_DEFAULT_BROKER
        proposed = self.resolver.with_layers({source: filter_valid_configs(values, is_default=not name)})
        try:
            check_scheduled_topics(self._iter_scheduled_or_altered_topics(), self.resolver, proposed)
        except InvalidConfig as error:
            raise InvalidConfiguration(str(error)) from error
        self.resolver = proposed

    def _iter_scheduled_or_altered_topics(self) -> Iterator[tuple[str, Mapping[str, str]]]:
        for (resource_type, name), overrides in self._image.configs.items():
            if resource_type == TOPIC_RESOURCE and name not in self._altered_topics and is_scheduled(overrides):
                yield name, overrides
        yield from self._altered_topics.items()


class ConfigChange(NamedTuple):
    """An operation on one config key."""

    name: str
    value: str | None
    operation: int = AlterConfigOpType.SET
    """The AlterConfigOpType code from the request. It is validated by `plan_alter_configs`."""


class ResourceChange(NamedTuple):
    """The config changes for one resource."""

    resource: ConfigResource
    changes: tuple[ConfigChange, ...]
    replaces_all: bool = False
    """Delete the keys that are not listed, as the legacy AlterConfigs API does."""
    allows_any_broker: bool = False
    """True on a controller listener. Other listeners alter only their own broker and the stopped ones."""


class AlterConfigResult(NamedTuple):
    """The outcome for one resource. `error` is None on success."""

    resource: ConfigResource
    error: MetadataError | None = None


def plan_alter_configs(
    image: MetadataImage,
    resource_changes: Sequence[ResourceChange],
    resolver: ConfigResolver,
    node_id: int,
    protected: Container[str] = (),
    budget: MetadataBudget = UNLIMITED_BUDGET,
) -> ControllerResult[list[AlterConfigResult]]:
    """Validate config changes, and return their records and one result per resource in request order.

    Raises:
        PolicyViolation: The request needs too many records.
    """
    counts = Counter(resource_change.resource for resource_change in resource_changes)
    delivery_validator = ScheduledDeliveryValidator(image, resolver)
    records: list[object] = []
    results: list[AlterConfigResult] = []
    for resource_change in resource_changes:
        try:
            check_well_formed(resource_change, counts[resource_change.resource])
            if resource_change.resource[0] == TOPIC_RESOURCE and resource_change.resource[1] in protected:
                _check_keeps_fixed_configs(resource_change)
            records.extend(_plan_resource_change(image, resource_change, resolver, node_id, delivery_validator, budget))
        except MetadataError as error:
            results.append(AlterConfigResult(resource_change.resource, error.detached()))
        else:
            results.append(AlterConfigResult(resource_change.resource))
    if len(records) > MAX_RECORDS_PER_OPERATION:
        raise PolicyViolation("Unable to perform excessively large batch operation.")
    return ControllerResult(records, results)


def _check_keeps_fixed_configs(resource_change: ResourceChange) -> None:
    fixed = TOPIC_PROTECTIONS[resource_change.resource[1]].fixed_configs
    values = _apply_changes(resource_change, fixed, TOPIC_KEYS.get, _NOT_A_LIST_TEMPLATE)
    if changed := [key for key in fixed if values.get(key) != fixed[key]]:
        raise PolicyViolation(f"The configs {', '.join(changed)} of topic {resource_change.resource[1]} are fixed.")


def preview_changes(resource_change: ResourceChange, current: Mapping[str, str]) -> dict[str, str]:
    """Return a broker's dynamic configs after a change, without validating them."""
    return _apply_changes(resource_change, current, find_broker_key, _NOT_A_LIST_TEMPLATE)


def validate_new_topic_configs(configs: Iterable[tuple[str, str | None]], resolver: ConfigResolver) -> dict[str, str]:
    """Return a new topic's overrides in their stored form, or raise InvalidConfiguration."""
    values = dict(configs)
    _check_keeps_mirror_configs(values, {})
    try:
        return validate_topic_configs(values, resolver)
    except InvalidConfig as error:
        raise InvalidConfiguration(str(error)) from error


def _check_keeps_mirror_configs(values: Mapping[str, str | None], current: Mapping[str, str]) -> None:
    for key in MIRROR_TOPIC_CONFIGS:
        if values.get(key) != current.get(key):
            raise InvalidConfiguration(f"Only the broker can change {key}. Use `odradek mirrors`.")


def topic_config_records(topic: str, configs: Mapping[str, str]) -> list[ConfigRecord]:
    """Return one record per override."""
    return list(config_records((TOPIC_RESOURCE, topic), configs.items()))


def _plan_resource_change(
    image: MetadataImage,
    resource_change: ResourceChange,
    resolver: ConfigResolver,
    node_id: int,
    delivery_validator: ScheduledDeliveryValidator,
    budget: MetadataBudget,
) -> Iterator[ConfigRecord]:
    resource = resource_type, name = resource_change.resource
    current = image.configs.get(resource, {})
    if resource_type == TOPIC_RESOURCE:
        if not name:
            raise InvalidRequest("Default topic resources are not allowed.")
        check_topic_name(name)
        updated = _alter_topic_configs(resource_change, current, delivery_validator.resolver)
        if name not in image.topics_by_name:
            raise UnknownTopicOrPartition(f"The topic '{name}' does not exist.")
    elif resource_type == BROKER_RESOURCE:
        if name and _check_broker_id(image, resource_change, node_id) != node_id:
            updated = _alter_other_broker_configs(image, resource_change, current, resolver)
        else:
            updated = _alter_broker_configs(resource_change, current, resolver)
            delivery_validator.update_broker(name, updated)
    elif resource_type == GROUP_RESOURCE:
        if not name:
            raise InvalidRequest("Default group resources are not allowed.")
        updated = _alter_group_configs(resource_change, current, resolver)
        adds_queue = updated.get(DEAD_LETTER_TOPIC_KEY) and not current.get(DEAD_LETTER_TOPIC_KEY)
        if adds_queue and not supports_dead_letter_queues(image):  # Kafka accepts it, and skips failed records
            raise InvalidConfiguration(
                "A dead-letter queue needs an upgrade: `odradek features upgrade --feature share.version=2`."
            )
    elif resource_type == CLIENT_METRICS_RESOURCE:
        if not name:
            raise InvalidRequest("Subscription name can't be empty")
        updated = _alter_client_metrics_configs(resource_change, current)
    else:
        raise InvalidRequest(f"Unknown resource type {resource_type}")
    budget.reserve(name, measure_configs(resource, updated) - measure_configs(resource, current))
    if resource_type == TOPIC_RESOURCE:
        delivery_validator.update_topic(name, updated)
    changed: dict[str, str | None] = {key: value for key, value in updated.items() if current.get(key) != value}
    changed |= {key: None for key in current if key not in updated}
    return config_records(resource, changed.items())


def check_well_formed(resource_change: ResourceChange, occurrence_count: int) -> None:
    """Check the structure of a change, which depends on no state.

    Args:
        occurrence_count: How often the request lists that resource.

    Raises:
        InvalidRequest: The resource or a key is repeated, a value is missing or an operation is unknown.
    """
    if occurrence_count > 1:
        raise InvalidRequest("Each resource must appear at most once.")
    if len({change.name for change in resource_change.changes}) < len(resource_change.changes):
        raise InvalidRequest("Error due to duplicate config keys")
    null_keys = [
        change.name
        for change in resource_change.changes
        if change.value is None and change.operation != AlterConfigOpType.DELETE
    ]
    if null_keys:
        raise InvalidRequest(f"Null value not supported for : {', '.join(null_keys)}")
    for change in resource_change.changes:
        if change.operation not in _OPERATIONS:
            raise InvalidRequest(f"Unknown operations type {change.operation}")


def _check_broker_id(image: MetadataImage, resource_change: ResourceChange, node_id: int) -> int:
    _, name = resource_change.resource
    try:
        broker_id = int(name)
    except ValueError:
        raise InvalidRequest(f"Node id must be an integer, but it is: {name}") from None
    is_stopped = broker_id in image.brokers and image.brokers[broker_id].fenced
    if broker_id < 0 or not (broker_id == node_id or is_stopped or resource_change.allows_any_broker):
        raise InvalidRequest(f"Unexpected broker id, expected {node_id}, but received {name}")
    return broker_id


def _alter_topic_configs(
    resource_change: ResourceChange, current: Mapping[str, str], resolver: ConfigResolver
) -> dict[str, str]:
    values = _apply_changes(resource_change, current, TOPIC_KEYS.get, _NOT_A_LIST_TEMPLATE)
    if resource_change.replaces_all:
        values = {key: current[key] for key in MIRROR_TOPIC_CONFIGS if key in current} | values
    _check_keeps_mirror_configs(values, current)
    # Keys that another Kafka release stored, such as message.format.version, are kept and do not block updates.
    unknown = {key: text for key, text in current.items() if key not in TOPIC_KEYS and values.get(key) == text}
    try:
        known = {key: text for key, text in values.items() if key not in unknown}
        return validate_topic_configs(known, resolver, current) | unknown
    except InvalidConfig as error:
        raise InvalidConfiguration(str(error)) from error


def _alter_group_configs(
    resource_change: ResourceChange, current: Mapping[str, str], resolver: ConfigResolver
) -> dict[str, str]:
    try:
        return validate_group_configs(
            _apply_changes(resource_change, current, GROUP_KEYS.get, _NOT_A_LIST_TEMPLATE), resolver
        )
    except InvalidConfig as error:
        raise InvalidConfiguration(str(error)) from error


def _alter_client_metrics_configs(resource_change: ResourceChange, current: Mapping[str, str]) -> dict[str, str]:
    # Kafka's controller does not know the types of these keys, so it rejects list operations on them.
    values = _apply_changes(resource_change, current, lambda _: None, _NOT_A_LIST_TEMPLATE)
    try:
        if values:  # a subscription can always be deleted
            require_extras(telemetry="client telemetry")
        return validate_client_metrics_configs(values)
    except InvalidClientMetricsConfig as error:
        raise InvalidRequest(str(error)) from error
    except (InvalidConfig, MissingExtra) as invalid:
        raise InvalidConfiguration(str(invalid)) from invalid


def _alter_broker_configs(
    resource_change: ResourceChange, current: Mapping[str, str], resolver: ConfigResolver
) -> dict[str, str]:
    is_default = not resource_change.resource[1]
    valid_configs = filter_valid_configs(current, is_default=is_default)
    # Stored configs that are no longer valid skip validation, and are preserved unless the request alters them.
    altered_keys = {change.name for change in resource_change.changes}
    preserved = (
        {}
        if resource_change.replaces_all
        else {key: current[key] for key in current if key not in valid_configs and key not in altered_keys}
    )
    values = _apply_changes(
        resource_change, valid_configs, find_broker_key, "Config value {verb} is not allowed for config key: {key}"
    )
    try:
        return preserved | validate_broker_configs(values, resolver, is_default=is_default)
    except InvalidConfig as error:
        # Kafka returns INVALID_REQUEST for broker configs but INVALID_CONFIG for topic configs.
        raise InvalidRequest(str(error)) from error


def _alter_other_broker_configs(
    image: MetadataImage, resource_change: ResourceChange, current: Mapping[str, str], resolver: ConfigResolver
) -> dict[str, str]:
    """Validate the new values without that broker's static config, which is unknown. A deletion always succeeds."""
    values = preview_changes(resource_change, current)
    changed = {key: text for key, text in values.items() if current.get(key) != text}
    if not changed:
        return values
    defaults = filter_valid_configs(image.configs.get((BROKER_RESOURCE, ""), {}), is_default=True)
    try:
        check_sasl_keys_are_static(changed, resolver)  # the brokers of a cluster use the same security protocols
        # The new values also stand in for the current ones, which skips the limits on how a value may change.
        assumed = {key: text for key, text in changed.items() if key not in RESTART_ONLY_KEYS}
        return values | validate_broker_configs(changed, ConfigResolver({}, assumed, defaults), is_default=False)
    except InvalidConfig as error:
        raise InvalidRequest(str(error)) from error


def _apply_changes(
    resource_change: ResourceChange,
    current: Mapping[str, str],
    find_definition: Callable[[str], ConfigKey | None],
    not_a_list_template: str,
) -> dict[str, str]:
    """Return the resource's unvalidated values after applying the changes."""
    values = {} if resource_change.replaces_all else dict(current)
    for change in resource_change.changes:
        operation = AlterConfigOpType(change.operation)
        if operation is AlterConfigOpType.DELETE:
            values.pop(change.name, None)
            continue
        text = change.value or ""
        if operation is not AlterConfigOpType.SET:
            definition = find_definition(change.name)
            if definition is None or definition.type is not ConfigType.LIST:
                raise InvalidConfiguration(
                    not_a_list_template.format(operation=operation.name, verb=operation.name.lower(), key=change.name)
                )
            text = apply_list_operation(definition, values.get(change.name), operation, text)
        values[change.name] = text
    return values
