"""Authentication and authorization of backup requests, and the broker configurations that support backups."""

from __future__ import annotations

import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.brokers.cluster import ClusterFactory
from tests.support.brokers.process import BrokerFactory
from tests.support.brokers.secure_broker import MUTUAL_TLS, SecureBroker
from tests.support.clients.backups import back_up, try_backup


@pytest.fixture(scope="module")
def secure_broker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SecureBroker]:
    broker = SecureBroker(tmp_path_factory.mktemp("secure"))
    broker.properties |= {"odradek.http.ssl.enable": "true", "listener.name.http.ssl.client.auth": "requested"}
    broker.start()
    try:
        broker.create_scram_users()
        everything = ("--operation", "All", "--cluster", "--topic", "*", "--group", "*", "--transactional-id", "*")
        broker.run_as_admin("acls", "--add", "--allow-principal", "User:alice", *everything)
        yield broker
    finally:
        broker.close()


@pytest.mark.parametrize("mechanism", ["SCRAM-SHA-512", "OAUTHBEARER", MUTUAL_TLS])
def test_only_a_super_user_may_take_a_backup(secure_broker: SecureBroker, tmp_path: Path, mechanism: str) -> None:
    def get_options(user: str, *, is_valid: bool = True) -> tuple[str, ...]:
        config = secure_broker.login(mechanism, user, is_valid=is_valid).cli_options()[2:]
        return "--url", f"https://{secure_broker.host}:{secure_broker.http_port}", *config

    (path := tmp_path / "backup.tar").write_text("older")
    assert "super.users" in try_backup(secure_broker, path, *get_options("alice")).stderr
    assert try_backup(secure_broker, path, *get_options("admin", is_valid=False)).returncode == 1
    assert try_backup(secure_broker, path).returncode == 1
    assert list(tmp_path.iterdir()) == [path] and path.read_text() == "older"
    back_up(secure_broker, path, *get_options("admin"))
    assert path.read_bytes().startswith(b"manifest")


def test_password_is_not_sent_to_another_host_without_tls(secure_broker: SecureBroker, tmp_path: Path) -> None:
    options = ("--url", "http://192.0.2.1:9404", *secure_broker.login("PLAIN", "admin").cli_options()[2:])
    assert "needs an https URL" in try_backup(secure_broker, tmp_path / "backup.tar", *options).stderr


@pytest.mark.parametrize(
    ("host", "data_access", "is_allowed"),
    [("0.0.0.0", "auto", False), ("0.0.0.0", "open", True)],
)
def test_unsecured_broker_applies_its_rules_for_records(
    broker_factory: BrokerFactory, tmp_path: Path, host: str, data_access: str, is_allowed: bool
) -> None:
    broker = broker_factory({"odradek.http.data.access": data_access}, start=False)
    broker.properties["odradek.http.listener"] = f"{host}:{broker.http_port}"
    broker.start()
    result = try_backup(broker, tmp_path / "backup.tar")
    assert result.returncode == 0 if is_allowed else "odradek.http.data.access" in result.stderr


@pytest.mark.parametrize(
    "headers", [{"Sec-Fetch-Site": "cross-site"}, {"Sec-Fetch-Site": "same-origin", "Host": "rebound.example"}, {}]
)
def test_web_page_cannot_take_a_backup(broker_factory: BrokerFactory, headers: dict[str, str]) -> None:
    broker = broker_factory()
    request = urllib.request.Request(f"http://{broker.host}:{broker.http_port}/backup", b"", headers)
    with pytest.raises(urllib.error.HTTPError, match="403") as failure:
        urllib.request.urlopen(request, timeout=10)
    failure.value.close()


@pytest.mark.external
def test_cluster_refers_to_its_own_backups(cluster_factory: ClusterFactory, tmp_path: Path) -> None:
    [node] = cluster_factory(size=1).brokers.values()
    message = try_backup(node, tmp_path / "backup.tar").stderr
    assert "PostgreSQL" in message and "odradek cluster snapshots" in message
