"""Decides who sent an HTTP request and whether it is served. Imported only by a broker that uses a security feature.

See docs/design/adr/0027-http-security.md.
"""

from __future__ import annotations

import asyncio
import base64
import socket
import ssl
import zlib
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

from odradek.broker.monitoring.security import BASIC, BEARER, CERTIFICATE, SESSION, BrokerSecurity
from odradek.broker.network.memory import RequestMemory
from odradek.broker.network.transport import PlaintextTransport, Transport
from odradek.broker.quota.connections import ConnectionRateQuotas
from odradek.broker.runtime.fair_semaphore import FairSemaphore
from odradek.broker.runtime.resource_limit import ResourceLimit
from odradek.broker.security.acl import CLUSTER_DESCRIBE, CLUSTER_RESOURCE_NAME, WILDCARD
from odradek.broker.security.credentials import OAUTHBEARER, AuthenticationError, CredentialVerifier, Identity
from odradek.broker.web.health import METRICS_PATH, PROBE_PATHS
from odradek.broker.web.server import HttpError, HttpPeer, HttpUser
from odradek.config.listeners import is_loopback
from odradek.config.views import HTTP_LISTENER_NAME, HttpSecurityConfig

if TYPE_CHECKING:
    from odradek.broker.network.tls_transport import TlsAcceptor

UNAUTHORIZED = "401 Unauthorized"
_TLS_HANDSHAKE_RECORD = b"\x16"


class _LoginAttempt:
    """The user name that a client claims, and its principal once the claim is proven."""

    user = ""
    principal = ""


