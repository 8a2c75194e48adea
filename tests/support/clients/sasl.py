"""SASL for tests: broker properties, and logins with a ``RawClient``.

broker = broker_factory(sasl_properties({"alice": "secret"}))
client = connect((broker.host, broker.port), "alice", "secret")
"""

from collections.abc import Mapping
from typing import Any

from odradek.broker.security.jaas import PLAIN_LOGIN_MODULE
from odradek.broker.security.scram import SCRAM_MECHANISMS, ScramClient
from tests.support.clients.raw_client import RawClient
from tests.support.clients.wire import Struct
from tests.support.harnesses.sasl_session import SaslSession


class LoginFailed(Exception):
    """The broker responded to a SASL request with an error."""

    def __init__(self, response: Struct) -> None:
        super().__init__(response)
        self.response = response


def plain_jaas_config(passwords: Mapping[str, str]) -> str:
    """Return a ``sasl.jaas.config`` value with PLAIN users. Kafka logs in to itself as the first one."""
    first_user, first_password = next(iter(passwords.items()))
    users = " ".join(f'"user_{user}"="{password}"' for user, password in passwords.items())
    return f'{PLAIN_LOGIN_MODULE} required username="{first_user}" password="{first_password}" {users};'


def sasl_properties(passwords: Mapping[str, str], mechanisms: str = "PLAIN") -> dict[str, str]:
    """Return the properties that turn the client listener of Odradek or Kafka into a SASL_PLAINTEXT listener.

    The listener keeps its name, PLAINTEXT.
    """
    return {
        "listener.security.protocol.map": "PLAINTEXT:SASL_PLAINTEXT,CONTROLLER:PLAINTEXT",
        "inter.broker.listener.name": "PLAINTEXT",
        "sasl.enabled.mechanisms": mechanisms,
        "sasl.mechanism.inter.broker.protocol": "PLAIN",
        "listener.name.plaintext.plain.sasl.jaas.config": plain_jaas_config(passwords),
    }


def plain_token(user: str, password: str, authzid: str = "") -> bytes:
    return f"{authzid}\0{user}\0{password}".encode()


def bearer_token(token: str, authzid: str = "") -> bytes:
    return f"n,{authzid and 'a=' + authzid},\x01auth=Bearer {token}\x01\x01".encode()


def login(client: RawClient | SaslSession, user: str, secret: str, mechanism: str = "PLAIN") -> int:
    """Authenticate with a password or, for OAUTHBEARER, a JWT. Return the session lifetime or raise LoginFailed."""

    def exchange(token: bytes) -> Struct:
        return _check(client.request("sasl_authenticate", 2, auth_bytes=token))

    _check(client.request("sasl_handshake", 1, mechanism=mechanism))
    if mechanism == "PLAIN":
        response = exchange(plain_token(user, secret))
    elif mechanism == "OAUTHBEARER":
        response = exchange(bearer_token(secret))
        if response.auth_bytes:
            response = exchange(b"\x01")
    else:
        scram = ScramClient(SCRAM_MECHANISMS[mechanism], user, secret)
        response = exchange(scram.respond_to_first(exchange(scram.first_message()).auth_bytes))
        scram.verify_final(response.auth_bytes)
    return int(response.session_lifetime_ms)


def connect(address: tuple[str, int], user: str, secret: str, mechanism: str = "PLAIN", **options: Any) -> RawClient:
    """Return a client that has logged in."""
    client = RawClient(address, **options)
    try:
        login(client, user, secret, mechanism)
    except BaseException:
        client.close()
        raise
    return client


def _check(response: Struct) -> Struct:
    if response.error_code:
        raise LoginFailed(response)
    return response
