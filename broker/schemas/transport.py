"""Blocking HTTP requests to a schema registry."""

from __future__ import annotations

import socket
import ssl
import threading
from base64 import b64encode
from contextlib import closing, suppress
from functools import partial
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from urllib.parse import unquote, urlsplit

from odradek.broker.schemas.client import RegistryRequestError
from odradek.broker.schemas.interfaces import CONTENT_TYPE, RestRequest, RestResponse
from odradek.broker.security.errors import describe_error

TIMEOUT_S = 30.0
MAX_RESPONSE_BYTES = 8 << 20
"""Bounds memory. Callers that parse a response on the event loop apply a lower limit."""
READ_BYTES = 64 << 10


class HttpTransport:
    """Uses one connection per request. It follows no redirect and uses no proxy, so only `url` gets the credentials.

    Args:
        url: The base URL, which may have a path and percent-encoded credentials.
        user_info: "user:password" for Basic authentication.
        ca_file: A PEM file with the trusted certificates. The default is the system's trust store.
        timeout_s: The limit for connecting to one address, for the TLS handshake, and for the rest of a request.

    Raises:
        RegistryRequestError: The URL or the CA file is invalid.
    """

    def __init__(self, url: str, *, user_info: str = "", ca_file: str = "", timeout_s: float = TIMEOUT_S) -> None:
        try:
            parts = urlsplit(url)
            port = parts.port or (443 if parts.scheme == "https" else 80)
            # An "@" after the host means that an unescaped character has split a password.
            is_valid = parts.scheme in ("http", "https") and not (parts.query or parts.fragment or "@" in parts.path)
        except ValueError:
            is_valid = False
        if not is_valid or not parts.hostname:
            raise RegistryRequestError("the URL of the schema registry must have the form http[s]://HOST[:PORT][/PATH]")
        url_user_info, _, self._address = parts.netloc.rpartition("@")
        self._base_path = parts.path.rstrip("/")
        self._timeout_s = timeout_s
        self._headers = {"Accept": CONTENT_TYPE, "Content-Type": CONTENT_TYPE}
        if user_info := user_info or unquote(url_user_info):
            self._headers["Authorization"] = f"Basic {b64encode(user_info.encode()).decode()}"
        self._create_connection = partial(HTTPConnection, parts.hostname, port)
        if parts.scheme == "https":
            try:
                context = ssl.create_default_context(cafile=ca_file or None)
            except OSError as error:
                raise RegistryRequestError(f"cannot load the CA file {ca_file}: {describe_error(error)}") from None
            self._create_connection = partial(HTTPSConnection, parts.hostname, port, context=context)

    def send(self, request: RestRequest) -> RestResponse:
        """Return the response, whatever its status, or raise RegistryRequestError if there is none. Thread-safe."""
        try:
            with closing(self._create_connection(timeout=self._timeout_s)) as connection:
                connection.connect()
                return self._exchange(connection, request)
        except OSError as error:
            reason = describe_error(error)
        except (HTTPException, ValueError) as error:  # the message may quote the peer
            reason = f"invalid HTTP ({type(error).__name__})"
        raise RegistryRequestError(f"the schema registry at {self._address} is unavailable: {reason}", 503)

    def _exchange(self, connection: HTTPConnection, request: RestRequest) -> RestResponse:
        sock, is_expired = connection.sock, False

        def expire() -> None:
            nonlocal is_expired
            is_expired = True
            with suppress(OSError):
                socket.socket.shutdown(sock, socket.SHUT_RDWR)  # SSLSocket.shutdown would first switch to plaintext

        # The socket's timeout applies to each read, so it does not end a response that trickles in.
        timer = threading.Timer(self._timeout_s, expire)  # noqa: TID251 - external registries are not simulated
        timer.start()
        try:
            connection.request(request.method, self._base_path + request.target, request.body or None, self._headers)
            with connection.getresponse() as response:
                body = bytearray()
                # `read` ignores its size argument if a chunk has a negative size.
                while len(body) <= MAX_RESPONSE_BYTES and (data := response.read1(READ_BYTES)):
                    body += data
        finally:
            timer.cancel()
            if is_expired:
                raise TimeoutError
        if len(body) > MAX_RESPONSE_BYTES:
            raise RegistryRequestError(f"the response of the schema registry exceeds {MAX_RESPONSE_BYTES} bytes")
        return RestResponse(response.status, bytes(body))
