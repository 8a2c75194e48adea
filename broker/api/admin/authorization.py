"""The authorization check of the admin APIs, which report a denial like any other metadata error."""

from __future__ import annotations

from odradek.broker.metadata.errors import (
    ClusterAuthorizationFailed,
    GroupAuthorizationFailed,
    TopicAuthorizationFailed,
)
from odradek.broker.network.route import RequestContext
from odradek.broker.security.acl import CLUSTER_RESOURCE_NAME, Permission, ResourceType

_ERRORS = {
    ResourceType.TOPIC: TopicAuthorizationFailed,
    ResourceType.GROUP: GroupAuthorizationFailed,
    ResourceType.CLUSTER: ClusterAuthorizationFailed,
}


def authorize(context: RequestContext, permission: Permission, name: str = CLUSTER_RESOURCE_NAME) -> None:
    """Check that the client may perform an operation.

    Args:
        permission: An operation on a topic, a group or the cluster.
        name: The topic or group. It is ignored for an operation on the cluster.

    Raises:
        MetadataError: The operation is denied. The subclass depends on the resource type.
    """
    resource_type = permission.resource_type
    if not context.is_authorized(permission, CLUSTER_RESOURCE_NAME if resource_type == ResourceType.CLUSTER else name):
        raise _ERRORS[resource_type]()
