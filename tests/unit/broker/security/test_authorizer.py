"""ACL evaluation and the audit log. The conformance tests compare the decisions with Apache Kafka's."""

from __future__ import annotations

import logging
from collections.abc import Callable

import pytest

from odradek.broker.security.acl import (
    GROUP_READ,
    TOPIC_DESCRIBE,
    TOPIC_DESCRIBE_CONFIGS,
    TOPIC_READ,
    TOPIC_WRITE,
    Acl,
    AclOperation,
    AclPermissionType,
    PatternType,
    Permission,
    ResourceType,
)
from odradek.broker.security.audit import MAX_EVENTS_PER_SECOND, AuditLog
from odradek.broker.security.authorizer import StandardAuthorizer
from odradek.config.views import AuthorizerConfig
from odradek.protocol.api_keys import ApiKey

ALICE, HOST = "User:alice", "10.0.0.1"


def parse_acls(rules: str) -> dict[bytes, Acl]:
    """Parse topic rules such as "allow read orders; deny all ord.. User:bob 10.0.0.2", where ".." marks a prefix."""
    acls = {}
    for rule in filter(None, rules.split(";")):
        permission_type, operation, name, principal, host = [*rule.split(), *(ALICE, "*")[len(rule.split()) - 3 :]]
        acls[rule.strip().encode()] = Acl(
            ResourceType.TOPIC,
            name.removesuffix(".."),
            PatternType.PREFIXED if name.endswith("..") else PatternType.LITERAL,
            principal,
            host,
            AclOperation[operation.upper()],
            AclPermissionType[permission_type.upper()],
        )
    return acls


def create_authorizer(
    rules: str | None, *, allow_everyone: bool = False, monotonic_ns: Callable[[], int] = lambda: 0
) -> tuple[StandardAuthorizer, AuditLog]:
    audit = AuditLog(monotonic_ns)
    authorizer = StandardAuthorizer(AuthorizerConfig(frozenset({"User:admin"}), allow_everyone), audit)
    if rules is not None:
        authorizer.update(parse_acls(rules))
    return authorizer, audit


@pytest.mark.parametrize(
    ("rules", "permission", "expected", "expected_if_everyone_is_allowed"),
    [
        ("", TOPIC_READ, False, True),
        (None, TOPIC_READ, False, False),
        ("allow read orders", TOPIC_READ, True, True),
        ("allow read orders", TOPIC_WRITE, False, False),
        ("allow read orders", GROUP_READ, False, True),
        ("allow read order", TOPIC_READ, False, True),
        ("allow read order..", TOPIC_READ, True, True),
        ("allow read orders..", TOPIC_READ, True, True),
        ("allow read orders-eu..", TOPIC_READ, False, True),
        ("allow read *", TOPIC_READ, True, True),
        ("allow read *..", TOPIC_READ, False, True),
        ("allow all orders", TOPIC_WRITE, True, True),
        ("allow read orders User:bob", TOPIC_READ, False, False),
        ("allow read orders Group:alice", TOPIC_READ, False, False),
        ("allow read orders User:*", TOPIC_READ, True, True),
        ("allow read orders User:alice 10.0.0.1", TOPIC_READ, True, True),
        ("allow read orders User:alice 10.0.0.2", TOPIC_READ, False, False),
        ("allow write orders", TOPIC_DESCRIBE, True, True),
        ("allow create orders", TOPIC_DESCRIBE, False, False),
        ("allow alter_configs orders", TOPIC_DESCRIBE_CONFIGS, True, True),
        ("allow all orders; deny read orders", TOPIC_DESCRIBE, True, True),
        ("allow read orders; deny describe orders", TOPIC_DESCRIBE, False, False),
        ("allow read orders; deny all o.. User:*", TOPIC_READ, False, False),
        ("allow read orders; deny read * User:alice 10.0.0.1", TOPIC_READ, False, False),
    ],
)
def test_decision(
    rules: str | None, permission: Permission, expected: bool, expected_if_everyone_is_allowed: bool
) -> None:
    for allow_everyone, decision in ((False, expected), (True, expected_if_everyone_is_allowed)):
        authorizer, _ = create_authorizer(rules, allow_everyone=allow_everyone)
        assert authorizer.authorize(ALICE, HOST, permission, "orders", None) is decision
        assert authorizer.authorize("User:admin", HOST, permission, "orders", None)


def test_ipv6_hosts_are_compared_in_java_notation() -> None:
    authorizer, _ = create_authorizer("allow read a User:alice 0:0:0:0:0:0:0:1; allow read b User:alice ::1")
    assert [authorizer.authorize(ALICE, "::1", TOPIC_READ, name, None) for name in "ab"] == [True, False]


def test_update_applies_to_cached_decisions() -> None:
    authorizer, _ = create_authorizer(None, allow_everyone=True)
    for rules, expected in (
        ("allow read or..", True),
        ("allow read or..; deny read or..", False),
        ("allow read or..", True),
        ("allow write or..", False),
        ("", True),
    ):
        authorizer.update(parse_acls(rules))
        assert authorizer.authorize(ALICE, HOST, TOPIC_READ, "orders", None) is expected


