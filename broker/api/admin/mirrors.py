"""Handlers for AlterMirror (key 30000), DescribeMirrors (30001) and RunMirrorStep (30002), version 0.

These APIs are specific to Odradek. They are not in `ROUTES` because they are never advertised. The handlers only
authorize, so that a denied request does not load the mirror manager. See ADR 37.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from odradek.broker.network.route import RequestContext, Route
from odradek.broker.runtime.slicing import sliced
from odradek.broker.security.acl import (
    CLUSTER_ACTION,
    CLUSTER_ALTER,
    CLUSTER_DESCRIBE,
    CLUSTER_DESCRIBE_CONFIGS,
    TOPIC_DELETE,
    TOPIC_DESCRIBE,
)
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages import RESPONSES

if TYPE_CHECKING:
    from odradek.broker.mirror.manager import MirrorManager
    from odradek.protocol.messages.alter_mirror import AlterMirrorRequest
    from odradek.protocol.messages.describe_mirrors import DescribeMirrorsRequest, MirrorDescription
    from odradek.protocol.messages.run_mirror_step import RunMirrorStepRequest

HIDDEN_ERROR = "Reading this error requires DescribeConfigs on the cluster."
_DETAIL_PERMISSIONS = (CLUSTER_DESCRIBE_CONFIGS, CLUSTER_ALTER)
"""Either one reveals configs, errors and notes, which can name any topic, group or host of the source."""


class MirrorsApi:
    """Handles the mirror APIs.

    Args:
        load_manager: Returns the mirror manager, which is created on first use.
        peer_listener: The name of the inter-broker listener, or None on a single node.
    """

    def __init__(self, load_manager: Callable[[], Awaitable[MirrorManager]], peer_listener: str | None) -> None:
        self._load_manager = load_manager
        self._peer_listener = peer_listener

    def routes(self) -> dict[ApiKey, Route]:
        """Return the routes. Only the members of a cluster serve RunMirrorStep."""
        describe_permissions = (CLUSTER_DESCRIBE, TOPIC_DESCRIBE, *_DETAIL_PERMISSIONS)
        routes = [
            Route(ApiKey.ALTER_MIRROR, 0, 0, self.alter_mirror, (CLUSTER_ALTER, TOPIC_DELETE)),
            Route(ApiKey.DESCRIBE_MIRRORS, 0, 0, self.describe_mirrors, describe_permissions, is_listing=True),
        ]
        if self._peer_listener is not None:
            routes.append(Route(ApiKey.RUN_MIRROR_STEP, 0, 0, self.run_step, (CLUSTER_ACTION,), is_quota_exempt=True))
        return {route.api_key: route for route in routes}

    async def alter_mirror(self, request: AlterMirrorRequest, context: RequestContext) -> Any:
        """Create, change or delete a mirror."""
        if not context.is_authorized(CLUSTER_ALTER):
            return _deny(request.API_KEY)
        manager = await self._load_manager()
        return await manager.alter(request, context.principal, partial(context.is_authorized, TOPIC_DELETE))

    async def describe_mirrors(self, request: DescribeMirrorsRequest, context: RequestContext) -> Any:
        """Report the progress of the mirror topics that the client may describe."""
        if not context.is_authorized(CLUSTER_DESCRIBE):
            return _deny(request.API_KEY)
        response = await (await self._load_manager()).describe(request.name)
        if (is_visible := context.get_filter(TOPIC_DESCRIBE)) is not None:
            shows_details = any(context.is_authorized(permission, audit=False) for permission in _DETAIL_PERMISSIONS)
            for mirror in response.mirrors:
                mirror.partitions = [status async for status in sliced(mirror.partitions) if is_visible(status.topic)]
                if not shows_details:
                    await _hide_details(mirror)
        return response

    async def run_step(self, request: RunMirrorStepRequest, context: RequestContext) -> Any:
        """Run a step for another broker."""
        if context.listener.name != self._peer_listener or not context.is_authorized(CLUSTER_ACTION):
            return _deny(request.API_KEY)
        return await (await self._load_manager()).run_step(request)


def _deny(api_key: ApiKey) -> Any:
    return RESPONSES[api_key](error_code=ErrorCode.CLUSTER_AUTHORIZATION_FAILED)


async def _hide_details(mirror: MirrorDescription) -> None:
    """Remove configs and free text. Errors leave a placeholder, so that a broken mirror does not look healthy."""
    mirror.configs, mirror.notes = [], []
    mirror.errors = [HIDDEN_ERROR] if mirror.errors else []
    async for status in sliced(mirror.partitions):
        if status.error:
            status.error = HIDDEN_ERROR
        if status.warning:
            status.warning = HIDDEN_ERROR
