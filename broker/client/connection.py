"""A blocking connection to one broker. Responses arrive in request order.

The connection starts with an ApiVersions request in the latest version, repeated in an older version if the broker does
not support it (KIP-35). Other requests use the latest version that both sides support, unless the caller sets a lower
limit. The TLS handshake precedes version negotiation, and the SASL login follows it.
"""

from __future__ import annotations

import math
import socket
import struct
from collections import deque
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NamedTuple

from odradek._version import VERSION
from odradek.broker.client.config import ClientConfig
from odradek.broker.client.errors import (
    AuthenticationError,
    BrokerConnectionError,
    ClientError,
    ConnectionClosedError,
    UnsupportedApiError,
    format_error_code,
    raise_for_error,
)
from odradek.broker.security.errors import LoginFailed, describe_error
from odradek.protocol.api_keys import VERSIONS, ApiKey
from odradek.protocol.codec.compiler import read_tags
from odradek.protocol.codec.serde import decode, encode
from odradek.protocol.errors import ErrorCode, ProtocolError
from odradek.protocol.headers import SIZE_PREFIX_BYTES, encode_request_header, unpack_size
from odradek.protocol.messages import REQUESTS, RESPONSES
from odradek.protocol.messages.api_versions import ApiVersionsRequest, ApiVersionsResponse

if TYPE_CHECKING:
    from ssl import SSLContext

    from odradek.broker.security.sasl_client import SaslLogin

CORRELATION_ID_BYTES = 4
MAX_CORRELATION_ID = (1 << 31) - 1
CLIENT_SOFTWARE_NAME = "odradek"
REAUTHENTICATION_POINT = 0.85
"""The fraction of a SASL session's lifetime after which the next request first renews the session (KIP-368)."""


class InFlightRequest(NamedTuple):
    """A request that is awaiting its response."""

    api_key: ApiKey
    version: int
    correlation_id: int


