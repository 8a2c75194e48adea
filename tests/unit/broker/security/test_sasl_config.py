"""SASL listeners are built from Kafka's settings, and unsupported settings are rejected."""

import asyncio
from collections.abc import Mapping
from pathlib import Path

import pytest

from odradek.broker.security.jaas import OAUTHBEARER_LOGIN_MODULE, PLAIN_LOGIN_MODULE, SCRAM_LOGIN_MODULE
from odradek.broker.security.sasl_config import JWT_HANDLER, UNSECURED_HANDLER, SaslListeners
from odradek.config.builders import build_network_config
from odradek.config.errors import InvalidConfig
from odradek.config.loader import load_config
from odradek.config.resolver import ConfigResolver
from odradek.config.validation import validate_broker_configs

PLAIN_JAAS = "listener.name.a.plain.sasl.jaas.config"
OAUTH = {"sasl.enabled.mechanisms": "OAUTHBEARER"}
OAUTH_PREFIX = "listener.name.a.oauthbearer."
JWKS_URL = OAUTH | {"sasl.oauthbearer.jwks.endpoint.url": "https://idp.invalid/keys"}
JWKS = JWKS_URL | {"sasl.oauthbearer.expected.issuer": "idp", "sasl.oauthbearer.expected.audience": "kafka"}
ANY_ISSUER = {"sasl.oauthbearer.allow.unverified.issuer": "true"}
ANY_AUDIENCE = {"sasl.oauthbearer.allow.unverified.audience": "true"}


def load(properties: Mapping[str, str], environ: Mapping[str, str] = {}) -> ConfigResolver:
    properties = {
        "listeners": "A://127.0.0.1:1,B://127.0.0.1:2",
        "listener.security.protocol.map": "A:SASL_PLAINTEXT,B:PLAINTEXT",
        "sasl.enabled.mechanisms": "PLAIN",
        **properties,
    }
    return load_config(None, environ, [f"{key}={value}" for key, value in properties.items()]).resolver


def build(properties: Mapping[str, str], environ: Mapping[str, str] = {}) -> SaslListeners:
    resolver = load(properties, environ)
    listeners = build_network_config(resolver).listeners
    return SaslListeners(resolver, listeners, get_scram_credentials=dict, run_in_executor=asyncio.to_thread)


@pytest.mark.parametrize(
    ("properties", "hint"),
    [
        ({"sasl.enabled.mechanisms": "GSSAPI"}, "sasl.enabled.mechanisms"),
        ({"listener.name.a.sasl.enabled.mechanisms": "SCRAM-SHA-256,GSSAPI"}, "GSSAPI"),
        ({"sasl.enabled.mechanisms": "plain"}, "plain"),
        ({"sasl.enabled.mechanisms": ""}, "sasl.enabled.mechanisms"),
        ({}, PLAIN_JAAS),
        ({"sasl.jaas.config": f"{PLAIN_LOGIN_MODULE} required user_a=hunter2;"}, PLAIN_JAAS),
        ({PLAIN_JAAS: f"{SCRAM_LOGIN_MODULE} required user_a=hunter2;"}, PLAIN_LOGIN_MODULE),
        ({PLAIN_JAAS: f'{PLAIN_LOGIN_MODULE} required user_a="hunter2"'}, PLAIN_JAAS),
        ({PLAIN_JAAS: "com.example.Ldap required password=hunter2;"}, "com.example.Ldap"),
        ({PLAIN_JAAS: f"{PLAIN_LOGIN_MODULE} required ldapUrl=hunter2;"}, "ldapUrl"),
        ({"listener.name.a.plain.sasl.server.callback.handler.class": "com.example.X"}, "com.example.X"),
        ({"listener.name.a.plain.sasl.login.class": "com.example.X"}, "com.example.X"),
        ({"sasl.login.callback.handler.class": "com.example.X"}, "com.example.X"),
        ({"plain.sasl.server.callback.handler.class": "com.example.X"}, "listener.name.a."),
        ({"odradek.sasl.jaas.file": "/no/such/file"}, "/no/such/file"),
        (
            {
                "sasl.enabled.mechanisms": "SCRAM-SHA-256",
                "listener.name.a.scram-sha-256.sasl.jaas.config": f"{SCRAM_LOGIN_MODULE} required tokenauth=true;",
            },
            "tokenauth",
        ),
        (JWKS_URL, "expected.issuer"),
        (JWKS_URL | ANY_AUDIENCE, "allow.unverified.issuer"),
        (JWKS_URL | ANY_ISSUER, "allow.unverified.audience"),
        (JWKS | {f"{OAUTH_PREFIX}sasl.oauthbearer.expected.issuer": " "}, "expected.issuer"),
        (JWKS | {f"{OAUTH_PREFIX}sasl.oauthbearer.expected.audience": ""}, "expected.audience"),
        (OAUTH, UNSECURED_HANDLER),
        (OAUTH | {f"{OAUTH_PREFIX}sasl.server.callback.handler.class": JWT_HANDLER}, "jwks.endpoint.url"),
        (JWKS | {f"{OAUTH_PREFIX}sasl.server.callback.handler.class": UNSECURED_HANDLER}, "jwks.endpoint.url"),
        (JWKS | {"sasl.oauthbearer.jwt.validator.class": "com.example.X"}, "com.example.X"),
        (JWKS | {f"{OAUTH_PREFIX}sasl.jaas.config": f"{OAUTHBEARER_LOGIN_MODULE} required ssl.protocol=x;"}, "ssl."),
        (OAUTH | {"sasl.oauthbearer.jwks.endpoint.url": "ftp://u:hunter2@idp/"}, "jwks.endpoint.url"),
        (OAUTH | {"sasl.oauthbearer.jwks.endpoint.url": "file:/no/such/file"}, "/no/such/file"),
    ],
)
def test_unsupported_setting_is_rejected_in_one_line(properties: dict[str, str], hint: str) -> None:
    with pytest.raises(InvalidConfig) as error:
        build(properties)
    assert hint in error.value.message
    assert "hunter2" not in error.value.message and "\n" not in error.value.message


