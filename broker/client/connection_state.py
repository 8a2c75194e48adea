"""The client's side of the Kafka wire protocol, without I/O: framing, version negotiation and the SASL login.

`BrokerConnection` adds a blocking socket to it, and `AsyncConnection` an asyncio stream.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Generator
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

from odradek._version import VERSION
from odradek.broker.client.config import ClientConfig
from odradek.broker.client.errors import (
    AuthenticationError,
    BrokerConnectionError,
    ClientError,
    UnsupportedApiError,
    format_error_code,
    raise_for_error,
)
from odradek.broker.security.errors import LoginFailed
from odradek.protocol.api_keys import UNADVERTISED_APIS, VERSIONS, ApiKey
from odradek.protocol.codec.primitives import UNLIMITED_ELEMENTS
from odradek.protocol.codec.reader import read_tags
from odradek.protocol.codec.serde import decode, encode
from odradek.protocol.errors import ErrorCode, ProtocolError
from odradek.protocol.headers import SIZE_PREFIX_BYTES, encode_request_header, pack_size_into, unpack_size
from odradek.protocol.messages import REQUESTS, RESPONSES

if TYPE_CHECKING:
    from odradek.broker.security.sasl_client import SaslLogin

T = TypeVar("T")

Exchange = Generator[tuple[Any, int], Any, T]
"""A series of dependent requests. It yields each request with its version, and receives the response."""

CORRELATION_ID_BYTES = 4
MAX_CORRELATION_ID = (1 << 31) - 1
MAX_API_KEYS = 1_000
CLIENT_SOFTWARE_NAME = "odradek"
SESSION_USE_FRACTION = 0.85
"""The fraction of a SASL session's lifetime after which the session must be renewed or abandoned (KIP-368)."""
_VERSIONS_BY_KEY = {int(api_key): versions for api_key, versions in VERSIONS.items()}


class InFlightRequest(NamedTuple):
    """A request that is awaiting its response."""

    api_key: ApiKey
    version: int
    correlation_id: int


def encode_request(message: Any, version: int, correlation_id: int, client_id: str, prefix: bytes = b"") -> bytearray:
    """Return `prefix`, the request header and the message. Raises struct.error if a value is out of range."""
    header = encode_request_header(message.API_KEY, version, correlation_id, client_id)
    (data,) = encode(message, version, prefix + header)
    assert isinstance(data, bytearray), "a request contains no Blob"
    return data


def decode_response(api_key: ApiKey, version: int, frame: bytes | bytearray, max_elements: int | None = None) -> Any:
    """Decode a response that has no size prefix, ignoring its header. Raises ProtocolError if it is malformed."""
    position = CORRELATION_ID_BYTES
    if api_key == ApiKey.API_VERSIONS:
        # An UNSUPPORTED_VERSION response is encoded as version 0. The error code is always the first field.
        code = int.from_bytes(frame[position : position + 2], signed=True)
        version = 0 if code == ErrorCode.UNSUPPORTED_VERSION else version
    elif version >= VERSIONS[api_key].flexible_since:
        position = read_tags(frame, position, len(frame))[1]
    return decode(RESPONSES[api_key], version, frame, position, max_elements or UNLIMITED_ELEMENTS)


def find_latest_version(api_key: int, min_version: int, max_version: int) -> int | None:
    """Return the latest version in a range that this client supports, or None. The API key may be unknown."""
    supported = _VERSIONS_BY_KEY.get(api_key)
    if supported is None:
        return None
    version = min(supported.max_version, max_version)
    return version if version >= max(supported.min_version, min_version) else None


