"""Handlers for the ACL, SCRAM credential and SASL APIs.

DescribeAcls (key 29), CreateAcls (30) and DeleteAcls (31), versions 1 to 3:

- v1 adds pattern types, v2 is flexible, and v3 adds the user resource type.
- Without `authorizer.class.name`, every request fails with SECURITY_DISABLED.
- A change is enforced, also on open connections, before the response is sent.
- An unknown enum value (such as resource type 0) gets INVALID_REQUEST in CreateAcls and DeleteAcls, and matches nothing
  in DescribeAcls. Kafka closes the connection or fails the request instead.

DescribeUserScramCredentials (key 50) and AlterUserScramCredentials (51), version 0:

- Responses contain only mechanisms and iteration counts, never salts or keys.

SaslHandshake (key 17), versions 0 to 1, and SaslAuthenticate (36), versions 0 to 2:

- Logins do not reach the dispatcher (see `security/sasl.py`). Any other request fails with ILLEGAL_SASL_STATE.

See KIP-140, KIP-290, KIP-554 and Kafka's AclApis, ScramControlManager and ScramImage.
"""

from __future__ import annotations

from collections.abc import Callable

from odradek.broker.api.admin.authorization import authorize
from odradek.broker.api.errors import to_error_code
from odradek.broker.metadata.controller.acls import (
    AclDeleteResult,
    matches,
    plan_create_acls,
    plan_delete_acls,
)
from odradek.broker.metadata.controller.base import Controller
from odradek.broker.metadata.controller.credentials import (
    AlterCredentialResult,
    DescribeCredentialResult,
    Upsertion,
    describe_credentials,
    plan_alter_credentials,
)
from odradek.broker.metadata.errors import MetadataError, SecurityDisabled
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.network.route import RequestContext
from odradek.broker.runtime.slicing import sliced
from odradek.broker.security.acl import CLUSTER_ALTER, CLUSTER_DESCRIBE, Acl, AclFilter
from odradek.protocol.codec.lazy import lazy_map
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.alter_user_scram_credentials import (
    AlterUserScramCredentialsRequest,
    AlterUserScramCredentialsResponse,
    AlterUserScramCredentialsResult,
)
from odradek.protocol.messages.create_acls import AclCreationResult, CreateAclsRequest, CreateAclsResponse
from odradek.protocol.messages.delete_acls import (
    DeleteAclsFilterResult,
    DeleteAclsMatchingAcl,
    DeleteAclsRequest,
    DeleteAclsResponse,
)
from odradek.protocol.messages.describe_acls import (
    AclDescription,
    DescribeAclsRequest,
    DescribeAclsResource,
    DescribeAclsResponse,
)
from odradek.protocol.messages.describe_user_scram_credentials import (
    CredentialInfo,
    DescribeUserScramCredentialsRequest,
    DescribeUserScramCredentialsResponse,
    DescribeUserScramCredentialsResult,
)
from odradek.protocol.messages.sasl_authenticate import SaslAuthenticateRequest, SaslAuthenticateResponse
from odradek.protocol.messages.sasl_handshake import SaslHandshakeRequest, SaslHandshakeResponse


