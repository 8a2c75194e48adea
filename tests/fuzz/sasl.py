"""The fuzz target for the SASL state machine.

An input is a list of frames with a one-byte size. The server's nonce is fixed, so the seeds can hold complete logins.
"""

from base64 import b64encode
from collections.abc import Iterator
from functools import cache
from typing import Any, NamedTuple

import jwt
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from odradek.broker.security.credentials import CredentialVerifier
from odradek.broker.security.jwks import VerificationKey
from odradek.broker.security.oauth import JwtValidator
from odradek.broker.security.sasl import State
from odradek.broker.security.scram import SCRAM_MECHANISMS, ScramClient
from tests.support.clients.sasl import bearer_token, plain_token
from tests.support.harnesses.sasl_session import (
    SERVER_NONCE,
    SaslSession,
    create_verifier,
    request_frame,
    scram_credentials,
)

_KEY = Ed25519PrivateKey.from_private_bytes(bytes(32))
_LIFETIME_MS = 3_000
_FRAME_INTERVAL_MS = 600


class _Login(NamedTuple):
    tokens: list[bytes]
    evidence: list[bytes]
    """Byte strings that every successful login contains. Base64 values omit their ambiguous last characters."""


class _KeySet:
    async def find(self, header: object) -> list[VerificationKey]:
        return [VerificationKey(None, "OKP", None, _KEY.public_key())]


@cache
def _verifier() -> CredentialVerifier:
    keys: Any = _KeySet()
    passwords = {"alice": "secret", "bob": "not in any seed"}
    validator = JwtValidator(keys, issuer=None, audiences=(), clock_skew_s=0, subject_claim="sub")
    return create_verifier(passwords, scram_credentials(passwords), validator)


@cache
def _logins() -> dict[str, _Login]:
    token = jwt.encode({"sub": "alice", "iat": 1, "exp": 2**32}, _KEY, "EdDSA")
    logins = {
        "PLAIN": _Login([plain_token("alice", "secret")], [b"\0alice\0secret"]),
        "OAUTHBEARER": _Login([bearer_token(token, "alice")], [token[:-1].encode()]),
    }
    for name, mechanism in SCRAM_MECHANISMS.items():
        client = ScramClient(mechanism, "alice", "secret", "client")
        final = client.respond_to_first(b"r=client%b,s=%b,i=4096" % (SERVER_NONCE.encode(), b64encode(b"salt")))
        logins[name] = _Login([client.first_message(), final], [b"n=alice,r=client", final[:-3]])
    return logins


def fuzz_sasl(data: bytes) -> None:
    """Check that only valid credentials start or extend a session, and that a failure is final."""
    session = SaslSession(_verifier(), _LIFETIME_MS)
    authenticator = session.authenticator
    position = login_position = expires_at_ms = 0
    while position < len(data):
        start, position = position + 1, position + 1 + data[position]
        session.clock.wall_ms += _FRAME_INTERVAL_MS
        before = authenticator.state
        response = session.send(data[start:position])
        if before is State.FAILED:
            assert response == b"" and authenticator.state is State.FAILED
            return
        if response is None:
            assert before is State.AUTHENTICATED and session.clock.wall_ms < expires_at_ms
        elif authenticator.state is State.AUTHENTICATED:
            identity = authenticator.identity
            assert identity is not None and identity.user == "alice"
            assert all(part in data[login_position:position] for part in _logins()[identity.mechanism].evidence)
            login_position, expires_at_ms = position, session.clock.wall_ms + _LIFETIME_MS


def sasl_seeds() -> Iterator[bytes]:
    api_versions = request_frame("api_versions", 3, client_software_name="a", client_software_version="1")
    metadata = request_frame("metadata", 1, topics=[])
    for mechanism, login in _logins().items():
        raw = [request_frame("sasl_handshake", 0, mechanism=mechanism), *login.tokens]
        framed = [request_frame("sasl_handshake", 1, mechanism=mechanism)]
        framed += [request_frame("sasl_authenticate", 2, auth_bytes=token) for token in login.tokens]
        for frames in ([api_versions, *raw, metadata], [*framed, metadata, *framed], [*raw, *[metadata] * 6]):
            yield b"".join(bytes([len(frame)]) + frame for frame in frames)
