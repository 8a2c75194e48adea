"""The peer client against a real broker, and the startup checks of its credentials."""

from __future__ import annotations

import asyncio
import socket
import struct
from collections.abc import Mapping
from contextlib import closing, suppress
from pathlib import Path
from unittest import mock

import pytest

from odradek.broker.client.async_connection import AsyncConnection
from odradek.broker.client.peers import PeerUnavailable
from odradek.broker.cluster.peers import client as peers
from odradek.broker.cluster.peers.client import PeerClient, PeerSecurity
from odradek.broker.cluster.peers.security import load_peer_security
from odradek.broker.metadata.image import BrokerImage, EndpointImage, MetadataImage
from odradek.broker.security.jaas import PLAIN_LOGIN_MODULE, SCRAM_LOGIN_MODULE
from odradek.broker.security.sasl_client import password_login
from odradek.broker.security.sasl_config import SaslListeners
from odradek.broker.security.scram import SCRAM_MECHANISMS
from odradek.broker.security.tls_listeners import TlsListeners
from odradek.config.builders import build_network_config
from odradek.config.errors import InvalidConfig
from odradek.config.loader import load_config
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.alter_user_scram_credentials import (
    AlterUserScramCredentialsRequest,
    ScramCredentialUpsertion,
)
from odradek.protocol.messages.list_groups import ListGroupsRequest
from odradek.protocol.messages.produce import PartitionProduceData, ProduceRequest, TopicProduceData
from odradek.testing import EmbeddedBroker
from odradek.testing.certificates import CertificateAuthority
from tests.support.clients.quotas import set_quota
from tests.support.clients.raw_client import RawClient
from tests.support.clients.sasl import sasl_properties
from tests.support.clients.tls import store_properties
from tests.support.faults.proxies import TcpProxy
from tests.support.formats import batches

MECHANISM = "sasl.mechanism.inter.broker.protocol"
PLAIN_JAAS = "listener.name.plaintext.plain.sasl.jaas.config"
SCRAM = SCRAM_MECHANISMS["SCRAM-SHA-256"]


def create_client(port: int, security: PeerSecurity) -> PeerClient:
    broker = BrokerImage(2, 0, bytes(16), (EndpointImage("B", "127.0.0.1", port, 0),), (), None, False, False, ())
    image = MetadataImage("cluster", brokers={2: broker})
    return PeerClient(
        node_id=1, listener_name="B", security=security, image=lambda: image, run_in_executor=asyncio.to_thread
    )


async def load_security(properties: Mapping[str, str]) -> PeerSecurity:
    properties = {"listeners": "PLAINTEXT://127.0.0.1:9092", **properties}
    resolver = load_config(None, {}, [f"{key}={value}" for key, value in properties.items()]).resolver
    [listener] = build_network_config(resolver).listeners
    tls = TlsListeners([listener] if listener.uses_tls else [], lambda: resolver, asyncio.to_thread)
    await tls.load()
    credential = SCRAM.derive_credential(SCRAM.salt_password("secret", b"salt", 4096), b"salt", 4096)
    return await load_peer_security(
        listener,
        sasl=SaslListeners(resolver, [listener], get_scram_credentials=dict, run_in_executor=asyncio.to_thread),
        tls=tls,
        scram_credentials={("broker", SCRAM.code): credential},
        run_in_executor=asyncio.to_thread,
    )


def scram_properties(password: str) -> dict[str, str]:
    jaas = f'{SCRAM_LOGIN_MODULE} required username="broker" password="{password}";'
    return {MECHANISM: SCRAM.name, "listener.name.plaintext.scram-sha-256.sasl.jaas.config": jaas}


@pytest.mark.parametrize(
    ("changes", "hint"),
    [
        ({MECHANISM: "GSSAPI"}, MECHANISM),
        ({MECHANISM: "SCRAM-SHA-512"}, "sasl.enabled.mechanisms"),
        ({MECHANISM: SCRAM.name}, "username and password"),
        ({PLAIN_JAAS: f"{PLAIN_LOGIN_MODULE} required username=a password=hunter2 user_a=other;"}, "user_"),
        (scram_properties("hunter2"), "password of user broker"),
    ],
)
async def test_unusable_sasl_settings_are_rejected(changes: dict[str, str], hint: str) -> None:
    with pytest.raises(InvalidConfig, match=hint) as failure:
        await load_security(sasl_properties({"broker": "secret"}, f"PLAIN,{SCRAM.name}") | changes)
    assert "hunter2" not in str(failure.value)


async def test_certificate_must_be_trusted_and_match_the_advertised_host(tmp_path: Path) -> None:
    properties = store_properties(tmp_path, CertificateAuthority()) | {
        "listener.security.protocol.map": "PLAINTEXT:SSL,CONTROLLER:PLAINTEXT",
        "ssl.client.auth": "required",
    }
    assert (await load_security(properties)).get_tls_context is not None
    other_host = properties | {"advertised.listeners": "PLAINTEXT://other.example:9092"}
    with pytest.raises(InvalidConfig, match="mismatch"):
        await load_security(other_host)
    await load_security(other_host | {"ssl.endpoint.identification.algorithm": ""})
    CertificateAuthority("CN=Other").write_certificate(tmp_path / "truststore.pem")
    with pytest.raises(InvalidConfig, match="truststore"):
        await load_security(properties)


