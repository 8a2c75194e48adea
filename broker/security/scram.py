"""SCRAM (RFC 5802) as Kafka uses it: credentials, and both sides of the exchange, without I/O.

Unlike in the RFC, names and passwords are not normalised, extension names may have several letters, and there is no
channel binding (docs/design/adr/0025-sasl.md).
"""

from __future__ import annotations

import hashlib
import hmac
import re
import secrets
from base64 import b64decode, b64encode
from collections.abc import Callable
from typing import NamedTuple

MIN_ITERATIONS, MAX_ITERATIONS = 4_096, 16_384
MAX_EXTENSIONS = 16
MAX_CLIENT_DATA_LENGTH = 1024
"""Limit on a client's nonce and extensions, which the server keeps and echoes before the client has proven anything."""

_NONCE = r"(?P<nonce>[!-+\--~]++)"
_BASE64 = r"[A-Za-z0-9+/]*+={0,2}"
_EXTENSIONS = rf"(?P<extensions>(?:,(?!p=)[A-Za-z]++=[^,]++){{0,{MAX_EXTENSIONS}}})"
_CLIENT_FIRST = re.compile(
    rf"(?P<header>n,(?:a=(?P<authzid>[^,]++))?,)(?P<bare>n=(?P<user>[^,]++),r={_NONCE}{_EXTENSIONS})"
)
_SERVER_FIRST = re.compile(rf"r={_NONCE},s=(?P<salt>{_BASE64}),i=(?P<iterations>[0-9]{{1,9}}){_EXTENSIONS}")
_CLIENT_FINAL = re.compile(rf"(?P<bare>c=(?P<binding>{_BASE64}),r={_NONCE}{_EXTENSIONS}),p=(?P<proof>{_BASE64})")
_SERVER_FINAL = re.compile(rf"v=(?P<signature>{_BASE64}){_EXTENSIONS}")
_DEFAULT_HEADER = "n,,"


class ScramError(Exception):
    """The peer's message is malformed or does not prove its identity. The message contains no peer input."""


class ScramCredential(NamedTuple):
    """A stored SCRAM credential. Only the iteration count may be disclosed."""

    salt: bytes
    stored_key: bytes
    server_key: bytes
    iterations: int

    def __repr__(self) -> str:
        return f"ScramCredential([hidden], iterations={self.iterations})"


class ScramMechanism(NamedTuple):
    """A SCRAM variant: its SASL name, its code in requests and metadata records, and its hashlib name."""

    name: str
    code: int
    hash_name: str

    def salt_password(self, password: str, salt: bytes, iterations: int) -> bytes:
        """Return the SaltedPassword. Takes milliseconds, so it must not run on the event loop.

        Args:
            password: The password, which is not normalised.
        """
        return hashlib.pbkdf2_hmac(self.hash_name, password.encode(), salt, iterations)

    def derive_credential(self, salted_password: bytes, salt: bytes, iterations: int) -> ScramCredential:
        """Return the credential that a server stores for a SaltedPassword.

        Args:
            salted_password: The result of `salt_password`.
            salt: The salt that it was computed with.
            iterations: The iteration count that it was computed with.
        """
        stored_key = hashlib.new(self.hash_name, self.sign(salted_password, "Client Key")).digest()
        return ScramCredential(salt, stored_key, self.sign(salted_password, "Server Key"), iterations)

    def create_proof(self, salted_password: bytes, credential: ScramCredential, message: str) -> bytes:
        """Return the ClientProof of a SaltedPassword for a message."""
        return _xor(self.sign(salted_password, "Client Key"), self.sign(credential.stored_key, message))

    def is_valid_proof(self, proof: bytes, credential: ScramCredential, message: str) -> bool:
        """Return whether a ClientProof for a message was created with the credential's password."""
        client_key = _xor(proof, self.sign(credential.stored_key, message))
        return hmac.compare_digest(hashlib.new(self.hash_name, client_key).digest(), credential.stored_key)

    def sign(self, key: bytes, message: str) -> bytes:
        """Return the HMAC of a message."""
        return hmac.digest(key, message.encode(), self.hash_name)


SCRAM_MECHANISMS = {
    mechanism.name: mechanism
    for mechanism in (ScramMechanism("SCRAM-SHA-256", 1, "sha256"), ScramMechanism("SCRAM-SHA-512", 2, "sha512"))
}
SCRAM_MECHANISMS_BY_CODE = {mechanism.code: mechanism for mechanism in SCRAM_MECHANISMS.values()}


def get_mechanism_name(code: int) -> str:
    """Return the name of a SCRAM mechanism, or its code as text if it is unknown."""
    return SCRAM_MECHANISMS_BY_CODE[code].name if code in SCRAM_MECHANISMS_BY_CODE else str(code)


def create_nonce() -> str:
    """Return an unpredictable nonce."""
    return secrets.token_hex(16)


