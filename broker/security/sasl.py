"""The SASL state machine of one connection. It performs no I/O.

    INITIAL --ApiVersions--> HANDSHAKE --SaslHandshake--> EXCHANGE --tokens--> AUTHENTICATED

ApiVersions is optional. After SaslHandshake v1, tokens are sent in SaslAuthenticate requests; after v0, each frame is a
raw token. A session that has a lifetime returns to EXCHANGE with another SaslHandshake (KIP-368). Anything unexpected
leads to FAILED, which is final.

See Kafka's SaslServerAuthenticator and docs/design/adr/0025-sasl.md.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from enum import Enum, auto
from typing import Any, NamedTuple

from odradek.broker.security import scram
from odradek.broker.security.audit import AuditLog
from odradek.broker.security.credentials import AuthenticationError, CredentialVerifier, Identity
from odradek.broker.security.mechanisms import Exchange, create_exchange
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.primitives import BYTES_PER_ELEMENT
from odradek.protocol.codec.serde import decode
from odradek.protocol.errors import ErrorCode, ProtocolError
from odradek.protocol.headers import (
    SIZE_PREFIX_BYTES,
    RequestHeader,
    UnsupportedVersion,
    encode_response_frame,
)
from odradek.protocol.messages.api_versions import ApiVersion, ApiVersionsRequest, ApiVersionsResponse
from odradek.protocol.messages.sasl_authenticate import SaslAuthenticateRequest, SaslAuthenticateResponse
from odradek.protocol.messages.sasl_handshake import SaslHandshakeRequest, SaslHandshakeResponse
from odradek.storage.env.clock import Clock

MAX_API_VERSIONS_REQUESTS = 8
"""A client may repeat a rejected ApiVersions request. The limit bounds the responses that it can leave unread."""
MAX_ELEMENTS = 64
MIN_REAUTHENTICATION_INTERVAL_NS = 1_000_000_000

_HANDSHAKE_KEY = ApiKey.SASL_HANDSHAKE.to_bytes(2)


class SaslListener(NamedTuple):
    """The SASL settings and credentials of a listener.

    Attributes:
        name: The listener name.
        verifier: The enabled mechanisms and their credentials.
        max_reauth_ms: `connections.max.reauth.ms` by mechanism.
        max_receive_bytes: `sasl.server.max.receive.size`.
        failure_delay_ms: `connection.failed.authentication.delay.ms`.
    """

    name: str
    verifier: CredentialVerifier
    max_reauth_ms: Mapping[str, int]
    max_receive_bytes: int
    failure_delay_ms: int


class State(Enum):
    """The stage of a SASL exchange, which determines the next request that is accepted."""

    INITIAL = auto()
    HANDSHAKE = auto()
    EXCHANGE = auto()
    AUTHENTICATED = auto()
    FAILED = auto()


class _Failure(Exception):
    """Ends the connection, after an optional response."""

    def __init__(self, reason: str, response: list[Any] | None = None) -> None:
        super().__init__(reason)
        self.response = response or []


class SaslServerAuthenticator:
    """Decides which frames of a connection are ordinary requests, and processes all others.

    Args:
        host: The client's IP address.
        handle_api_versions: Takes an ApiVersions request and its version, and returns the response.
        create_nonce: Returns an unpredictable nonce.

    Attributes:
        state: If it is FAILED after `receive`, the caller must send the response and close the connection.
        identity: The result of the latest successful login.
    """

    def __init__(
        self,
        listener: SaslListener,
        *,
        host: str,
        clock: Clock,
        audit: AuditLog,
        handle_api_versions: Callable[[ApiVersionsRequest, int], Awaitable[ApiVersionsResponse]],
        create_nonce: Callable[[], str] = scram.create_nonce,
    ) -> None:
        self._listener = listener
        self._host = host
        self._clock = clock
        self._audit = audit
        self._handle_api_versions = handle_api_versions
        self._create_nonce = create_nonce
        self.state = State.INITIAL
        self.identity: Identity | None = None
        self._api_versions_count = 0
        self._mechanism = "none"
        self._exchange = Exchange()
        self._has_raw_tokens = False
        self._is_failure_recorded = False
        self._expires_at_ns: int | None = None
        self._next_reauthentication_ns = 0

    def admits(self, frame: bytes | memoryview) -> bool:
        """Return whether a frame is an ordinary request of a valid session. If not, it must be passed to `receive`."""
        if self.state is not State.AUTHENTICATED:
            return False
        if self._expires_at_ns is None:
            return True
        now_ns = self._clock.monotonic_ns()
        return now_ns < self._expires_at_ns and not self._begins_reauthentication(frame, now_ns)

    def _begins_reauthentication(self, frame: bytes | memoryview, now_ns: int) -> bool:
        return frame[:2] == _HANDSHAKE_KEY and now_ns >= self._next_reauthentication_ns

    async def receive(self, frame: bytes | memoryview) -> list[Any]:
        """Process a frame that was not admitted. Suspends only to validate a bearer token.

        Args:
            frame: The frame without its size prefix.

        Returns:
            The response buffers, if any.
        """
        state, self.state = self.state, State.FAILED  # every path to another state is explicit
        if state is State.FAILED:
            return []
        if state is State.AUTHENTICATED:
            now_ns = self._clock.monotonic_ns()
            if not self._begins_reauthentication(frame, now_ns):
                assert self.identity is not None
                self._audit.record_expired_session(
                    listener=self._listener.name, host=self._host, principal=self.identity.principal
                )
                return []
            self._next_reauthentication_ns = now_ns + MIN_REAUTHENTICATION_INTERVAL_NS
        try:
            if len(frame) > self._listener.max_receive_bytes:
                raise _Failure("the frame exceeds sasl.server.max.receive.size")
            if state is not State.EXCHANGE:
                return await self._receive_request(memoryview(frame), state)
            if self._has_raw_tokens:
                return await self._receive_raw_token(bytes(frame))
            return await self._receive_authenticate(memoryview(frame))
        except ProtocolError as error:
            self.record_failure(str(error) if isinstance(error, UnsupportedVersion) else "malformed request")
            return []
        except _Failure as failure:
            self.record_failure(str(failure))
            self._exchange = Exchange()  # the user name may be as large as a frame
            return failure.response

    async def _receive_request(self, frame: memoryview, state: State) -> list[Any]:
        try:
            header = RequestHeader(frame)
        except UnsupportedVersion as unsupported:
            if unsupported.api_key != ApiKey.API_VERSIONS:
                raise
            self._count_api_versions(state)
            self.state = State.INITIAL
            supported = ApiVersion(api_key=ApiKey.API_VERSIONS, max_version=ApiVersionsRequest.MAX_VERSION)
            response = ApiVersionsResponse(error_code=ErrorCode.UNSUPPORTED_VERSION, api_keys=[supported])
            return encode_response_frame(response, ApiKey.API_VERSIONS, 0, unsupported.correlation_id)
        if header.api_key == ApiKey.SASL_HANDSHAKE:
            return self._receive_handshake(header, _decode(SaslHandshakeRequest, header, frame).mechanism)
        if header.api_key != ApiKey.API_VERSIONS:
            raise _Failure(f"{ApiKey(header.api_key).name} request before the SASL handshake")
        self._count_api_versions(state)
        response = await self._handle_api_versions(_decode(ApiVersionsRequest, header, frame), header.api_version)
        self.state = State.INITIAL if response.error_code else State.HANDSHAKE
        return _encode(response, header)

    def _count_api_versions(self, state: State) -> None:
        self._api_versions_count += 1
        if state is not State.INITIAL or self._api_versions_count > MAX_API_VERSIONS_REQUESTS:
            raise _Failure("repeated API_VERSIONS request")

    def _receive_handshake(self, header: RequestHeader, mechanism: str) -> list[Any]:
        verifier = self._listener.verifier
        response = SaslHandshakeResponse(mechanisms=list(verifier.mechanisms))
        if mechanism not in verifier.mechanisms:
            response.error_code = ErrorCode.UNSUPPORTED_SASL_MECHANISM
            raise _Failure("the mechanism is not enabled", _encode(response, header))
        self._mechanism = mechanism
        self._exchange = create_exchange(mechanism, verifier, self._create_nonce)
        self._has_raw_tokens = header.api_version == 0
        self.state = State.EXCHANGE
        return _encode(response, header)

    async def _receive_raw_token(self, token: bytes) -> list[Any]:
        try:
            challenge, _ = await self._evaluate(token)
        except AuthenticationError as failure:
            raise _Failure(str(failure)) from None
        return [len(challenge).to_bytes(SIZE_PREFIX_BYTES) + challenge]

    async def _receive_authenticate(self, frame: memoryview) -> list[Any]:
        header = RequestHeader(frame)
        if header.api_key != ApiKey.SASL_AUTHENTICATE:
            reason = f"{ApiKey(header.api_key).name} request during the SASL exchange"
            if header.api_key == ApiKey.SASL_HANDSHAKE:
                raise _Failure(reason, _encode(SaslHandshakeResponse(error_code=ErrorCode.ILLEGAL_SASL_STATE), header))
            if header.api_key == ApiKey.API_VERSIONS:
                raise _Failure(reason, _encode(ApiVersionsResponse(error_code=ErrorCode.ILLEGAL_SASL_STATE), header))
            raise _Failure(reason)
        token = bytes(_decode(SaslAuthenticateRequest, header, frame).auth_bytes)
        try:
            challenge, lifetime_ms = await self._evaluate(token)
        except AuthenticationError as failure:
            message = self._exchange.error_message or (
                f"Authentication failed during {'re-' if self.identity else ''}authentication "
                f"due to invalid credentials with SASL mechanism {self._mechanism}"
            )
            response = SaslAuthenticateResponse(error_code=ErrorCode.SASL_AUTHENTICATION_FAILED, error_message=message)
            raise _Failure(str(failure), _encode(response, header)) from None
        return _encode(
            SaslAuthenticateResponse(error_message="", auth_bytes=challenge, session_lifetime_ms=lifetime_ms), header
        )

    async def _evaluate(self, token: bytes) -> tuple[bytes, int]:
        """Return the server's token and the session lifetime, or raise AuthenticationError."""
        previous, exchange = self.identity, self._exchange
        if previous is not None and previous.mechanism != self._mechanism:
            raise AuthenticationError("re-authentication with another mechanism")
        challenge = await exchange.evaluate(token)
        identity = exchange.identity
        if identity is None:
            if exchange.rejection is not None:  # recorded now, because the client need not respond
                self.record_failure(exchange.rejection)
            self.state = State.EXCHANGE
            return challenge, 0
        if previous is not None and previous.user != identity.user:
            raise AuthenticationError("re-authentication as another user")
        lifetime_ms = self._compute_lifetime_ms(identity)
        self._expires_at_ns = None if lifetime_ms is None else self._clock.monotonic_ns() + lifetime_ms * 1_000_000
        self._audit.record_login(
            listener=self._listener.name,
            mechanism=self._mechanism,
            host=self._host,
            principal=identity.principal,
            is_reauthentication=previous is not None,
        )
        self.identity, self.state = identity, State.AUTHENTICATED
        return challenge, lifetime_ms or 0

    def _compute_lifetime_ms(self, identity: Identity) -> int | None:
        max_reauth_ms = self._listener.max_reauth_ms[identity.mechanism]
        limits_ms = [max_reauth_ms] if max_reauth_ms > 0 else []
        if identity.expires_at_ms is not None:
            limits_ms.append(max(0, identity.expires_at_ms - self._clock.now_ms()))
        return min(limits_ms, default=None)

    def record_failure(self, reason: str) -> None:
        """Write a failed login to the audit log, unless this connection already has one."""
        if not self._is_failure_recorded:
            self._is_failure_recorded = True
            self._audit.record_failed_login(
                listener=self._listener.name,
                mechanism=self._mechanism,
                host=self._host,
                reason=reason,
                user=self._exchange.user,
                is_reauthentication=self.identity is not None,
            )


def _decode(request_class: Any, header: RequestHeader, frame: memoryview) -> Any:
    max_elements = MAX_ELEMENTS + len(frame) // BYTES_PER_ELEMENT  # a long token counts as several elements
    return decode(request_class, header.api_version, frame, header.body_position, max_elements)


def _encode(response: Any, header: RequestHeader) -> list[Any]:
    return encode_response_frame(response, header.api_key, header.api_version, header.correlation_id)
