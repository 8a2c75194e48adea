"""Collectors for logins, authorization and certificates. Imported only by a broker that uses a security feature.

Counters are exported as 0 before their first event, because `rate()` misses the events that create a series.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from odradek.broker.monitoring.components import MonitoredSecurity
from odradek.broker.monitoring.metrics.catalog import custom, jmx
from odradek.broker.monitoring.metrics.sources import AnySource, MetricSource, Sample, scalar_source
from odradek.broker.security.acl import SUPPORTED_PERMISSIONS, TRANSACTIONAL_ID_DESCRIBE, TRANSACTIONAL_ID_WRITE


def security_sources(security: MonitoredSecurity) -> Iterator[AnySource]:
    """Yield the sources for the metrics of the components in `security`."""
    audit, authorizer = security.audit, security.authorizer
    yield MetricSource(custom.LOGINS, partial(_login_samples, security, is_reauthentication=False))
    yield MetricSource(custom.REAUTHENTICATIONS, partial(_login_samples, security, is_reauthentication=True))
    for metric, result, is_reauthentication in (
        (jmx.SUCCESSFUL_AUTHENTICATIONS, "success", False),
        (jmx.FAILED_AUTHENTICATIONS, "failure", False),
        (jmx.SUCCESSFUL_REAUTHENTICATIONS, "success", True),
        (jmx.FAILED_REAUTHENTICATIONS, "failure", True),
    ):
        yield MetricSource(metric, partial(_listener_samples, security, result, is_reauthentication))
    yield scalar_source(custom.SUPPRESSED_AUDIT_EVENTS, lambda: audit.suppressed_count)
    yield MetricSource(custom.CERTIFICATE_EXPIRY, partial(_certificate_samples, security))
    yield MetricSource(
        custom.JWKS_REFRESH_FAILURES,
        lambda: [((listener,), count) for listener, count in security.count_jwks_refresh_failures().items()],
    )
    if authorizer is not None:
        yield MetricSource(custom.DENIALS, partial(_denial_samples, security))
        yield scalar_source(custom.ACLS, lambda: authorizer.acl_count)
        yield scalar_source(jmx.ACLS, lambda: authorizer.acl_count)


def _login_samples(security: MonitoredSecurity, is_reauthentication: bool) -> Iterator[Sample]:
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


def _listener_samples(security: MonitoredSecurity, result: str, is_reauthentication: bool) -> list[Sample]:
    totals: dict[str, float] = {}
    for (listener, _, sample_result), count in _login_samples(security, is_reauthentication):
        if sample_result == result:
            totals[listener] = totals.get(listener, 0) + count
    return [((listener,), total) for listener, total in totals.items()]


def _denial_samples(security: MonitoredSecurity) -> Iterator[Sample]:
    denials = security.audit.denials
    common = {TRANSACTIONAL_ID_DESCRIBE, TRANSACTIONAL_ID_WRITE}.union(*SUPPORTED_PERMISSIONS.values())
    for permission in sorted(common.union(denials)):
        yield (permission.operation.name, permission.resource_type.name), denials[permission]


def _certificate_samples(security: MonitoredSecurity) -> Iterator[Sample]:
    for listener in security.describe_listeners():
        if listener.certificate_expiry_ms is not None:
            yield (listener.name,), listener.certificate_expiry_ms / 1000
