"""The APIs available on a controller listener: admin requests only (KIP-919).

The controller runs in the broker process, so it shares the broker's handlers. Only DescribeCluster and ApiVersions
differ: they list the controllers and this listener's APIs. Inter-node APIs are not supported because there is no
quorum. In cluster mode, every broker reports itself as the only controller.

As in Kafka, two requests need more here than on a broker listener: DescribeCluster needs ALTER on the cluster, and
changing a log level needs CLUSTER_ACTION.

See the `listeners` field of Kafka's request schemas, ControllerApis and AuthHelper.computeDescribeClusterResponse.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial

from odradek.broker.api.admin.authorization import authorize
from odradek.broker.api.errors import to_error_code
from odradek.broker.api.metadata import AUTHORIZED_OPERATIONS_OMITTED, build_endpoint_type_error
from odradek.broker.api.routes import build_handler_table
from odradek.broker.api.versions import ApiVersionsApi
from odradek.broker.metadata.errors import MetadataError
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.network.route import RequestContext, Route
from odradek.broker.security.acl import CLUSTER_ACTION, CLUSTER_ALTER
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.messages.describe_cluster import (
    CONTROLLER_ENDPOINT_TYPE,
    DescribeClusterBroker,
    DescribeClusterRequest,
    DescribeClusterResponse,
)


class ControllerDescribeClusterApi:
    """Handles DescribeCluster on a controller listener."""

    def __init__(self, image: Callable[[], MetadataImage], node_id: int) -> None:
        self._image = image
        self._node_id = node_id

    def describe_cluster(self, request: DescribeClusterRequest, context: RequestContext) -> DescribeClusterResponse:
        """Return this node as the only controller, with the advertised address of the request's listener."""
        try:
            authorize(context, CLUSTER_ALTER)
        except MetadataError as exc:
            return DescribeClusterResponse(error_code=to_error_code(exc, context), error_message=str(exc))
        if request.endpoint_type != CONTROLLER_ENDPOINT_TYPE:
            return build_endpoint_type_error(request.endpoint_type, CONTROLLER_ENDPOINT_TYPE, context.api_version)
        listener = context.listener
        return DescribeClusterResponse(
            endpoint_type=CONTROLLER_ENDPOINT_TYPE,
            cluster_id=self._image().cluster_id,
            controller_id=self._node_id,
            brokers=[
                DescribeClusterBroker(
                    broker_id=self._node_id, host=listener.advertised_host, port=listener.advertised_port
                )
            ],
            cluster_authorized_operations=context.cluster_authorized_operations()
            if request.include_cluster_authorized_operations
            else AUTHORIZED_OPERATIONS_OMITTED,
        )


def build_controller_handler_table(
    broker_routes: Mapping[ApiKey, Route], image: Callable[[], MetadataImage], node_id: int
) -> dict[ApiKey, Route]:
    """Build the handler table for controller listeners.

    Returns:
        Routes by API key, in ascending key order.
    """
    routes = {key: route for key, route in broker_routes.items() if route.is_on_controller}
    routes |= build_handler_table((ControllerDescribeClusterApi(image, node_id), ApiVersionsApi(lambda: routes, image)))
    route = routes[ApiKey.DESCRIBE_CLUSTER]
    routes[route.api_key] = replace(route, permissions=(CLUSTER_ALTER, *route.permissions))
    route = routes[ApiKey.INCREMENTAL_ALTER_CONFIGS]
    routes[route.api_key] = replace(
        route,
        handler=partial(route.handler, logger_permission=CLUSTER_ACTION),  # type: ignore[call-arg]
        permissions=(*route.permissions, CLUSTER_ACTION),
    )
    return routes
