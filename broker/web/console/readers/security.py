"""Reads the listeners' security settings and the recent audit events for the console."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import chain, zip_longest

from odradek.broker.monitoring.components import MonitoredComponents
from odradek.broker.monitoring.security import SESSION
from odradek.broker.security.acl import CLUSTER_DESCRIBE, AclOperation
from odradek.broker.security.audit import CURRENT_EVENT_NS, MAX_OCCURRENCES
from odradek.broker.web.console.diagnosis.problems import Explanation, Finding, Problem
from odradek.broker.web.console.model import DenialRow, FailedLoginRow, ListenerRow, SecuritySummary, Visibility

MAX_LISTED_LOGINS, MAX_NAME_LENGTH, MAX_REASON_LENGTH = 4, 40, 120
SUPER_USER_ADVICE = "This request needs a super user, such as admin. No ACL can allow it."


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
                time_ms=offset_ms + times_ns[-1] // 1_000_000,
                principal=denial.principal,
                host=denial.host,
                operation=denial.permission.operation.name,
                resource_type=denial.permission.resource_type.name,
                resource_name=denial.resource_name,
            )
            for denial, times_ns in security.audit.recent_denials
        ),
        failed_logins=tuple(
            FailedLoginRow(
                time_ms=offset_ms + times_ns[-1] // 1_000_000,
                user=login.user,
                host=login.host,
                listener=login.listener,
                mechanism=login.mechanism,
                reason=login.reason,
            )
            for login, times_ns in security.audit.recent_failed_logins
        ),
    )


def check_access(components: MonitoredComponents) -> Iterator[Finding]:
    """Report the current failed logins and denials in `components`, except for denials that a new ACL has resolved.

    Some events are routine, and are reported only if they are frequent. Port scanners fail to log in without naming a
    user. People mistype their password on the login page, and their sessions end. Frameworks and UIs ask for configs
    and for details of the cluster, and continue without them.
    """
    if (security := components.security) is None:
        return
    now_ns, authorizer = components.clock.monotonic_ns(), security.authorizer

    def is_current(times_ns: Sequence[int], *, is_routine: bool) -> bool:
        count = sum(now_ns - time_ns < CURRENT_EVENT_NS for time_ns in times_ns)
        return count >= (MAX_OCCURRENCES if is_routine else 1)

    # Anyone can fail to log in with any name, so these failures share one finding, whose input is short and quoted.
    recent = list(security.audit.recent_failed_logins)
    unnamed_ns = defaultdict[str, list[int]](list)  # by host, because a client can fail for several reasons
    for login, times_ns in recent:
        unnamed_ns[login.host] += () if login.user else times_ns
    if clients := dict.fromkeys(
        f"{repr(login.user[:MAX_NAME_LENGTH]) if login.user else 'a client'} from {login.host} "
        f"({login.reason[:MAX_REASON_LENGTH]!r})"
        for login, times_ns in recent
        if is_current(times_ns, is_routine=login.mechanism == SESSION)
        and (login.user or is_current(unnamed_ns[login.host], is_routine=True))
    ):
        listed = ", ".join([*clients][:MAX_LISTED_LOGINS]) + " and others" * (len(clients) > MAX_LISTED_LOGINS)
        yield Finding(Problem.LOGINS_FAILING, f"Logins have failed for {listed}", Visibility.EVERYTHING)
    denials = defaultdict[str, dict[Finding, None]](dict)  # by principal, whose instances have the same denials
    for (principal, host, permission, name), times_ns in security.audit.recent_denials:
        is_routine = permission == CLUSTER_DESCRIBE or permission.operation == AclOperation.DESCRIBE_CONFIGS
        is_allowed = authorizer is None or authorizer.authorize(principal, host, permission, name, None)
        if is_current(times_ns, is_routine=is_routine) and not is_allowed:
            resource = f"{permission.resource_type.name.lower().replace('_', ' ')} “{name}”"
            message = f"{principal} was denied {permission.operation.name} on the {resource}"
            explanation = Explanation(next_step=SUPER_USER_ADVICE if permission.operation == AclOperation.ALL else "")
            finding = Finding(Problem.OPERATIONS_DENIED, message, Visibility.EVERYTHING, explanation=explanation)
            denials[principal][finding] = None
    # Each principal's first denial precedes all others, so that one application hides no other one.
    yield from filter(None, chain.from_iterable(zip_longest(*denials.values())))
