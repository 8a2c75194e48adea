"""The page "Run in production" works as pasted under systemd, with clients on another machine (PROD-01, PROD-02)."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from odradek.broker.tools.installation import certificates
from tests.support.brokers.process import ROOT
from tests.support.checkers.guides import code_blocks
from tests.support.clients.raw_client import eventually
from tests.support.services import java
from tests.support.services.prometheus_server import require_tool
from tests.support.services.systemd import TIMEOUT_S, Server, run_server

pytestmark = [pytest.mark.image, pytest.mark.jvm, pytest.mark.timeout(1200)]

GUIDE = "how-to/production"
LOGIN = "--command-config /srv/odradek/admin.properties"
PRODUCER = java.MAIN_CLASSES["kafka-console-producer"]


def follow(server: Server, heading: str) -> str:
    return server.run("\n".join(code_blocks(GUIDE, heading=heading)))


def follow_as_client(server: Server, heading: str, kcat: str) -> str:
    path = f"PATH={Path(sys.executable).parent}:{Path(kcat).parent}:/usr/bin:/bin"
    return server.run_client("env", path, "sh", "-ec", "\n".join(code_blocks(GUIDE, heading=heading)))


def read_checks(server: Server) -> dict[str, dict[str, str]]:
    report = json.loads(server.run(f"odradek status --json {LOGIN} || true"))
    return {check["name"]: check for check in report["checks"]}


def read_orders(server: Server) -> list[str]:
    return server.run(f"odradek consume orders --from-beginning --exit-at-end {LOGIN}").split()


def let_the_certificate_age(directory: Path, days_left: int) -> None:
    current = certificates.load_identity(directory / certificates.KEYSTORE_FILE)
    authority = certificates.load_issuer(directory, current)
    assert authority is not None
    hosts, not_after = certificates.list_hosts(current.certificate), datetime.now(UTC) + timedelta(days=days_left)
    identity = authority.issue_server(current.certificate.subject, hosts=hosts, not_after=not_after)
    (directory / certificates.KEYSTORE_FILE).write_text(identity.key_pem() + identity.certificate_pem)


def check_prometheus(server: Server, tmp_path: Path) -> None:
    config = shutil.copytree(server.root / "srv/odradek/prometheus", tmp_path / "prometheus")
    shutil.copy(ROOT / "docker/prometheus/alerts.yml", config)
    command = (require_tool("prometheus"), f"--config.file={config}/prometheus.yml", "--log.level=warn")

    def query(path: str) -> str:
        return server.run_client("sh", "-c", f"curl -s --noproxy '*' '127.0.0.1:9090/api/v1/{path}' || true")

    with subprocess.Popen(server.client_command(*command, "--web.listen-address=127.0.0.1:9090")) as process:
        try:
            expression = "query?query=odradek_last_backup_timestamp_seconds>0"
            eventually(lambda: '"value"' in query(expression), timeout_s=TIMEOUT_S, interval_s=1, what="a scrape")
            assert all(alert in query("rules") for alert in ("OdradekCertificateExpiring", "OdradekBackupOverdue"))
        finally:
            process.kill()


def test_five_commands_survive_a_reboot_a_renewal_and_a_restore(tmp_path: Path, kcat: str) -> None:
    [set_up] = code_blocks(GUIDE, heading="Set up the server")
    assert len(set_up.splitlines()) <= 5
    with run_server(tmp_path) as server:
        directory = server.root / "srv/odradek"
        output = server.run(f"umask 077\n{set_up}")
        assert all(f"    {command}\n" in output for command in set_up.splitlines()[2:])
        checks = read_checks(server)
        assert {name for name, check in checks.items() if check["level"] != "ok"} <= {"compiled", "problem"}

        pid = server.run("systemctl show --value -p MainPID odradek").strip()
        assert server.run(f"stat -c %U /proc/{pid}") == "odradek\n"
        as_broker = f"nsenter --target={pid} --mount setpriv --reuid=odradek --clear-groups"
        server.run(f"{as_broker} test -w /srv/odradek/data")
        for denied in ("-r tls/ca.key", "-r admin.properties", "-w server.properties", "-w tls", "-r backups"):
            server.run(f"{as_broker} test ! {denied.replace(' ', ' /srv/odradek/')}")
        assert len(set(server.run(f"readlink /proc/1/ns/user /proc/{pid}/ns/user").split())) == 2
        for unit in ("odradek", "odradek-backup"):
            server.run(f"systemd-analyze security --threshold=30 {unit}.service")

        for path in (*server.root.glob("root/shop.*"), directory / "admin.properties"):
            shutil.copy(path, tmp_path)
        follow_as_client(server, "Connect an application", kcat)
        address = ("--bootstrap-server", "broker.example.org:9092", "--topic", "orders")
        produce = java.command_line(PRODUCER, *address, "--command-config", "shop.properties")
        server.run_client(*produce, stdin="order-3\n")
        assert "Deleted the user billing" in follow_as_client(server, "Manage users", kcat)
        check_prometheus(server, tmp_path)

        # The timer has missed its time, so it runs as soon as it starts.
        server.run("systemctl stop odradek-backup.timer; touch -d '2 days ago' /var/lib/systemd/timers/*odradek*")
        let_the_certificate_age(directory, 10)
        eventually(lambda: read_checks(server)["certificate"]["level"] == "warning", timeout_s=TIMEOUT_S)
        server.run("systemctl start odradek-backup.timer")
        eventually(lambda: read_checks(server)["certificate"]["level"] == "ok", timeout_s=TIMEOUT_S)
        assert server.run("systemctl show --value -p MainPID odradek").strip() == pid
        follow_as_client(server, "Connect an application", kcat)

        server.shut_down()
        let_the_certificate_age(directory, -5)
        server.boot()
        assert read_orders(server) == ["order-1", "order-2", "order-3", "order-1", "order-2"]
        log = server.run("journalctl --no-pager -u odradek -u odradek-backup")
        assert "stopped status=0" in log and log.count("Server started") == 2 and log.count("backup complete") >= 2
        assert not re.search(r"ERROR|Traceback|[0-9a-f]{48}", log), log
        assert "The new certificate" in follow(server, "Renew the certificate")

        server.kill()
        server.boot()
        assert len(read_orders(server)) == 5
        restore, prepare_new_machine = code_blocks(GUIDE, heading="Restore the backup")
        server.run(restore)
        server.run_client(*produce, stdin="order-4\n")
        assert read_orders(server) == ["order-1", "order-2", "order-3", "order-4"]

        server.run("systemctl disable --now odradek odradek-backup.timer; rm /etc/systemd/system/odradek*")
        server.run("systemctl daemon-reload; rm -r /srv/odradek/data*; userdel odradek; useradd --system other")
        server.run("chown -R root: /srv/odradek")
        server.run(prepare_new_machine + restore)
        server.run_client(*produce, stdin="order-5\n")
        assert read_orders(server) == ["order-1", "order-2", "order-3", "order-5"]