@pytest.mark.slow
async def test_rejected_login_is_logged_once(caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peers, "MIN_BACKOFF_S", 0)
    properties = sasl_properties({"broker": "secret"})
    with EmbeddedBroker(properties) as broker:
        port = int(broker.bootstrap_servers.rpartition(":")[2])
        client = create_client(port, await load_security(properties))
        responses = await asyncio.gather(*(client.request(2, ListGroupsRequest(), 4, timeout_s=60) for _ in range(10)))
        assert [response.error_code for response in responses] == [0] * 10
        client.close()

        client = create_client(port, PeerSecurity(login=password_login("PLAIN", "broker", "wrong")))
        for _ in range(3):
            with pytest.raises(PeerUnavailable):
                await client.request(2, ListGroupsRequest(), 4, timeout_s=60)
    assert caplog.text.count("inter-broker authentication failed") == 1


@pytest.mark.slow
async def test_one_silent_connection_closes_the_idle_ones() -> None:
    with (
        EmbeddedBroker() as broker,
        TcpProxy(int(broker.bootstrap_servers.rpartition(":")[2])) as proxy,
        closing(create_client(proxy.port, PeerSecurity())) as client,
    ):
        await asyncio.gather(*(client.request(2, ListGroupsRequest(), 4, timeout_s=60) for _ in range(3)))
        proxy.blackhole()
        with pytest.raises(PeerUnavailable):
            await client.request(2, ListGroupsRequest(), 4, timeout_s=0.1)
        proxy.heal()
        with mock.patch.object(AsyncConnection, "open", wraps=AsyncConnection.open) as connect:
            await client.request(2, ListGroupsRequest(), 4, timeout_s=60)
        connect.assert_called()


@pytest.mark.slow
async def test_other_requests_do_not_use_a_connection_that_a_produce_quota_has_muted() -> None:
    with EmbeddedBroker() as broker:
        port = int(broker.bootstrap_servers.rpartition(":")[2])
        with RawClient(("127.0.0.1", port)) as admin, closing(create_client(port, PeerSecurity())) as client:
            admin.create_topic("t", 1)
            set_quota(admin, {"client-id": None}, producer_byte_rate=1)
            data = TopicProduceData("t", partition_data=[PartitionProduceData(0, batches.of_size(10_000))])
            response = await client.request(2, ProduceRequest(acks=1, topic_data=[data]), 12, timeout_s=60)
            assert response.throttle_time_ms > 60_000
            await client.request(2, ListGroupsRequest(), 4, timeout_s=10)


async def test_scram_login_over_mutual_tls(tmp_path: Path) -> None:
    properties = sasl_properties({"broker": "secret"}, f"PLAIN,{SCRAM.name}") | {
        **store_properties(tmp_path, CertificateAuthority()),
        "listener.security.protocol.map": "PLAINTEXT:SASL_SSL,CONTROLLER:PLAINTEXT",
        "listener.name.plaintext.ssl.client.auth": "required",
    }
    upsertion = ScramCredentialUpsertion(
        name="broker",
        mechanism=SCRAM.code,
        iterations=4096,
        salt=b"salt",
        salted_password=SCRAM.salt_password("secret", b"salt", 4096),
    )
    with EmbeddedBroker(properties) as broker:
        port = int(broker.bootstrap_servers.rpartition(":")[2])
        with closing(create_client(port, await load_security(properties))) as client:
            await client.request(2, AlterUserScramCredentialsRequest(upsertions=[upsertion]), 0, timeout_s=60)
        with closing(create_client(port, await load_security(properties | scram_properties("secret")))) as client:
            assert (await client.request(2, ListGroupsRequest(), 4, timeout_s=60)).error_code == 0


async def test_requests_to_a_hung_broker_are_bounded_and_time_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peers, "MAX_PENDING_REQUESTS", 5)
    with socket.create_server(("127.0.0.1", 0)) as server:
        client = create_client(server.getsockname()[1], PeerSecurity())
        requests = [client.request(2, ListGroupsRequest(), 4, timeout_s=0.2) for _ in range(7)]
        failures = await asyncio.gather(*requests, return_exceptions=True)
    assert all(isinstance(failure, PeerUnavailable) for failure in failures)
    assert ["too many" in str(failure) for failure in failures] == [False] * 5 + [True] * 2


async def test_requests_to_an_older_broker_use_the_latest_common_version() -> None:
    received, has_closed = [], asyncio.Event()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Support ApiVersions 0, and ListGroups 1 and 2."""
        with closing(writer), suppress(EOFError, ConnectionError):
            while frame := await reader.readexactly(int.from_bytes(await reader.readexactly(4))):
                api_key, version = struct.unpack_from(">hh", frame)
                if api_key == ApiKey.API_VERSIONS:
                    error_code = ErrorCode.UNSUPPORTED_VERSION if version else ErrorCode.NONE
                    body = struct.pack(">hi3h", error_code, 1, ApiKey.LIST_GROUPS, 1, 2)
                else:
                    received.append(version)
                    body = bytes(10)
                writer.write((4 + len(body)).to_bytes(4) + frame[4:8] + body)
        has_closed.set()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        with closing(create_client(server.sockets[0].getsockname()[1], PeerSecurity())) as client:
            for max_version in (4, 1):
                await client.request(2, ListGroupsRequest(), max_version, timeout_s=60)
            assert await client.negotiate_version(2, ApiKey.LIST_GROUPS, 4) == 2
            with pytest.raises(PeerUnavailable, match="LIST_GROUPS"):
                await client.request(2, ListGroupsRequest(), 0, timeout_s=60)
        await has_closed.wait()
    assert received == [2, 1]
