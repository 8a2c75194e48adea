"""Session cookies, which no broker stores.

A cookie is signed with its user's stored credential, so every member of a cluster accepts it until that credential is
changed or deleted. It holds a SCRAM proof of the password, so the stored credential alone, as in a backup, cannot
create one. The proof is for a message that no SASL exchange has, so it is of no use on a Kafka listener.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from urllib.parse import quote, unquote

from tornado.web import create_signed_value, decode_signed_value

from odradek.broker.security.credentials import AuthenticationError, CredentialVerifier

SESSION_LIFETIME_S = 12 * 3600
_MESSAGE = "odradek console session"


async def create_session(verifiers: Sequence[CredentialVerifier], cookie_name: str, user: str, password: str) -> str:
    """Return the cookie's value for a password that has been verified, or raise AuthenticationError."""
    for verifier in verifiers:
        for mechanism, credential in verifier.list_credentials(user):
            salt = partial(mechanism.salt_password, password, credential.salt, credential.iterations)
            proof = mechanism.create_proof(await verifier.run_in_executor(salt), credential, _MESSAGE)
            if mechanism.is_valid_proof(proof, credential, _MESSAGE):
                signed = create_signed_value(credential.server_key, cookie_name, proof)
                return f"{quote(user, safe='')}|{signed.decode()}"
    raise AuthenticationError("the password has just been changed")


def get_session_user(cookie: str) -> str:
    """Return the user that a cookie claims."""
    return unquote(cookie.partition("|")[0])


def verify_session(verifiers: Sequence[CredentialVerifier], cookie_name: str, cookie: str) -> None:
    """Raise AuthenticationError unless a cookie belongs to the user that it claims."""
    for verifier in verifiers:
        for mechanism, credential in verifier.list_credentials(get_session_user(cookie)):
            proof = decode_signed_value(
                credential.server_key, cookie_name, cookie.partition("|")[2], SESSION_LIFETIME_S / 86400, min_version=2
            )
            if proof and mechanism.is_valid_proof(proof, credential, _MESSAGE):
                return
    raise AuthenticationError("the session has expired, or its password or user has changed")
