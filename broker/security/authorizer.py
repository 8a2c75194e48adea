"""ACL evaluation with the semantics of Kafka's StandardAuthorizer (KIP-801).

1. A super user may do everything.
2. Otherwise a matching DENY rule denies the operation, and else a matching ALLOW rule allows it.
3. If no rule matches, the operation is denied, unless `allow.everyone.if.no.acl.found` is set and the resource has no
   ACL at all, for any principal.

The host of a rule is `*`, an address or a CIDR block. As in Kafka, a stored block applies at every `metadata.version`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from logging import DEBUG
from typing import Final

from odradek.broker.security.acl import (
    SUPPORTED_PERMISSIONS,
    WILDCARD,
    WILDCARD_PRINCIPAL,
    Acl,
    AclOperation,
    AclPermissionType,
    PatternType,
    Permission,
    ResourceType,
    to_java_address,
)
from odradek.broker.security.audit import AuditLog
from odradek.broker.security.audit import logger as audit_logger
from odradek.broker.security.cidr import parse_cidr, to_address_number
from odradek.config.constants import ANONYMOUS_PRINCIPAL
from odradek.config.views import AuthorizerConfig

MAX_CACHED_DECISIONS: Final = 16_384
MAX_CACHED_NAME_LENGTH: Final = 256
_UNNAMED_RESOURCE: Final = "hardcode"
"""The name with which Kafka tests for access to a resource that has no ACL of its own."""

_is_audit_level_enabled: Final = audit_logger.isEnabledFor  # bound once, because every request calls it

_IMPLIED_BY: Final[dict[int, tuple[int, ...]]] = {
    AclOperation.DESCRIBE: (AclOperation.READ, AclOperation.WRITE, AclOperation.DELETE, AclOperation.ALTER),
    AclOperation.DESCRIBE_CONFIGS: (AclOperation.ALTER_CONFIGS,),
}
"""The operations whose ALLOW rules also allow another operation. DENY rules imply nothing."""


class StandardAuthorizer:
    """Decides whether a principal may perform an operation. Must be used on the event loop thread.

    Until the first `update`, only super users have access.

    Attributes:
        epoch: Increases whenever the ACLs change. A caller that caches a decision must discard it then.
    """

    def __init__(self, config: AuthorizerConfig, audit: AuditLog) -> None:
        self._config = config
        self._super_users = config.super_users
        self._allows_by_default = config.allow_everyone_if_no_acl_found
        self._audit = audit
        self._acls: Mapping[bytes, Acl] | None = None
        # (resource type, pattern type, resource name) -> principal -> ACL id -> ACL
        self._by_pattern: dict[tuple[int, int, str], dict[str, dict[bytes, Acl]]] = {}
        # (resource type, principal, operation) -> ACL id -> ALLOW rule
        self._grants: dict[tuple[int, str, int], dict[bytes, Acl]] = {}
        self._cidr_blocks: dict[bytes, range] = {}  # by ACL id
        self._prefix_lengths: Counter[int] = Counter()
        self._decisions: dict[tuple[str, str, Permission, str | None], bool] = {}
        self.epoch = 0

    @property
    def acl_count(self) -> int:
        """Number of ACLs."""
        return len(self._acls or ())

    @property
    def is_permissive(self) -> bool:
        """Whether an unknown or anonymous client can have access without any ACL that allows it."""
        return self._allows_by_default or ANONYMOUS_PRINCIPAL in self._super_users

    def update(self, acls: Mapping[bytes, Acl], changed_ids: Iterable[bytes] | None = None) -> None:
        """Replace the ACLs. The next decision uses the new ones.

        Args:
            acls: All ACLs by id. The mapping must not be modified afterwards.
            changed_ids: The distinct ids that may differ from the previous update. None compares all ACLs.
        """
        if acls is self._acls:
            return
        previous = self._acls or {}
        if changed_ids is None or self._acls is None:
            changed_ids = {*previous, *acls}
        for acl_id in changed_ids:
            old, new = previous.get(acl_id), acls.get(acl_id)
            if old is not None and old is not new:
                self._remove(acl_id, old)
            if new is not None and old is not new:
                self._add(acl_id, new)
        self._acls = acls
        self._decisions.clear()
        self.epoch += 1

    def copy_with(self, acls: Iterable[Acl]) -> StandardAuthorizer:
        """Return an authorizer with the same settings and only `acls`, to try out a change.

        Another thread may call this, and use the copy for decisions that are not audited.
        """
        copy = StandardAuthorizer(self._config, self._audit)
        copy.update({str(index).encode(): acl for index, acl in enumerate(acls)})
        return copy

    def is_super_user(self, principal: str) -> bool:
        """Return whether a principal is in super.users."""
        return principal in self._super_users

    def authorize(self, principal: str, host: str, permission: Permission, name: str, api_key: int | None) -> bool:
        """Return whether a client may perform an operation on a resource, which need not exist.

        Args:
            principal: The client's principal, such as "User:alice".
            host: The client's IP address.
            api_key: The API for the audit log, or -1 for HTTP. None leaves the decision out of the audit log.
        """
        is_allowed = self._get_decision(principal, host, permission, name)
        if api_key is not None and (not is_allowed or _is_audit_level_enabled(DEBUG)):
            self._audit.record_decision(is_allowed, principal, host, permission, name, api_key)
        return is_allowed

    def authorize_by_resource_type(self, principal: str, host: str, permission: Permission) -> bool:
        """Return whether a client may perform an operation on at least one resource of a type (KIP-679).

        Args:
            host: The client's IP address.
        """
        return self._get_decision(principal, host, permission, None)

    def could_authorize(self, principal: str, host: str, permission: Permission) -> bool:
        """Like `authorize_by_resource_type`, but also consider the operations that imply this one."""
        return any(
            self._get_decision(principal, host, Permission(AclOperation(operation), permission.resource_type), None)
            for operation in (permission.operation, *_IMPLIED_BY.get(permission.operation, ()))
        )

    def authorize_all_resources(self, principal: str, host: str, permission: Permission) -> bool:
        """Return whether a client may perform an operation on every resource of a type, whatever its name.

        Args:
            host: The client's IP address.
        """
        if principal in self._super_users:
            return True
        host = to_java_address(host)
        if not self._evaluate(principal, host, permission, ""):  # only the wildcard matches an empty name
            return False
        if (permission.resource_type, PatternType.LITERAL, WILDCARD) not in self._by_pattern:
            # Access is allowed by default, which any ACL cancels for its resources, so each pattern must allow it.
            return all(
                self._evaluate(principal, host, permission, name + "\0" * (pattern_type == PatternType.PREFIXED))
                for resource_type, pattern_type, name in self._by_pattern
                if resource_type == permission.resource_type
            )
        return not any(
            acl.permission_type != AclPermissionType.ALLOW and acl.operation in (permission.operation, AclOperation.ALL)
            for pattern, by_principal in self._by_pattern.items()
            if pattern[0] == permission.resource_type
            for acl in self._select_acls(by_principal, principal, host)
        )

    def authorized_operations(self, principal: str, host: str, resource_type: ResourceType, name: str) -> int:
        """Return the bit field of the operations that a client may perform on a resource (KIP-430).

        Args:
            host: The client's IP address.
            resource_type: TOPIC, GROUP or CLUSTER.
        """
        return sum(
            1 << permission.operation
            for permission in SUPPORTED_PERMISSIONS[resource_type]
            if self._get_decision(principal, host, permission, name)
        )

    def _get_decision(self, principal: str, host: str, permission: Permission, name: str | None) -> bool:
        """Return the decision for a resource, or for any resource of the type if `name` is None."""
        key = principal, host, permission, name
        is_allowed = self._decisions.get(key)
        if is_allowed is not None:
            return is_allowed
        if principal in self._super_users:
            is_allowed = True
        elif name is None:
            is_allowed = self._evaluate_by_resource_type(principal, to_java_address(host), permission)
        else:
            is_allowed = self._evaluate(principal, to_java_address(host), permission, name)
        if name is None or len(name) <= MAX_CACHED_NAME_LENGTH:
            if len(self._decisions) >= MAX_CACHED_DECISIONS:
                self._decisions.clear()
            self._decisions[key] = is_allowed
        return is_allowed

    def _evaluate(self, principal: str, host: str, permission: Permission, name: str) -> bool:
        operation, resource_type = permission
        patterns = [(resource_type, PatternType.LITERAL, name), (resource_type, PatternType.LITERAL, WILDCARD)]
        patterns += [
            (resource_type, PatternType.PREFIXED, name[:length])
            for length in self._prefix_lengths
            if length <= len(name)
        ]
        has_resource_acls = is_allowed = False
        for pattern in patterns:
            by_principal = self._by_pattern.get(pattern)
            if by_principal is None:
                continue
            has_resource_acls = True
            for acl in self._select_acls(by_principal, principal, host):
                is_match = acl.operation in (operation, AclOperation.ALL)
                if acl.permission_type != AclPermissionType.ALLOW:
                    if is_match:
                        return False
                elif is_match or acl.operation in _IMPLIED_BY.get(operation, ()):
                    is_allowed = True
        return is_allowed or (self._allows_by_default and not has_resource_acls and self._acls is not None)

    def _evaluate_by_resource_type(self, principal: str, host: str, permission: Permission) -> bool:
        """Return whether any ALLOW pattern is not completely covered by a DENY pattern."""
        if self._evaluate(principal, host, permission, _UNNAMED_RESOURCE):
            return True
        if self._is_denied(principal, host, permission, PatternType.LITERAL, WILDCARD):
            return False
        for grantee in (principal, WILDCARD_PRINCIPAL):
            for operation in (permission.operation, AclOperation.ALL):
                for acl_id, acl in self._grants.get((permission.resource_type, grantee, operation), {}).items():
                    if self._matches_host(acl_id, acl, host) and not self._is_covered_by_deny(
                        principal, host, permission, acl
                    ):
                        return True
        return False

    def _is_covered_by_deny(self, principal: str, host: str, permission: Permission, grant: Acl) -> bool:
        name = grant.resource_name
        if grant.pattern_type == PatternType.LITERAL and name == WILDCARD:
            return False
        return self._is_denied(principal, host, permission, grant.pattern_type, name) or any(
            self._is_denied(principal, host, permission, PatternType.PREFIXED, name[:length])
            for length in self._prefix_lengths
        )

    def _is_denied(self, principal: str, host: str, permission: Permission, pattern_type: int, name: str) -> bool:
        """Return whether a DENY rule with exactly this pattern applies."""
        by_principal = self._by_pattern.get((permission.resource_type, pattern_type, name))
        return by_principal is not None and any(
            acl.permission_type != AclPermissionType.ALLOW and acl.operation in (permission.operation, AclOperation.ALL)
            for acl in self._select_acls(by_principal, principal, host)
        )

    def _add(self, acl_id: bytes, acl: Acl) -> None:
        by_principal = self._by_pattern.setdefault((acl.resource_type, acl.pattern_type, acl.resource_name), {})
        by_principal.setdefault(acl.principal, {})[acl_id] = acl
        if acl.permission_type == AclPermissionType.ALLOW:
            self._grants.setdefault((acl.resource_type, acl.principal, acl.operation), {})[acl_id] = acl
        if acl.pattern_type == PatternType.PREFIXED:
            self._prefix_lengths[len(acl.resource_name)] += 1
        if "/" in acl.host:
            with suppress(ValueError):  # hosts were not validated before Kafka 4.4; such a rule matches no client
                self._cidr_blocks[acl_id] = parse_cidr(acl.host)

    def _remove(self, acl_id: bytes, acl: Acl) -> None:
        pattern = acl.resource_type, acl.pattern_type, acl.resource_name
        by_principal = self._by_pattern[pattern]
        del by_principal[acl.principal][acl_id]
        self._cidr_blocks.pop(acl_id, None)
        if not by_principal[acl.principal]:
            del by_principal[acl.principal]
        if not by_principal:
            del self._by_pattern[pattern]
        if acl.permission_type == AclPermissionType.ALLOW:
            key = acl.resource_type, acl.principal, acl.operation
            del self._grants[key][acl_id]
            if not self._grants[key]:
                del self._grants[key]
        if acl.pattern_type == PatternType.PREFIXED:
            length = len(acl.resource_name)
            self._prefix_lengths[length] -= 1
            if not self._prefix_lengths[length]:
                del self._prefix_lengths[length]

    def _select_acls(self, by_principal: dict[str, dict[bytes, Acl]], principal: str, host: str) -> Iterator[Acl]:
        """Yield the ACLs of one resource pattern that apply to a client."""
        for name in (principal, WILDCARD_PRINCIPAL):
            if name in by_principal:
                yield from [acl for acl_id, acl in by_principal[name].items() if self._matches_host(acl_id, acl, host)]

    def _matches_host(self, acl_id: bytes, acl: Acl, host: str) -> bool:
        if acl.host in (host, WILDCARD):
            return True
        block = self._cidr_blocks.get(acl_id)
        return block is not None and to_address_number(host) in block
