"""A plan names the side effects of a change of ACLs."""

from __future__ import annotations

from unittest.mock import AsyncMock, Mock

import pytest

from odradek.broker.admin import acls
from odradek.broker.admin.client import BlockingAdminClient, run_blocking
from odradek.broker.admin.operator import Operator
from odradek.broker.security.acl import Acl, AclOperation, AclPermissionType, PatternType, ResourceType
from odradek.broker.security.audit import AuditLog
from odradek.broker.security.authorizer import StandardAuthorizer
from odradek.config.views import AuthorizerConfig

OWN = Acl(
    ResourceType.CLUSTER,
    "kafka-cluster",
    PatternType.LITERAL,
    "User:ann",
    "*",
    AclOperation.ALTER,
    AclPermissionType.ALLOW,
)
DENY_ALL = OWN._replace(principal="User:*", permission_type=AclPermissionType.DENY)
BROKER = OWN._replace(principal="User:broker", operation=AclOperation.CLUSTER_ACTION)
TOPIC = OWN._replace(resource_type=ResourceType.TOPIC, resource_name="orders")


@pytest.mark.parametrize(
    ("existing", "changed", "allows_everyone", "expected"),
    [
        ([OWN], OWN, False, ["locks you out"]),
        ([OWN, OWN._replace(principal="User:*")], OWN, False, []),
        ([OWN], DENY_ALL, False, ["locks you out"]),
        ([OWN], DENY_ALL._replace(host="192.0.2.0/24"), False, ["locks you out"]),
        ([OWN], DENY_ALL._replace(host="192.0.2.9"), False, []),
        ([OWN, BROKER], BROKER, False, ["Brokers"]),
        *(
            ([OWN, BROKER._replace(host=host)], BROKER._replace(host=host), False, ["Brokers"])
            for host in ("10.0.0.1", "10.0.0.0/8", "2001:db8::/32", "not:an:address")
        ),
        ([OWN, BROKER, BROKER._replace(operation=AclOperation.ALL)], BROKER, False, []),
        ([OWN, BROKER], DENY_ALL._replace(operation=AclOperation.CLUSTER_ACTION), False, ["Brokers"]),
        ([OWN, BROKER], DENY_ALL._replace(operation=AclOperation.ALL, host="10.0.0.0/8"), False, ["Brokers"]),
        ([OWN, BROKER], DENY_ALL._replace(operation=AclOperation.ALL, principal="User:eve"), False, []),
        ([], BROKER, True, ["locks you out", "first ACL"]),
        ([OWN], TOPIC, False, []),
        ([TOPIC], TOPIC._replace(pattern_type=PatternType.PREFIXED), True, ["first ACL"]),
        ([TOPIC], TOPIC, True, ["last ACL"]),
        ([TOPIC, TOPIC._replace(resource_name="*")], TOPIC, True, []),
    ],
)
def test_side_effects(existing, changed, allows_everyone, expected, monkeypatch) -> None:
    monkeypatch.setattr(acls, "describe_acls", AsyncMock(return_value=existing))
    monkeypatch.setattr(acls, "is_broker_config_set", AsyncMock(return_value=allows_everyone))
    authorizer = StandardAuthorizer(AuthorizerConfig(frozenset(), allows_everyone), AuditLog(lambda: 0))
    operators = [Operator(BlockingAdminClient(Mock()), "User:ann", host="192.0.2.1", authorizer=authorizer)]
    if changed.host == "*" and expected != ["first ACL"]:  # the command line does not know its address
        operators.append(Operator(BlockingAdminClient(Mock()), "User:ann"))
    for operator in operators:
        plan = run_blocking(
            acls.plan_acl_change(operator, **{"delete" if changed in existing else "create": [changed]})
        )
        assert all(phrase in effect for phrase, effect in zip(expected, plan.side_effects, strict=True))
