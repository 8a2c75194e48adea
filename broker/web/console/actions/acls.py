"""The list of ACLs, and the forms that create and delete them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from enum import IntEnum
from functools import partial
from hashlib import sha256
from typing import Any, NamedTuple, TypeVar

from odradek.broker.client.requests import build_describe_acls
from odradek.broker.metadata.controller.acls import ANY, AclFilter, find_acls
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.security.acl import (
    CLUSTER_ALTER,
    CLUSTER_DESCRIBE,
    CLUSTER_RESOURCE_NAME,
    PATTERN_HINT,
    PRINCIPAL_WITHOUT_ACLS,
    VALID_OPERATIONS,
    WILDCARD,
    WILDCARD_PRINCIPAL,
    Acl,
    AclOperation,
    AclPermissionType,
    PatternType,
    Permission,
    ResourceType,
    find_acl_mistake,
    find_pattern_mistake,
    is_user_principal,
    normalize_host,
    parse_pattern,
)
from odradek.broker.web.console.actions.forms import (
    Form,
    FormError,
    find_denial,
    handle_form,
    read_form,
    redirect,
    send_action,
    send_lookup,
)
from odradek.broker.web.console.context import PageContext, PageRenderers
from odradek.broker.web.console.pagination import ListQuery, ResultPage, paginate, parse_list_query, parse_params
from odradek.broker.web.server import HttpResponse, HttpUser
from odradek.protocol.messages.create_acls import AclCreation, CreateAclsRequest
from odradek.protocol.messages.delete_acls import DeleteAclsFilter, DeleteAclsRequest

Choice = TypeVar("Choice", bound=IntEnum)

NO_AUTHORIZER_REASON = (
    "This broker has no authorizer, so every client that can connect has full access. "
    "Set authorizer.class.name to use ACLs."
)
RESOURCE_TYPES = {each.name: each.name.capitalize().replace("_", " ") for each in VALID_OPERATIONS}
ACL_SORT_KEYS = {"": lambda acl: (acl.principal, acl)}
_FILTER_FIELDS = ("q", "resource_type", "resource_name")
_MAX_REDIRECT_SEARCH_LENGTH = 128


class AclRow(NamedTuple):
    """An ACL with the names of its codes. `digest` identifies it in links, for which its names can be too long."""

    principal: str
    resource_type: str
    resource_name: str
    pattern_type: str
    permission_type: str
    operation: str
    host: str
    digest: str
    mistake: str


def build_acl_row(acl: Acl) -> AclRow:
    """Describe an ACL for a page or the audit log."""
    return AclRow(
        principal=acl.principal,
        resource_type=ResourceType(acl.resource_type).name,
        resource_name=acl.resource_name,
        pattern_type=PatternType(acl.pattern_type).name,
        permission_type=AclPermissionType(acl.permission_type).name,
        operation=AclOperation(acl.operation).name,
        host=acl.host,
        digest=_compute_digest(acl),
        mistake=find_acl_mistake(acl),
    )


def paginate_acls(acls: Iterable[Acl], query: ListQuery, get_name: Callable[[Acl], str]) -> ResultPage[AclRow]:
    """Like `paginate`. Rows are built only for the requested page, because their digests are slow to compute."""
    result: ResultPage[Any] = paginate(acls, query, ACL_SORT_KEYS, get_name)
    return result._replace(rows=tuple(map(build_acl_row, result.rows)))


def _compute_digest(value: object) -> str:
    return sha256(ascii(value).encode()).hexdigest()[:32]


async def describe_acls(
    page: PageContext, *, resource_type: int = ANY, resource_name: str | None = None, principal: str | None = None
) -> list[Acl]:
    """Return the ACLs that match, including the prefixes and wildcards that cover `resource_name`. Raises HttpError."""
    if page.user.authorizer is None:
        return []
    request = build_describe_acls(resource_type, resource_name, PatternType.MATCH, principal)
    response = await send_lookup(page, request, CLUSTER_DESCRIBE)
    acls: list[Acl] = await page.run_in_executor(
        lambda: [
            Acl(
                resource_type=resource.resource_type,
                resource_name=resource.resource_name,
                pattern_type=resource.pattern_type,
                principal=entry.principal,
                host=entry.host,
                operation=entry.operation,
                permission_type=entry.permission_type,
            )
            for resource in response.resources
            for entry in resource.acls
        ]
    )
    page.reserve_memory(acls)
    return acls


async def _describe_filtered(page: PageContext, filters: dict[str, str]) -> list[Acl]:
    resource_type = ResourceType.__members__.get(filters.get("resource_type", ""), ANY)
    return await describe_acls(page, resource_type=resource_type, resource_name=filters.get("resource_name"))


def _parse_filters(page: PageContext) -> dict[str, str]:
    params = parse_params(page.request.query)
    return {name: value for name in _FILTER_FIELDS if (value := params.get(name, "").strip())}


def _find_denial(page: PageContext) -> str:
    if page.user.authorizer is None:
        return NO_AUTHORIZER_REASON
    return find_denial(page, CLUSTER_ALTER, CLUSTER_RESOURCE_NAME)


async def show_acls(page: PageContext) -> PageRenderers:
    """Serve /acls."""
    query, filters = parse_list_query(page.request.query, ACL_SORT_KEYS), _parse_filters(page)
    acls = await _describe_filtered(page, filters)
    result = await page.run_in_executor(lambda: paginate_acls(acls, query, lambda acl: acl.principal))
    return page.page(
        "acls.html",
        page=result,
        form=Form(filters),
        error=None,
        resource_types=RESOURCE_TYPES,
        has_authorizer=page.user.authorizer is not None,
        denial=_find_denial(page),
    )._replace(json_value=lambda: result)


async def create_acls(page: PageContext) -> PageRenderers | HttpResponse:
    """Handle /new-acl, which creates one ACL for each selected operation."""
    form = await read_form(page)

    async def submit() -> HttpResponse:
        acls = _parse_acls(form)
        await _confirm_side_effects(page, form, acls, is_deletion=False)
        creations = [
            AclCreation(
                resource_type=acl.resource_type,
                resource_name=acl.resource_name,
                resource_pattern_type=acl.pattern_type,
                principal=acl.principal,
                host=acl.host,
                operation=acl.operation,
                permission_type=acl.permission_type,
            )
            for acl in acls
        ]
        request, details = CreateAclsRequest(creations=creations), _build_audit_details(acls)
        await send_action(page, "create_acls", request, lambda response: response.results, details=details)
        return redirect("acls", q=acls[0].principal[:_MAX_REDIRECT_SEARCH_LENGTH])

    types_by_operation = {
        operation.name: [each.name for each in VALID_OPERATIONS if _is_valid(operation, each)]
        for operation in AclOperation
        if operation != ANY
    }
    return await handle_form(
        page,
        form,
        submit,
        "new_acl.html",
        resource_types=RESOURCE_TYPES,
        types_by_operation=types_by_operation,
        denial=_find_denial(page),
    )


def _is_valid(operation: AclOperation, resource_type: ResourceType) -> bool:
    return operation == AclOperation.ALL or operation in VALID_OPERATIONS[resource_type]


def _parse_acls(form: Form) -> list[Acl]:
    principal = form.get_text("principal")
    if not is_user_principal(principal):
        raise FormError("Enter User: and an exact name, such as User:alice, or User:* for everyone.", "principal")
    permission_type = _parse_choice(form, "permission_type", (AclPermissionType.ALLOW, AclPermissionType.DENY))
    resource_type = _parse_choice(form, "resource_type", tuple(VALID_OPERATIONS))
    name, pattern_type = CLUSTER_RESOURCE_NAME, PatternType.LITERAL
    if resource_type != ResourceType.CLUSTER:
        name, pattern_type = parse_pattern(form.get_text("resource_name"))
    if not name or find_pattern_mistake(resource_type, name, pattern_type):
        raise FormError(PATTERN_HINT, "resource_name")
    operations = [operation for operation in AclOperation if form[operation.name]]
    if not operations or not all(_is_valid(operation, resource_type) for operation in operations):
        names = ", ".join(operation.name for operation in VALID_OPERATIONS[resource_type])
        raise FormError(f"Select operations of this resource type: {names} or ALL.", "operations")
    if (host := normalize_host(form.get_text("host") or WILDCARD)) is None:
        raise FormError("Enter an IP address or a CIDR block. ACLs do not match host names.", "host")
    return [Acl(resource_type, name, pattern_type, principal, host, each, permission_type) for each in operations]


def _parse_choice(form: Form, field: str, choices: Sequence[Choice]) -> Choice:
    for choice in choices:
        if choice.name == form[field]:
            return choice
    raise FormError("Choose one of the options.", field)


async def delete_acl(page: PageContext) -> PageRenderers | HttpResponse:
    """Handle /delete-acl. The query has the ACL's `digest`, and the filters of the list to return to."""
    form, filters = await read_form(page), _parse_filters(page)
    acls = await _describe_filtered(page, filters)
    acl = await page.run_in_executor(
        lambda: next((each for each in acls if _compute_digest(each) == form["digest"]), None)
    )
    missing_reason = "This ACL does not exist. It may have been deleted already."

    async def submit() -> HttpResponse:
        if acl is None:
            raise FormError("Nothing was deleted.")
        await _confirm_side_effects(page, form, [acl], is_deletion=True)
        exact_filter = DeleteAclsFilter(
            resource_type_filter=acl.resource_type,
            resource_name_filter=acl.resource_name,
            pattern_type_filter=acl.pattern_type,
            principal_filter=acl.principal,
            host_filter=acl.host,
            operation=acl.operation,
            permission_type=acl.permission_type,
        )
        request, details = DeleteAclsRequest(filters=[exact_filter]), _build_audit_details([acl])
        await send_action(page, "delete_acl", request, lambda response: response.filter_results, details=details)
        return redirect("acls", **filters)

    denial = _find_denial(page) or ("" if acl else missing_reason)
    return await handle_form(page, form, submit, "delete_acl.html", row=acl and build_acl_row(acl), denial=denial)


