"""The client's side of SASL PLAIN and SCRAM, without I/O. Used by the tools and between brokers."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Callable, Generator
from functools import partial
from typing import NamedTuple

from odradek.broker.security.errors import LoginFailed
from odradek.broker.security.scram import SCRAM_MECHANISMS, ScramClient, ScramError, ScramMechanism

SaslExchange = Generator[bytes, bytes, None]
"""One login. It yields each message for the broker, receives the reply, and ends when the login is complete."""


class SaslLogin(NamedTuple):
    """A SASL mechanism with its credentials, which also provide the Authorization header for the HTTP server."""

    mechanism: str
    start: Callable[[], SaslExchange]
    get_http_authorization: Callable[[], str]
    user: str = ""
    """Empty for a token."""


def password_login(mechanism: str, user: str, password: str) -> SaslLogin:
    """Return a login whose exchanges raise LoginFailed if a SCRAM server cannot prove that it knows the credential.

    Args:
        mechanism: PLAIN or a SCRAM mechanism. A SCRAM exchange computes PBKDF2, which takes milliseconds.
    """
    exchange = _plain if mechanism == "PLAIN" else partial(_scram, SCRAM_MECHANISMS[mechanism])
    authorization = "Basic " + b64encode(f"{user}:{password}".encode()).decode()
    return SaslLogin(mechanism, lambda: exchange(user, password), lambda: authorization, user)


def _plain(user: str, password: str) -> SaslExchange:
    yield f"\0{user}\0{password}".encode()


def _scram(mechanism: ScramMechanism, user: str, password: str) -> SaslExchange:
    client = ScramClient(mechanism, user, password)
    try:
        server_first = yield client.first_message()
        client.verify_final((yield client.respond_to_first(server_first)))
    except ScramError as error:
        raise LoginFailed(f"The broker failed {mechanism.name} authentication: {error}") from error
