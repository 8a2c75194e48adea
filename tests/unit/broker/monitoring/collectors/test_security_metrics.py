"""Metrics of logins, denials, ACLs and certificates."""

from __future__ import annotations

from odradek.broker.security.acl import TOPIC_READ
from tests.support.harnesses.metrics import MetricsHarness
from tests.support.harnesses.monitored_security import CERTIFICATE_EXPIRY_MS, create_acl


def test_logins_are_counted_by_listener_mechanism_and_result(exported: MetricsHarness) -> None:
    audit = exported.security.audit
    for mechanism in ("PLAIN", "PLAIN", "none"):
        audit.record_failed_login(listener="CLIENT", mechanism=mechanism, host="h", reason="r")
    for is_repeated in (False, True, True, True, True):
        audit.record_login(
            listener="CLIENT", mechanism="PLAIN", host="h", principal="p", is_reauthentication=is_repeated
        )

    def count(name: str, mechanism: str, result: str) -> float | None:
        return exported.value(f"odradek_security_{name}_total", listener="CLIENT", mechanism=mechanism, result=result)

    assert [count("logins", mechanism, "failure") for mechanism in ("PLAIN", "none", "OAUTHBEARER")] == [2, 1, 0]
    assert (count("logins", "PLAIN", "success"), count("reauthentications", "PLAIN", "success")) == (1, 4)
    assert [
        exported.value(f"kafka_server_socketservermetrics_{result}_{kind}_total", listener="CLIENT")
        for kind in ("authentication", "reauthentication")
        for result in ("successful", "failed")
    ] == [1, 3, 4, 0]


def test_denials_acls_and_keys(exported: MetricsHarness) -> None:
    labels = {"operation": "READ", "resource_type": "TOPIC"}
    assert exported.value("odradek_security_denials_total", **labels) == 0
    user = exported.security.create_user(create_acl(TOPIC_READ, "a"))
    for topic in "abc":
        user.is_authorized(TOPIC_READ, topic, is_audited=True)
    assert exported.value("odradek_security_denials_total", **labels) == 2
    assert exported.value("odradek_security_acls") == exported.value("kafka_server_plugins_acls_total_count") == 1
    expiry = "odradek_security_certificate_expiry_timestamp_seconds"
    assert exported.value(expiry, listener="CLIENT") == CERTIFICATE_EXPIRY_MS / 1000
    assert exported.value(expiry, listener="INTERNAL") is None
    assert exported.value("odradek_security_jwks_refresh_failures_total", listener="CLIENT") == 2
