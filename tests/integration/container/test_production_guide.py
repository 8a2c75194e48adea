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
from tests.support.brokers.container_image import DEBIAN_SUITE
from tests.support.brokers.process import ROOT
from tests.support.checkers.guides import code_blocks
from tests.support.clients.raw_client import eventually
from tests.support.runner.sweeps import sized
from tests.support.services import java
from tests.support.services.prometheus_server import require_tool
from tests.support.services.systemd import DEBIAN_SUITES, TIMEOUT_S, Server, run_server

pytestmark = [pytest.mark.image, pytest.mark.jvm, pytest.mark.timeout(1200)]

GUIDE = "how-to/production"
LOGIN = "--command-config /srv/odradek/admin.properties"
PRODUCER = java.MAIN_CLASSES["kafka-console-producer"]


def follow(server: Server, heading: str) -> str:
    return server.run("\n".join(code_blocks(GUIDE, heading=heading)))


def follow_as_client(server: Server, heading: str, kcat: str, page: str = GUIDE) -> str:
    path = f"PATH={Path(sys.executable).parent}:{Path(kcat).parent}:/usr/bin:/bin"
    return server.run_client("env", path, "sh", "-ec", "\n".join(code_blocks(page, heading=heading)))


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


def restore(server: Server, choice: str) -> None:
    """An interactive shell continues after a failed command."""
    server.run(f"set +e\n{choice}{code_blocks(GUIDE, heading='Restore the backup')[2]}")


def get_state(server: Server, unit: str) -> str:
    return server.run(f"systemctl show --value -p ActiveState {unit}").strip()


def let_a_day_pass(server: Server) -> None:
    """The timer has missed its time, so it runs as soon as it starts."""
    show = "systemctl show --value -p InvocationID odradek-backup"
    previous = server.run(show)
    server.run("systemctl stop odradek-backup.timer; touch -d '2 days ago' /var/lib/systemd/timers/*odradek*")
    server.run("systemctl start odradek-backup.timer")
    eventually(lambda: server.run(show) != previous, timeout_s=TIMEOUT_S, interval_s=0.2)
    eventually(
        lambda: get_state(server, "odradek-backup") in ("inactive", "failed"), timeout_s=TIMEOUT_S, interval_s=0.2
    )
    server.run("! systemctl is-failed odradek-backup || false")


def check_retry(server: Server) -> None:
    """SAVE-07: after a failure, a backup can start immediately, and otherwise starts an hour later."""
    server.run("chmod 500 /srv/odradek/backups")
    for _ in range(2):
        server.run("status=0; timeout 60 systemctl start odradek-backup || status=$?; test $status = 1")
        eventually(lambda: get_state(server, "odradek-backup-retry.timer") == "active", timeout_s=TIMEOUT_S)
    assert re.search(r"(59min|1h).* odradek-backup.service", server.run("systemctl list-timers odradek-backup-retry*"))
    server.run("chmod 700 /srv/odradek/backups; timeout 60 systemctl start odradek-backup")
    assert get_state(server, "odradek-backup-retry.timer") == "inactive"


def check_restore_from_the_file(server: Server) -> None:
    """The block works twice, also on a mount point, and a failure leaves the broker running on its data."""
    from_file = code_blocks(GUIDE, heading="Restore the backup")[0]
    before = read_orders(server)
    restore(server, "read_backup='head -c -2000 /srv/odradek/backups/odradek.tar'\n")
    assert read_orders(server) == before and get_state(server, "odradek-backup.timer") == "active"
    restore(server, from_file)
    assert read_orders(server) == before[:3]
    server.run(f"echo lost | odradek produce orders {LOGIN}; systemctl stop odradek")
    server.run("cd /srv/odradek; mkdir -m 700 data/lost+found; cp -a data /volume; mount --bind /volume data")
    restore(server, from_file)
    assert read_orders(server) == before[:3] and len(list(server.root.glob("volume/old@*/orders-0"))) == 2


