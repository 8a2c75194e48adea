"""Builds the SCRAM credentials that the tools and the console send. A password is never sent (RFC 5802)."""

from __future__ import annotations

import secrets

from odradek.broker.security.scram import SCRAM_MECHANISMS
from odradek.protocol.messages.alter_user_scram_credentials import ScramCredentialUpsertion

SALT_BYTES = 32


def build_scram_upsertion(user: str, mechanism: str, password: str, iterations: int) -> ScramCredentialUpsertion:
    """Hash a password with a new salt. Takes milliseconds, so it must not run on the event loop."""
    salt = secrets.token_bytes(SALT_BYTES)
    return ScramCredentialUpsertion(
        name=user,
        mechanism=SCRAM_MECHANISMS[mechanism].code,
        iterations=iterations,
        salt=salt,
        salted_password=SCRAM_MECHANISMS[mechanism].salt_password(password, salt, iterations),
    )
