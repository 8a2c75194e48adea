"""Lists, creates and deletes ACLs, and finds out who would unexpectedly lose or gain access."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NamedTuple

from odradek.broker.admin.operator import Operator, is_broker_config_set, raise_for_results
from odradek.broker.client.errors import ClientError, ResponseError
from odradek.broker.client.requests import build_describe_acls
from odradek.broker.security.acl import (
    CLUSTER_ACTION,
    CLUSTER_ALTER,
    CLUSTER_DESCRIBE,
    CLUSTER_RESOURCE_NAME,
    PRINCIPAL_WITHOUT_ACLS,
    WILDCARD,
    WILDCARD_PRINCIPAL,
    Acl,
    AclFilter,
    AclOperation,
    AclPermissionType,
    PatternType,
    Permission,
    ResourceType,
    find_pattern_mistake,
)
from odradek.protocol.messages.create_acls import AclCreation, CreateAclsRequest
from odradek.protocol.messages.delete_acls import DeleteAclsFilter, DeleteAclsRequest

if TYPE_CHECKING:
    from odradek.broker.security.authorizer import StandardAuthorizer

ALLOW_EVERYONE = "allow.everyone.if.no.acl.found"
MAX_FILTERS_PER_REQUEST = 100
"""The broker limits the product of the filters and the existing ACLs."""


class ResourcePattern(NamedTuple):
    """The resources that an ACL applies to, or a filter on them. In a filter, a name of None matches every name."""

    resource_type: ResourceType
    name: str | None
    pattern_type: PatternType

    @classmethod
    def of(cls, acl: Acl) -> ResourcePattern:
        """Return the pattern of an ACL."""
        return cls(ResourceType(acl.resource_type), acl.resource_name, PatternType(acl.pattern_type))

    def __str__(self) -> str:
        return (
            f"ResourcePattern(resourceType={self.resource_type.name}, name={self.name}, "
            f"patternType={self.pattern_type.name})"
        )

    @property
    def label(self) -> str:
        """The pattern as users write it, such as `topic orders*`."""
        suffix = WILDCARD if self.pattern_type == PatternType.PREFIXED else ""
        return f"{self.resource_type.name.lower().replace('_', ' ')} {self.name}{suffix}"

    @property
    def mistake(self) -> str:
        """Why the pattern does not match what it appears to, or ""."""
        return find_pattern_mistake(self.resource_type, self.name or "", self.pattern_type)

    def covers(self, other: ResourcePattern) -> bool:
        """Return whether this pattern matches every name that `other` matches."""
        if self.pattern_type == PatternType.PREFIXED:
            return self.resource_type == other.resource_type and (other.name or "").startswith(self.name or "")
        return self == other or (self.resource_type, self.name) == (other.resource_type, WILDCARD)


ANY_RESOURCE = ResourcePattern(ResourceType.ANY, None, PatternType.ANY)
CLUSTER = ResourcePattern(ResourceType.CLUSTER, CLUSTER_RESOURCE_NAME, PatternType.LITERAL)


class AclPlan(NamedTuple):
    """A change of ACLs. `side_effects` has a sentence for each unexpected loss or gain of access."""

    created: tuple[Acl, ...] = ()
    deleted: tuple[Acl | AclFilter, ...] = ()
    side_effects: tuple[str, ...] = ()


async def describe_acls(
    operator: Operator, resource: ResourcePattern = ANY_RESOURCE, principal: str | None = None
) -> list[Acl]:
    """Return the ACLs that match a filter, or raise ClientError."""
    response = await operator.client.request(build_describe_acls(*resource, principal))
    raise_for_results([response])
    return await operator.client.compute(
        lambda: [_read_acl(each, entry) for each in response.resources for entry in each.acls]
    )


def _read_acl(resource: Any, entry: Any) -> Acl:
    try:
        return Acl(
            resource_type=ResourceType(resource.resource_type),
            resource_name=resource.resource_name,
            pattern_type=PatternType(resource.pattern_type),
            principal=entry.principal,
            host=entry.host,
            operation=AclOperation(entry.operation),
            permission_type=AclPermissionType(entry.permission_type),
        )
    except ValueError as error:
        raise ClientError(f"The broker returned an unknown kind of ACL: {error}") from error


async def plan_acl_change(operator: Operator, *, create: Collection[Acl] = (), delete: Collection[Acl] = ()) -> AclPlan:
    """Plan to create ACLs, which may already exist, and to delete others. Raises ClientError."""
    changed = await operator.client.compute(lambda: set(map(ResourcePattern.of, (*create, *delete))))
    if not changed:
        return AclPlan()
    selection = min(changed)._replace(pattern_type=PatternType.MATCH) if len(changed) == 1 else ANY_RESOURCE
    current = await describe_acls(operator, selection)

    def build_plan(allows_everyone: bool) -> AclPlan:
        before = set(current)
        after = before.difference(delete).union(create)
        effects = _find_default_changes(changed, before, after) if allows_everyone else []
        if CLUSTER in changed:
            effects[:0] = _find_lockouts(operator, before, after, allows_everyone)
        return AclPlan(tuple(sorted(create)), tuple(sorted(delete)), tuple(effects))

    allows_everyone = False
    if operator.authorizer is not None:
        allows_everyone = _is_allowed(operator.authorizer.copy_with(()), PRINCIPAL_WITHOUT_ACLS, "", CLUSTER_ALTER)
    elif delete or CLUSTER in changed:  # other changes can neither open a resource nor lock out an administrator
        with suppress(ClientError):
            allows_everyone = await is_broker_config_set(operator, ALLOW_EVERYONE)
    return await operator.client.compute(lambda: build_plan(allows_everyone))


async def plan_acl_removal(operator: Operator, resource: ResourcePattern, entries: Collection[Any]) -> AclPlan:
    """Plan to delete by filter, as Kafka's tool does. Raises ClientError.

    Args:
        entries: Tuples of a principal, a host, an operation and a permission type. Empty means all.
    """
    filters = sorted(entries) or [(None, None, AclOperation.ANY, AclPermissionType.ANY)]
    plan = AclPlan()
    with suppress(ResponseError):  # an operator who is denied Describe may still delete that denial
        matches = [acl for acl in await describe_acls(operator, resource) if not entries or acl[3:] in entries]
        plan = await plan_acl_change(operator, delete=matches)
    return plan._replace(deleted=tuple(AclFilter._make((*resource, *entry)) for entry in filters))


async def apply_acl_plan(operator: Operator, plan: AclPlan) -> list[Acl]:
    """Carry out a plan, and return the deleted ACLs. Raises ClientError."""
    if plan.created:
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
            for acl in plan.created
        ]
        request, details = CreateAclsRequest(creations=creations), _build_audit_details(plan.created)
        response = await operator.client.send_change("create_acls", request, lambda r: r.results, details=details)
        raise_for_results(response.results, is_change=True)
    deleted: list[Acl] = []
    for start in range(0, len(plan.deleted), MAX_FILTERS_PER_REQUEST):
        deleted += await _delete(operator, plan.deleted[start : start + MAX_FILTERS_PER_REQUEST])
    return deleted


async def _delete(operator: Operator, acls: Sequence[Acl | AclFilter]) -> list[Acl]:
    filters = [
        DeleteAclsFilter(
            resource_type_filter=acl.resource_type,
            resource_name_filter=acl.resource_name,
            pattern_type_filter=acl.pattern_type,
            principal_filter=acl.principal,
            host_filter=acl.host,
            operation=acl.operation,
            permission_type=acl.permission_type,
        )
        for acl in acls
    ]
    request, details = DeleteAclsRequest(filters=filters), _build_audit_details(acls)
    response = await operator.client.send_change("delete_acl", request, lambda r: r.filter_results, details=details)
    matches = [acl for result in response.filter_results for acl in result.matching_acls]
    raise_for_results([*response.filter_results, *matches], is_change=True)
    return [_read_acl(acl, acl) for acl in matches]


def _build_audit_details(acls: Sequence[Acl | AclFilter]) -> dict[str, str]:
    def join(values: Iterable[str | None]) -> str:
        return ",".join(map(str, dict.fromkeys(values)))

    return {
        "acl_principal": join(acl.principal for acl in acls),
        "acl_host": join(acl.host for acl in acls),
        "permission": join(AclPermissionType(acl.permission_type).name for acl in acls),
        "operations": join(AclOperation(acl.operation).name for acl in acls),
        "resource": join(
            f"{ResourceType(acl.resource_type).name}:{PatternType(acl.pattern_type).name}:{acl.resource_name}"
            for acl in acls
        ),
    }


# --- side effects


def _find_default_changes(changed: set[ResourcePattern], before: set[Acl], after: set[Acl]) -> list[str]:
    """Describe the resources that get their first ACL or lose their last one."""

    def select_uncovered(acls: set[Acl]) -> set[ResourcePattern]:
        patterns = set(map(ResourcePattern.of, acls))
        wide = [each for each in patterns if each.pattern_type == PatternType.PREFIXED or each.name == WILDCARD]
        return {each for each in changed - patterns if not any(other.covers(each) for other in wide)}

    was_open, is_open, effects = select_uncovered(before), select_uncovered(after), []
    if closed := was_open - is_open:
        effects.append(f"The {min(closed).label} gets its first ACL, so {ALLOW_EVERYONE} no longer opens it to others.")
    if opened := is_open - was_open:
        effects.append(f"The {min(opened).label} loses its last ACL, so it is open to all if {ALLOW_EVERYONE} is true.")
    return effects


def _find_lockouts(operator: Operator, before: set[Acl], after: set[Acl], allows_everyone: bool) -> list[str]:
    """Describe whether the operator or the brokers lose their access to the cluster."""
    from odradek.broker.security.audit import AuditLog
    from odradek.broker.security.authorizer import StandardAuthorizer
    from odradek.config.views import AuthorizerConfig

    authorizer = operator.authorizer
    if authorizer is None:  # a client cannot read super.users
        authorizer = StandardAuthorizer(AuthorizerConfig(frozenset(), allows_everyone), AuditLog(lambda: 0))
    before, after = ({acl for acl in acls if acl.resource_type == ResourceType.CLUSTER} for acls in (before, after))
    old, new, effects = authorizer.copy_with(before), authorizer.copy_with(after), []

    def is_lost(principal: str, permission: Permission) -> bool:
        check = principal, operator.host, permission
        return _is_allowed(old, *check) and not _is_allowed(new, *check)

    if operator.principal and any(is_lost(operator.principal, each) for each in (CLUSTER_ALTER, CLUSTER_DESCRIBE)):
        effects.append(
            f"This locks you out: {operator.principal} can then manage ACLs and users only if it is in super.users."
        )
    if _revokes_cluster_action(before, after) or any(is_lost(acl.principal, CLUSTER_ACTION) for acl in before ^ after):
        effects.append("Brokers that log in as this principal may no longer be able to reach each other.")
    return effects


def _is_allowed(authorizer: StandardAuthorizer, principal: str, host: str, permission: Permission) -> bool:
    return authorizer.authorize(principal, host, permission, CLUSTER_RESOURCE_NAME, None)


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
