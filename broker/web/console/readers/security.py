"""Reads the listeners' security settings and the recent audit events for the console."""

from __future__ import annotations

from odradek.broker.monitoring.components import MonitoredComponents
from odradek.broker.web.console.model import DenialRow, FailedLoginRow, ListenerRow, SecuritySummary


def read_security(components: MonitoredComponents, *, includes_events: bool) -> SecuritySummary | None:
    """Describe the broker's security.

    Args:
        includes_events: Whether to list recent denials and failed logins, which name resources and clients.

    Returns:
        The summary, or None if the broker uses no security feature.
    """
    security = components.security
    if security is None:
        return None
    summary = SecuritySummary(
        listeners=tuple(ListenerRow(**listener._asdict()) for listener in security.describe_listeners()),
        acl_count=None if security.authorizer is None else security.authorizer.acl_count,
        denials=None,
        failed_logins=None,
    )
    if not includes_events:
        return summary
    offset_ms = components.clock.now_ms() - components.clock.monotonic_ns() // 1_000_000
    return summary._replace(
        is_permissive=security.authorizer is None or security.authorizer.is_permissive,
        denials=tuple(
            DenialRow(
                time_ms=offset_ms + denial.monotonic_ns // 1_000_000,
                principal=denial.principal,
                host=denial.host,
                operation=denial.permission.operation.name,
                resource_type=denial.permission.resource_type.name,
                resource_name=denial.resource_name,
            )
            for denial in reversed(list(security.audit.recent_denials))
        ),
        failed_logins=tuple(
            FailedLoginRow(
                time_ms=offset_ms + login.monotonic_ns // 1_000_000,
                user=login.user,
                host=login.host,
                listener=login.listener,
                mechanism=login.mechanism,
                reason=login.reason,
            )
            for login in reversed(list(security.audit.recent_failed_logins))
        ),
    )
