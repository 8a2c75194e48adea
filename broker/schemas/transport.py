"""Blocking HTTP requests to a schema registry."""

from __future__ import annotations

import ssl
from base64 import b64encode
from urllib.parse import unquote, urlsplit

from odradek._files import MAX_DOCUMENT_BYTES, read_text
from odradek.broker.schemas.client import RegistryRequestError
from odradek.broker.schemas.interfaces import CONTENT_TYPE, RestRequest, RestResponse
from odradek.broker.security.errors import describe_error
from odradek.broker.security.http_client import HttpClient, HttpClientError, ResponseTooLarge

TIMEOUT_S = 30.0
MAX_RESPONSE_BYTES = 8 << 20
"""Bounds memory. Callers that parse a response on the event loop apply a lower limit."""


class HttpTransport:
    """Follows no redirect and uses no proxy, so only `url` gets the credentials.

    Args:
        url: The base URL, which may have a path and percent-encoded credentials.
        user_info: "user:password" for Basic authentication.
        ca_file: A PEM file with the trusted certificates. The default is the system's trust store.
        authorization: The value of the Authorization header, which takes precedence over `user_info`.
        ssl_context: Replaces `ca_file`.
        timeout_s: See `HttpClient`.

    Raises:
        RegistryRequestError: The URL or the CA file is invalid.
    """

    def __init__(
        self,
        url: str,
        *,
        user_info: str = "",
        ca_file: str = "",
        authorization: str = "",
        ssl_context: ssl.SSLContext | None = None,
        timeout_s: float = TIMEOUT_S,
    ) -> None:
        try:
            parts = urlsplit(url)
            # An "@" after the host means that an unescaped character has split a password.
            is_valid = parts.scheme in ("http", "https") and not (parts.query or parts.fragment or "@" in parts.path)
            is_valid = is_valid and parts.port != 0  # raises for an invalid port
        except ValueError:
            is_valid = False
        if not is_valid or not parts.hostname:
            raise RegistryRequestError("the URL of the schema registry must have the form http[s]://HOST[:PORT][/PATH]")
        url_user_info, _, self._address = parts.netloc.rpartition("@")
        self._base_url = f"{parts.scheme}://{self._address}{parts.path.rstrip('/')}"
        self._headers = {"Accept": CONTENT_TYPE, "Content-Type": CONTENT_TYPE}
        if authorization:
            self._headers["Authorization"] = authorization
        elif user_info := user_info or unquote(url_user_info):
            self._headers["Authorization"] = f"Basic {b64encode(user_info.encode()).decode()}"
        try:
            if ssl_context is None and parts.scheme == "https":
                # The line break keeps an empty file from selecting the system's authorities.
                pem = ca_file and read_text(ca_file, max_bytes=MAX_DOCUMENT_BYTES, allow_latin1=True) + "\n"
                ssl_context = ssl.create_default_context(cadata=pem.encode("ascii", "replace").decode() or None)
        except OSError as error:
            raise RegistryRequestError(f"cannot load the CA file {ca_file}: {describe_error(error)}") from None
        self._client = HttpClient(
            timeout_s=timeout_s, max_response_bytes=MAX_RESPONSE_BYTES, ssl_context=ssl_context, uses_proxy=False
        )

    def send(self, request: RestRequest) -> RestResponse:
        """Return the response, whatever its status, or raise RegistryRequestError if there is none. Thread-safe."""
        url = self._base_url + request.target
        try:
            response = self._client.send(request.method, url, headers=self._headers, body=request.body)
        except ResponseTooLarge:
            raise RegistryRequestError(
                f"the response of the schema registry exceeds {MAX_RESPONSE_BYTES} bytes"
            ) from None
        except HttpClientError as error:
            raise RegistryRequestError(f"the schema registry at {self._address} is unavailable: {error}", 503) from None
        return RestResponse(response.status, response.body)
