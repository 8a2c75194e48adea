"""The entrypoint runs the `apache/kafka` image's SSL and JAAS variables."""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from confluent_kafka.admin import AdminClient
from cryptography.hazmat.primitives.serialization import BestAvailableEncryption, pkcs12

from odradek.testing.certificates import CertificateAuthority
from tests.integration.container.test_manifests import DOCKER
from tests.support.brokers.entry_point import SCRIPT, EntryPointBroker
from tests.support.brokers.process import is_reference_run
from tests.support.clients.sasl import plain_jaas_config
from tests.support.runner.ports import free_port

pytestmark = pytest.mark.skipif(is_reference_run(), reason="tests Odradek's container entrypoint")

SECRETS_MOUNT = "/etc/kafka/secrets"


class Container(EntryPointBroker):
    """An entrypoint process for which another directory stands in for the secrets mount."""

    secrets: Path

    def command(self) -> list[str]:
        script = self.directory / "run"
        script.write_text(SCRIPT.read_text().replace(SECRETS_MOUNT, str(self.secrets)))
        shutil.copy(DOCKER / "defaults.properties", self.directory)
        return ["sh", str(script)]

    def assert_hidden(self, *secrets: str) -> None:
        visible = self.log_text() + Path(f"/proc/{self.pid}/cmdline").read_text()
        assert not [secret for secret in secrets if secret in visible]
        assert "Unknown configuration" not in visible and not self.logged_errors()


@pytest.fixture
def container(tmp_path: Path) -> Iterator[Container]:
    container = Container(tmp_path / "container")
    yield container
    container.close()


def run_tool(command: str, *arguments: str, config: Path, port: int) -> subprocess.CompletedProcess[str]:
    options = ["--bootstrap-server", f"localhost:{port}", "--command-config", str(config), *arguments]
    return subprocess.run(
        [sys.executable, "-m", "odradek", command, *options], capture_output=True, text=True, timeout=60
    )


@pytest.mark.linux
def test_kafka_image_variables_enable_mutual_tls_and_sasl(container: Container, tmp_path: Path) -> None:
    authority, sasl_port = CertificateAuthority(), free_port()
    server, client = authority.issue_server(), authority.issue_client()
    container.secrets = tmp_path
    for name, identity, trusted in (("key", server, None), ("trust", None, [authority.identity.certificate])):
        password = f"{name} $ecret"
        store = pkcs12.serialize_key_and_certificates(
            b"broker",
            identity.key if identity else None,
            identity.certificate if identity else None,
            trusted,
            BestAvailableEncryption(password.encode()),
        )
        (tmp_path / f"{name}.p12").write_bytes(store)
        (tmp_path / f"{name}_creds").write_text(f"{password}\r\n", encoding="utf-8-sig")
    container.set_variables(
        KAFKA_LISTENERS=f"SSL://127.0.0.1:{container.port},EXTERNAL://127.0.0.1:{sasl_port}",
        KAFKA_LISTENER_SECURITY_PROTOCOL_MAP="SSL:SSL,EXTERNAL:SASL_SSL",
        KAFKA_SSL_KEYSTORE_FILENAME="key.p12",
        KAFKA_SSL_KEYSTORE_CREDENTIALS="key_creds",
        KAFKA_SSL_KEY_CREDENTIALS="key_creds",
        KAFKA_SSL_TRUSTSTORE_FILENAME="trust.p12",
        KAFKA_SSL_TRUSTSTORE_CREDENTIALS="trust_creds",
        KAFKA_SSL_CLIENT_AUTH="required",
        KAFKA_SASL_ENABLED_MECHANISMS="PLAIN,SCRAM-SHA-256",
        KAFKA_LISTENER_NAME_EXTERNAL_PLAIN_SASL_JAAS_CONFIG=plain_jaas_config({"ann": "ann-secret"}),
        KAFKA_LISTENER_NAME_EXTERNAL_SCRAM___SHA___256_SASL_JAAS_CONFIG=(
            'org.apache.kafka.common.security.scram.ScramLoginModule required username="b" password="b-secret";'
        ),
    )
    container.start()
    for port, settings in (
        (
            container.port,
            {
                "security.protocol": "SSL",
                "ssl.key.pem": client.key_pem(),
                "ssl.certificate.pem": client.certificate_pem,
            },
        ),
        (
            sasl_port,
            {
                "security.protocol": "SASL_SSL",
                "sasl.mechanism": "PLAIN",
                "sasl.username": "ann",
                "sasl.password": "ann-secret",
            },
        ),
    ):
        admin = AdminClient(
            {"bootstrap.servers": f"127.0.0.1:{port}", "ssl.ca.pem": authority.certificate_pem, **settings}
        )
        assert list(admin.list_topics(timeout=30).brokers) == [1]
        del admin
    assert 'login succeeded principal="User:CN=client"' in container.log_text()
    container.assert_hidden("$ecret", "ann-secret", "b-secret")
