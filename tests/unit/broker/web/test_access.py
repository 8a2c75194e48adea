"""Logins to the HTTP server: where passwords are accepted, what is open, and the limits on failed logins."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import jwt
import pytest

from odradek.broker.quota.connections import ConnectionRateQuotas
from odradek.broker.quota.rates import QuotaWindows
from odradek.broker.security.audit import AuditLog
from odradek.broker.security.credentials import CredentialVerifier
from odradek.broker.security.oauth import UnsecuredJwtValidator
from odradek.broker.web.access import HttpAccessControl
from odradek.broker.web.server import HttpError, HttpPeer
from odradek.config.views import ConnectionLimits, HttpSecurityConfig
from tests.support.clients.http_client import basic

ANN, WRONG = basic("ann", "p:ä"), basic("ann", "wrong")
LOOPBACK, REMOTE, REMOTE_TLS = HttpPeer("127.0.0.1"), HttpPeer("10.0.0.1"), HttpPeer("10.0.0.1", is_tls=True)
HOUR_MS = 3_600_000


async def run_inline(call: Callable[[], Any]) -> Any:
    return call()


class Harness:
    """A secured broker with two SASL listeners, of which the second has the user ann."""

    def __init__(self, **settings: Any) -> None:
        self.audit = AuditLog(lambda: 0)
        self.authorizer = None
        self.is_loaded = True
        self.requires_certificate = False
        self.verifiers = [
            CredentialVerifier(
                mechanisms=("PLAIN",),
                plain_passwords=passwords,
                get_scram_credentials=dict,
                token_validator=None,
                run_in_executor=run_inline,
            )
            for passwords in ({"bob": "other"}, {"ann": "p:ä"})
        ]
        config = HttpSecurityConfig(**{"failure_delay_ms": 0, **settings})
        security: Any = self
        self.quotas = ConnectionRateQuotas(QuotaWindows(2, 1000), lambda: 0, ["KAFKA"], "KAFKA")
        self.gate = HttpAccessControl(
            rate_quotas=self.quotas,
            config=config,
            security=security,
            is_loaded=lambda: self.is_loaded,
            get_cluster_id=lambda: "cluster",
        )

    def is_secured(self) -> bool:
        return True

    def is_certificate_required(self) -> bool:
        return self.requires_certificate

    def map_certificate(self, certificate: bytes) -> str:
        return f"User:{certificate.decode()}"

    async def admit(self, authorization: str = "", peer: HttpPeer = LOOPBACK, path: str = "/") -> str | int:
        """Return the principal of a request, or the status code with which it is rejected."""
        try:
            return (await self.gate.admit(path, authorization, peer)).principal
        except HttpError as error:
            return int(error.status[:3])


@pytest.mark.parametrize(
    ("settings", "peer", "is_accepted"),
    [
        ({}, LOOPBACK, True),
        ({}, HttpPeer("::1"), True),
        ({}, HttpPeer("::ffff:127.0.0.1"), True),
        ({}, REMOTE, False),
        ({}, HttpPeer("::ffff:10.0.0.1"), False),
        ({"allows_plaintext_login": True}, REMOTE, True),
        ({"is_ssl_enabled": True}, REMOTE_TLS, True),
        ({"is_ssl_enabled": True, "allows_plaintext_login": True}, LOOPBACK, False),
    ],
)
async def test_passwords_need_tls_or_loopback(settings: dict[str, bool], peer: HttpPeer, is_accepted: bool) -> None:
    harness = Harness(**settings)
    outcomes = [await harness.admit(authorization, peer) for authorization in (ANN, WRONG, "")]
    assert outcomes == (["User:ann", 401, 401] if is_accepted else [403, 403, 403])


@pytest.mark.parametrize(
    "authorization",
    [WRONG, basic("eve", "p:ä"), basic("", ""), "Basic", "Basic é", "Basic YW5u", "Basic /zr/", "Bearer x"],
)
async def test_invalid_credentials_are_rejected_and_audited(authorization: str) -> None:
    harness = Harness()
    assert await harness.admit(authorization) == 401
    assert (harness.audit.failed_logins.total(), harness.audit.successful_logins.total()) == (1, 0)


@pytest.mark.parametrize("is_metrics_open", [False, True])
async def test_only_probes_and_open_metrics_work_without_login_and_during_startup(is_metrics_open: bool) -> None:
    harness = Harness(is_metrics_open=is_metrics_open)
    for harness.is_loaded, authorization, status in ((False, ANN, 503), (True, "", 401)):
        for path in ("/healthz", "/readyz", "/metrics", "/", "/status.json", "/live.js", "/future"):
            is_open = path in ("/healthz", "/readyz") or (path == "/metrics" and is_metrics_open)
            assert await harness.admit(authorization, path=path) == ("User:ANONYMOUS" if is_open else status)


async def test_required_certificate_excludes_passwords() -> None:
    harness, with_certificate = Harness(is_ssl_enabled=True), REMOTE_TLS._replace(certificate=b"cat")
    requests = [("", with_certificate), (ANN, with_certificate), (WRONG, with_certificate), (ANN, REMOTE_TLS)]
    assert [await harness.admit(*request) for request in requests] == ["User:cat", "User:ann", 401, "User:ann"]
    harness.requires_certificate = True
    assert [await harness.admit(*request) for request in requests] == ["User:cat", "User:cat", "User:cat", 403]


async def test_failed_login_is_delayed_without_delaying_others() -> None:
    harness = Harness(failure_delay_ms=HOUR_MS)
    attempt = asyncio.create_task(harness.admit(WRONG))
    await asyncio.sleep(0)  # the task runs until its delay begins
    assert harness.audit.failed_logins.total() == 1
    assert await harness.admit(ANN) == "User:ann"
    assert attempt.cancel()


async def test_logins_share_the_broker_wide_connection_rate() -> None:
    harness = Harness()
    harness.quotas.update_limits(ConnectionLimits(max_connection_creation_rate=100))
    while not harness.quotas.record_listener_connection("KAFKA"):
        pass
    await harness.admit(ANN, path="/readyz")
    assert await harness.admit(ANN, HttpPeer("::1", has_logged_in=True)) == "User:ann"
    assert not harness.quotas.throttled_ms["HTTP", "listener"]
    assert await harness.admit(ANN) == "User:ann"
    assert harness.quotas.throttled_ms["HTTP", "listener"]


async def test_unsigned_token_is_rejected_although_a_listener_accepts_it() -> None:
    harness = Harness()
    verifier = CredentialVerifier(
        mechanisms=("OAUTHBEARER",),
        plain_passwords={},
        get_scram_credentials=dict,
        token_validator=UnsecuredJwtValidator(subject_claim="sub", scope_claim="", required_scopes=[], clock_skew_s=0),
        run_in_executor=run_inline,
    )
    harness.verifiers.append(verifier)
    token = jwt.encode({"sub": "admin", "exp": 2**32}, None, "none")
    assert (await verifier.verify_token(token)).user == "admin"
    assert await harness.admit(f"Bearer {token}") == 401
