"""Controller logic for AlterClientQuotas and DescribeClientQuotas. These functions change no state.

A quota applies to an entity, which consists of components: a user, a client id, both of these, or an IP address. Each
component has either a name or None, which stands for the default, such as the default user. Each entity is altered
atomically and independently. The quota package enforces the quotas.

Source: ClientQuotaControlManager, ClientQuotasImage, QuotaConfig; KIP-546, KIP-612.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from enum import IntEnum
from typing import NamedTuple

from odradek.broker.metadata.access import QuotaEntity, quota_record
from odradek.broker.metadata.controller.result import MAX_RECORDS_PER_OPERATION, ControllerResult
from odradek.broker.metadata.errors import InvalidRequest, MetadataError, PolicyViolation, UnsupportedVersion
from odradek.broker.metadata.image import MetadataImage

USER, CLIENT_ID, IP = "user", "client-id", "ip"
ENTITY_TYPES = (USER, CLIENT_ID, IP)

_LONG, _INT = ("LONG", 2.0**63), ("INT", 2.0**31 - 1)
_CLIENT_QUOTA_KEYS: Mapping[str, tuple[str, float] | None] = {
    "producer_byte_rate": _LONG,
    "consumer_byte_rate": _LONG,
    "request_percentage": None,
    "controller_mutation_rate": None,
}
_IP_QUOTA_KEYS: Mapping[str, tuple[str, float] | None] = {"connection_creation_rate": _INT}
"""Like `_CLIENT_QUOTA_KEYS`, maps each key to its integer type and maximum. None allows fractional values."""

_INTEGER_TOLERANCE = 1e-6


class QuotaChange(NamedTuple):
    """A value for one key, or None to remove it."""

    key: str
    value: float | None


class QuotaAlteration(NamedTuple):
    """The quota changes for one entity."""

    entity: QuotaEntity
    changes: tuple[QuotaChange, ...]


class QuotaResult(NamedTuple):
    """The outcome for one entity. `error` is None on success."""

    entity: QuotaEntity
    error: MetadataError | None = None


class QuotaMatchType(IntEnum):
    """How a filter matches an entity component, with its wire protocol code."""

    EXACT = 0
    DEFAULT = 1
    SPECIFIED = 2
    """Any entity with a component of this type."""


class QuotaFilter(NamedTuple):
    """A filter on one entity component. `match_type` is the raw wire value."""

    entity_type: str
    match_type: int
    name: str | None


def plan_alter_quotas(
    image: MetadataImage, alterations: Sequence[QuotaAlteration], unknown_hosts: Collection[str]
) -> ControllerResult[list[QuotaResult]]:
    """Validate an AlterClientQuotas request and generate its metadata records.

    Args:
        unknown_hosts: IP entity names that are neither IP addresses nor resolvable host names.

    Returns:
        The records, and one result per entity in order of first appearance.

    Raises:
        PolicyViolation: The request needs too many records.
    """
    counts = Counter(alteration.entity for alteration in alterations)
    records: list[object] = []
    results: list[QuotaResult] = []
    for alteration in {alteration.entity: alteration for alteration in alterations}.values():
        try:
            if counts[alteration.entity] > 1:
                raise InvalidRequest(f"Ignoring duplicate entity {_format_entity(alteration.entity)}")
            records.extend(_plan_alteration(image, alteration, unknown_hosts))
        except MetadataError as error:
            results.append(QuotaResult(alteration.entity, error.detached()))
        else:
            results.append(QuotaResult(alteration.entity))
    if len(records) > MAX_RECORDS_PER_OPERATION:
        raise PolicyViolation("Unable to perform excessively large batch operation.")
    return ControllerResult(records, results)


def describe_quotas(
    image: MetadataImage, filters: Iterable[QuotaFilter], *, strict: bool
) -> Iterator[tuple[QuotaEntity, Mapping[str, float]]]:
    """Find the quota entities that match every filter.

    Args:
        filters: At most one filter per entity type.
        strict: Exclude entities that have additional components.

    Yields:
        Each matching entity and its quota values.

    Raises:
        InvalidRequest: A filter or the combination of filters is invalid.
        UnsupportedVersion: An entity type is unknown.
    """
    filters_by_type = _validate_filters(filters)
    for entity, values in image.access.quotas.items():
        names = dict(entity)
        if strict and len(names) != len(filters_by_type):
            continue
        if all(
            entity_type in names
            and (quota_filter.match_type == QuotaMatchType.SPECIFIED or names[entity_type] == quota_filter.name)
            for entity_type, quota_filter in filters_by_type.items()
        ):
            yield entity, values


def _plan_alteration(
    image: MetadataImage, alteration: QuotaAlteration, unknown_hosts: Collection[str]
) -> Iterator[object]:
    duplicates = [key for key, count in Counter(change.key for change in alteration.changes).items() if count > 1]
    if duplicates:
        raise InvalidRequest(f"Duplicate quota key {duplicates[0]} of entity {_format_entity(alteration.entity)}")
    valid_keys = _validate_entity(alteration.entity, unknown_hosts)
    current = image.access.quotas.get(alteration.entity, {})
    records: list[object] = []
    for key, value in alteration.changes:
        if value is not None:
            _check_value(valid_keys, key, value)
        if current.get(key) != value:
            records.append(quota_record(alteration.entity, key, value))
    return iter(records)


def _validate_entity(entity: QuotaEntity, unknown_hosts: Collection[str]) -> Mapping[str, tuple[str, float] | None]:
    """Return the quota keys that apply to an entity, or raise InvalidRequest if it is invalid."""
    names = dict(entity)
    for entity_type, name in entity:
        if entity_type not in ENTITY_TYPES:
            raise InvalidRequest(f"Unhandled client quota entity type: {entity_type}")
        if name == "":
            raise InvalidRequest(f"Empty {entity_type} not supported")
    if not names:
        raise InvalidRequest("Invalid empty client quota entity")
    if IP not in names:
        return _CLIENT_QUOTA_KEYS
    if len(names) > 1:
        raise InvalidRequest("Invalid quota entity combination, IP entity should not be combined with User or ClientId")
    if names[IP] in unknown_hosts:
        raise InvalidRequest(f"{names[IP]} is not a valid IP or resolvable host.")
    return _IP_QUOTA_KEYS


def _check_value(valid_keys: Mapping[str, tuple[str, float] | None], key: str, value: float) -> None:
    if key not in valid_keys:
        raise InvalidRequest(f"Invalid configuration key {key}")
    if not math.isfinite(value):
        raise InvalidRequest(f"Quota {key} must be a finite number")
    if value <= 0:
        raise InvalidRequest(f"Quota {key} must be greater than 0")
    integer_type = valid_keys[key]
    if integer_type is None:
        return
    type_name, max_value = integer_type
    if value > max_value:
        raise InvalidRequest(
            f"Proposed value for {key} is too large for {'an' if type_name == 'INT' else 'a'} {type_name}."
        )
    if value % 1.0 > _INTEGER_TOLERANCE:
        raise InvalidRequest(f"{key} cannot be a fractional value.")


def _validate_filters(filters: Iterable[QuotaFilter]) -> dict[str, QuotaFilter]:
    filters_by_type: dict[str, QuotaFilter] = {}
    for quota_filter in filters:
        entity_type = quota_filter.entity_type
        if not entity_type:
            raise InvalidRequest("Invalid empty entity type.")
        if entity_type in filters_by_type:
            raise InvalidRequest(f"Entity type {entity_type} cannot appear more than once in the filter.")
        if entity_type not in ENTITY_TYPES:
            raise UnsupportedVersion(f"Unsupported entity type {entity_type}")
        if quota_filter.match_type not in QuotaMatchType.__members__.values():
            raise InvalidRequest(f"Unknown match type {quota_filter.match_type}")
        if quota_filter.match_type == QuotaMatchType.EXACT and quota_filter.name is None:
            raise InvalidRequest("Request specified MATCH_TYPE_EXACT, but set match string to null.")
        if quota_filter.match_type != QuotaMatchType.EXACT and quota_filter.name is not None:
            match_type_name = QuotaMatchType(quota_filter.match_type).name
            raise InvalidRequest(f"Request specified MATCH_TYPE_{match_type_name}, but also specified a match string.")
        filters_by_type[entity_type] = quota_filter
    if IP in filters_by_type and len(filters_by_type) > 1:
        raise InvalidRequest(
            "Invalid entity filter component combination. IP filter component should not be used with user or "
            "clientId filter component."
        )
    return filters_by_type


def _format_entity(entity: QuotaEntity) -> str:
    return "ClientQuotaEntity(entries={" + ", ".join(f"{entity_type}={name}" for entity_type, name in entity) + "})"
