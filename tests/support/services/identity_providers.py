"""Key sets and tokens in the shapes of common identity providers, and unusual or invalid variants."""

import base64
import hashlib
import json
import time
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, NamedTuple

import jwt
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519, rsa
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding
from jwt.utils import base64url_decode, base64url_encode

CLOCK_SKEW_S = 3600
DAY_S = 86_400
UUID = "5b1f0c9e-7a52-4c1d-9e3b-2f6a8d4c7e10"
Json = dict[str, Any]


class Login(NamedTuple):
    """A token, and the user that it should identify. An empty user matches anyone."""

    token: str
    user: str


@dataclass
class Provider:
    """An issuer and its typical token.

    Attributes:
        keys: The published key set.
        signing_key: The private key of the typical token.
        settings: The broker's `sasl.oauthbearer.` keys, without that prefix. The expected issuer is implied.
        valid: The logins that Odradek accepts, by name.
        invalid: The logins that Odradek rejects, by name.
    """

    keys: list[Json]
    signing_key: Any
    header: Json
    claims: Json
    settings: dict[str, str]
    valid: dict[str, Login] = field(default_factory=dict)
    invalid: dict[str, Login] = field(default_factory=dict)

    def sign(self, header: Json | None = None, key: Any = None, *, raw_claims: str = "", **changes: Any) -> Login:
        """Return the typical token with changes. The value `...` removes a field, and `raw_claims` is prepended."""
        now_s = int(time.time())
        header = {"alg": "RS256"} | self.header | (header or {})
        claims = {"iat": now_s, "exp": now_s + DAY_S} | self.claims | changes
        message = _encode(_dump(header).encode()) + "." + _encode(("{" + raw_claims + _dump(claims)[1:]).encode())
        signature = jwt.get_algorithm_by_name(header["alg"]).sign(message.encode(), key or self.signing_key)
        user = claims.get(self.settings.get("sub.claim.name", "sub"))
        return Login(f"{message}.{_encode(signature)}", user if isinstance(user, str) and user.isascii() else "")


def build_providers() -> dict[str, Provider]:
    """Return the providers by name, with new keys."""
    key, other_key = (rsa.generate_private_key(65537, 2048) for _ in range(2))
    providers = _build_common_providers(key, other_key) | {"custom": _build_custom_provider(key, other_key)}
    now_s = int(time.time())
    for provider in providers.values():
        provider.valid["typical"] = provider.sign()
        provider.invalid |= {
            "forged": provider.sign(key=other_key),
            "unsigned": provider.sign({"alg": "none"}),
            "expired": provider.sign(iat=now_s - 2 * DAY_S, nbf=..., exp=now_s - DAY_S),
            "issuer prefix": provider.sign(iss=provider.claims["iss"][:-1]),
        }
        if "expected.audience" in provider.settings:
            provider.invalid |= {"other audience": provider.sign(aud="other"), "no audience": provider.sign(aud=...)}
    return providers


