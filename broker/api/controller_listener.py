"""The APIs available on a controller listener: admin requests only (KIP-919).

The controller runs in the broker process, so it shares the broker's handlers. Only DescribeCluster and ApiVersions
differ: they list the controllers and this listener's APIs. Inter-node APIs are not supported because there is only one
node.

See the `listeners` field of Kafka's request schemas, ControllerApis and AuthHelper.computeDescribeClusterResponse.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from odradek.broker.api.metadata import (
    AUTHORIZED_OPERATIONS_OMITTED,
    CLUSTER_AUTHORIZED_OPERATIONS,
    CONTROLLER_ENDPOINT_TYPE,
    build_endpoint_type_error,
)
from odradek.broker.api.versions import ApiVersionsApi, build_handler_table
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.network.route import RequestContext, Route
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.messages.describe_cluster import (
    DescribeClusterBroker,
    DescribeClusterRequest,
    DescribeClusterResponse,
)

APIS_SHARED_WITH_BROKER_LISTENERS = frozenset(
    {
        ApiKey.ALTER_CLIENT_QUOTAS,
        ApiKey.ALTER_CONFIGS,
        ApiKey.ALTER_PARTITION_REASSIGNMENTS,
        ApiKey.ALTER_USER_SCRAM_CREDENTIALS,
        ApiKey.CREATE_ACLS,
        ApiKey.CREATE_PARTITIONS,
        ApiKey.CREATE_TOPICS,
        ApiKey.DELETE_ACLS,
        ApiKey.DELETE_TOPICS,
        ApiKey.DESCRIBE_ACLS,
        ApiKey.DESCRIBE_CONFIGS,
        ApiKey.DESCRIBE_QUORUM,
        ApiKey.DESCRIBE_USER_SCRAM_CREDENTIALS,
        ApiKey.ELECT_LEADERS,
        ApiKey.INCREMENTAL_ALTER_CONFIGS,
        ApiKey.LIST_PARTITION_REASSIGNMENTS,
        ApiKey.UNREGISTER_BROKER,
        ApiKey.UPDATE_FEATURES,
    }
)


class ControllerDescribeClusterApi:
    """Handles DescribeCluster on a controller listener."""

    def __init__(self, image: Callable[[], MetadataImage], node_id: int) -> None:
        self._image = image
        self._node_id = node_id

    def routes(self) -> tuple[Route, ...]:
        """Return the routes for the APIs that this handler serves."""
        return (Route(ApiKey.DESCRIBE_CLUSTER, 0, 2, self.describe_cluster),)

    async def describe_cluster(
        self, request: DescribeClusterRequest, context: RequestContext
    ) -> DescribeClusterResponse:
        """Return this node as the only controller, with the advertised address of the request's listener."""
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
            cluster_authorized_operations=CLUSTER_AUTHORIZED_OPERATIONS
            if request.include_cluster_authorized_operations
            else AUTHORIZED_OPERATIONS_OMITTED,
        )


def build_controller_handler_table(
    broker_routes: Mapping[ApiKey, Route], image: Callable[[], MetadataImage], node_id: int
) -> dict[ApiKey, Route]:
    """Build the handler table for controller listeners.

    Args:
        broker_routes: Handler table of the broker listeners.
        image: Returns the current metadata image.
        node_id: This node's id.

    Returns:
        Routes by API key, in ascending key order.
    """
    routes: dict[ApiKey, Route] = {
        key: broker_routes[key] for key in APIS_SHARED_WITH_BROKER_LISTENERS & broker_routes.keys()
    }
    routes.update(
        build_handler_table((ControllerDescribeClusterApi(image, node_id), ApiVersionsApi(lambda: routes, image)))
    )
    return dict(sorted(routes.items()))
