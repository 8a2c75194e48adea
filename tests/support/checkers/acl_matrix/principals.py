"""The users of the ACL matrix and their ACLs, generated from the permissions that the routes declare."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from odradek.broker.api.controller_listener import build_controller_handler_table
from odradek.broker.api.routes import ROUTES
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.network.route import Route
from odradek.broker.security.acl import AclOperation, AclPermissionType, PatternType, Permission, ResourceType
from odradek.protocol.api_keys import ApiKey
from tests.support.checkers.acl_matrix import requests

ADMIN, NOBODY, EVERYTHING, DESCRIBE_ONLY, MINIMAL = "admin", "nobody", "all", "describe", "literal"

ROUTES = {
    (listener, key.name.lower()): route
    for listener, routes in (
        ("broker", ROUTES),
        ("controller", build_controller_handler_table(ROUTES, MetadataImage, 1)),
    )
    for key, route in routes.items()
    if key not in (ApiKey.SASL_HANDSHAKE, ApiKey.SASL_AUTHENTICATE)
}
"""The routes that are available after login, by listener and API."""

_NAMES = {
    ResourceType.TOPIC: (requests.TOPIC, requests.MISSING, requests.SCRATCH),
    ResourceType.GROUP: (
        *(requests.CLASSIC_GROUP, requests.CONSUMER_GROUP, requests.EMPTY_GROUP, requests.SHARE_GROUP),
        *(requests.STREAMS_GROUP, requests.OTHER_STREAMS_GROUP, requests.MISSING, requests.SCRATCH),
    ),
    ResourceType.TRANSACTIONAL_ID: (requests.TRANSACTIONAL_ID, requests.MISSING, requests.SCRATCH),
    ResourceType.CLUSTER: ("kafka-cluster",),
    ResourceType.USER: (f"User:{requests.SCRATCH}",),
}

Acls = list[dict[str, Any]]


def _build_acls(permissions: Iterable[Permission], pattern: str, is_allowed: bool = True) -> Acls:
    def list_names(resource_type: ResourceType) -> tuple[str, ...]:
        if pattern == "wildcard":
            return ("*",)
        is_prefixed = pattern == "prefixed" and resource_type != ResourceType.CLUSTER
        prefix = f"User:{requests.PREFIX}" if resource_type == ResourceType.USER else requests.PREFIX
        return (prefix,) if is_prefixed else _NAMES[resource_type]

    return [
        {
            "resource_type": resource_type,
            "resource_name": name if resource_type != ResourceType.CLUSTER else "kafka-cluster",
            "resource_pattern_type": PatternType.PREFIXED if pattern == "prefixed" else PatternType.LITERAL,
            "host": "*",
            "operation": operation,
            "permission_type": AclPermissionType.ALLOW if is_allowed else AclPermissionType.DENY,
        }
        for operation, resource_type in permissions
        for name in list_names(resource_type)
    ]


def format_user(kind: str, permissions: Iterable[Permission]) -> str:
    """Return a user name such as `literal.TOPIC-READ.GROUP-READ`."""
    return ".".join((kind, *sorted(f"{row.resource_type.name}-{row.operation.name}" for row in permissions)))


def build_principals(route: Route) -> dict[str, Acls]:
    """Return the ACLs of each user that a route is tested with.

    Besides the three fixed users, there are users with all of the route's permissions by literal and by prefixed ACLs,
    and for each permission a user who has only that one, one who has only the others, and one who is denied only it.
    """
    everything = _build_acls((Permission(AclOperation.ALL, resource_type) for resource_type in _NAMES), "wildcard")
    describe = _build_acls((Permission(AclOperation.DESCRIBE, resource_type) for resource_type in _NAMES), "literal")
    principals = {NOBODY: [], DESCRIBE_ONLY: describe, EVERYTHING: everything}
    declared = set(route.permissions or ())
    principals[format_user("prefixed", declared)] = _build_acls(sorted(declared), "prefixed")
    for permissions in (declared, *({row} for row in declared), *(declared - {row} for row in declared)):
        principals[format_user(MINIMAL, permissions)] = _build_acls(sorted(permissions), "literal")
    for permission in declared:
        principals[format_user("deny", [permission])] = everything + _build_acls([permission], "literal", False)
    return dict(sorted(principals.items()))


PRINCIPALS = {user: acls for route in ROUTES.values() for user, acls in build_principals(route).items()}