class BrokerConnection:
    """A connected socket and its negotiated API versions. Not thread-safe.

    The constructor blocks until version negotiation and authentication complete.

    Args:
        host: Broker host name or IP address.
        port: Broker port.
        config: Client id, timeouts, size limits and security settings.

    Raises:
        BrokerConnectionError: Connecting or negotiating versions failed.
        AuthenticationError: A certificate or the SASL credentials were rejected.
    """

    def __init__(self, host: str, port: int, config: ClientConfig) -> None:

        self.host = host
        self.port = port
        self.address = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        self._config = config
        self._socket = _connect(host, port, self.address, config.connect_timeout_s)
        self._last_correlation_id = 0
        self._in_flight: deque[InFlightRequest] = deque()  # oldest first
        self._early_responses: deque[Any] = deque()  # read before a re-authentication; oldest first
        self._reauthenticate_at_s = math.inf
        self._has_served_request = False
        self.request_count = 0  # excludes version negotiation and the first login
        self.api_versions: dict[int, tuple[int, int]] = {}
        try:
            if config.ssl_context is not None:
                self._start_tls(config.ssl_context)
            apis = self._negotiate_versions().api_keys
            self.api_versions = {api.api_key: (api.min_version, api.max_version) for api in apis}
            if config.sasl is not None:
                self._authenticate(config.sasl)
        except BaseException:
            self.close()
            raise
        self.request_count = 0

    def close(self) -> None:
        """Close the socket."""
        self._socket.close()

    def latest_usable_version(self, api_key: ApiKey, max_version: int | None = None) -> int:
        """Return the latest API version that both sides support, or raise UnsupportedApiError."""
        client_versions = VERSIONS[api_key]
        broker_min, broker_max = self.api_versions.get(api_key, (0, -1))
        version = min(
            broker_max,
            client_versions.max_version if max_version is None else min(client_versions.max_version, max_version),
        )
        if version < max(broker_min, client_versions.min_version):
            raise UnsupportedApiError(f"{self.address} supports no compatible version of {api_key.name}")
        return version

    def request(self, message: Any, *, max_version: int | None = None, timeout_s: float | None = None) -> Any:
        """Send a request and return its response. See `ClusterClient.request` for arguments and errors."""
        self.send(message, max_version=max_version)
        return self.receive(timeout_s=timeout_s)

    def send(self, message: Any, *, max_version: int | None = None, expect_response: bool = True) -> None:
        """Send a request without waiting for its response. Re-authenticates first if the SASL session is about to end.

        Args:
            message: The request.
            max_version: Highest API version to use. None means the latest common version.
            expect_response: False for Produce with acks=0.

        Raises:
            BrokerConnectionError: The connection failed or timed out.
            UnsupportedApiError: There is no common version of the API.
        """
        if self._config.sasl is not None and self._config.now_s() >= self._reauthenticate_at_s:
            while self._in_flight:
                self._early_responses.append(self._receive_response(self._config.request_timeout_s))
            self._authenticate(self._config.sasl)
        api_key: ApiKey = message.API_KEY
        self._send(message, self.latest_usable_version(api_key, max_version), expect_response)

    def receive(self, *, timeout_s: float | None = None) -> Any:
        """Return the response to the oldest in-flight request.

        Args:
            timeout_s: Response timeout. None uses the configured request timeout.

        Raises:
            BrokerConnectionError: The connection failed or timed out.
        """
        if self._early_responses:
            return self._early_responses.popleft()
        try:
            response = self._receive_response(self._config.request_timeout_s if timeout_s is None else timeout_s)
        except ConnectionClosedError as failure:
            if self._has_served_request or self._config.sasl is not None:
                raise
            hint = "check security.protocol: the listener may require SASL"
            raise ConnectionClosedError(f"{failure.message} ({hint})") from failure
        self._has_served_request = True
        return response

    # --- security

    def _start_tls(self, context: SSLContext) -> None:
        try:
            self._socket = context.wrap_socket(self._socket, server_hostname=self.host)
        except OSError as error:
            self._raise_if_tls_rejected(error)
            raise BrokerConnectionError(
                f"TLS handshake with {self.address} failed: {describe_error(error)} ({self._handshake_hint()})"
            ) from error

    def _handshake_hint(self) -> str:
        if self._config.ssl_context is None:
            return "check security.protocol: the listener may require TLS"
        return "check security.protocol and ssl.keystore.*: the listener may be plaintext or require a certificate"

    def _raise_if_tls_rejected(self, error: OSError) -> None:
        """Raise AuthenticationError for an untrusted broker certificate or a TLS alert from the broker.

        With TLS 1.3, the alert that rejects a client certificate arrives only after the handshake.
        """
        if verify_message := getattr(error, "verify_message", None):
            hint = (
                " (check ssl.truststore.location)" if "issuer" in verify_message or "signed" in verify_message else ""
            )
            raise AuthenticationError(
                f"cannot verify the certificate of {self.address}: {verify_message}{hint}"
            ) from error
        if "ALERT" in (reason := getattr(error, "reason", None) or ""):
            hint = " (the listener may require a client certificate)" if reason.endswith("HANDSHAKE_FAILURE") else ""
            raise AuthenticationError(
                f"{self.address} rejected the TLS handshake: {describe_error(error)}{hint}"
            ) from error

    def _authenticate(self, login: SaslLogin) -> None:
        """Log in or renew the session. No request may be in flight."""
        exchange = login.start()
        token = next(exchange)  # may fetch an access token, so it comes before the handshake
        started_s = self._config.now_s()
        handshake = self._request_sasl(REQUESTS[ApiKey.SASL_HANDSHAKE](mechanism=login.mechanism))
        if handshake.error_code == ErrorCode.UNSUPPORTED_SASL_MECHANISM:
            raise AuthenticationError(
                f"{self.address} does not accept SASL mechanism {login.mechanism}; "
                f"enabled mechanisms: {', '.join(handshake.mechanisms)}"
            )
        if handshake.error_code and self._reauthenticate_at_s != math.inf:
            # Kafka allows one re-authentication per second, but a new connection can log in.
            raise BrokerConnectionError(f"{self.address} refused to renew the SASL session")
        if handshake.error_code:
            raise AuthenticationError(f"{self.address} is not a SASL listener (check security.protocol)")
        while True:
            response = self._request_sasl(REQUESTS[ApiKey.SASL_AUTHENTICATE](auth_bytes=token))
            if response.error_code:
                reason = " ".join((response.error_message or format_error_code(response.error_code)).split())
                raise AuthenticationError(f"SASL {login.mechanism} login to {self.address} failed: {reason}")
            try:
                token = exchange.send(bytes(response.auth_bytes))
            except StopIteration:
                break
            except LoginFailed as error:
                raise AuthenticationError(str(error)) from error
        lifetime_s = response.session_lifetime_ms / 1000
        self._reauthenticate_at_s = started_s + lifetime_s * REAUTHENTICATION_POINT if lifetime_s > 0 else math.inf

    def _request_sasl(self, message: Any) -> Any:
        self._send(message, self.latest_usable_version(message.API_KEY), expect_response=True)
        return self._receive_response(self._config.request_timeout_s)

    # --- versions

    def _negotiate_versions(self) -> ApiVersionsResponse:
        request = ApiVersionsRequest(client_software_name=CLIENT_SOFTWARE_NAME, client_software_version=VERSION)
        version = VERSIONS[ApiKey.API_VERSIONS].max_version
        frame = self._request_api_versions(request, version)
        response = self._decode(frame, self._in_flight.popleft())
        if response.error_code == ErrorCode.UNSUPPORTED_VERSION:
            apis = [api for api in response.api_keys if api.api_key == ApiKey.API_VERSIONS]
            version = min(version, apis[0].max_version) if apis else 0
            frame = self._request_api_versions(request, version)
            response = self._decode(frame, self._in_flight.popleft())
        raise_for_error(response.error_code)
        assert isinstance(response, ApiVersionsResponse), "the response type matches the request"
        return response

    def _request_api_versions(self, request: ApiVersionsRequest, version: int) -> bytearray:
        """Send ApiVersions. A failure here suggests that the peer is not a Kafka listener of this protocol."""
        try:
            self._send(request, version, expect_response=True)
            return self._receive_frame(self._config.request_timeout_s)
        except BrokerConnectionError as failure:
            hint = self._handshake_hint()
            raise BrokerConnectionError(f"{failure.message} during version negotiation ({hint})") from failure

    # --- frames

    def _send(self, message: Any, version: int, expect_response: bool) -> None:
        self._last_correlation_id = self._last_correlation_id % MAX_CORRELATION_ID + 1
        header = encode_request_header(message.API_KEY, version, self._last_correlation_id, self._config.client_id)
        # Reserve the size prefix and fill it in after encoding.
        try:
            chunks: list[Any] = encode(message, version, bytes(SIZE_PREFIX_BYTES) + header)
        except struct.error as error:
            raise ClientError(f"value out of range in {message.API_KEY.name}: {error}") from error
        size = sum(map(len, chunks)) - SIZE_PREFIX_BYTES
        chunks[0][:SIZE_PREFIX_BYTES] = size.to_bytes(SIZE_PREFIX_BYTES, "big")
        self._socket.settimeout(self._config.request_timeout_s)
        try:
            for chunk in chunks:
                self._socket.sendall(chunk)
        except OSError as error:
            self._raise_if_tls_rejected(error)
            raise BrokerConnectionError(f"lost connection to {self.address}: {describe_error(error)}") from error
        self.request_count += 1
        if expect_response:
            self._in_flight.append(InFlightRequest(message.API_KEY, version, self._last_correlation_id))

    def _receive_response(self, timeout_s: float) -> Any:
        in_flight = self._in_flight.popleft()
        return self._decode(self._receive_frame(timeout_s), in_flight)

    def _receive_frame(self, timeout_s: float) -> bytearray:
        """Read a complete response frame under a single deadline."""
        deadline_s = self._config.now_s() + timeout_s
        (size,) = unpack_size(self._receive_exactly(SIZE_PREFIX_BYTES, deadline_s, timeout_s))
        if not CORRELATION_ID_BYTES <= size <= self._config.max_response_bytes:
            raise BrokerConnectionError(f"{self.address} is not a Kafka broker: invalid response size {size}")
        return self._receive_exactly(size, deadline_s, timeout_s)

    def _receive_exactly(self, size: int, deadline_s: float, timeout_s: float) -> bytearray:
        data = bytearray(size)
        view = memoryview(data)
        received = 0
        while received < size:
            remaining_s = deadline_s - self._config.now_s()
            try:
                self._socket.settimeout(max(remaining_s, 0.001))
                count = self._socket.recv_into(view[received:])
            except TimeoutError as error:
                raise BrokerConnectionError(f"{self.address} did not respond within {timeout_s:g} s") from error
            except OSError as error:
                self._raise_if_tls_rejected(error)
                raise BrokerConnectionError(f"lost connection to {self.address}: {describe_error(error)}") from error
            if not count:
                raise ConnectionClosedError(f"{self.address} closed the connection")
            received += count
        return data

    def _decode(self, frame: bytearray, in_flight: InFlightRequest) -> Any:
        correlation_id = int.from_bytes(frame[:CORRELATION_ID_BYTES], "big", signed=True)
        if correlation_id != in_flight.correlation_id:
            raise BrokerConnectionError(f"{self.address} sent a response with an unexpected correlation id")
        position = CORRELATION_ID_BYTES
        version = in_flight.version
        try:
            if in_flight.api_key == ApiKey.API_VERSIONS:
                # An UNSUPPORTED_VERSION response is encoded as version 0. The error code is always the first field.
                code = int.from_bytes(frame[position : position + 2], "big", signed=True)
                version = 0 if code == ErrorCode.UNSUPPORTED_VERSION else version
            elif version >= VERSIONS[in_flight.api_key].flexible_since:
                position = read_tags(frame, position, len(frame))[1]
            return decode(RESPONSES[in_flight.api_key], version, frame, position)
        except (ProtocolError, IndexError) as error:
            raise BrokerConnectionError(f"{self.address} sent a malformed response: {error}") from error


def _connect(host: str, port: int, address: str, timeout_s: float) -> socket.socket:
    try:
        sock = socket.create_connection((host, port), timeout=timeout_s)
    except TimeoutError as error:
        raise BrokerConnectionError(f"cannot connect to {address}: timed out after {timeout_s:g} s") from error
    except OSError as error:
        raise BrokerConnectionError(f"cannot connect to {address}: {describe_error(error)}") from error
    except UnicodeError as error:
        raise ClientError(f"cannot connect to {address}: invalid host name") from error
    # on macOS this fails if the peer has already reset the connection; later I/O reports the reset
    with suppress(OSError):
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return sock
