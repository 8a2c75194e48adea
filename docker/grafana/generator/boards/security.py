"""The security dashboard."""

from __future__ import annotations

from shapes import Dashboard, Row, per_second, series, time_series

LOGINS = "odradek_security_logins_total"
FAILURE, SUCCESS = 'result="failure"', 'result="success"'

BOARD = Dashboard(
    "odradek-security",
    "Odradek: security",
    "Logins, authorization and certificates. Empty for a broker without TLS, SASL or an authorizer.",
    (
        Row(
            "Authentication",
            (
                time_series(
                    "Successful logins",
                    "Successful logins per second. Every HTTP request with credentials is a login.",
                    (f"sum by (listener, mechanism) ({per_second(LOGINS, SUCCESS)})", "{{listener}} {{mechanism}}"),
                    unit="cps",
                ),
                time_series(
                    "Failed logins",
                    "Failed logins per second. The audit log has the user, address and reason.",
                    (f"sum by (listener, mechanism) ({per_second(LOGINS, FAILURE)})", "{{listener}} {{mechanism}}"),
                    unit="cps",
                ),
                time_series(
                    "Re-authentications",
                    "Re-authentications of open connections per second.",
                    (f"sum by (result) ({per_second('odradek_security_reauthentications_total')})", "{{result}}"),
                    unit="cps",
                ),
            ),
        ),
        Row(
            "Authorization",
            (
                time_series(
                    "Denied operations",
                    "Operations denied per second. The audit log has the principal and resource.",
                    (f"sum({per_second('odradek_security_denials_total')})", "total"),
                    (
                        f"sum by (operation, resource_type) ({per_second('odradek_security_denials_total')}) > 0",
                        "{{operation}} {{resource_type}}",
                    ),
                    unit="cps",
                ),
                time_series(
                    "ACLs", "ACLs that the authorizer enforces.", (series("odradek_security_acls"), "{{instance}}")
                ),
                time_series(
                    "Suppressed audit events",
                    "Events per second that the rate limit kept out of the audit log.",
                    (per_second("odradek_security_suppressed_audit_events_total"), "{{instance}}"),
                    unit="cps",
                ),
            ),
        ),
        Row(
            "Certificates and keys",
            (
                time_series(
                    "Time until certificate expiry",
                    "Remaining validity of each listener's certificate.",
                    (f"{series('odradek_security_certificate_expiry_timestamp_seconds')} - time()", "{{listener}}"),
                    unit="s",
                    width=12,
                ),
                time_series(
                    "JWKS refresh failures",
                    "Failed attempts per second to refresh the keys that verify OAUTHBEARER tokens.",
                    (per_second("odradek_security_jwks_refresh_failures_total"), "{{listener}}"),
                    unit="cps",
                    width=12,
                ),
            ),
        ),
    ),
)