def check_restore_from_restic(server: Server) -> None:
    """Adopt restic, back up for three days, and continue on another machine with only the password."""
    authorized_keys, run_restic = server.start_sftp_server(), "/srv/odradek/restic/run"
    _, from_restic, _, fetch_files, prepare = code_blocks(GUIDE, heading="Restore the backup")

    def grant_access() -> None:
        server.run("umask 077; echo correct horse > restic.password; mkdir -p .ssh")
        server.run("ssh-keygen -q -t ed25519 -N '' -f .ssh/id_ed25519")
        server.run("ssh-keyscan -t ed25519 nas.example.org > .ssh/known_hosts")
        authorized_keys.write_text(server.run("cat .ssh/id_ed25519.pub"))

    def run_client(command: str, *options: str, stdin: str = "") -> list[str]:
        program = (sys.executable, "-m", "odradek", command, "payments" if options else "orders", *options)
        return server.run_client(*program, "--command-config", "shop.properties", stdin=stdin).split()

    def hash_files() -> str:
        return server.run("cd /srv/odradek; find [!bd]* -type f | sort | xargs sha256sum")

    grant_access()
    server.run("rm /srv/odradek/backups/*")
    assert "odradek-config" in follow(server, "Keep the backups")
    server.run("systemd-analyze security --threshold=30 odradek-backup.service")
    pid = server.run("systemctl show --value -p MainPID odradek").strip()
    server.run(
        f"nsenter --target={pid} --mount setpriv --reuid=odradek --clear-groups test ! -r /srv/odradek/restic/password"
    )

    orders, payments = read_orders(server), [f"payment-{number}" for number in range(10)]
    server.run(f"printf '%s\\n' {' '.join(payments)} | odradek produce payments {LOGIN}")
    assert run_client("consume", "--group=shop", "--from-beginning", "--max-messages=4") == payments[:4]
    for day in range(3):
        orders += (new := [f"day-{day}-{number}" for number in range(1000)])
        run_client("produce", stdin="\n".join(new))
        let_a_day_pass(server)
    assert len(json.loads(server.run(f"{run_restic} snapshots --json --tag odradek-data"))) == 4
    assert "correct horse" not in server.run("journalctl --no-pager; ls /srv/odradek/backups/* && exit 1; true")
    run_client("produce", stdin="lost")
    files = hash_files()

    server.install("replacement")
    server.run("useradd --system other")  # so that the service's user gets another id
    grant_access()
    server.run(fetch_files + prepare)
    restore(server, from_restic)
    assert hash_files() == files
    run_client("produce", stdin="next")
    assert read_orders(server) == [*orders, "next"]
    assert run_client("consume", "--group=shop", "--max-messages=6") == payments[4:]
    let_a_day_pass(server)
    assert read_checks(server)["backed up"]["level"] == "ok"
    assert "0-3004" in server.run(*code_blocks("how-to/backup", heading="Back up to restic"))
    server.run("systemctl is-enabled odradek; systemctl is-enabled odradek-backup.timer")


@pytest.mark.parametrize("suite", sized([DEBIAN_SUITE], full=[*DEBIAN_SUITES]))
def test_five_commands_survive_a_reboot_a_renewal_and_a_restore(tmp_path: Path, kcat: str, suite: str) -> None:
    [set_up] = code_blocks(GUIDE, heading="Set up the server")
    assert len(set_up.splitlines()) <= 5
    with run_server(tmp_path, suite) as server:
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
        assert "Deleted the user billing" in follow_as_client(server, "", kcat, "how-to/users")
        if suite == DEBIAN_SUITE:
            check_prometheus(server, tmp_path)

        check_retry(server)
        let_the_certificate_age(directory, 10)
        eventually(lambda: read_checks(server)["certificate"]["level"] == "warning", timeout_s=TIMEOUT_S)
        let_a_day_pass(server)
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
        check_restore_from_the_file(server)
        check_restore_from_restic(server)
