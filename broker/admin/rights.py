"""The rights that users are granted, such as producing to a topic, and the ACLs that each one stands for."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from itertools import product
from typing import NamedTuple

from odradek.broker.admin.acls import CLUSTER, ResourcePattern
from odradek.broker.admin.errors import OperationError
from odradek.broker.security.acl import (
    PATTERN_HINT,
    WILDCARD,
    Acl,
    AclOperation,
    AclPermissionType,
    PatternType,
    ResourceType,
    parse_pattern,
)

ROLE_OPERATIONS = {
    ("producer", ResourceType.TOPIC): (AclOperation.WRITE, AclOperation.DESCRIBE, AclOperation.CREATE),
    ("producer", ResourceType.TRANSACTIONAL_ID): (AclOperation.WRITE, AclOperation.DESCRIBE),
    ("idempotent", ResourceType.CLUSTER): (AclOperation.IDEMPOTENT_WRITE,),
    ("consumer", ResourceType.TOPIC): (AclOperation.READ, AclOperation.DESCRIBE),
    ("consumer", ResourceType.GROUP): (AclOperation.READ,),
}
"""The operations of each role of kafka-acls.sh, by resource type."""


class Preset(NamedTuple):
    """A kind of right: a role, and on topics also DescribeConfigs, without which frameworks such as Connect exit."""

    role: str
    resource_type: ResourceType
    description: str


PRESETS = {
    "produce": Preset("producer", ResourceType.TOPIC, "write to this topic, create it and see its settings"),
    "consume": Preset("consumer", ResourceType.TOPIC, "read this topic and see its settings"),
    "group": Preset("consumer", ResourceType.GROUP, "join this group and commit its offsets"),
    "transactional-id": Preset("producer", ResourceType.TRANSACTIONAL_ID, "use this transactional id"),
}
MONITOR_DESCRIPTION = "see all metadata, configs and lag, but no records"
_DESCRIBE_OPERATIONS = (AclOperation.DESCRIBE, AclOperation.DESCRIBE_CONFIGS)


def parse_rights(user: str, names: Mapping[str, Iterable[str]], *, monitor: bool = False) -> set[Acl]:
    """Return the ACLs of a user's rights, or raise OperationError.

    Args:
        names: The resource names for some keys of PRESETS. A trailing * marks a prefix.
    """
    acls: set[Acl] = set()
    for key, texts in names.items():
        role, resource_type, _ = PRESETS[key]
        extra = [AclOperation.DESCRIBE_CONFIGS] if resource_type == ResourceType.TOPIC else []
        for text in texts:
            resource = ResourcePattern(resource_type, *parse_pattern(text))
            if resource.mistake or not text:
                raise OperationError(f"{text[:80]!r} {resource.mistake or 'is empty'}. {PATTERN_HINT}", key)
            acls |= _allow(user, [resource], [*ROLE_OPERATIONS[role, resource_type], *extra])
    if monitor:
        topics, groups, ids = (
            ResourcePattern(each, WILDCARD, PatternType.LITERAL)
            for each in (ResourceType.TOPIC, ResourceType.GROUP, ResourceType.TRANSACTIONAL_ID)
        )
        acls |= _allow(user, [topics, groups, CLUSTER], _DESCRIBE_OPERATIONS)
        acls |= _allow(user, [ids], [AclOperation.DESCRIBE])
    return acls


def _allow(user: str, resources: Iterable[ResourcePattern], operations: Iterable[AclOperation]) -> set[Acl]:
    return {
        Acl(type_, name or "", pattern_type, f"User:{user}", WILDCARD, operation, AclPermissionType.ALLOW)
        for (type_, name, pattern_type), operation in product(resources, operations)
    }


def is_essential(acl: Acl) -> bool:
    """Return whether an ACL is the purpose of a right, unlike those that come with producing and consuming."""
    if acl.operation == AclOperation.DESCRIBE_CONFIGS:
        return acl.resource_type != ResourceType.TOPIC
    return acl.operation not in (AclOperation.CREATE, AclOperation.DESCRIBE)


def check_denials(rights: Collection[Acl], existing: Iterable[Acl]) -> None:
    """Raise OperationError if one of the ACLs that apply to a user would override a new right."""
    denials = sorted(acl for acl in existing if acl.permission_type == AclPermissionType.DENY and acl.host == WILDCARD)
    for denial, right in product(denials, rights):
        is_needed = is_essential(right) or right.operation == AclOperation.DESCRIBE
        if is_needed and denial.operation in (right.operation, AclOperation.ALL) and _covers(denial, right):
            raise OperationError(f"Nothing was granted, because this ACL overrides it: {_describe(denial)}")


def select_revoked(user: str, rights: set[Acl], existing: Iterable[Acl]) -> tuple[set[Acl], set[str]]:
    """Return the ACLs to delete, and warnings. Raise OperationError if the user lacks a right or would keep it.

    Args:
        existing: The ACLs of the user and of `User:*`.
    """
    allowed = sorted(acl for acl in existing if acl.permission_type == AclPermissionType.ALLOW)
    own = {acl._replace(host=WILDCARD) for acl in allowed if acl.principal == f"User:{user}"}
    # Describe and DescribeConfigs belong to several rights, and stay for as long as one of them does.
    kept = {
        acl._replace(operation=operation)
        for acl, operation in product(own - rights, _DESCRIBE_OPERATIONS)
        if acl.operation in (AclOperation.READ, AclOperation.WRITE) and acl.resource_type != ResourceType.GROUP
    }
    if _allow(user, [CLUSTER], [AclOperation.DESCRIBE_CONFIGS]) <= own - rights:
        kept |= parse_rights(user, {}, monitor=True)
    revoked, warnings = rights - kept, set()
    deleted = {acl for acl in allowed if acl._replace(host=WILDCARD) in revoked}
    remaining = [acl for acl in allowed if acl not in deleted]
    for right in sorted(revoked):
        for other in (acl for acl in remaining if acl.operation in (right.operation, AclOperation.ALL)):
            if is_essential(right) and _covers(other, right):
                raise OperationError(f"Nothing was revoked, because this ACL allows it: {_describe(other)}")
            if _covers(other, right) or (is_essential(right) and _covers(right, other)):
                warnings.add(f"This ACL still applies: {_describe(other)}")
        if is_essential(right) and right not in own:
            raise OperationError(f"Nothing was revoked, because this ACL does not exist: {_describe(right)}")
    return deleted, warnings


def _covers(acl: Acl, other: Acl) -> bool:
    return ResourcePattern.of(acl).covers(ResourcePattern.of(other))


def _describe(acl: Acl) -> str:
    return f"{ResourcePattern.of(acl).label}: {describe_operation(acl)} for {acl.principal}"


def describe_operation(acl: Acl) -> str:
    """Return what an ACL says about its resource, such as `Write` or `deny Read from 10.0.0.1`."""
    return (
        ("deny " if acl.permission_type == AclPermissionType.DENY else "")
        + AclOperation(acl.operation).name.title().replace("_", "")
        + ("" if acl.host == WILDCARD else f" from {acl.host}")
    )
