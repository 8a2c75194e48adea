"""Without any security settings, proxies and other local users get no records from the HTTP port or the files."""

from __future__ import annotations

import os
import socket
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from odradek.broker.tools.cli import main
from tests.support.brokers.process import BrokerFactory, BrokerProcess
from tests.support.clients.other_user import OTHER_UID, create_socket_as, needs_root, request_status
from tests.support.formats import batches

pytestmark = pytest.mark.single_node("inspects one broker's port and files")

RECORDS = "GET /topics/t/records HTTP/1.1"
BACKUP = "POST /backup HTTP/1.1"


@contextmanager
def default_umask() -> Iterator[None]:
    previous = os.umask(0o022)
    try:
        yield
    finally:
        os.umask(previous)


def list_readable_files(directory: Path) -> list[Path]:
    """Return the files that another user, or another member of the group, can read."""
    if not directory.stat().st_mode & 0o011:
        return []
    return [
        file
        for path in directory.iterdir()
        for file in (list_readable_files(path) if path.is_dir() else [path] * bool(path.stat().st_mode & 0o044))
    ]


def test_a_proxy_without_headers_is_refused(broker_factory: BrokerFactory) -> None:
    broker = broker_factory()
    with broker.connect() as client:
        client.create_topic("t")
    address = (broker.host, broker.http_port)
    assert [request_status(socket.socket(), address, line) for line in (RECORDS, BACKUP)] == [200, 200]
    lines = [line.replace("1.1", "1.0") for line in (RECORDS, BACKUP, "GET / HTTP/1.1")]
    assert [request_status(socket.socket(), address, line) for line in lines] == [403, 403, 200]


@needs_root
@pytest.mark.linux
@pytest.mark.parametrize(("listener", "hosts"), [("127.0.0.1", ["127.0.0.1", "::ffff:127.0.0.1"]), ("[::1]", ["::1"])])
def test_only_the_user_who_started_the_broker_has_data_access(
    broker_factory: BrokerFactory, listener: str, hosts: list[str]
) -> None:
    broker = broker_factory(start=False)
    broker.properties["odradek.http.listener"] = f"{listener}:{broker.http_port}"
    broker.environment["SUDO_UID"] = str(sudo_uid := OTHER_UID + 1)
    broker.start()
    with broker.connect() as client:
        client.create_topic("t")
    for host in hosts:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        for uid, expected in ((0, 200), (sudo_uid, 200), (OTHER_UID, 403)):
            statuses = [
                request_status(create_socket_as(uid, family), (host, broker.http_port), line)
                for line in (RECORDS, "GET /backup/result HTTP/1.1", "GET /metrics HTTP/1.1")
            ]
            assert statuses == [expected, expected, 200], (host, uid)


@needs_root
@pytest.mark.linux
def test_a_closed_socket_does_not_count_as_root() -> None:
    from odradek.broker.web.socket_owner import is_from_own_user

    with socket.create_server(("127.0.0.1", 0)) as listener:
        with create_socket_as(OTHER_UID) as client:
            client.connect(listener.getsockname())
        with listener.accept()[0] as accepted:
            assert not is_from_own_user(accepted)


@pytest.mark.parametrize("exists", [False, True], ids=["new", "existing"])
@pytest.mark.parametrize("is_formatted", [False, True], ids=["serve", "format"])
def test_other_users_can_read_no_file(tmp_path: Path, exists: bool, is_formatted: bool) -> None:
    broker = BrokerProcess(tmp_path)
    with default_umask():
        if exists:
            broker.data_directory.mkdir()
        if is_formatted:
            broker.prepare()
            assert main(["storage", "format", "-c", str(broker.properties_path), "-t", "5L6g3nShT-eMCtK--X86sw"]) == 0
        try:
            broker.start()
            with broker.connect() as client:
                client.create_topic("t")
                client.append("t", batches.from_values("v"))
            assert not list_readable_files(broker.data_directory)
        finally:
            broker.close()
    assert stat.S_IMODE(broker.data_directory.stat().st_mode) == (0o755 if exists else 0o700)


def test_a_secret_is_not_appended_to_a_readable_file(broker_factory: BrokerFactory) -> None:
    """The metadata log, which holds the passwords of mirrors, also holds the names of topics."""
    broker = broker_factory()
    broker.stop()
    for path in (broker.data_directory, *broker.data_directory.rglob("*")):
        path.chmod(0o755 if path.is_dir() else 0o644)
    broker.start()
    with broker.connect() as client:
        client.create_topic("secret-name")
        client.append("secret-name", batches.from_values("v"))
    broker.stop()
    assert b"secret-name" in b"".join(path.read_bytes() for path in broker.data_directory.rglob("*.log"))
    assert not [path for path in list_readable_files(broker.data_directory) if b"secret-name" in path.read_bytes()]