def _build_common_providers(key: Any, other_key: Any) -> dict[str, Provider]:
    now_s = int(time.time())
    keys = [_jwk(other_key, "old", use="sig", alg="RS256"), _jwk(key, "new", use="sig", alg="RS256")]
    certificate = _certify(key)
    header = {"typ": "JWT", "kid": "new"}

    keycloak = Provider(
        [_jwk(other_key, "enc", use="enc", alg="RSA-OAEP", **_certify(other_key)), keys[1] | certificate],
        key,
        header,
        {"iss": "https://keycloak.example/realms/main", "aud": ["kafka", "account"], "sub": UUID, "typ": "Bearer"}
        | {"jti": f"trrtcc:{UUID}", "azp": "orders", "scope": "profile email", "realm_access": {"roles": ["user"]}}
        | {"preferred_username": "service-account-orders"},
        {"expected.audience": "kafka", "sub.claim.name": "preferred_username"},
    )
    keycloak.valid = {
        "no sub": keycloak.sign(sub=...),
        "zero nbf": keycloak.sign(nbf=0),
        "empty scope": keycloak.sign(scope=""),
    }
    keycloak.invalid = {
        "encryption key": keycloak.sign({"kid": "enc"}, other_key),
        "refresh token": keycloak.sign({"alg": "HS512", "kid": UUID}, b"s" * 64, typ="Refresh"),
        "no user name": keycloak.sign(preferred_username=...),
        "numeric sub": keycloak.sign(sub=1),
    }

    thumbprint, issuer = certificate["x5t"], f"https://entra.example/{UUID}/v2.0"
    entra = Provider(
        [_jwk(other_key, f"old{index}", use="sig", **_certify(other_key)) for index in range(6)]
        + [_jwk(key, thumbprint, use="sig", issuer=issuer, cloud_instance_name="entra.example", **certificate)],
        key,
        {"typ": "JWT", "kid": thumbprint},
        {"iss": issuer, "aud": UUID, "sub": UUID, "nbf": now_s, "tid": UUID, "roles": ["Write"], "ver": "2.0"},
        {"expected.audience": f"{UUID},api://kafka", "scope.claim.name": "roles"},
    )
    entra.valid = {
        "version 1": entra.sign({"x5t": thumbprint}, aud="api://kafka", ver="1.0"),
        "200 groups": entra.sign(groups=[UUID] * 200),
        "only x5t": entra.sign({"kid": ..., "x5t": thumbprint}),
        "only x5t#S256": entra.sign({"kid": ..., "x5t#S256": certificate["x5t#S256"]}),
    }
    entra.invalid = {
        "other tenant": entra.sign(iss=issuer.replace(UUID, "other")),
        "other x5t": entra.sign({"x5t": "other"}),
    }

    okta = Provider(
        keys,
        key,
        {"kid": "new"},
        {"iss": "https://okta.example/oauth2/default", "aud": "api://default", "sub": "alice@example.com"}
        | {"ver": 1, "jti": "AT.x7Qp", "cid": "0oa1b2", "scp": ["kafka", "openid"]},
        {"expected.audience": "api://default", "scope.claim.name": "scp"},
    )
    okta.valid = {"vendor type": okta.sign({"typ": "application/okta-internal-at+jwt"})}

    auth0 = Provider(
        [keys[0], keys[1] | certificate],
        key,
        header,
        {"iss": "https://auth0.example/", "aud": "https://kafka", "sub": "Zx81@clients", "gty": "client-credentials"}
        | {"scope": "read:orders write:orders", "permissions": [], "https://example.com/team": "orders"},
        {"expected.audience": "https://kafka"},
    )
    auth0.valid = {
        "user": auth0.sign(sub="auth0|64f1", aud=["https://kafka", "https://auth0.example/userinfo"]),
        "RFC 9068": auth0.sign({"typ": "at+jwt"}, client_id="Zx81", jti=UUID),
    }
    auth0.invalid = {
        "opaque": Login("kPoPMRYrCEoYO6s5", ""),
        "encrypted": Login(_encode(b'{"alg":"dir","enc":"A256GCM"}') + "..AAAA.AAAA.AAAA", ""),
    }

    cognito = Provider(
        [keys[0], keys[1] | {"kid": "a+b/c0c="}],
        key,
        {"kid": "a+b/c0c="},
        {"iss": "https://cognito.example/eu-west-1_Ab1", "sub": "4k2j", "client_id": "4k2j", "token_use": "access"}
        | {"scope": "kafka/write", "auth_time": now_s, "version": 2, "jti": UUID, "cognito:groups": ["orders"]},
        {"allow.unverified.audience": "true", "allow.unverified.issuer": "true"},  # the expected issuer still applies
    )
    cognito.valid = {"ID token": cognito.sign({"kid": "old"}, other_key, aud="4k2j", token_use="id")}

    google = Provider(
        keys,
        key,
        header,
        {"iss": "https://google.example", "aud": "kafka", "sub": "107517467455664443765", "email_verified": True}
        | {"email": "orders@project.iam.example", "google": {"compute_engine": {"project_number": 739419398126}}},
        {"expected.audience": "kafka", "sub.claim.name": "email"},
    )
    google.invalid = {"access token": Login("ya29.c.b0Aaekm1", ""), "no scheme": google.sign(iss="google.example")}

    kubernetes = Provider(
        keys,
        key,
        {"kid": "new"},
        {"iss": "https://kubernetes.default.svc", "aud": ["kafka"], "sub": "system:serviceaccount:shop:orders"}
        | {"nbf": now_s, "jti": UUID, "kubernetes.io": {"namespace": "shop", "pod": {"name": "orders", "uid": UUID}}},
        {"expected.audience": "kafka"},
    )
    kubernetes.valid = {"one year": kubernetes.sign(exp=now_s + 365 * DAY_S)}
    kubernetes.invalid = {"legacy secret": kubernetes.sign(iat=..., nbf=..., exp=...)}

    return dict(keycloak=keycloak, entra=entra, okta=okta, auth0=auth0, cognito=cognito, google=google, k8s=kubernetes)


