"""Metrics of logins, authorization and certificates. Imported only by a broker that uses a security feature.

Counters are exported as 0 before their first event, because `rate()` misses the events that create a series.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator

from odradek.broker.monitoring.components import MonitoredSecurity
from odradek.broker.monitoring.metrics.table import Labels, MetricSet, Rows, label_items
from odradek.broker.security.acl import SUPPORTED_PERMISSIONS, TRANSACTIONAL_ID_DESCRIBE, TRANSACTIONAL_ID_WRITE

METRICS = MetricSet[MonitoredSecurity]()
AUTHORIZER_METRICS = MetricSet[MonitoredSecurity]()
"""Exported only if there is an authorizer."""


def _count_logins(security: MonitoredSecurity, *, is_reauthentication: bool) -> Iterator[tuple[Labels, int]]:
    successes, failures = security.audit.successful_logins, security.audit.failed_logins
    keys = {
        (listener.name, mechanism, is_reauthentication)
        for listener in security.describe_listeners()
        for mechanism in listener.mechanisms
    }
    for key in sorted(keys.union(successes, failures)):
        listener, mechanism, is_key_reauthentication = key
        if is_key_reauthentication == is_reauthentication:
            yield (listener, mechanism, "success"), successes[key]
            yield (listener, mechanism, "failure"), failures[key]


logins = METRICS.table(
    ("listener", "mechanism", "result"), lambda security: _count_logins(security, is_reauthentication=False)
)
logins.counter(
    "odradek_security_logins",
    "Logins by result (success or failure). The mechanism SSL is a TLS handshake; every HTTP request is a login",
)

reauthentications = METRICS.table(
    ("listener", "mechanism", "result"), lambda security: _count_logins(security, is_reauthentication=True)
)
reauthentications.counter(
    "odradek_security_reauthentications",
    "SASL re-authentications of open connections (KIP-368) by result (success or failure)",
)


def _sum_by_listener(security: MonitoredSecurity, *, is_reauthentication: bool) -> Rows[Counter[str]]:
    totals: dict[str, Counter[str]] = defaultdict(Counter)
    for (listener, _, result), count in _count_logins(security, is_reauthentication=is_reauthentication):
        totals[listener][result] += count
    return label_items(totals.items())


jmx_logins = METRICS.table(("listener",), lambda security: _sum_by_listener(security, is_reauthentication=False))
jmx_logins.counter(
    "kafka_server_socketservermetrics_successful_authentication",
    "Successful logins",
    lambda results: results["success"],
)
jmx_logins.counter(
    "kafka_server_socketservermetrics_failed_authentication", "Failed logins", lambda results: results["failure"]
)

jmx_reauthentications = METRICS.table(
    ("listener",), lambda security: _sum_by_listener(security, is_reauthentication=True)
)
jmx_reauthentications.counter(
    "kafka_server_socketservermetrics_successful_reauthentication",
    "Successful re-authentications",
    lambda results: results["success"],
)
jmx_reauthentications.counter(
    "kafka_server_socketservermetrics_failed_reauthentication",
    "Failed re-authentications",
    lambda results: results["failure"],
)

audit = METRICS.scalars(lambda security: security.audit)
audit.counter(
    "odradek_security_suppressed_audit_events",
    "Events that the rate limit kept out of the audit log; the other counters include them",
    lambda audit: audit.suppressed_count,
)
audit.gauge(
    "kafka_network_socketserver_expiredconnectionskilledcount",
    "Connections closed since startup because the client did not re-authenticate in time",
    lambda audit: audit.expired_session_count,
)

listeners = METRICS.table(
    ("listener",), lambda security: [((listener.name,), listener) for listener in security.describe_listeners()]
)
listeners.gauge(
    "odradek_security_certificate_expiry_timestamp_seconds",
    "Unix time at which the listener's certificate expires",
    lambda listener: None if listener.certificate_expiry_ms is None else listener.certificate_expiry_ms / 1000,
)

jwks_failures = METRICS.table(
    ("listener",), lambda security: label_items(security.count_jwks_refresh_failures().items())
)
jwks_failures.counter(
    "odradek_security_jwks_refresh_failures", "Failed attempts to refresh the keys that verify OAUTHBEARER tokens"
)


def _count_denials(security: MonitoredSecurity) -> Rows[int]:
    counts = security.audit.denials
    common = {TRANSACTIONAL_ID_DESCRIBE, TRANSACTIONAL_ID_WRITE}.union(*SUPPORTED_PERMISSIONS.values())
    for permission in sorted(common.union(counts)):
        yield (permission.operation.name, permission.resource_type.name), counts[permission]


denials = AUTHORIZER_METRICS.table(("operation", "resource_type"), _count_denials)
denials.counter(
    "odradek_security_denials",
    "Operations that the authorizer denied, excluding resources that are only omitted from a listing",
)

acls = AUTHORIZER_METRICS.scalars(lambda security: security.authorizer)
acls.gauge("odradek_security_acls", "ACLs that the authorizer enforces", lambda authorizer: authorizer.acl_count)
acls.gauge(
    "kafka_server_plugins_acls_total_count",
    "ACLs that the authorizer enforces",
    lambda authorizer: authorizer.acl_count,
)