@pytest.mark.parametrize(
    ("rules", "expected"),
    [
        ("", False),
        ("allow read a", False),
        ("allow write a", True),
        ("allow write a; deny write a", False),
        ("allow write a..; deny write a", True),
        ("allow all ab..; deny write a..", False),
        ("allow write a..; deny write ab..", True),
        ("allow write *; deny write h..", True),
        ("allow write a; deny all *", False),
        ("allow write a User:*; deny write a", False),
        ("allow write a User:*; deny write a User:bob", True),
        ("allow write a User:alice 10.0.0.2", False),
        ("allow write a; allow write b; deny write a", True),
    ],
)
def test_authorization_for_any_topic(rules: str, expected: bool) -> None:
    assert create_authorizer(rules)[0].authorize_by_resource_type(ALICE, HOST, TOPIC_WRITE) is expected


def test_incremental_update_applies_to_authorization_for_any_topic() -> None:
    authorizer, _ = create_authorizer("allow write a")
    for rules, changed_id, expected in (
        ("allow write a; deny write a", b"deny write a", False),
        ("allow write a", b"deny write a", True),
        ("", b"allow write a", False),
    ):
        authorizer.update(parse_acls(rules), [changed_id])
        assert authorizer.authorize_by_resource_type(ALICE, HOST, TOPIC_WRITE) is expected


def test_authorized_operations_include_implied_ones() -> None:
    authorizer, _ = create_authorizer("allow read a")
    assert authorizer.authorized_operations(ALICE, HOST, ResourceType.TOPIC, "a") == 1 << 3 | 1 << 8


def test_denials_are_counted_exactly_and_logged_at_a_limited_rate(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    now_ns = 0
    authorizer, audit = create_authorizer("", monotonic_ns=lambda: now_ns)
    for _ in range(2 * MAX_EVENTS_PER_SECOND):
        audit.record_failed_login(listener="L", mechanism="PLAIN", host=HOST, reason="wrong password")
    caplog.clear()
    share = MAX_EVENTS_PER_SECOND * 9 // 10
    for _ in range(share + 5):
        authorizer.authorize(ALICE, HOST, TOPIC_READ, "a", ApiKey.FETCH)
    authorizer.authorize(ALICE, HOST, TOPIC_READ, "a", None)
    assert (len(caplog.messages), audit.denials[TOPIC_READ]) == (share, share + 5)
    now_ns = 10**9
    authorizer.authorize(ALICE, HOST, TOPIC_READ, 'a" api=x', ApiKey.FETCH)
    assert caplog.messages[-1].endswith(r'resource="a\" api=x" api=FETCH suppressed=5')


def test_flood_of_denials_does_not_hide_those_of_another_tenant(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    authorizer, audit = create_authorizer("", monotonic_ns=lambda: 0)
    flood = [ALICE] * MAX_EVENTS_PER_SECOND
    for principal in (*flood, "User:bob", *flood):
        authorizer.authorize(principal, HOST, TOPIC_READ, "a", ApiKey.FETCH)
    assert "User:bob" in caplog.text
    assert {denial.principal for denial, _ in audit.recent_denials} == {ALICE, "User:bob"}


@pytest.mark.parametrize(
    ("block", "inside", "outside"),
    [
        ("10.0.0.0/24", ["10.0.0.0", "10.0.0.255"], ["10.0.1.0", "9.255.255.255", "::a00:1"]),
        ("010.0.0.77/08", ["10.9.9.9"], ["8.0.0.1"]),
        ("10.0.0.1/32", ["10.0.0.1"], ["10.0.0.2"]),
        ("0.0.0.0/0", ["255.255.255.255"], ["::1", "unknown"]),
        ("::/0", ["::1", "ffff::"], ["10.0.0.1"]),
        ("2001:DB8::5/32", ["2001:db8::", "2001:db8:ffff::1"], ["2001:db9::"]),
        ("[0fe80::%1]/+010", ["fe80::1%eth0"], ["fec0::1"]),
        *((block, [], ["10.0.0.1"]) for block in ("10.0.0.1/33", "10.0.0/8", "::ffff:10.0.0.0/104", "10.0.0.1/")),
    ],
)
def test_cidr_block_allows_and_denies_its_addresses(block: str, inside: list[str], outside: list[str]) -> None:
    allowing, _ = create_authorizer(f"allow read orders {ALICE} {block}")
    denying, _ = create_authorizer(f"allow read *; deny read * {ALICE} {block}")
    for host in inside + outside:
        for authorizer, expected in ((allowing, host in inside), (denying, host in outside)):
            assert authorizer.authorize(ALICE, host, TOPIC_READ, "orders", None) == expected, host
            assert authorizer.authorize_by_resource_type(ALICE, host, TOPIC_READ) == expected, host
        assert denying.authorize_all_resources(ALICE, host, TOPIC_READ) == (host in outside)
