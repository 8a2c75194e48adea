"""ACL bindings and their enums, whose values are the wire protocol codes.

Source: AclBinding, AclOperation, AclEntry; KIP-140, KIP-290.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from enum import IntEnum
from functools import lru_cache
from ipaddress import IPv6Address, ip_address
from typing import Final, NamedTuple

from odradek.storage.segment.names import is_valid_topic_name

WILDCARD: Final = "*"
WILDCARD_PRINCIPAL: Final = "User:*"
PRINCIPAL_WITHOUT_ACLS: Final = "User:\0"
CLUSTER_RESOURCE_NAME: Final = "kafka-cluster"
PATTERN_HINT: Final = (
    "Write one exact name, one prefix followed by *, or * alone for all names. "
    "Topic names consist of ASCII letters, digits and the characters . _ -"
)


class ResourceType(IntEnum):
    """The type of resource that an ACL applies to."""

    ANY = 1
    TOPIC = 2
    GROUP = 3
    CLUSTER = 4
    TRANSACTIONAL_ID = 5
    DELEGATION_TOKEN = 6
    USER = 7


class PatternType(IntEnum):
    """How an ACL's resource name is matched. In a filter, MATCH selects every ACL that applies to a name."""

    ANY = 1
    MATCH = 2
    LITERAL = 3
    PREFIXED = 4


class AclPermissionType(IntEnum):
    """Whether an ACL allows or denies its operation."""

    ANY = 1
    DENY = 2
    ALLOW = 3


class AclOperation(IntEnum):
    """An operation on a resource."""

    ANY = 1
    ALL = 2
    READ = 3
    WRITE = 4
    CREATE = 5
    DELETE = 6
    ALTER = 7
    DESCRIBE = 8
    CLUSTER_ACTION = 9
    DESCRIBE_CONFIGS = 10
    ALTER_CONFIGS = 11
    IDEMPOTENT_WRITE = 12
    CREATE_TOKENS = 13
    DESCRIBE_TOKENS = 14
    TWO_PHASE_COMMIT = 15


class Acl(NamedTuple):
    """An ACL binding. The integer fields hold wire protocol codes."""

    resource_type: int
    resource_name: str
    pattern_type: int
    principal: str
    host: str
    operation: int
    permission_type: int


class AclFilter(NamedTuple):
    """Selects ACLs. A resource name, principal or host of None matches any value."""

    resource_type: int
    resource_name: str | None
    pattern_type: int
    principal: str | None
    host: str | None
    operation: int
    permission_type: int


class Permission(NamedTuple):
    """An operation on a type of resource, which an API may require."""

    operation: AclOperation
    resource_type: ResourceType


TOPIC_READ: Final = Permission(AclOperation.READ, ResourceType.TOPIC)
TOPIC_WRITE: Final = Permission(AclOperation.WRITE, ResourceType.TOPIC)
TOPIC_CREATE: Final = Permission(AclOperation.CREATE, ResourceType.TOPIC)
TOPIC_DELETE: Final = Permission(AclOperation.DELETE, ResourceType.TOPIC)
TOPIC_ALTER: Final = Permission(AclOperation.ALTER, ResourceType.TOPIC)
TOPIC_DESCRIBE: Final = Permission(AclOperation.DESCRIBE, ResourceType.TOPIC)
TOPIC_DESCRIBE_CONFIGS: Final = Permission(AclOperation.DESCRIBE_CONFIGS, ResourceType.TOPIC)
TOPIC_ALTER_CONFIGS: Final = Permission(AclOperation.ALTER_CONFIGS, ResourceType.TOPIC)
GROUP_READ: Final = Permission(AclOperation.READ, ResourceType.GROUP)
GROUP_DELETE: Final = Permission(AclOperation.DELETE, ResourceType.GROUP)
GROUP_DESCRIBE: Final = Permission(AclOperation.DESCRIBE, ResourceType.GROUP)
GROUP_DESCRIBE_CONFIGS: Final = Permission(AclOperation.DESCRIBE_CONFIGS, ResourceType.GROUP)
GROUP_ALTER_CONFIGS: Final = Permission(AclOperation.ALTER_CONFIGS, ResourceType.GROUP)
CLUSTER_CREATE: Final = Permission(AclOperation.CREATE, ResourceType.CLUSTER)
CLUSTER_DELETE: Final = Permission(AclOperation.DELETE, ResourceType.CLUSTER)
CLUSTER_ALTER: Final = Permission(AclOperation.ALTER, ResourceType.CLUSTER)
CLUSTER_DESCRIBE: Final = Permission(AclOperation.DESCRIBE, ResourceType.CLUSTER)
CLUSTER_ACTION: Final = Permission(AclOperation.CLUSTER_ACTION, ResourceType.CLUSTER)
CLUSTER_DESCRIBE_CONFIGS: Final = Permission(AclOperation.DESCRIBE_CONFIGS, ResourceType.CLUSTER)
CLUSTER_ALTER_CONFIGS: Final = Permission(AclOperation.ALTER_CONFIGS, ResourceType.CLUSTER)
CLUSTER_IDEMPOTENT_WRITE: Final = Permission(AclOperation.IDEMPOTENT_WRITE, ResourceType.CLUSTER)
TRANSACTIONAL_ID_WRITE: Final = Permission(AclOperation.WRITE, ResourceType.TRANSACTIONAL_ID)
TRANSACTIONAL_ID_DESCRIBE: Final = Permission(AclOperation.DESCRIBE, ResourceType.TRANSACTIONAL_ID)
USER_CREATE_TOKENS: Final = Permission(AclOperation.CREATE_TOKENS, ResourceType.USER)

