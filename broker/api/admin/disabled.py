"""Handlers for the APIs of features that Odradek lacks. They respond as Kafka does when the feature is off.

Clients infer the broker's release from its APIs, and tools report these errors more clearly than a missing API.

- CreateDelegationToken, RenewDelegationToken, ExpireDelegationToken and DescribeDelegationToken (keys 38 to 41) respond
  as without `delegation.token.secret.key`. Unlike in Kafka, a controller listener also checks the renewers.
- AddRaftVoter and RemoveRaftVoter (keys 80 and 81) respond as with a static quorum, whatever `kraft.version` is.

See KIP-48, KIP-373, KIP-853 and Kafka's KafkaApis and ControllerApis.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from odradek.broker.metadata.image import MetadataImage
from odradek.broker.network.route import RequestContext
from odradek.broker.security.acl import CLUSTER_ALTER, USER_CREATE_TOKENS
from odradek.config.constants import ANONYMOUS_PRINCIPAL
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages import RESPONSES
from odradek.protocol.uuids import ZERO_UUID

NO_TIMESTAMP = -1


class DisabledApis:
    """Handles the delegation token and voter APIs. Their messages are imported on first use."""

    def __init__(self, image: Callable[[], MetadataImage]) -> None:
        self._image = image

    def create_delegation_token(self, request: Any, context: RequestContext) -> Any:
        """Reject a CreateDelegationToken request."""
        requester_type, _, requester_name = context.principal.partition(":")
        owner_type, owner_name = requester_type, requester_name
        if request.owner_principal_name:
            owner_type, owner_name = request.owner_principal_type or "", request.owner_principal_name
        owner = f"{owner_type}:{owner_name}"
        if not _allows_token_requests(context):
            code = ErrorCode.DELEGATION_TOKEN_REQUEST_NOT_ALLOWED
        elif owner != context.principal and not context.is_authorized(USER_CREATE_TOKENS, owner):
            code = ErrorCode.DELEGATION_TOKEN_AUTHORIZATION_FAILED
        elif any(renewer.principal_type != "User" for renewer in request.renewers):
            code = ErrorCode.INVALID_PRINCIPAL_TYPE
        else:
            code = ErrorCode.DELEGATION_TOKEN_AUTH_DISABLED
        timestamp_ms = 0 if code is ErrorCode.DELEGATION_TOKEN_AUTH_DISABLED else NO_TIMESTAMP
        return RESPONSES[ApiKey.CREATE_DELEGATION_TOKEN](
            error_code=code,
            principal_type=owner_type,
            principal_name=owner_name,
            token_requester_principal_type=requester_type,
            token_requester_principal_name=requester_name,
            issue_timestamp_ms=timestamp_ms,
            expiry_timestamp_ms=timestamp_ms,
            max_timestamp_ms=timestamp_ms,
        )

    def access_delegation_token(self, request: Any, context: RequestContext) -> Any:
        """Reject a RenewDelegationToken, ExpireDelegationToken or DescribeDelegationToken request."""
        response = RESPONSES[request.API_KEY](error_code=ErrorCode.DELEGATION_TOKEN_AUTH_DISABLED)
        if not _allows_token_requests(context):
            response.error_code = ErrorCode.DELEGATION_TOKEN_REQUEST_NOT_ALLOWED
            if request.API_KEY != ApiKey.DESCRIBE_DELEGATION_TOKEN:
                response.expiry_timestamp_ms = NO_TIMESTAMP
        return response

    def change_raft_voter(self, request: Any, context: RequestContext) -> Any:
        """Reject an AddRaftVoter or RemoveRaftVoter request."""
        if not context.is_authorized(CLUSTER_ALTER):
            code, message = ErrorCode.CLUSTER_AUTHORIZATION_FAILED, ErrorCode.CLUSTER_AUTHORIZATION_FAILED.text
        elif request.cluster_id not in (None, self._image().cluster_id):
            code, message = ErrorCode.INCONSISTENT_CLUSTER_ID, "The request has the id of another cluster."
        elif request.voter_id < 0 or request.voter_directory_id == ZERO_UUID:
            code, message = ErrorCode.INVALID_REQUEST, "The request needs a voter id and a directory id."
        else:
            code, message = ErrorCode.UNSUPPORTED_VERSION, "Odradek has no controller quorum whose voters could change."
        return RESPONSES[request.API_KEY](error_code=code, error_message=message)


def _allows_token_requests(context: RequestContext) -> bool:
    return context.listener.uses_sasl or (context.listener.uses_tls and context.principal != ANONYMOUS_PRINCIPAL)
