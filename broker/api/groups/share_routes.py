"""Routes for the share group APIs of the group coordinator. Their handlers are imported on the first request."""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property
from typing import TYPE_CHECKING, Any

from odradek.broker.coordinator.group.coordinator import GroupCoordinator
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.network.route import RequestContext

if TYPE_CHECKING:
    from odradek.broker.api.groups.share import ShareGroupApi


class ShareGroupRoutes:
    """Routes each API to the method of `ShareGroupApi` that has its name."""

    def __init__(self, coordinator: GroupCoordinator, image: Callable[[], MetadataImage]) -> None:
        self._coordinator = coordinator
        self._image = image

    def handle_share_group(self, request: Any, context: RequestContext) -> Any:
        """Handle any of the share group APIs."""
        return getattr(self._api, request.API_KEY.name.lower())(request, context)

    @cached_property
    def _api(self) -> ShareGroupApi:
        from odradek.broker.api.groups.share import ShareGroupApi

        return ShareGroupApi(self._coordinator, self._image)