class HttpAccessControl:
    """Authenticates each request. Nothing is cached, so a changed credential applies to the next request.

    Args:
        is_loaded: Returns whether the credentials and ACLs have been loaded.
        get_cluster_id: Returns the cluster id, or an empty string until then.
        rate_quotas: The first login on a connection counts against the broker-wide connection rate.
        tls_acceptor: None if no listener uses TLS.
    """

    def __init__(
        self,
        *,
        config: HttpSecurityConfig,
        security: BrokerSecurity,
        is_loaded: Callable[[], bool],
        get_cluster_id: Callable[[], str],
        rate_quotas: ConnectionRateQuotas,
        tls_acceptor: TlsAcceptor | None = None,
    ) -> None:
        self._tls_acceptor = tls_acceptor
        self._first_handshake_steps = FairSemaphore(1)  # each computes a signature
        self._config = config
        self._security = security
        self._audit = security.audit
        self._is_loaded = is_loaded
        self._get_cluster_id = get_cluster_id
        self._rate_quotas = rate_quotas
        # PBKDF2 may use one thread of the pool that also serves Kafka requests.
        self._login_turns = FairSemaphore(1)

    async def open_transport(self, sock: socket.socket, peer: HttpPeer) -> tuple[Transport, HttpPeer]:
        """See `HttpGate`. TLS is unavailable until its stores are loaded."""
        acceptor, listener, host = self._tls_acceptor, self._security.get_https_listener(), peer.host
        if acceptor is None or listener is None or await _peek(sock) != _TLS_HANDSHAKE_RECORD:
            return PlaintextTransport(sock), peer
        if peer.throttle_ms:
            await asyncio.sleep(peer.throttle_ms / 1000)
            raise ConnectionRefusedError("the address has exceeded its connection rate quota")
        transport = acceptor.create_transport(sock, RequestMemory(ResourceLimit()), host)  # bounded by http.connections
        try:
            certificate = await transport.handshake(listener, self._first_handshake_steps.hold(host))
        except ssl.SSLCertVerificationError as error:  # other errors, such as a disconnect, are not login attempts
            self._audit.record_failed_login(
                listener=HTTP_LISTENER_NAME, mechanism=CERTIFICATE, host=host, reason=error.verify_message
            )
            raise
        return transport, HttpPeer(host, is_tls=True, certificate=certificate)

    async def admit(self, path: str, authorization: str, peer: HttpPeer, *, session: str = "") -> HttpUser:
        """Return the user who sent a request.

        Args:
            path: The path of the request's route.
            authorization: The Authorization header, or an empty string.
            session: The value of the session cookie, which is used instead of the header and a certificate.

        Raises:
            HttpError: The request must not be served.
        """
        anonymous = HttpUser(host=peer.host, authorizer=self._security.authorizer)
        if path in PROBE_PATHS:
            return anonymous
        self._check_tls(peer)
        if not self._security.is_secured() or (path == METRICS_PATH and self._config.is_metrics_open):
            return anonymous
        self._check_loaded()
        has_session = bool(session) and self._accepts_secrets()
        principal = await (self._resume_session(session, peer) if has_session else self._log_in(authorization, peer))
        user = HttpUser(principal, peer.host, self._security.authorizer, has_session=has_session)
        needs_acls = path == METRICS_PATH and user.principal not in self._config.metrics_users
        if needs_acls and (missing := user.find_missing_describe_permission()) is not None:
            name = CLUSTER_RESOURCE_NAME if missing == CLUSTER_DESCRIBE else WILDCARD
            self._audit.record_decision(False, user.principal, peer.host, missing, name, -1)
            reason = (
                "metrics require DESCRIBE on the cluster and on all topics, groups and transactional ids, or a user in "
                "odradek.http.metrics.users"
            )
            raise HttpError("403 Forbidden", reason)
        return user

    @property
    def session_cookie_name(self) -> str:
        """Differs between clusters, because browsers share cookies between the ports of a host."""
        return f"odradek-session-{zlib.crc32(self._get_cluster_id().encode()):08x}"

    def accepts_passwords(self) -> bool:
        """Return whether a listener has a mechanism with passwords."""
        return any(name != OAUTHBEARER for verifier in self._security.verifiers for name in verifier.mechanisms)

    async def start_session(self, user: str, password: str, peer: HttpPeer) -> str:
        """Check the fields of the login form, and return the value of a session cookie, or raise HttpError."""
        from odradek.broker.web.sessions import create_session  # imports Tornado

        self._check_tls(peer)
        self._check_loaded()
        self._check_secrets_allowed(peer)
        async with self._audit_login(SESSION, peer, "wrong user name or password") as attempt:
            attempt.user = user
            async with self._login_turns.hold(peer.host):
                attempt.principal = await self._try_each_listener(lambda each: each.verify_password(user, password))
                return await create_session(self._security.verifiers, self.session_cookie_name, user, password)

    def _check_tls(self, peer: HttpPeer) -> None:
        if self._config.is_ssl_enabled and not peer.is_tls:
            raise HttpError("403 Forbidden", "use https; only /healthz and /readyz are served without TLS")

    def _check_loaded(self) -> None:
        if not self._is_loaded():
            raise HttpError("503 Service Unavailable", "the broker is starting; see /readyz")

    def _accepts_secrets(self) -> bool:
        return bool(self._security.verifiers) and not self._security.is_certificate_required()

    def _check_secrets_allowed(self, peer: HttpPeer) -> None:
        """Raise HttpError unless a client may send a password, a token or a session cookie."""
        if not self._accepts_secrets():
            raise HttpError(
                "403 Forbidden", "login requires a client certificate; passwords and tokens are not enabled"
            )
        if not (peer.is_tls or self._config.allows_plaintext_login or is_loopback(peer.host)):
            # Without a challenge or a form, a browser does not ask for a password that it would send in clear text.
            raise HttpError("403 Forbidden", "login requires https; set odradek.http.ssl.enable")

    async def _resume_session(self, session: str, peer: HttpPeer) -> str:
        """Return the principal of a session cookie, or raise HttpError."""
        from odradek.broker.web.sessions import get_session_user, verify_session  # imports Tornado

        self._check_secrets_allowed(peer)
        async with self._audit_login(SESSION, peer, "your session has ended") as attempt:
            attempt.user = get_session_user(session)
            verify_session(self._security.verifiers, self.session_cookie_name, session)
            attempt.principal = Identity(attempt.user, SESSION).principal
        return attempt.principal

    async def _log_in(self, authorization: str, peer: HttpPeer) -> str:
        """Return the principal of an Authorization header or a client certificate, or raise HttpError."""
        if peer.certificate is not None and not (authorization and self._accepts_secrets()):
            async with self._audit_login(CERTIFICATE, peer) as attempt:
                attempt.principal = self._security.map_certificate(peer.certificate)
            return attempt.principal
        self._check_secrets_allowed(peer)
        scheme, _, value = authorization.partition(" ")
        mechanism, value = scheme.upper(), value.strip()
        if mechanism not in (BASIC, BEARER):
            raise HttpError(UNAUTHORIZED, "login required")
        async with self._audit_login(mechanism, peer) as attempt:
            if mechanism == BASIC:
                user, password = _parse_basic(value)
                attempt.user = user
                async with self._login_turns.hold(peer.host):
                    attempt.principal = await self._try_each_listener(lambda each: each.verify_password(user, password))
            elif value.endswith("."):  # a listener that accepts these may be less exposed than this server
                raise AuthenticationError("the token is unsigned")
            else:
                attempt.principal = await self._try_each_listener(lambda each: each.verify_token(value), OAUTHBEARER)
        return attempt.principal

    @asynccontextmanager
    async def _audit_login(
        self, mechanism: str, peer: HttpPeer, failure_message: str = "login failed"
    ) -> AsyncIterator[_LoginAttempt]:
        """Apply the rate quota, record the result, and turn an AuthenticationError into a delayed HttpError."""
        if self._rate_quotas.is_active and not peer.has_logged_in:
            # A Kafka listener stops accepting instead, but here that would also delay the probes.
            async with self._login_turns.hold(peer.host):
                await asyncio.sleep(self._rate_quotas.record_listener_connection(HTTP_LISTENER_NAME) / 1000)
        attempt = _LoginAttempt()
        try:
            yield attempt
        except AuthenticationError as failure:
            self._audit.record_failed_login(
                listener=HTTP_LISTENER_NAME, mechanism=mechanism, host=peer.host, reason=str(failure), user=attempt.user
            )
            await asyncio.sleep(self._config.failure_delay_ms / 1000)
            raise HttpError("403 Forbidden" if mechanism == CERTIFICATE else UNAUTHORIZED, failure_message) from None
        self._audit.record_login(
            listener=HTTP_LISTENER_NAME, mechanism=mechanism, host=peer.host, principal=attempt.principal
        )

    async def _try_each_listener(
        self, verify: Callable[[CredentialVerifier], Awaitable[Identity]], mechanism: str | None = None
    ) -> str:
        """Return the principal from the first listener that accepts a credential, or raise AuthenticationError."""
        reason = f"{mechanism} is not enabled"
        for verifier in self._security.verifiers:
            if mechanism is None or mechanism in verifier.mechanisms:
                try:
                    return (await verify(verifier)).principal
                except AuthenticationError as failure:
                    reason = str(failure)
        raise AuthenticationError(reason)


async def _peek(sock: socket.socket) -> bytes:
    """Wait for the client's first byte, and return it without consuming it."""
    loop, readable = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(sock.fileno(), readable.set)
    try:
        await readable.wait()
    finally:
        loop.remove_reader(sock.fileno())
    return sock.recv(1, socket.MSG_PEEK)


def _parse_basic(value: str) -> tuple[str, str]:
    """Decode the user name and password of HTTP Basic authentication (RFC 7617)."""
    try:
        user, password = base64.b64decode(value, validate=True).decode().split(":", 1)
    except ValueError:
        raise AuthenticationError("malformed Basic credentials") from None
    return user, password
