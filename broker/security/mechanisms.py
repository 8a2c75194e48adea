"""The server's side of the SASL mechanisms: PLAIN (RFC 4616), SCRAM (RFC 5802) and OAUTHBEARER (RFC 7628).

Every exchange ends after at most two client tokens.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import partial

from odradek.broker.security.credentials import OAUTHBEARER, PLAIN, AuthenticationError, CredentialVerifier, Identity
from odradek.broker.security.scram import MAX_EXTENSIONS, SCRAM_MECHANISMS, ScramError, ScramServer, unescape_name

_OAUTHBEARER_MESSAGE = re.compile(
    rf"n,(?:a=(?P<authzid>[^,]++))?,\x01(?P<pairs>(?:[A-Za-z]++=[ -~\t\r\n]++\x01){{1,{MAX_EXTENSIONS + 1}}})\x01"
)
_BEARER_TOKEN = re.compile(r"auth=(?i:bearer) ++([\w.~+/-]++=*+)", re.ASCII)
_INVALID_TOKEN = '{"status":"invalid_token"}'


class Exchange:
    """One attempt to authenticate with one mechanism.

    Attributes:
        user: The name that the client has claimed so far, for the audit log.
        identity: Set once the client has proven its identity.
        error_message: The error message for the client, if the mechanism has its own.
        rejection: Why the attempt will fail, if the mechanism reports that to the client in a challenge first.
    """

    user = ""
    identity: Identity | None = None
    error_message: str | None = None
    rejection: str | None = None

    async def evaluate(self, token: bytes) -> bytes:
        """Process a client token and return the server's, or raise AuthenticationError."""
        raise NotImplementedError


def create_exchange(mechanism: str, verifier: CredentialVerifier, create_nonce: Callable[[], str]) -> Exchange:
    """Begin an exchange.

    Args:
        mechanism: An enabled mechanism.
        create_nonce: Returns an unpredictable nonce.
    """
    if mechanism == PLAIN:
        return _PlainExchange(verifier)
    if mechanism == OAUTHBEARER:
        return _OAuthBearerExchange(verifier)
    return _ScramExchange(mechanism, verifier, create_nonce())


class _PlainExchange(Exchange):
    error_message = "Authentication failed: Invalid username or password"

    def __init__(self, verifier: CredentialVerifier) -> None:
        self._verifier = verifier

    async def evaluate(self, token: bytes) -> bytes:
        if token.count(b"\0") != 2:
            raise AuthenticationError("malformed PLAIN message")
        authzid, self.user, password = _decode(token).split("\0")
        if not self._verifier.is_plain_password(self.user, password) or not self.user:
            raise AuthenticationError("unknown user or wrong password")
        if authzid not in ("", self.user):
            raise AuthenticationError("the authorization id differs from the user name")
        self.identity = Identity(self.user, PLAIN)
        return b""


class _ScramExchange(Exchange):
    def __init__(self, mechanism: str, verifier: CredentialVerifier, nonce: str) -> None:
        self._mechanism = mechanism
        self._server = ScramServer(
            SCRAM_MECHANISMS[mechanism], partial(verifier.find_scram_credential, mechanism), nonce
        )
        self._is_first = True

    async def evaluate(self, token: bytes) -> bytes:
        try:
            if self._is_first:
                self._is_first = False
                return self._server.respond_to_first(token)
            response = self._server.respond_to_final(token)
        except ScramError as failure:
            raise AuthenticationError(str(failure)) from None
        finally:
            self.user = self._server.user
        self.identity = Identity(self.user, self._mechanism)
        return response


class _OAuthBearerExchange(Exchange):
    def __init__(self, verifier: CredentialVerifier) -> None:
        self._verifier = verifier

    async def evaluate(self, token: bytes) -> bytes:
        if self.rejection is not None:  # the client acknowledges the error challenge
            raise AuthenticationError(self.rejection)
        message = _OAUTHBEARER_MESSAGE.fullmatch(_decode(token))
        pairs = [pair for pair in message["pairs"].split("\x01") if pair.startswith("auth=")] if message else []
        bearer = _BEARER_TOKEN.fullmatch(pairs[0]) if len(pairs) == 1 else None
        if message is None or bearer is None:
            raise AuthenticationError("malformed OAUTHBEARER message")
        try:
            identity = await self._verifier.verify_token(bearer[1])
        except AuthenticationError as failure:
            self.rejection, self.error_message = str(failure), _INVALID_TOKEN
            return _INVALID_TOKEN.encode()
        self.user = identity.user
        try:
            authzid = unescape_name(message["authzid"] or "")
        except ScramError as failure:
            raise AuthenticationError(str(failure)) from None
        if authzid not in ("", self.user):
            raise AuthenticationError("the authorization id differs from the token's subject")
        self.identity = identity
        return b""


def _decode(token: bytes) -> str:
    try:
        return token.decode()
    except UnicodeDecodeError:
        raise AuthenticationError("the message is not UTF-8") from None