SUPPORTED_PERMISSIONS: Final[Mapping[ResourceType, tuple[Permission, ...]]] = {
    ResourceType.TOPIC: (
        TOPIC_READ,
        TOPIC_WRITE,
        TOPIC_CREATE,
        TOPIC_DELETE,
        TOPIC_ALTER,
        TOPIC_DESCRIBE,
        TOPIC_DESCRIBE_CONFIGS,
        TOPIC_ALTER_CONFIGS,
    ),
    ResourceType.GROUP: (GROUP_READ, GROUP_DELETE, GROUP_DESCRIBE, GROUP_DESCRIBE_CONFIGS, GROUP_ALTER_CONFIGS),
    ResourceType.CLUSTER: (
        CLUSTER_CREATE,
        CLUSTER_ALTER,
        CLUSTER_DESCRIBE,
        CLUSTER_ACTION,
        CLUSTER_DESCRIBE_CONFIGS,
        CLUSTER_ALTER_CONFIGS,
        CLUSTER_IDEMPOTENT_WRITE,
    ),
}
"""The permissions that an authorized-operations field reports (KIP-430)."""

VALID_OPERATIONS: Final[Mapping[ResourceType, tuple[AclOperation, ...]]] = {
    **{type_: tuple(row.operation for row in rows) for type_, rows in SUPPORTED_PERMISSIONS.items()},
    ResourceType.TRANSACTIONAL_ID: (AclOperation.WRITE, AclOperation.DESCRIBE, AclOperation.TWO_PHASE_COMMIT),
    ResourceType.DELEGATION_TOKEN: (AclOperation.DESCRIBE,),
    ResourceType.USER: (AclOperation.CREATE_TOKENS, AclOperation.DESCRIBE_TOKENS),
}
"""The operations besides ALL that an ACL can have, by resource type."""

ALL_AUTHORIZED_OPERATIONS: Final[Mapping[ResourceType, int]] = {
    resource_type: sum(1 << permission.operation for permission in permissions)
    for resource_type, permissions in SUPPORTED_PERMISSIONS.items()
}
"""The value of an authorized-operations field if every operation is allowed."""


def parse_pattern(text: str) -> tuple[str, PatternType]:
    """Return the name and the pattern type of user input, in which a trailing * marks a prefix."""
    is_prefix = text.endswith(WILDCARD) and text != WILDCARD
    return (text[:-1], PatternType.PREFIXED) if is_prefix else (text, PatternType.LITERAL)


def find_pattern_mistake(resource_type: int, name: str, pattern_type: int) -> str:
    """Return why a pattern does not match what it appears to, or "". The broker accepts it, as Kafka does."""
    if (name, pattern_type) == (WILDCARD, PatternType.LITERAL):
        return ""
    is_legal_prefix = pattern_type == PatternType.PREFIXED and name in (".", "..")
    if name.endswith(".proto"):  # topic ACLs also cover schema subjects, and that of a Protobuf import is a path
        name = name.replace("/", ".")
    if resource_type == ResourceType.TOPIC and not (is_legal_prefix or is_valid_topic_name(name)):
        return "matches no topic"
    return "matches only names that contain a * character" if WILDCARD in name else ""


def is_user_principal(principal: str) -> bool:
    """Return whether a principal names one user or everyone, unlike `user:bob`, `User: bob`, `User:b*` or a list."""
    return bool(re.fullmatch(r"User:(\*|(?!.*,\s*User:)\S.*(?<!\*))", principal))


@lru_cache(maxsize=1024)
def to_java_address(host: str) -> str:
    """Format an address as Java does, because Kafka compares hosts as strings: "::1" is "0:0:0:0:0:0:0:1"."""
    if ":" not in host:
        return host
    return ":".join(f"{int(group, 16):x}" for group in IPv6Address(host.partition("%")[0]).exploded.split(":"))


def normalize_host(host: str) -> str | None:
    """Return the spelling with which an ACL's host matches clients, or None unless it is *, an address or a block."""
    if host == WILDCARD or "/" in host:
        return host
    try:
        address = ip_address(host)
    except ValueError:
        return None
    return to_java_address(str(getattr(address, "ipv4_mapped", None) or address))


def find_denial_mistake(principal: str, host: str, permission_type: int) -> str:
    """Return why a denial does not apply to the clients that it appears to, or ""."""
    if permission_type != AclPermissionType.DENY:
        return ""
    if not is_user_principal(principal):
        return "matches no user"
    return "" if normalize_host(host) == host else "matches no client address"


def find_acl_mistake(acl: Acl) -> str:
    """Return why an ACL does not match the resources or the clients that it appears to, or ""."""
    return find_pattern_mistake(acl.resource_type, acl.resource_name, acl.pattern_type) or find_denial_mistake(
        acl.principal, acl.host, acl.permission_type
    )