def _build_custom_provider(key: Any, other_key: Any) -> Provider:
    claims = {"iss": "https://idp.example", "aud": "kafka", "sub": "alice"}
    provider = Provider([_jwk(key, "k"), {"kty": "new"}], key, {"kid": "k"}, claims, {"expected.audience": "kafka"})
    sign, now_s = provider.sign, int(time.time())

    def publish_and_sign(private_key: Any, algorithm: str = "RS256", **parameters: Any) -> Login:
        key_id = str(len(provider.keys))
        provider.keys.append(_jwk(private_key, key_id, algorithm, **parameters))
        return sign({"alg": algorithm, "kid": key_id}, private_key)

    p256 = ec.derive_private_key(379, ec.SECP256R1())  # the first byte of its x coordinate is zero
    x, modulus = base64url_decode(_jwk(p256, "", "ES256")["x"]), base64url_decode(_jwk(key, "")["n"])
    assert x[0] == 0
    provider.valid = {
        **{algorithm: sign({"alg": algorithm}) for algorithm in ("RS384", "RS512", "PS256", "PS384", "PS512")},
        "second key": publish_and_sign(other_key),
        "ES256": publish_and_sign(p256, "ES256"),
        "ES384": publish_and_sign(ec.generate_private_key(ec.SECP384R1()), "ES384"),
        "ES512": publish_and_sign(ec.generate_private_key(ec.SECP521R1()), "ES512"),
        "Ed25519": publish_and_sign(ed25519.Ed25519PrivateKey.generate(), "EdDSA"),
        "Ed448": publish_and_sign(ed448.Ed448PrivateKey.generate(), "EdDSA"),
        "short coordinate": publish_and_sign(p256, "ES256", x=_encode(x[1:])),
        "long coordinate": publish_and_sign(p256, "ES256", x=_encode(b"\0" + x)),
        "modulus with a sign byte": publish_and_sign(key, n=_encode(b"\0" + modulus)),
        "modulus in standard Base64": publish_and_sign(key, n=base64.b64encode(modulus).decode()),
        "null key parameters": publish_and_sign(key, use=None, alg=None, x5t=None),
        "key type as algorithm": publish_and_sign(key, alg="RSA"),
        "verification key": publish_and_sign(key, key_ops=["verify"]),
        "no kid": sign({"kid": ...}),
        "no kid, second key": sign({"kid": ...}, other_key),
        "unpublished x5t": sign({"x5t": "other"}),
        "padded signature": Login(sign().token + "==", "alice"),
        "fractional times": sign(iat=now_s - 0.5, exp=now_s + DAY_S + 0.5),
        "issued in the future": sign(iat=now_s + 2 * CLOCK_SKEW_S),
        "early within the skew": sign(nbf=now_s + 600),
        "expired within the skew": sign(iat=now_s - 600, exp=now_s - 60),
        "null optional claims": sign(nbf=None, jti=None, scope=None),
        "non-ASCII subject": sign(sub="Jürgen"),
        "spaces around the subject": sign(sub=" alice "),
        "repeated scope": sign(scope=["a", "a"]),
        "repeated claim": sign(raw_claims='"sub": "bob", '),
    }
    provider.invalid = {
        "1024-bit key": publish_and_sign(rsa.generate_private_key(65537, 1024)),
        "encryption key": publish_and_sign(key, key_ops=["encrypt"]),
        "other curve": publish_and_sign(p256, "ES384"),
        "not the key's algorithm": publish_and_sign(key, "PS256", alg="RS256"),
        "published secret": publish_and_sign(b"s" * 32, "HS256"),
        "published private key": publish_and_sign(key, d=jwt.utils.to_base64url_uint(key.private_numbers().d).decode()),
        "HMAC with the public key": sign({"alg": "HS256"}, modulus),
        "embedded key": sign({"jwk": _jwk(other_key, "k")}, other_key),
        "unknown kid": sign({"kid": "unknown"}),
        "empty kid": sign({"kid": ""}),
        "numeric kid": sign({"kid": 2}, other_key),
        "unknown critical header": sign({"crit": ["new"], "new": 1}),
        "truncated": Login(sign().token[:-8], "alice"),
        "too long": sign(padding="x" * 50_000),
        "not yet valid": sign(nbf=now_s + 2 * CLOCK_SKEW_S),
        "expires before iat": sign(iat=now_s + 700, exp=now_s + 600),
        "expires before nbf": sign(nbf=now_s + 700, exp=now_s + 600),
        "negative iat": sign(iat=-1),
        "boolean iat": sign(iat=True),
        "blank subject": sign(sub=" "),
        "issuer list": sign(iss=[claims["iss"]]),
        "empty audience": sign(aud=[]),
        "audience in capitals": sign(aud="KAFKA"),
        **{f"no {name}": sign(**{name: ...}) for name in ("iss", "sub", "iat", "exp")},
        **{f"null {name}": sign(**{name: None}) for name in ("iss", "aud", "sub", "iat", "exp")},
        **{f"numeric {name}": sign(**{name: 1}) for name in ("iss", "aud", "sub", "jti")},
        **{f"textual {name}": sign(**{name: str(now_s + 600)}) for name in ("iat", "nbf", "exp")},
    }
    return provider


def _encode(data: bytes) -> str:
    return base64url_encode(data).decode()


def _dump(fields: Json) -> str:
    return json.dumps({name: value for name, value in fields.items() if value is not ...}, ensure_ascii=False)


def _jwk(key: Any, key_id: str, algorithm: str = "RS256", **parameters: Any) -> Json:
    jwk = jwt.get_algorithm_by_name(algorithm).to_jwk(key if isinstance(key, bytes) else key.public_key(), as_dict=True)
    jwk.pop("key_ops", None)
    return jwk | {"kid": key_id} | parameters


def _certify(key: rsa.RSAPrivateKey) -> Json:
    """Return the JWK parameters for a self-signed certificate. It has expired, which must not matter."""
    name = x509.Name.from_rfc4514_string("CN=idp")
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, datetime(2020, 1, 1), datetime(2021, 1, 1))
    der = builder.sign(key, SHA256()).public_bytes(Encoding.DER)
    return {
        "x5c": [base64.b64encode(der).decode()],
        "x5t": _encode(hashlib.sha1(der).digest()),
        "x5t#S256": _encode(hashlib.sha256(der).digest()),
    }
