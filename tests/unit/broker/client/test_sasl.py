"""SASL logins and re-authentication against a scripted broker."""

from __future__ import annotations

import itertools
from base64 import b64encode
from pathlib import Path

import pytest

from odradek.broker.client.config import ClientConfig
from odradek.broker.client.connection import BrokerConnection
from odradek.broker.client.errors import AuthenticationError
from odradek.broker.client.security import with_security
from odradek.broker.security.jaas import OAUTHBEARER_LOGIN_MODULE, SCRAM_LOGIN_MODULE
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.messages.describe_cluster import DescribeClusterRequest, DescribeClusterResponse
from odradek.protocol.messages.sasl_authenticate import SaslAuthenticateResponse
from odradek.protocol.messages.sasl_handshake import SaslHandshakeResponse
from tests.support.brokers.scripted_broker import ScriptedBroker


def test_reauthentication_uses_a_new_token_and_keeps_pipelined_responses(tmp_path: Path):
    now_s, counter, token_file = 0.0, itertools.count(), tmp_path / "token"
    properties = {
        "security.protocol": "SASL_PLAINTEXT",
        "sasl.mechanism": "OAUTHBEARER",
        "sasl.jaas.config": f"{OAUTHBEARER_LOGIN_MODULE} required extension_pool=a;",
        "sasl.oauthbearer.token.endpoint.url": token_file.as_uri(),
    }
    handlers = {
        ApiKey.SASL_HANDSHAKE: lambda _: SaslHandshakeResponse(),
        ApiKey.SASL_AUTHENTICATE: lambda _: SaslAuthenticateResponse(session_lifetime_ms=10_000),
        ApiKey.DESCRIBE_CLUSTER: lambda _: DescribeClusterResponse(cluster_id=str(next(counter))),
    }
    token_file.write_text("first\n")
    with ScriptedBroker(handlers) as broker:
        config = with_security(ClientConfig(now_s=lambda: now_s), properties)
        connection = BrokerConnection("127.0.0.1", broker.port, config)
        token_file.write_text("second\n")
        for elapsed_s in (0, 5, 4, 5):
            now_s += elapsed_s
            connection.send(DescribeClusterRequest())
        assert [connection.receive().cluster_id for _ in range(4)] == ["0", "1", "2", "3"]
        connection.close()
    login, requests = [ApiKey.SASL_HANDSHAKE, ApiKey.SASL_AUTHENTICATE], [ApiKey.DESCRIBE_CLUSTER] * 2
    assert [request.api_key for request in broker.received[1:]] == (login + requests) * 2
    assert [bytes(request.message.auth_bytes) for request in broker.requests(ApiKey.SASL_AUTHENTICATE)] == [
        b"n,,\1auth=Bearer %s\1pool=a\1\1" % token for token in (b"first", b"second")
    ]


def test_scram_rejects_a_broker_that_does_not_know_the_credential():
    def pretend(request):
        message = bytes(request.auth_bytes)
        is_first = message.startswith(b"n,,")
        reply = b"r=%sx,s=c2FsdA==,i=4096" % message.split(b",r=")[1] if is_first else b"v=" + b64encode(bytes(32))
        return SaslAuthenticateResponse(auth_bytes=reply)

    properties = {
        "security.protocol": "SASL_PLAINTEXT",
        "sasl.mechanism": "SCRAM-SHA-256",
        "sasl.jaas.config": f"{SCRAM_LOGIN_MODULE} required username=a password=b;",
    }
    handlers = {ApiKey.SASL_HANDSHAKE: lambda _: SaslHandshakeResponse(), ApiKey.SASL_AUTHENTICATE: pretend}
    with ScriptedBroker(handlers) as broker, pytest.raises(AuthenticationError, match="signature"):
        BrokerConnection("127.0.0.1", broker.port, with_security(ClientConfig(), properties))