def test_settings_apply_per_listener_and_mechanism() -> None:
    listeners = build(
        {
            "sasl.enabled.mechanisms": "GSSAPI",
            "listener.name.a.sasl.enabled.mechanisms": "SCRAM-SHA-256,SCRAM-SHA-512",
            "connections.max.reauth.ms": "5",
            "listener.name.a.scram-sha-512.connections.max.reauth.ms": "7",
        }
    )
    assert list(listeners) == ["A"]
    assert listeners["A"].max_reauth_ms == {"SCRAM-SHA-256": 5, "SCRAM-SHA-512": 7}


@pytest.mark.parametrize(
    ("properties", "is_accepted"),
    [
        (JWKS, False),
        (JWKS_URL | ANY_ISSUER | ANY_AUDIENCE, False),
        (OAUTH | {f"{OAUTH_PREFIX}sasl.server.callback.handler.class": UNSECURED_HANDLER}, True),
    ],
)
async def test_unsigned_tokens_need_the_explicit_handler(
    properties: dict[str, str], is_accepted: bool, caplog: pytest.LogCaptureFixture
) -> None:
    token = "eyJhbGciOiJub25lIn0.eyJzdWIiOiJhIiwiZXhwIjo0MDAwMDAwMDAwfQ."
    [result] = await asyncio.gather(build(properties)["A"].verifier.verify_token(token), return_exceptions=True)
    assert (not isinstance(result, Exception)) == ("INSECURE" in caplog.text) == is_accepted


def test_jaas_file_precedence(tmp_path: Path) -> None:
    path = tmp_path / "jaas.conf"
    path.write_text(
        f"KafkaServer {{ {SCRAM_LOGIN_MODULE} required user_u=scram; {PLAIN_LOGIN_MODULE} required user_u=first;\n"
        f"  {PLAIN_LOGIN_MODULE} required user_u=second; }};\n"
        f"b.KafkaServer {{ {PLAIN_LOGIN_MODULE} required debug=false user_u=listener; }};\n"
        "Client { org.apache.zookeeper.server.auth.DigestLoginModule required; };"
    )
    environ = {"KAFKA_OPTS": f"-Xss1m -Djava.security.auth.login.config={path} -Dx=y"}
    both = {"listener.security.protocol.map": "A:SASL_PLAINTEXT,B:SASL_PLAINTEXT"}

    def accepted(properties: dict[str, str]) -> list[str]:
        listeners = build(both | properties, environ)
        candidates = ("scram", "first", "second", "listener", "inline")
        return [p for name in "AB" for p in candidates if listeners[name].verifier.is_plain_password("u", p)]

    assert accepted({}) == ["first", "listener"]
    assert accepted({PLAIN_JAAS: f"{PLAIN_LOGIN_MODULE} required user_u=inline;"}) == ["inline", "listener"]


@pytest.mark.parametrize(
    "entry", ["com.sun.security.auth.module.Krb5LoginModule required", f'{PLAIN_LOGIN_MODULE} required user_a="${{p}}"']
)
def test_unsupported_jaas_file_is_rejected(entry: str, tmp_path: Path) -> None:
    path = tmp_path / "jaas.conf"
    path.write_text(f"KafkaServer {{ {PLAIN_LOGIN_MODULE} required; {entry}; }};")
    with pytest.raises(InvalidConfig, match="not supported"):
        build({"odradek.sasl.jaas.file": str(path)})


def test_dynamic_sasl_setting_is_rejected_instead_of_ignored() -> None:
    with pytest.raises(InvalidConfig, match=PLAIN_JAAS):
        validate_broker_configs({PLAIN_JAAS: f"{PLAIN_LOGIN_MODULE} required;"}, load({}), is_default=False)
