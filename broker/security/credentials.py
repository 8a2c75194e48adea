"""Verification of passwords and bearer tokens against the credentials of one SASL listener."""

from __future__ import annotations

import hashlib
import hmac
import secrets
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import NamedTuple, Protocol

from odradek.broker.runtime.executors import RunInExecutor
from odradek.broker.security.scram import MIN_ITERATIONS, SCRAM_MECHANISMS, ScramCredential, ScramMechanism

PLAIN = "PLAIN"
OAUTHBEARER = "OAUTHBEARER"

ScramCredentials = Mapping[tuple[str, int], ScramCredential]
"""Credentials by user name and mechanism code."""

_UNKNOWN_USER = ScramCredential(bytes(16), b"", b"", MIN_ITERATIONS)


class AuthenticationError(Exception):
    """The client's credentials were rejected. The message is for the audit log, and contains no secret."""


class Identity(NamedTuple):
    """An authenticated user.

    Attributes:
        user: The user name.
        mechanism: The SASL mechanism whose credential matched.
        expires_at_ms: Wall-clock time at which the credential expires, or None.
    """

    user: str
    mechanism: str
    expires_at_ms: int | None = None

    @property
    def principal(self) -> str:
        """The principal, as in ACLs."""
        return f"User:{self.user}"


class TokenValidator(Protocol):
    """Validates bearer tokens."""

    async def validate(self, token: str) -> Identity:
        """Return the token's subject, or raise AuthenticationError."""


class CredentialVerifier:
    """The credentials that a listener accepts. Must be used on the event loop thread.

    Args:
        token_validator: None unless OAUTHBEARER is enabled.
        run_in_executor: Runs PBKDF2.
    """

    def __init__(
        self,
        *,
        mechanisms: tuple[str, ...],
        plain_passwords: Mapping[str, str],
        get_scram_credentials: Callable[[], ScramCredentials],
        token_validator: TokenValidator | None,
        run_in_executor: RunInExecutor,
    ) -> None:
        self.mechanisms = mechanisms
        self._key = secrets.token_bytes(32)
        self._plain_digests = {user: self._digest(password) for user, password in plain_passwords.items()}
        self._plain_passwords = plain_passwords
        self._get_scram_credentials = get_scram_credentials
        self._token_validator = token_validator
        self.run_in_executor = run_in_executor

    def _digest(self, password: str) -> bytes:
        return hmac.digest(self._key, password.encode(errors="surrogatepass"), hashlib.sha256)

    def is_plain_password(self, user: str, password: str) -> bool:
        """Check a PLAIN password. The time taken reveals neither the password's length nor whether the user exists."""
        return hmac.compare_digest(self._digest(password), self._plain_digests.get(user, self._key)) and bool(password)

    def find_scram_credential(self, mechanism: str, user: str) -> ScramCredential | None:
        """Return a user's current credential for a SCRAM mechanism, or None."""
        return self._get_scram_credentials().get((user, SCRAM_MECHANISMS[mechanism].code))

    def list_credentials(self, user: str) -> Iterator[tuple[ScramMechanism, ScramCredential]]:
        """Yield a user's current credentials. Every broker derives the same one from a PLAIN password."""
        if password := self._plain_passwords.get(user):
            mechanism, salt = SCRAM_MECHANISMS["SCRAM-SHA-256"], user.encode()
            yield mechanism, mechanism.derive_credential(mechanism.salt_password(password, salt, 1), salt, 1)
        for name, mechanism in SCRAM_MECHANISMS.items():
            if name in self.mechanisms and (credential := self.find_scram_credential(name, user)):
                yield mechanism, credential

    async def verify_password(self, user: str, password: str) -> Identity:
        """Check a password against the enabled PLAIN and SCRAM mechanisms, for protocols other than SASL.

        Each SCRAM mechanism costs milliseconds in the executor, even for an unknown user, so the caller must limit
        the number of concurrent calls.

        Raises:
            AuthenticationError: The user is unknown or the password is wrong.
        """
        if self.is_plain_password(user, password):
            return Identity(user, PLAIN)
        for name, mechanism in SCRAM_MECHANISMS.items():
            if name in self.mechanisms:
                salt, stored_key, _, iterations = self.find_scram_credential(name, user) or _UNKNOWN_USER
                salted = await self.run_in_executor(partial(mechanism.salt_password, password, salt, iterations))
                if hmac.compare_digest(mechanism.derive_credential(salted, salt, iterations).stored_key, stored_key):
                    return Identity(user, name)
        raise AuthenticationError("unknown user or wrong password")

    async def verify_token(self, token: str) -> Identity:
        """Validate a bearer token.

        Args:
            token: A JWT in compact form.

        Raises:
            AuthenticationError: The token is invalid, or OAUTHBEARER is not enabled.
        """
        if self._token_validator is None:
            raise AuthenticationError("OAUTHBEARER is not enabled")
        return await self._token_validator.validate(token)
