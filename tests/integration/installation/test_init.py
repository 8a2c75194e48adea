"""`odradek init` creates a secured installation, never overwrites anything, and renews its certificate."""

from __future__ import annotations

import itertools
import os
import re
import shutil
import ssl
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from odradek.broker.security.jaas import SCRAM_LOGIN_MODULE
from odradek.broker.tools.cli.client_options import read_property_file
from odradek.broker.tools.installation import certificates
from odradek.config.loader import load_config
from odradek.testing.certificates import CertificateAuthority
from tests.integration.installation.conftest import Server
from tests.support.brokers.process import BrokerFactory
from tests.support.checkers.guides import Terminal
from tests.support.clients import cli
from tests.support.clients.http_client import basic, http_get

pytestmark = pytest.mark.single_node("starts its own brokers")

OWN_USER = ("--user", str(os.geteuid()))
INIT = ("init", "new", "--host", "localhost", *OWN_USER)
KEYSTORE = Path("new") / certificates.KEYSTORE_FILE


def read_tree(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


@pytest.mark.parametrize("umask", [0, 0o077])
def test_only_the_owner_can_read_secrets_whatever_the_umask(tmp_path: Path, umask: int) -> None:
    previous = os.umask(umask)
    try:
        output = cli.run(*INIT)
    finally:
        os.umask(previous)
    assert os.listdir(tmp_path) == ["new"] and Path("new").stat().st_mode & 0o777 == 0o755
    assert not [path for path in Path("new").rglob("*") if path.stat().st_mode & 0o022]
    public = [content for path, content in read_tree(Path("new")).items() if path.stat().st_mode & 0o077]
    assert public and not re.search(rb"PRIVATE KEY|[0-9a-f]{48}", b"".join([*public, output.encode()]))


def test_records_are_deleted_early_only_on_request() -> None:
    cli.run(*INIT)
    cli.run("init", "bounded", *INIT[2:], "--disk-budget", "80", "--backup-dir", "elsewhere", "--strict-retention")
    keys = ("odradek.log.dir.max.percent", "odradek.log.retention.strict", "odradek.log.journal.enable")
    for name, expected in (("new", [-1, False, True]), ("bounded", [80, True, True])):
        loaded = load_config(f"{name}/server.properties", {}, ())
        assert [loaded.resolver.get(key) for key in keys] == expected and not loaded.warnings


def test_existing_files_are_never_changed() -> None:
    cli.run(*INIT)
    before = read_tree(Path("new"))
    assert "already exists" in cli.run(*INIT)
    assert "other options" in cli.run_expecting_error(*INIT, "--strict-retention")
    config = Path("new/server.properties")
    config.write_text(config.read_text().replace(f"--user={os.geteuid()}", "--user=4321"))
    cli.run("init", "new")  # the service's user owns that file, but cannot choose another user for the units
    config.write_bytes(before[config])
    assert read_tree(Path("new")) == before
    Path("new/server.properties").unlink()
    assert "must be empty" in cli.run_expecting_error(*INIT)
    assert read_tree(Path("new")).items() < before.items()


@pytest.mark.parametrize(
    "arguments",
    [
        *(("new", "--host", host) for host in ("0.0.0.0", "a:9092", "a\nsuper.users=User:x", "300.1.1.1", "")),
        *((directory, "--host", "a") for directory in ("a,b", "a b", "a%n")),
        ("new",),
        ("new", "--host", "a", "--port", "9404"),
        ("new", "--host", "a", "--disk-budget", "80"),
        ("new", "--host", "a", "--backup-dir", "."),
        ("new", "--host", "a", "--user", "no-such-user"),
    ],
)
def test_invalid_arguments_create_nothing(arguments: tuple[str, ...]) -> None:
    cli.run_expecting_error("init", *OWN_USER, *arguments)
    assert not os.listdir()


@pytest.mark.slow
def test_an_interrupted_command_can_be_repeated(tmp_path: Path) -> None:
    """Each attempt exits without any clean-up before a later rename."""
    script = """import itertools, os, sys
from odradek.broker.tools.cli import main
calls = itertools.count()
sys.addaudithook(lambda event, _: event == "os.rename" and next(calls) == int(sys.argv[1]) and os._exit(0))
sys.exit(main(sys.argv[2:]))"""
    terminal = Terminal(tmp_path)
    terminal.save("interrupt.py", script)
    for step in itertools.count(0, 3):
        arguments = ("init", f"new-{step}", *INIT[2:])
        if terminal.run(f"python interrupt.py {step} {' '.join(arguments)}"):
            break
        cli.run(*arguments)
        assert not (tmp_path / f"new-{step}/.init").exists()
        last = f"new-{step}"
    assert step > 15 and sorted(os.listdir(last)) == sorted(os.listdir(f"new-{step}"))
    overrides = "--override listeners=SASL_SSL://127.0.0.1:9092 --override odradek.http.listener="
    for directory in ("new-12", last):  # interrupted while writing, and while moving
        with terminal.serving(f"odradek serve {directory}/server.properties {overrides}"):
            terminal.run(f"odradek topics list --command-config {directory}/admin.properties")


def test_anonymous_clients_get_nothing_and_prometheus_only_the_metrics(server: Server) -> None:
    assert not server.run("topics", "create", "salaries").code
    admin = read_property_file(str(server.directory / "admin.properties"))
    port, tls = (
        int(admin["odradek.url"].rpartition(":")[2]),
        ssl.create_default_context(cafile=server.directory / "ca.pem"),
    )
    password = (server.directory / "prometheus/odradek.password").read_text()
    for path in ("/", "/metrics", "/topics/salaries/records", "/status.json"):
        assert http_get(port, path, tls=tls).status == 401 and http_get(port, path).status == 403
    pages = {
        path: http_get(port, path, basic("prometheus", password), tls=tls)
        for path in ("/metrics", "/topics", "/status.json", "/users", "/acls")
    }
    assert [path for path, page in pages.items() if "salaries" in page.text] == ["/metrics"]
    assert pages["/users"].status == pages["/acls"].status == 403
    login = f'sasl.jaas.config={SCRAM_LOGIN_MODULE} required username=prometheus password="{password}";'
    assert server.run("topics", "list", "-X", login) == (0, "\n", "")
    assert server.run("topics", "list", "-X", "security.protocol=SSL").code
    assert password not in server.log.read_text()


@pytest.mark.parametrize(("days_left", "is_renewed"), [(91, False), (89, True), (-5, True)])
def test_renewal_keeps_the_authority_and_the_names(days_left: int, is_renewed: bool) -> None:
    cli.run(*INIT, "--host", "2001:db8::1")
    first = certificates.load_identity(KEYSTORE)
    authority, hosts = certificates.load_issuer(Path("new"), first), certificates.list_hosts(first.certificate)
    assert authority is not None
    not_after = datetime.now(UTC) + timedelta(days=days_left)
    authority.issue_server(first.certificate.subject, hosts=hosts, not_after=not_after).write_keystore(KEYSTORE)
    before = read_tree(Path("new"))
    cli.run("init", "new", "--renew")
    assert [path for path, content in read_tree(Path("new")).items() if before[path] != content] == [
        KEYSTORE
    ] * is_renewed
    cli.run("init", "new", "--renew", "--host", "other.example.org")
    current = certificates.load_identity(KEYSTORE)
    certificates.check_certificate(current, Path("new/ca.pem").read_text(), [*hosts, "other.example.org"])
    assert current.certificate.subject == first.certificate.subject


def test_own_certificate_is_checked_and_left_to_its_owner() -> None:
    root = CertificateAuthority()
    issuer = CertificateAuthority("CN=Intermediate", parent=root)
    root.identity.write_keystore(Path("root.pem"))  # its key must not reach the clients
    identity = issuer.issue_server(hosts=["localhost"], not_after=datetime.now(UTC) + timedelta(days=5))
    identity.write_certificate(Path("good.crt"))
    identity.write_key(Path("good.key"))
    issuer.issue_server(hosts=["elsewhere"]).write_keystore(Path("elsewhere.pem"))
    issuer.issue_server(not_after=datetime.now(UTC) - timedelta(days=1)).write_keystore(Path("expired.pem"))
    CertificateAuthority().issue_server().write_keystore(Path("foreign.pem"))
    invalid = [
        ("elsewhere.pem",),
        ("expired.pem",),
        ("foreign.pem",),
        ("good.crt",),
        ("good.crt", "--key", "foreign.pem"),
    ]
    for files in invalid:
        cli.run_expecting_error(*INIT, "--ca", "root.pem", "--certificate", *files)
    assert "reject" in cli.run_expecting_error(*INIT, "--certificate", "good.crt", "--key", "good.key")
    assert not Path("new").exists()

    cli.run(*INIT, "--ca", "root.pem", "--certificate", "good.crt", "--key", "good.key")
    assert Path("new/ca.pem").read_text() == root.certificate_pem
    assert "Kept" in cli.run("init", "new", "--renew")
    for files in invalid:
        cli.run_expecting_error("init", "new", "--renew", "--certificate", *files)
    assert certificates.load_identity(KEYSTORE).certificate_pem == identity.certificate_pem
    (renewed := issuer.issue_server()).write_keystore(Path("renewed.pem"))
    cli.run("init", "new", "--renew", "--certificate", "renewed.pem")
    assert certificates.load_identity(KEYSTORE).certificate_pem == renewed.certificate_pem

    before = read_tree(Path("new"))
    for path in (*Path().glob("good.*"), *Path("new/systemd").iterdir()):
        path.unlink()
    cli.run("init", "new")  # needs neither the options nor their files
    assert read_tree(Path("new")) == before


def test_a_backup_removes_the_partial_files_of_killed_backups(server: Server) -> None:
    for name, age_s in (("odradek.tar.abandond.partial", 3600), ("odradek.tar.still_in.partial", 0), ("other", 3600)):
        Path(name).touch()
        os.utime(name, (time.time() - age_s,) * 2)
    assert not server.run("backup", "create", "odradek.tar").code
    assert sorted(os.listdir()) == ["odradek.tar", "odradek.tar.still_in.partial", "other"]


def test_an_unknown_stored_key_does_not_stop_startup(broker_factory: BrokerFactory) -> None:
    broker, arguments = broker_factory(), ("configs", "--broker-defaults")
    cli.run(*arguments, "--alter", "--add-config", "odradek.of.a.later.version=1", bootstrap=broker.bootstrap)
    broker.restart()
    assert "odradek.of.a.later.version" in cli.run(*arguments, "--describe", bootstrap=broker.bootstrap)


def test_the_limit_of_backups_on_the_data_disk_is_printed() -> None:
    output = cli.run(*INIT)
    [(number, unit)] = re.findall(r"backups until the logs reach ([\d,.]+)\s(\w)iB", output)
    limit_bytes = float(number.replace(",", "")) * 1024 ** (1 + "KMGTP".index(unit))
    assert limit_bytes == pytest.approx(shutil.disk_usage(".").free / 3.1, rel=0.1)
