"""The ApiVersions handler (key 18, versions 0 to 5).

- v1 adds the throttle time. v3 is flexible and adds the client software name and version and the feature fields. v4
  adds features whose minimum level is 0.
- In v5, a client may name the cluster and the node that it expects. If it has reached another one, it gets
  REBOOTSTRAP_REQUIRED. As in Kafka, the ids are not checked on a controller listener or before a SASL login.
- The response header is always v0, and an unsupported version gets a v0 response. The dispatcher applies these two
  rules, because a request with an unsupported version cannot be decoded and never reaches the handler.
- The response lists the APIs that the listener advertises, in ascending key order.
- Finalized feature levels come from the metadata image and are capped at the levels that this broker supports.

See KIP-35, KIP-511, KIP-584, KIP-1022, KIP-1242 and Kafka's ApiVersionsResponse.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping

from odradek.broker.metadata.features import SUPPORTED_FEATURES, finalized_features
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.network.route import RequestContext, Route
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.api_versions import (
    ApiVersion,
    ApiVersionsRequest,
    ApiVersionsResponse,
    FinalizedFeatureKey,
    SupportedFeatureKey,
)

FIRST_VERSION_WITH_SOFTWARE_INFO = 3
FIRST_VERSION_WITH_FEATURE_LEVEL_ZERO = 4
"""Older Java clients cannot read a supported feature whose lowest level is 0."""
NO_NODE_ID = -1
MAX_SOFTWARE_INFO_LENGTH = 2048
"""Limit on the stored software name and version. It exceeds any value that a telemetry subscription can match."""

_SOFTWARE_INFO_PATTERN = re.compile(r"[a-zA-Z0-9](?:[a-zA-Z0-9\-.]*[a-zA-Z0-9])?")


class ApiVersionsApi:
    """Handles ApiVersions.

    Args:
        get_handler_table: Returns the handler table to report. The table itself cannot be passed, because it includes
            this handler and is therefore built later.
        node_id: This broker's id, or None if the listener does not check the ids in a request.
    """

    def __init__(
        self,
        get_handler_table: Callable[[], Mapping[ApiKey, Route]],
        image: Callable[[], MetadataImage],
        node_id: int | None = None,
    ) -> None:
        self._get_handler_table = get_handler_table
        self._image = image
        self._node_id = node_id

    async def api_versions(
        self, request: ApiVersionsRequest, context: RequestContext, *, is_before_login: bool = False
    ) -> ApiVersionsResponse:
        """List the supported APIs and features."""
        version = context.api_version
        has_only_one_id = (request.cluster_id is None) != (request.node_id == NO_NODE_ID)
        if has_only_one_id or (version >= FIRST_VERSION_WITH_SOFTWARE_INFO and not _has_valid_software_info(request)):
            return ApiVersionsResponse(error_code=ErrorCode.INVALID_REQUEST)
        if version >= FIRST_VERSION_WITH_SOFTWARE_INFO:
            context.software_name, context.software_version = (
                request.client_software_name[:MAX_SOFTWARE_INFO_LENGTH],
                request.client_software_version[:MAX_SOFTWARE_INFO_LENGTH],
            )
        image = self._image()
        checks_ids = request.cluster_id is not None and self._node_id is not None and not is_before_login
        if checks_ids and (request.cluster_id, request.node_id) != (image.cluster_id, self._node_id):
            return ApiVersionsResponse(error_code=ErrorCode.REBOOTSTRAP_REQUIRED)
        return ApiVersionsResponse(
            api_keys=[
                ApiVersion(api_key=key, min_version=route.min_version, max_version=route.max_version)
                for key, route in sorted(self._get_handler_table().items())
            ],
            supported_features=[
                SupportedFeatureKey(name=feature.name, min_version=feature.min_level, max_version=feature.max_level)
                for feature in SUPPORTED_FEATURES
                if feature.min_level > 0 or version >= FIRST_VERSION_WITH_FEATURE_LEVEL_ZERO
            ],
            finalized_features_epoch=max(0, image.features_epoch),
            finalized_features=[
                FinalizedFeatureKey(name=name, max_version_level=level, min_version_level=level)
                for name, level in finalized_features(image)
            ],
        )


def _has_valid_software_info(request: ApiVersionsRequest) -> bool:
    return bool(
        _SOFTWARE_INFO_PATTERN.fullmatch(request.client_software_name)
        and _SOFTWARE_INFO_PATTERN.fullmatch(request.client_software_version)
    )
