"""A blocking connection to one broker. Responses arrive in request order.

The TLS handshake precedes version negotiation, and the SASL login follows it. Requests use the latest version that both
sides support, unless the caller sets a lower limit.
"""

from __future__ import annotations

import math
import socket
from collections import deque
from typing import TYPE_CHECKING, Any, TypeVar

from odradek.broker.client.config import ClientConfig
from odradek.broker.client.connection_state import ConnectionState, Exchange, InFlightRequest
from odradek.broker.client.errors import (
    AuthenticationError,
    BrokerConnectionError,
    ClientError,
    ConnectionClosedError,
)
from odradek.broker.runtime.socket_options import configure_tcp
from odradek.broker.security.errors import describe_error
from odradek.protocol.headers import SIZE_PREFIX_BYTES

if TYPE_CHECKING:
    from ssl import SSLContext

    from odradek.broker.security.sasl_client import SaslLogin

T = TypeVar("T")


class BrokerConnection:
    """A connected socket and its negotiated API versions. Not thread-safe.

    The constructor blocks until version negotiation and authentication complete.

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
        self._state = ConnectionState(self.address, config)
        self._in_flight: deque[InFlightRequest] = deque()  # oldest first
        self._early_responses: deque[Any] = deque()  # read before a re-authentication; oldest first
        self._reauthenticate_at_s = math.inf
        self._has_served_request = False
        self.request_count = 0  # excludes version negotiation and the first login
        try:
            if config.ssl_context is not None:
                self._start_tls(config.ssl_context)
            self._negotiate_versions()
            if config.sasl is not None:
                self._authenticate(config.sasl)
        except BaseException:
            self.close()
            raise
        self.request_count = 0

    def close(self) -> None:
        """Close the socket."""
        self._socket.close()

    @property
    def api_versions(self) -> dict[int, tuple[int, int]]:
        """The broker's lowest and highest version by API key."""
        return self._state.api_versions or {}

    def request(self, message: Any, *, max_version: int | None = None, timeout_s: float | None = None) -> Any:
        """Send a request and return its response. See `ClusterClient.request` for arguments and errors."""
        self.send(message, max_version=max_version)
        return self.receive(timeout_s=timeout_s)

    def send(self, message: Any, *, max_version: int | None = None, expect_response: bool = True) -> None:
        """Send a request without waiting for its response. Re-authenticates first if the SASL session is about to end.

        Args:
            max_version: Highest API version to use. None means the latest common version.
            expect_response: False for Produce with acks=0.

        Raises:
            BrokerConnectionError: The connection failed or timed out.
            UnsupportedApiError: There is no common version of the API.
        """
        if self._config.sasl is not None and self._config.now_s() >= self._reauthenticate_at_s:
            while self._in_flight:
                self._early_responses.append(self._receive_response(self._in_flight.popleft()))
            self._authenticate(self._config.sasl)
        in_flight = self._send(message, self._state.latest_usable_version(message.API_KEY, max_version))
        if expect_response:
            self._in_flight.append(in_flight)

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
            response = self._receive_response(self._in_flight.popleft(), timeout_s)
        except ConnectionClosedError as failure:
            if self._has_served_request or self._config.sasl is not None:
                raise
            hint = "check security.protocol: the listener may require SASL"
            raise ConnectionClosedError(f"{failure.message} ({hint})") from failure
        self._has_served_request = True
        return response

    # --- connection setup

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

    def _negotiate_versions(self) -> None:
        try:
            self._run(self._state.negotiate_versions())
        except BrokerConnectionError as failure:  # the peer may not be a Kafka listener of this security protocol
            hint = self._handshake_hint()
            raise BrokerConnectionError(f"{failure.message} during version negotiation ({hint})") from failure

    def _authenticate(self, login: SaslLogin) -> None:
        started_s, is_renewal = self._config.now_s(), self._reauthenticate_at_s != math.inf
        self._reauthenticate_at_s = started_s + self._run(self._state.authenticate(login, is_renewal=is_renewal))

    def _run(self, exchange: Exchange[T]) -> T:
        response = None
        try:
            while True:
                response = self._receive_response(self._send(*exchange.send(response)))
        except StopIteration as end:
            result: T = end.value
            return result

    # --- frames

    def _send(self, message: Any, version: int) -> InFlightRequest:
        frame, in_flight = self._state.encode_frame(message, version)
        self._socket.settimeout(self._config.request_timeout_s)
        try:
            self._socket.sendall(frame)
        except OSError as error:
            self._raise_if_tls_rejected(error)
            raise BrokerConnectionError(f"lost connection to {self.address}: {describe_error(error)}") from error
        self.request_count += 1
        return in_flight

    def _receive_response(self, in_flight: InFlightRequest, timeout_s: float | None = None) -> Any:
        """Read a complete response under a single deadline."""
        timeout_s = self._config.request_timeout_s if timeout_s is None else timeout_s
        deadline_s = self._config.now_s() + timeout_s
        size = self._state.decode_size(self._receive_exactly(SIZE_PREFIX_BYTES, deadline_s, timeout_s))
        return self._state.decode_frame(self._receive_exactly(size, deadline_s, timeout_s), in_flight)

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


def _connect(host: str, port: int, address: str, timeout_s: float) -> socket.socket:
    try:
        sock = socket.create_connection((host, port), timeout=timeout_s)  # noqa: TID251 - only the tools use this
    except TimeoutError as error:
        raise BrokerConnectionError(f"cannot connect to {address}: timed out after {timeout_s:g} s") from error
    except OSError as error:
        raise BrokerConnectionError(f"cannot connect to {address}: {describe_error(error)}") from error
    except UnicodeError as error:
        raise ClientError(f"cannot connect to {address}: invalid host name") from error
    configure_tcp(sock)
    return sock
