"""A real authorizer and audit log with fake listeners, for tests of the metrics and the console."""

from __future__ import annotations

from collections.abc import Callable

from odradek.broker.monitoring.components import ListenerSecurity
from odradek.broker.security.acl import Acl, AclPermissionType, PatternType, Permission
from odradek.broker.security.audit import AuditLog
from odradek.broker.security.authorizer import StandardAuthorizer
from odradek.broker.web.server import HttpUser
from odradek.config.views import AuthorizerConfig

CERTIFICATE_EXPIRY_MS = 4_000_000_000_000


def create_acl(permission: Permission, name: str, *, is_denied: bool = False, principal: str = "User:ann") -> Acl:
    """Return an ACL for any host. A name such as "a*" is a prefix."""
    is_prefix = len(name) > 1 and name.endswith("*")
    return Acl(
        resource_type=permission.resource_type,
        resource_name=name[:-1] if is_prefix else name,
        pattern_type=PatternType.PREFIXED if is_prefix else PatternType.LITERAL,
        principal=principal,
        host="*",
        operation=permission.operation,
        permission_type=AclPermissionType.DENY if is_denied else AclPermissionType.ALLOW,
    )


class FakeSecurity:
    """A broker with a SASL_SSL and a PLAINTEXT listener, whose super user is User:admin."""

    def __init__(self, monotonic_ns: Callable[[], int], *, allows_by_default: bool = False) -> None:
        self.audit = AuditLog(monotonic_ns)
        config = AuthorizerConfig(frozenset({"User:admin"}), allows_by_default)
        self.authorizer: StandardAuthorizer | None = StandardAuthorizer(config, self.audit)

    def create_user(self, *acls: Acl, principal: str = "User:ann") -> HttpUser:
        """Replace the ACLs and return a user who is subject to them."""
        assert self.authorizer is not None
        self.authorizer.update({b"%d" % index: acl for index, acl in enumerate(acls)})
        return HttpUser(principal, "10.0.0.1", self.authorizer)

    def is_secured(self) -> bool:
        return True

    def describe_listeners(self) -> list[ListenerSecurity]:
        return [
            ListenerSecurity("CLIENT", "SASL_SSL", ("PLAIN", "OAUTHBEARER"), "CN=broker", CERTIFICATE_EXPIRY_MS),
            ListenerSecurity("INTERNAL", "PLAINTEXT"),
        ]

    def count_jwks_refresh_failures(self) -> dict[str, int]:
        return {"CLIENT": 2}