class ScramServer:
    """The server's side of one exchange.

    Args:
        find_credential: Returns a user's current credential, or None.
        nonce: The server's part of the nonce. It must be unpredictable and used once.

    Attributes:
        user: The name that the client claims. It is proven once `respond_to_final` returns.
    """

    def __init__(
        self, mechanism: ScramMechanism, find_credential: Callable[[str], ScramCredential | None], nonce: str
    ) -> None:
        self._mechanism = mechanism
        self._find_credential = find_credential
        self._server_nonce = nonce
        self._client_nonce = self._header = self._transcript = self.user = ""

    def respond_to_first(self, message: bytes) -> bytes:
        """Return the server-first message for a client-first message, or raise ScramError."""
        first = _parse(_CLIENT_FIRST, message, "client-first")
        self.user = unescape_name(first["user"])
        if len(first["nonce"]) + len(first["extensions"]) > MAX_CLIENT_DATA_LENGTH:
            raise ScramError("the nonce or the extensions are too long")
        if "tokenauth=true" in first["extensions"].lower().split(","):
            raise ScramError("delegation tokens are not supported")
        if first["authzid"] and unescape_name(first["authzid"]) != self.user:
            raise ScramError("the authorization id differs from the user name")
        credential = self._get_credential()
        self._client_nonce, self._header = first["nonce"], first["header"]
        response = f"r={self._client_nonce}{self._server_nonce},s={_encode(credential.salt)},i={credential.iterations}"
        self._transcript = f"{first['bare']},{response}"
        return response.encode()

    def respond_to_final(self, message: bytes) -> bytes:
        """Verify a client-final message and return the server-final message, or raise ScramError."""
        final = _parse(_CLIENT_FINAL, message, "client-final")
        nonce = self._client_nonce + self._server_nonce
        if final["nonce"] not in (nonce, self._client_nonce + nonce):  # librdkafka before 2.6.1 repeats its part
            raise ScramError("wrong nonce")
        if final["binding"] not in (_encode(self._header.encode()), _encode(_DEFAULT_HEADER.encode())):
            raise ScramError("wrong channel binding")
        mechanism, credential = self._mechanism, self._get_credential()  # it may have been revoked in the meantime
        transcript = f"{self._transcript},{final['bare']}"
        if not mechanism.is_valid_proof(_decode(final["proof"]), credential, transcript):
            raise ScramError("wrong password")
        return f"v={_encode(mechanism.sign(credential.server_key, transcript))}".encode()

    def _get_credential(self) -> ScramCredential:
        credential = self._find_credential(self.user)
        if credential is None:
            raise ScramError("unknown user")
        if credential.iterations < MIN_ITERATIONS:
            raise ScramError("the stored credential has too few iterations")
        return credential


class ScramClient:
    """The client's side of one exchange: send `first_message`, then `respond_to_first`, then call `verify_final`.

    Args:
        nonce: The client's nonce. None creates one.
    """

    def __init__(self, mechanism: ScramMechanism, user: str, password: str, nonce: str | None = None) -> None:
        self._mechanism = mechanism
        self._password = password
        self._nonce = nonce or create_nonce()
        self._first_bare = f"n={user.replace('=', '=3D').replace(',', '=2C')},r={self._nonce}"
        self._server_signature: bytes | None = None

    def first_message(self) -> bytes:
        """Return the client-first message."""
        return (_DEFAULT_HEADER + self._first_bare).encode()

    def respond_to_first(self, message: bytes) -> bytes:
        """Return the client-final message for a server-first message, or raise ScramError."""
        first, mechanism = _parse(_SERVER_FIRST, message, "server-first"), self._mechanism
        salt, iterations = _decode(first["salt"]), int(first["iterations"])
        if not first["nonce"].startswith(self._nonce):
            raise ScramError("wrong nonce")
        if not MIN_ITERATIONS <= iterations <= MAX_ITERATIONS:
            raise ScramError(f"the iteration count is not between {MIN_ITERATIONS} and {MAX_ITERATIONS}")
        salted_password = mechanism.salt_password(self._password, salt, iterations)
        credential = mechanism.derive_credential(salted_password, salt, iterations)
        final_bare = f"c={_encode(_DEFAULT_HEADER.encode())},r={first['nonce']}"
        transcript = f"{self._first_bare},{first[0]},{final_bare}"
        self._server_signature = mechanism.sign(credential.server_key, transcript)
        proof = mechanism.create_proof(salted_password, credential, transcript)
        return f"{final_bare},p={_encode(proof)}".encode()

    def verify_final(self, message: bytes) -> None:
        """Raise ScramError unless a server-final message proves that the server has the user's credential."""
        signature = _decode(_parse(_SERVER_FINAL, message, "server-final")["signature"])
        if self._server_signature is None or not hmac.compare_digest(signature, self._server_signature):
            raise ScramError("wrong server signature")


def unescape_name(name: str) -> str:
    """Decode a saslname, in which "," is "=2C" and "=" is "=3D". Raises ScramError for any other "="."""
    if name.count("=") != name.count("=2C") + name.count("=3D"):
        raise ScramError("invalid escape in a name")
    return name.replace("=2C", ",").replace("=3D", "=")


def _parse(pattern: re.Pattern[str], message: bytes, name: str) -> re.Match[str]:
    try:
        match = pattern.fullmatch(message.decode())
    except UnicodeDecodeError:
        match = None
    if match is None:
        raise ScramError(f"malformed {name} message")
    return match


def _encode(data: bytes) -> str:
    return b64encode(data).decode()


def _decode(text: str) -> bytes:
    try:
        return b64decode(text, validate=True)
    except ValueError:
        raise ScramError("invalid Base64") from None


def _xor(left: bytes, right: bytes) -> bytes:
    if len(left) != len(right):
        raise ScramError("the proof has the wrong length")
    return bytes(a ^ b for a, b in zip(left, right, strict=True))