class ScramCredentialsApi:
    """Handles DescribeUserScramCredentials and AlterUserScramCredentials."""

    def __init__(self, controller: Controller, image: Callable[[], MetadataImage]) -> None:
        self._controller = controller
        self._image = image

    async def describe_user_scram_credentials(
        self, request: DescribeUserScramCredentialsRequest, context: RequestContext
    ) -> DescribeUserScramCredentialsResponse:
        """Return each user's SCRAM mechanisms and iteration counts."""
        try:
            authorize(context, CLUSTER_DESCRIBE)
        except MetadataError as exc:
            code, message = to_error_code(exc, context), str(exc)
            denied = DescribeUserScramCredentialsResult(error_code=code, error_message=message)
            return DescribeUserScramCredentialsResponse(
                error_code=code, error_message=message, results=[denied] * len(request.users or ())
            )
        await self._controller.refresh()
        image, users = self._image(), [user.name for user in request.users or ()]
        if not users:
            users = sorted({name async for name, _ in sliced(image.access.credentials)})
        return DescribeUserScramCredentialsResponse(
            error_message=None,
            results=[
                _build_describe_credentials_result(result, context)
                async for result in sliced(describe_credentials(image, users))
            ],
        )

    async def alter_user_scram_credentials(
        self, request: AlterUserScramCredentialsRequest, context: RequestContext
    ) -> AlterUserScramCredentialsResponse:
        """Set and delete credentials."""
        deletions = [(entry.name, entry.mechanism) for entry in request.deletions]
        upsertions = [
            Upsertion(entry.name, entry.mechanism, entry.iterations, bytes(entry.salt), bytes(entry.salted_password))
            for entry in request.upsertions
        ]
        try:
            authorize(context, CLUSTER_ALTER)
            results = await self._controller.execute(
                lambda image: plan_alter_credentials(image, deletions, upsertions),
                size=len(deletions) + len(upsertions),
            )
        except MetadataError as exc:
            users = dict.fromkeys([user for user, _ in deletions] + [entry.user for entry in upsertions])
            results = [AlterCredentialResult(user, exc.detached()) for user in users]
        return AlterUserScramCredentialsResponse(
            results=[_build_alter_credentials_result(result, context) for result in results]
        )


def _build_describe_credentials_result(
    result: DescribeCredentialResult, context: RequestContext
) -> DescribeUserScramCredentialsResult:
    response_entry = DescribeUserScramCredentialsResult(
        user=result.user,
        error_message=None,
        credential_infos=[
            CredentialInfo(mechanism=mechanism, iterations=iterations) for mechanism, iterations in result.credentials
        ],
    )
    if result.error is not None:
        response_entry.error_code, response_entry.error_message = (
            to_error_code(result.error, context),
            str(result.error),
        )
    return response_entry


def _build_alter_credentials_result(
    result: AlterCredentialResult, context: RequestContext
) -> AlterUserScramCredentialsResult:
    response_entry = AlterUserScramCredentialsResult(user=result.user, error_message=None)
    if result.error is not None:
        response_entry.error_code, response_entry.error_message = (
            to_error_code(result.error, context),
            str(result.error),
        )
    return response_entry


class SaslApi:
    """Rejects SASL requests on a listener without SASL, and after login unless they are a re-authentication."""

    def sasl_handshake(self, request: SaslHandshakeRequest, context: RequestContext) -> SaslHandshakeResponse:
        """Return ILLEGAL_SASL_STATE."""
        return SaslHandshakeResponse(error_code=ErrorCode.ILLEGAL_SASL_STATE)

    def sasl_authenticate(self, request: SaslAuthenticateRequest, context: RequestContext) -> SaslAuthenticateResponse:
        """Return ILLEGAL_SASL_STATE."""
        return SaslAuthenticateResponse(
            error_code=ErrorCode.ILLEGAL_SASL_STATE, error_message="No SASL authentication is in progress."
        )