def _build_audit_details(acls: Sequence[Acl]) -> dict[str, str]:
    row = build_acl_row(acls[0])
    return {
        "acl_principal": row.principal,
        "acl_host": row.host,
        "permission": row.permission_type,
        "operations": ",".join(AclOperation(acl.operation).name for acl in acls),
        "resource": f"{row.resource_type}:{row.pattern_type}:{row.resource_name}",
    }


async def _confirm_side_effects(page: PageContext, form: Form, acls: Sequence[Acl], *, is_deletion: bool) -> None:
    """Raise FormError if the change has side effects, unless the user has confirmed the same change and effects."""
    if _find_denial(page):
        return
    find = partial(find_side_effects, page.user, page.client.image, acls, is_deletion=is_deletion)
    effects = await page.run_in_executor(find)
    if effects and form["confirmation"] != (digest := _compute_digest((acls, effects))):
        form["expected_confirmation"] = digest
        raise FormError(" ".join([*effects, "Nothing has been changed yet."]), "confirmation")


def find_side_effects(user: HttpUser, image: MetadataImage, acls: Sequence[Acl], *, is_deletion: bool) -> list[str]:
    """Describe who would unexpectedly lose or gain access. Call this in an executor.

    Args:
        acls: The ACLs to create or delete, which differ only in their operations.
    """
    assert user.authorizer is not None
    acl, effects = acls[0], []
    resource_type = ResourceType(acl.resource_type)
    name = acl.resource_name + "\0" * (acl.pattern_type == PatternType.PREFIXED)  # has no literal ACL
    current = set(find_acls(image, AclFilter(resource_type, name, PatternType.MATCH, None, None, ANY, ANY)))
    changed = current - set(acls) if is_deletion else current | set(acls)
    before, after = user.authorizer.copy_with(current), user.authorizer.copy_with(changed)

    def compare(principal: str, *operations: AclOperation) -> set[int]:
        """Return 1 for the operations that are gained, and -1 for those that are lost."""
        checks = [(principal, user.host, Permission(each, resource_type), name, None) for each in operations]
        return {after.authorize(*check) - before.authorize(*check) for check in checks}

    if resource_type == ResourceType.CLUSTER:
        if -1 in compare(user.principal, AclOperation.ALTER, AclOperation.DESCRIBE):
            effects.append(f"This locks you out: {user.principal} could no longer manage ACLs and users here.")
        if -1 in compare(acl.principal, AclOperation.CLUSTER_ACTION) or _revokes_cluster_action(current, changed):
            effects.append("Brokers that log in as this principal may no longer be able to reach each other.")
    default_changes = compare(PRINCIPAL_WITHOUT_ACLS, *VALID_OPERATIONS[resource_type])
    if not current and -1 in default_changes:
        effects.append(
            "This is the first ACL of the resource, so allow.everyone.if.no.acl.found stops applying to it. "
            "Clients without an ACL lose access."
        )
    if current == set(acls) and 1 in default_changes:
        effects.append(
            "This is the last ACL of the resource, so allow.everyone.if.no.acl.found then opens it to every client."
        )
    return effects


def _revokes_cluster_action(before: set[Acl], after: set[Acl]) -> bool:
    """Return whether a grant of CLUSTER_ACTION is deleted or denied for any host, which may be a broker's."""

    def select(acls: set[Acl], permission_type: AclPermissionType) -> set[tuple[str, str]]:
        return {
            (acl.principal, acl.host)
            for acl in acls
            if acl.permission_type == permission_type
            and acl.operation in (AclOperation.CLUSTER_ACTION, AclOperation.ALL)
        }

    granted = select(before, AclPermissionType.ALLOW)
    return not granted <= select(after, AclPermissionType.ALLOW) or any(
        denied == grantee or WILDCARD_PRINCIPAL in (denied, grantee)
        for denied, _ in select(after - before, AclPermissionType.DENY)
        for grantee, _ in granted
    )