class ConnectionState:
    """The correlation ids and API versions of one connection.

    Args:
        name: The broker's name in error messages, such as its address.

    Attributes:
        api_versions: The broker's lowest and highest version by API key. None until `negotiate_versions` completes.
    """

    def __init__(self, name: str, config: ClientConfig) -> None:
        self._name = name
        self._config = config
        self._last_correlation_id = 0
        self.api_versions: dict[int, tuple[int, int]] | None = None

    def encode_frame(self, message: Any, version: int) -> tuple[bytearray, InFlightRequest]:
        """Return the bytes to send for a request, and the argument with which `decode_frame` reads its response.

        Raises:
            ClientError: A value does not fit its field.
        """
        correlation_id = self._last_correlation_id = self._last_correlation_id % MAX_CORRELATION_ID + 1
        try:
            frame = encode_request(message, version, correlation_id, self._config.client_id, bytes(SIZE_PREFIX_BYTES))
        except (struct.error, ValueError) as error:
            raise ClientError(f"value out of range in {message.API_KEY.name}: {error}") from error
        pack_size_into(frame, 0, len(frame) - SIZE_PREFIX_BYTES)
        return frame, InFlightRequest(message.API_KEY, version, correlation_id)

    def decode_size(self, prefix: bytes | bytearray) -> int:
        """Return the number of bytes that follow a response's size prefix, or raise BrokerConnectionError."""
        size: int = unpack_size(prefix)[0]
        if not CORRELATION_ID_BYTES <= size <= self._config.max_response_bytes:
            raise BrokerConnectionError(f"{self._name} is not a Kafka broker: invalid response size {size}")
        return size

    def decode_frame(self, frame: bytes | bytearray, request: InFlightRequest) -> Any:
        """Decode the bytes that follow a size prefix as the response to `request`, or raise BrokerConnectionError."""
        if int.from_bytes(frame[:CORRELATION_ID_BYTES]) != request.correlation_id:
            raise BrokerConnectionError(f"{self._name} sent a response with an unexpected correlation id")
        try:
            return decode_response(request.api_key, request.version, frame, self._config.max_response_elements)
        except (ProtocolError, IndexError) as error:
            raise BrokerConnectionError(f"{self._name} sent a malformed response: {error}") from error

    def latest_usable_version(self, api_key: ApiKey, max_version: int | None = None) -> int:
        """Return the latest API version that both sides support, or raise UnsupportedApiError.

        Args:
            api_key: The API. Without negotiation, the broker is assumed to support the same versions as this client.
            max_version: Highest version to use. None means no limit.
        """
        if api_key in UNADVERTISED_APIS:
            return 0
        lowest, highest = (
            (0, VERSIONS[api_key].max_version) if self.api_versions is None else self.api_versions.get(api_key, (0, -1))
        )
        version = find_latest_version(api_key, lowest, highest if max_version is None else min(highest, max_version))
        if version is None:
            raise UnsupportedApiError(f"{self._name} supports no compatible version of {api_key.name}")
        return version

    def negotiate_versions(self) -> Exchange[None]:
        """Send ApiVersions in the latest version, and again in an older one if the broker rejects it (KIP-35)."""
        request = REQUESTS[ApiKey.API_VERSIONS](
            client_software_name=CLIENT_SOFTWARE_NAME, client_software_version=VERSION
        )
        response = yield request, request.MAX_VERSION
        if response.error_code == ErrorCode.UNSUPPORTED_VERSION:
            supported = next((api.max_version for api in response.api_keys if api.api_key == ApiKey.API_VERSIONS), 0)
            response = yield request, min(request.MAX_VERSION, supported)
        raise_for_error(response.error_code)
        self.api_versions = {
            api.api_key: (api.min_version, api.max_version) for api in response.api_keys[:MAX_API_KEYS]
        }

    def authenticate(self, login: SaslLogin, *, is_renewal: bool = False) -> Exchange[float]:
        """Log in or renew the session. No other request may be in flight.

        A step may compute PBKDF2 or fetch an access token. The steps change no state, so any thread may run them.

        Returns:
            The seconds, from the start of the exchange, for which the session may be used. May be infinite.

        Raises:
            AuthenticationError: The login failed.
            BrokerConnectionError: The broker refused a renewal. A new connection can still log in.
        """
        tokens = login.start()
        token = next(tokens)  # may fetch an access token, so it comes before the handshake
        handshake = yield self._build_request(ApiKey.SASL_HANDSHAKE, mechanism=login.mechanism)
        if handshake.error_code == ErrorCode.UNSUPPORTED_SASL_MECHANISM:
            raise AuthenticationError(
                f"{self._name} does not accept SASL mechanism {login.mechanism}; "
                f"enabled mechanisms: {', '.join(handshake.mechanisms)}"
            )
        if handshake.error_code and is_renewal:  # Kafka allows one re-authentication per second
            raise BrokerConnectionError(f"{self._name} refused to renew the SASL session")
        if handshake.error_code:
            raise AuthenticationError(f"{self._name} is not a SASL listener (check security.protocol)")
        while True:
            response = yield self._build_request(ApiKey.SASL_AUTHENTICATE, auth_bytes=token)
            if response.error_code:
                reason = " ".join((response.error_message or format_error_code(response.error_code)).split())
                raise AuthenticationError(f"SASL {login.mechanism} login to {self._name} failed: {reason}")
            try:
                token = tokens.send(bytes(response.auth_bytes))
            except StopIteration:
                lifetime_s: float = response.session_lifetime_ms / 1000
                return lifetime_s * SESSION_USE_FRACTION if lifetime_s > 0 else math.inf
            except LoginFailed as error:
                raise AuthenticationError(str(error)) from error

    def _build_request(self, api_key: ApiKey, **fields: object) -> tuple[Any, int]:
        return REQUESTS[api_key](**fields), self.latest_usable_version(api_key)