class AclsApi:
    """Handles DescribeAcls, CreateAcls and DeleteAcls.

    Args:
        new_acl_id: Generates the 16-byte UUID of a new ACL.
    """

    def __init__(
        self, controller: Controller, image: Callable[[], MetadataImage], new_acl_id: Callable[[], bytes]
    ) -> None:
        self._controller = controller
        self._image = image
        self._new_acl_id = new_acl_id

    async def describe_acls(self, request: DescribeAclsRequest, context: RequestContext) -> DescribeAclsResponse:
        """Return the ACLs that match the filter, grouped by resource."""
        try:
            if context.authorizer is None:
                raise SecurityDisabled("No Authorizer is configured on the broker")
            authorize(context, CLUSTER_DESCRIBE)
        except MetadataError as exc:
            return DescribeAclsResponse(error_code=to_error_code(exc, context), error_message=str(exc))
        await self._controller.refresh()
        acl_filter = AclFilter(
            request.resource_type_filter,
            request.resource_name_filter,
            request.pattern_type_filter,
            request.principal_filter,
            request.host_filter,
            request.operation,
            request.permission_type,
        )
        resources: dict[tuple[int, str, int], DescribeAclsResource] = {}
        async for acl in sliced(self._image().access.acls.values()):  # also yields between ACLs that do not match
            if not matches(acl_filter, acl):
                continue
            resource_type, name, pattern_type = acl[:3]
            resource = resources.setdefault(
                (resource_type, name, pattern_type),
                DescribeAclsResource(resource_type=resource_type, resource_name=name, pattern_type=pattern_type),
            )
            resource.acls.append(
                AclDescription(
                    principal=acl.principal,
                    host=acl.host,
                    operation=acl.operation,
                    permission_type=acl.permission_type,
                )
            )
        return DescribeAclsResponse(error_message=None, resources=list(resources.values()))

    async def create_acls(self, request: CreateAclsRequest, context: RequestContext) -> CreateAclsResponse:
        """Create ACLs. Each creation succeeds or fails independently."""
        acls = [
            Acl(
                creation.resource_type,
                creation.resource_name,
                creation.resource_pattern_type,
                creation.principal,
                creation.host,
                creation.operation,
                creation.permission_type,
            )
            for creation in request.creations
        ]
        errors: list[MetadataError | None]
        try:
            _authorize_change(context)
            errors = await self._controller.execute(
                lambda image: plan_create_acls(image, acls, self._new_acl_id), size=len(acls)
            )
        except MetadataError as exc:
            errors = [exc.with_traceback(None)] * len(acls)  # this frame would be in a reference cycle
        return CreateAclsResponse(results=[_build_creation_result(error, context) for error in errors])

    async def delete_acls(self, request: DeleteAclsRequest, context: RequestContext) -> DeleteAclsResponse:
        """Delete the ACLs that match the filters."""
        filters = [
            AclFilter(
                acl_filter.resource_type_filter,
                acl_filter.resource_name_filter,
                acl_filter.pattern_type_filter,
                acl_filter.principal_filter,
                acl_filter.host_filter,
                acl_filter.operation,
                acl_filter.permission_type,
            )
            for acl_filter in request.filters
        ]
        try:
            _authorize_change(context)
            results = await self._controller.execute(
                lambda image: plan_delete_acls(image, filters), size=len(filters) * (1 + len(self._image().access.acls))
            )
        except MetadataError as exc:
            results = [AclDeleteResult(error=exc.with_traceback(None))] * len(filters)
        return DeleteAclsResponse(
            filter_results=lazy_map(lambda result: _build_filter_result(result, context), results)
        )


def _authorize_change(context: RequestContext) -> None:
    if context.authorizer is None:
        raise SecurityDisabled("No Authorizer is configured.")
    authorize(context, CLUSTER_ALTER)


def _build_creation_result(error: MetadataError | None, context: RequestContext) -> AclCreationResult:
    if error is None:
        return AclCreationResult(error_message=None)
    return AclCreationResult(error_code=to_error_code(error, context), error_message=str(error))


def _build_filter_result(result: AclDeleteResult, context: RequestContext) -> DeleteAclsFilterResult:
    if result.error is not None:
        return DeleteAclsFilterResult(error_code=to_error_code(result.error, context), error_message=str(result.error))
    return DeleteAclsFilterResult(
        error_message=None,
        matching_acls=lazy_map(
            lambda acl: DeleteAclsMatchingAcl(
                error_message=None,
                resource_type=acl.resource_type,
                resource_name=acl.resource_name,
                pattern_type=acl.pattern_type,
                principal=acl.principal,
                host=acl.host,
                operation=acl.operation,
                permission_type=acl.permission_type,
            ),
            result.deleted,
        ),
    )
