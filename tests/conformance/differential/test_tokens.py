"""Odradek and Apache Kafka accept the same OAuth tokens, as the same users. Each provider has its own listener."""

import json
from pathlib import Path

import pytest

from odradek.broker.security.jaas import OAUTHBEARER_LOGIN_MODULE
from odradek.broker.security.sasl_config import JWT_HANDLER
from tests.support.brokers.process import BrokerProcess, KafkaProcess
from tests.support.clients.raw_client import RawClient
from tests.support.clients.sasl import bearer_token
from tests.support.runner.ports import free_port
from tests.support.services.identity_providers import CLOCK_SKEW_S, Login, Provider, build_providers

# Kafka's result, and the reason why ours differs.
KAFKA_DIFFERENCES = {
    "custom: no kid, second key": "rejected",  # logins must continue during a key rotation
    "custom: not the key's algorithm": "accepted",  # RFC 8725 allows one algorithm per key
    "custom: published private key": "accepted",  # any reader of the key set could forge tokens
    "custom: published secret": "accepted",  # any reader of the key set could forge tokens
    "custom: repeated claim": "rejected",  # RFC 7519 lets the last value apply
    "custom: repeated scope": "rejected",  # scopes are not used
    "custom: spaces around the subject": "rejected",  # Kafka's user is "alice"
    "custom: too long": "accepted",  # the CPU time of a login is limited
    "keycloak: empty scope": "rejected",  # scopes are not used
}


def add_listener(broker: BrokerProcess, name: str, provider: Provider) -> int:
    """Configure a listener that trusts the provider, and return its port."""
    port, path = free_port(), broker.directory / f"{name}.json"
    path.write_text(json.dumps({"keys": provider.keys}))
    for key in broker.properties.keys() & {"listeners", "advertised.listeners"}:
        broker.properties[key] += f",{name.upper()}://{broker.host}:{port}"
    broker.properties["listener.security.protocol.map"] += f",{name.upper()}:SASL_PLAINTEXT"
    settings = provider.settings | {"jwks.endpoint.url": path.as_uri(), "expected.issuer": provider.claims["iss"]}
    prefix = f"listener.name.{name}.oauthbearer.sasl."
    broker.properties |= {f"{prefix}oauthbearer.{key}": value for key, value in settings.items()} | {
        f"{prefix}jaas.config": f'{OAUTHBEARER_LOGIN_MODULE} required unsecuredLoginStringClaim_sub="x";',
        f"{prefix}server.callback.handler.class": JWT_HANDLER,
    }
    return port


def is_accepted(address: tuple[str, int], login: Login) -> bool:
    """Log in with the expected user as the authorization id, which the broker compares with the token's user."""
    with RawClient(address) as client:
        assert client.request("sasl_handshake", 1, mechanism="OAUTHBEARER").error_code == 0
        response = client.request("sasl_authenticate", 2, auth_bytes=bearer_token(login.token, login.user))
        return not response.error_code and not response.auth_bytes


@pytest.mark.parametrize(
    ("broker_class", "differences"),
    [(BrokerProcess, {}), pytest.param(KafkaProcess, KAFKA_DIFFERENCES, marks=[pytest.mark.full, pytest.mark.jvm])],
    ids=["odradek", "kafka"],
)
def test_tokens(broker_class: type[BrokerProcess], differences: dict[str, str], tmp_path: Path) -> None:
    providers = build_providers()
    broker = broker_class(
        tmp_path,
        {
            "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT",
            "sasl.enabled.mechanisms": "OAUTHBEARER",
            "sasl.oauthbearer.clock.skew.seconds": str(CLOCK_SKEW_S),
            "connection.failed.authentication.delay.ms": "0",
            "num.network.threads": "1",
        },
    )
    ports = {name: add_listener(broker, name, provider) for name, provider in providers.items()}
    if isinstance(broker, KafkaProcess):
        urls = ",".join(path.as_uri() for path in tmp_path.glob("*.json"))
        broker.options += (f"-Dorg.apache.kafka.sasl.oauthbearer.allowed.urls={urls}",)
    unexpected = {}
    broker.start()
    try:
        for name, provider in providers.items():
            for case, login in provider.valid.items():
                if not is_accepted((broker.host, ports[name]), login):
                    unexpected[f"{name}: {case}"] = "rejected"
            for case, login in provider.invalid.items():
                if is_accepted((broker.host, ports[name]), login._replace(user="")):
                    unexpected[f"{name}: {case}"] = "accepted"
    finally:
        broker.kill()
    assert unexpected == differences
    assert not broker.logged_errors()
