"""An OAuth issuer for tests of a running broker."""

import json
import time
from pathlib import Path

import jwt
from cryptography.hazmat.primitives.asymmetric import ec

ISSUER, AUDIENCE, KEY_ID = "https://issuer.example", "kafka", "key"


class TokenIssuer:
    """Signs tokens with a new key. Another instance forges them, because it uses the same name and key id."""

    def __init__(self) -> None:
        self._key = ec.generate_private_key(ec.SECP256R1())

    def publish(self, path: Path) -> dict[str, str]:
        """Write the JWKS file, and return the broker properties that accept this issuer's tokens."""
        jwk = jwt.algorithms.ECAlgorithm.to_jwk(self._key.public_key(), as_dict=True)
        path.write_text(json.dumps({"keys": [{**jwk, "kid": KEY_ID, "alg": "ES256", "use": "sig"}]}))
        return {
            "sasl.oauthbearer.jwks.endpoint.url": path.as_uri(),
            "sasl.oauthbearer.expected.issuer": ISSUER,
            "sasl.oauthbearer.expected.audience": AUDIENCE,
        }

    def sign(self, user: str, **claims: object) -> str:
        """Return a token that is valid for an hour, unless `claims` replaces one of its claims."""
        now_s = int(time.time())
        defaults = {"sub": user, "iss": ISSUER, "aud": AUDIENCE, "iat": now_s, "exp": now_s + 3600}
        return jwt.encode(defaults | claims, self._key, "ES256", {"kid": KEY_ID})
