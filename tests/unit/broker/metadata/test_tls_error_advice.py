"""The advice for an unusable dynamic TLS config must not remove the listener's other protections."""

import pytest

from odradek.broker.metadata.dynamic_config import explain_tls_error
from odradek.config.resolver import ConfigResolver

PREFIX = "listener.name.ssl.ssl."
VALUES = {"keystore.location": "/a", "key.password": "secret", "truststore.location": "/b", "client.auth": "required"}


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        ("cannot load ssl.keystore.location /a", {"keystore.location", "key.password"}),
        ("cannot load ssl.truststore.location /b", {"truststore.location"}),
        ("ssl.key.password names an unknown provider", {"key.password"}),
        ("ssl.enabled.protocols must include TLSv1.2 or TLSv1.3", set()),
    ],
)
def test_only_the_configs_that_failed_are_named(error: str, expected: set[str]) -> None:
    resolver = ConfigResolver({}, {PREFIX + name: value for name, value in VALUES.items()}, {})
    message = explain_tls_error(f"listener SSL: {error}", resolver)
    assert {name for name in VALUES if PREFIX + name in message} == expected
    assert "secret" not in message
