"""Validation of JSON Web Tokens with PyJWT. Import this module only if OAUTHBEARER is enabled.

See Kafka's BrokerJwtValidator and OAuthBearerUnsecuredValidatorCallbackHandler (KIP-255, KIP-768).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any

import jwt

from odradek.broker.security.credentials import OAUTHBEARER, AuthenticationError, Identity
from odradek.broker.security.jwks import JwksCache

MAX_TOKEN_LENGTH = 64 * 1024
MAX_KEYS_PER_TOKEN = 4
"""Together these bound the time that a token takes on the event loop. A token without a `kid` matches several keys."""
MAX_SUBJECT_LENGTH = 1024
"""Each connection holds its principal, and records store it. OpenID Connect allows 255 characters."""
MIN_RSA_KEY_BITS = 2048
MAX_EXPIRY_S = 2**32
"""Later expiry times are reduced to this, because clients convert the session lifetime to 64-bit nanoseconds."""

_KEY_TYPES = {
    **{f"{family}{bits}": "RSA" for family in ("RS", "PS") for bits in (256, 384, 512)},
    **{f"ES{bits}": "EC" for bits in (256, 384, 512)},
    "EdDSA": "OKP",
}
"""The accepted algorithms. HMAC is absent because its key would be public, and "none" because it has no key."""


class _Decoder(jwt.PyJWT):
    """Treats null claims as absent, as Kafka does."""

    def _decode_payload(self, decoded: dict[str, Any]) -> dict[str, Any]:  # PyJWT's hook for subclasses
        return {name: value for name, value in super()._decode_payload(decoded).items() if value is not None}


class JwtValidator:
    """Accepts tokens that are signed with a key of the identity provider.

    Args:
        issuer: Required `iss` claim. None accepts any issuer.
        audiences: The `aud` claim must include one of these. If there are none, any audience is accepted.
        clock_skew_s: Tolerance for `exp` and `nbf`.
        subject_claim: The claim that holds the user name.
    """

    def __init__(
        self, keys: JwksCache, *, issuer: str | None, audiences: tuple[str, ...], clock_skew_s: int, subject_claim: str
    ) -> None:
        self._keys = keys
        self._decoder = _Decoder()
        self._issuer = issuer
        self._audiences = audiences
        self._clock_skew_s = clock_skew_s
        self._subject_claim = subject_claim

    async def validate(self, token: str) -> Identity:
        """Return the token's subject, or raise AuthenticationError. May wait for a refresh of the keys."""
        header = _read_header(token)
        algorithm = header["alg"]
        if algorithm not in _KEY_TYPES:
            raise AuthenticationError("the token's algorithm is not accepted")
        keys = [
            key.public_key
            for key in await self._keys.find(header)
            if key.key_type == _KEY_TYPES[algorithm] and key.algorithm in (None, algorithm)
        ]
        for key in keys[:MAX_KEYS_PER_TOKEN]:
            with _translate_errors(), suppress(jwt.InvalidSignatureError, jwt.InvalidKeyError):
                claims = self._decoder.decode(
                    token,
                    key,
                    algorithms=[algorithm],
                    issuer=self._issuer,
                    audience=self._audiences or None,
                    leeway=self._clock_skew_s,
                    options={"require": ["exp", "iat"], "verify_iat": False, "verify_aud": bool(self._audiences)},
                )
                if _KEY_TYPES[algorithm] == "RSA" and key.key_size < MIN_RSA_KEY_BITS:
                    raise AuthenticationError(f"the token's key is shorter than {MIN_RSA_KEY_BITS} bits")
                _check_times(claims)
                return _build_identity(claims, self._subject_claim)
        raise AuthenticationError("the token's signature is invalid" if keys else "the token's key is unknown")


class UnsecuredJwtValidator:
    """Accepts unsigned tokens, so any client can claim any name. For development only.

    Args:
        subject_claim: The claim that holds the user name.
        clock_skew_s: Tolerance for `exp` and `iat`.
    """

    def __init__(self, *, subject_claim: str, scope_claim: str, required_scopes: list[str], clock_skew_s: float):
        self._subject_claim = subject_claim
        self._scope_claim = scope_claim
        self._required_scopes = required_scopes
        self._clock_skew_s = clock_skew_s

    async def validate(self, token: str) -> Identity:
        """Return the token's subject, or raise AuthenticationError."""
        if _read_header(token)["alg"] != "none" or not token.endswith("."):
            raise AuthenticationError("the token is signed, but the listener expects unsecured tokens")
        with _translate_errors():
            claims = jwt.decode(
                token,
                leeway=self._clock_skew_s,
                options={"verify_signature": False, "verify_exp": True, "verify_iat": True, "require": ["exp"]},
            )
            scopes = claims.get(self._scope_claim, [])
            if any(scope not in (scopes if isinstance(scopes, list) else [scopes]) for scope in self._required_scopes):
                raise AuthenticationError("the token lacks a required scope")
            return _build_identity(claims, self._subject_claim)


@contextmanager
def _translate_errors() -> Iterator[None]:
    """Replace an error that a token causes. Only its type is kept, because its message may quote the token."""
    try:
        yield
    except (jwt.PyJWTError, ValueError, TypeError, OverflowError, RecursionError) as failure:
        raise AuthenticationError(f"invalid token: {type(failure).__name__}") from None


def _read_header(token: str) -> Mapping[str, Any]:
    if len(token) > MAX_TOKEN_LENGTH:
        raise AuthenticationError("the token is too long")
    with _translate_errors():
        header = jwt.get_unverified_header(token)
    if not isinstance(header.get("alg"), str):
        raise AuthenticationError("the token has no algorithm")
    return header


def _check_times(claims: Mapping[str, Any]) -> None:
    """Check that the time claims are numbers and are consistent. As in Kafka, `iat` may be in the future."""
    times_s = claims["iat"], claims.get("nbf", 0), claims["exp"]
    if not all(type(time_s) in (int, float) and time_s <= claims["exp"] for time_s in times_s) or claims["iat"] < 0:
        raise AuthenticationError("the token's iat, nbf or exp claim is invalid")


def _build_identity(claims: Mapping[str, Any], subject_claim: str) -> Identity:
    subject = claims.get(subject_claim)
    if not isinstance(subject, str) or not subject.strip():
        raise AuthenticationError("the token has no subject")
    if len(subject) > MAX_SUBJECT_LENGTH:
        raise AuthenticationError("the token's subject is too long")
    subject.encode()  # JSON can express unpaired surrogates, which cannot be logged or stored
    return Identity(subject, OAUTHBEARER, int(min(claims["exp"], MAX_EXPIRY_S) * 1000))
