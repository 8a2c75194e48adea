"""Decides who sent an HTTP request and whether it is served. Imported only by a broker that uses a security feature.

See docs/design/adr/0027-http-security.md.
"""

from __future__ import annotations

import asyncio
import base64
import socket
import ssl
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from odradek.broker.monitoring.security import BASIC, BEARER, CERTIFICATE, BrokerSecurity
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

_TLS_HANDSHAKE_RECORD = b"\x16"


class HttpAccessControl:
    """Authenticates each request. Nothing is cached, so a changed credential applies to the next request.

    Args:
        is_loaded: Returns whether the credentials and ACLs have been loaded.
        rate_quotas: The first login on a connection counts against the broker-wide connection rate.
        tls_acceptor: None if no listener uses TLS.
    """

    def __init__(
        self,
        *,
        config: HttpSecurityConfig,
        security: BrokerSecurity,
        is_loaded: Callable[[], bool],
        rate_quotas: ConnectionRateQuotas,
        tls_acceptor: TlsAcceptor | None = None,
    ) -> None:
        self._tls_acceptor = tls_acceptor
        self._first_handshake_steps = FairSemaphore(1)  # each computes a signature
        self._config = config
        self._security = security
        self._audit = security.audit
        self._is_loaded = is_loaded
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

    async def admit(self, path: str, authorization: str, peer: HttpPeer) -> HttpUser:
        """Return the user who sent a request.

        Args:
            path: The path of the request's route.
            authorization: The Authorization header, or an empty string.

        Raises:
            HttpError: The request must not be served.
        """
        anonymous = HttpUser(host=peer.host, authorizer=self._security.authorizer)
        if path in PROBE_PATHS:
            return anonymous
        if self._config.is_ssl_enabled and not peer.is_tls:
            raise HttpError("403 Forbidden", "use https; only /healthz and /readyz are served without TLS")
        if not self._security.is_secured() or (path == METRICS_PATH and self._config.is_metrics_open):
            return anonymous
        if not self._is_loaded():
            raise HttpError("503 Service Unavailable", "the broker is starting; see /readyz")
        user = HttpUser(await self._log_in(authorization, peer), peer.host, self._security.authorizer)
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

    async def _log_in(self, authorization: str, peer: HttpPeer) -> str:
        """Return the client's principal, or raise HttpError."""
        accepts_header = bool(self._security.verifiers) and not self._security.is_certificate_required()
        if peer.certificate is not None and not (authorization and accepts_header):
            mechanism, value = CERTIFICATE, ""
        elif not accepts_header:
            raise HttpError(
                "403 Forbidden", "login requires a client certificate; passwords and tokens are not enabled"
            )
        elif not (peer.is_tls or self._config.allows_plaintext_login or is_loopback(peer.host)):
            # Without a challenge, a browser does not ask for a password that it would send in clear text.
            raise HttpError("403 Forbidden", "login requires https; set odradek.http.ssl.enable")
        else:
            scheme, _, value = authorization.partition(" ")
            mechanism = scheme.upper()
            if mechanism not in (BASIC, BEARER):
                raise HttpError("401 Unauthorized", "login required")
        if self._rate_quotas.is_active and not peer.has_logged_in:
            # A Kafka listener stops accepting instead, but here that would also delay the probes.
            async with self._login_turns.hold(peer.host):
                await asyncio.sleep(self._rate_quotas.record_listener_connection(HTTP_LISTENER_NAME) / 1000)
        return await self._verify_and_audit(mechanism, value.strip(), peer)

    async def _verify_and_audit(self, mechanism: str, value: str, peer: HttpPeer) -> str:
        user = ""
        try:
            if mechanism == BASIC:
                user, password = _parse_basic(value)
                async with self._login_turns.hold(peer.host):
                    principal = await self._try_each_listener(lambda each: each.verify_password(user, password))
            elif mechanism == BEARER:
                if value.endswith("."):  # a listener that accepts these may be less exposed than this server
                    raise AuthenticationError("the token is unsigned")
                principal = await self._try_each_listener(lambda each: each.verify_token(value), OAUTHBEARER)
            else:
                assert peer.certificate is not None
                principal = self._security.map_certificate(peer.certificate)
        except AuthenticationError as failure:
            self._audit.record_failed_login(
                listener=HTTP_LISTENER_NAME, mechanism=mechanism, host=peer.host, reason=str(failure), user=user
            )
            await asyncio.sleep(self._config.failure_delay_ms / 1000)
            raise HttpError(
                "403 Forbidden" if mechanism == CERTIFICATE else "401 Unauthorized", "login failed"
            ) from None
        self._audit.record_login(listener=HTTP_LISTENER_NAME, mechanism=mechanism, host=peer.host, principal=principal)
        return principal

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
