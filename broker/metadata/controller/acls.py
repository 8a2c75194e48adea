"""Controller logic for CreateAcls, DeleteAcls and DescribeAcls.

A `plan_*` function validates a request and returns the metadata records for the controller to append. It changes no
state.

Creating an existing ACL succeeds without writing a record. Enum values are the wire protocol codes.

Source: AclControlManager, AclApis, AccessControlEntryFilter, ResourcePatternFilter; KIP-290.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from odradek.broker.metadata.access import AclTable, acl_record
from odradek.broker.metadata.controller.result import MAX_RECORDS_PER_OPERATION, ControllerResult
from odradek.broker.metadata.errors import InvalidRequest, MetadataError, PolicyViolation, UnsupportedVersion
from odradek.broker.metadata.features import CIDR_ACLS_LEVEL, METADATA_VERSION, METADATA_VERSION_NAMES
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.security.acl import (
    CLUSTER_RESOURCE_NAME,
    WILDCARD,
    Acl,
    AclFilter,
    AclOperation,
    AclPermissionType,
    PatternType,
    ResourceType,
)
from odradek.broker.security.cidr import validate_cidr
from odradek.protocol.stored.cluster import RemoveAccessControlEntryRecord

MAX_FILTER_COMPARISONS = 10_000_000
MAX_FILTER_MATCHES = 1_000_000
"""Limits for one DeleteAcls request, whose cost is the product of its filters and the existing ACLs."""

ANY = 1
MAX_OPERATION_CODE = max(AclOperation)


class AclDeleteResult(NamedTuple):
    """The ACLs that one filter deleted, or an error."""

    deleted: Sequence[Acl] = ()
    error: MetadataError | None = None


def plan_create_acls(
    image: MetadataImage, acls: Sequence[Acl], new_id: Callable[[], bytes]
) -> ControllerResult[list[MetadataError | None]]:
    """Plan a CreateAcls request.

    Args:
        new_id: Generates a unique 16-byte ACL id.

    Returns:
        The records, and an error or None per ACL in request order.

    Raises:
        PolicyViolation: The request needs too many records.
    """
    created: set[Acl] = set()
    records: list[object] = []
    results: list[MetadataError | None] = []
    for acl in acls:
        try:
            validate_acl(acl, image)
        except MetadataError as error:
            results.append(error.detached())
            continue
        if acl not in created and not image.access.acls.find_ids(acl):
            created.add(acl)
            records.append(acl_record(new_id(), acl))
        results.append(None)
    if len(records) > MAX_RECORDS_PER_OPERATION:
        raise PolicyViolation("Unable to perform excessively large batch operation.")
    return ControllerResult(records, results)


def plan_delete_acls(image: MetadataImage, filters: Sequence[AclFilter]) -> ControllerResult[list[AclDeleteResult]]:
    """Plan a DeleteAcls request.

    Returns:
        The records, and one result per filter. An ACL appears under every filter that matches it.

    Raises:
        PolicyViolation: Too many ACLs match.
    """
    if len(filters) * len(image.access.acls) > MAX_FILTER_COMPARISONS:
        raise PolicyViolation(f"The number of filters times the number of ACLs exceeds {MAX_FILTER_COMPARISONS}.")
    match_count = 0
    ids_to_delete: dict[bytes, None] = {}
    results: list[AclDeleteResult] = []
    for acl_filter in filters:
        try:
            _check_filter(acl_filter)
        except MetadataError as error:
            results.append(AclDeleteResult(error=error.detached()))
            continue
        matched = _find_matches(image.access.acls, acl_filter)
        match_count += len(matched)
        if match_count > MAX_FILTER_MATCHES:
            raise PolicyViolation(f"The filters have more than {MAX_FILTER_MATCHES} matches.")
        ids_to_delete.update((acl_id, None) for acl_id, _ in matched)
        results.append(AclDeleteResult([acl for _, acl in matched]))
    if len(ids_to_delete) > MAX_RECORDS_PER_OPERATION:
        raise PolicyViolation(f"Cannot remove more than {MAX_RECORDS_PER_OPERATION} acls in a single delete operation.")
    return ControllerResult([RemoveAccessControlEntryRecord(id=acl_id) for acl_id in ids_to_delete], results)


def _find_matches(acls: AclTable, acl_filter: AclFilter) -> list[tuple[bytes, Acl]]:
    """Return the matching ACLs with their ids. A filter that spells out one ACL needs no scan."""
    if (
        None in acl_filter
        or ANY in (acl_filter.resource_type, acl_filter.operation, acl_filter.permission_type)
        or acl_filter.pattern_type in (PatternType.ANY, PatternType.MATCH)
    ):
        return [(acl_id, acl) for acl_id, acl in acls.items() if matches(acl_filter, acl)]
    return [(acl_id, acls[acl_id]) for acl_id in acls.find_ids(Acl._make(acl_filter))]


def _check_filter(acl_filter: AclFilter) -> None:
    """Raise InvalidRequest if a deletion filter has an unknown enum code."""
    if (
        acl_filter.resource_type not in ResourceType.__members__.values()
        or acl_filter.pattern_type not in PatternType.__members__.values()
    ):
        raise InvalidRequest("Unknown patternFilter.")
    if (
        not ANY <= acl_filter.operation <= MAX_OPERATION_CODE
        or acl_filter.permission_type not in AclPermissionType.__members__.values()
    ):
        raise InvalidRequest("Unknown entryFilter.")


def matches(acl_filter: AclFilter, acl: Acl) -> bool:
    """Return whether a filter matches an ACL."""
    return (
        acl_filter.resource_type in (ANY, acl.resource_type)
        and _matches_name(acl_filter, acl)
        and acl_filter.principal in (None, acl.principal)
        and acl_filter.host in (None, acl.host)
        and acl_filter.operation in (ANY, acl.operation)
        and acl_filter.permission_type in (ANY, acl.permission_type)
    )


def _matches_name(acl_filter: AclFilter, acl: Acl) -> bool:
    pattern_type, name = acl_filter.pattern_type, acl_filter.resource_name
    if pattern_type not in (PatternType.ANY, PatternType.MATCH, acl.pattern_type):
        return False
    if name is None or name == acl.resource_name:
        return True
    if pattern_type != PatternType.MATCH:
        return False
    if acl.pattern_type == PatternType.PREFIXED:
        return name.startswith(acl.resource_name)
    return acl.resource_name == WILDCARD


def validate_acl(acl: Acl, image: MetadataImage) -> None:
    """Raise MetadataError unless an ACL can be created."""
    if acl.resource_type == ResourceType.CLUSTER and acl.resource_name != CLUSTER_RESOURCE_NAME:
        raise InvalidRequest(f"The only valid name for the CLUSTER resource is {CLUSTER_RESOURCE_NAME}")
    if not acl.resource_name:
        raise InvalidRequest("Invalid empty resource name")
    if acl.resource_type == ANY or acl.resource_type not in ResourceType.__members__.values():
        raise InvalidRequest(f"Invalid resourceType {acl.resource_type}")
    if acl.pattern_type not in (PatternType.LITERAL, PatternType.PREFIXED):
        raise InvalidRequest(f"Invalid patternType {acl.pattern_type}")
    if not ANY < acl.operation <= MAX_OPERATION_CODE:
        raise InvalidRequest(f"Invalid operation {acl.operation}")
    if acl.permission_type not in (AclPermissionType.DENY, AclPermissionType.ALLOW):
        raise InvalidRequest(f"Invalid permissionType {acl.permission_type}")
    if ":" not in acl.principal:
        raise InvalidRequest(
            f"Could not parse principal from `{acl.principal}` (no colon is present separating the principal type from "
            "the principal name)"
        )
    _validate_host(acl.host, image)


def _validate_host(host: str, image: MetadataImage) -> None:
    if not host:
        raise InvalidRequest("Host pattern cannot be null or empty")
    if "/" not in host:
        return
    if image.features.get(METADATA_VERSION, 0) < CIDR_ACLS_LEVEL:  # an older broker would ignore the rule
        name = METADATA_VERSION_NAMES[CIDR_ACLS_LEVEL]
        raise UnsupportedVersion(f"CIDR-based ACL host patterns require metadata version {name} or higher.")
    try:
        validate_cidr(host)
    except ValueError as error:
        raise InvalidRequest(f"Invalid CIDR notation '{host}': {error}") from None
