"""The page "Run a cluster" works as pasted on three machines with systemd and Patroni (GROW-01 to GROW-06).

The pauses of the applications are written to PAUSES_FILE. They are not asserted, because they depend on the load.
"""

from __future__ import annotations

import json
import random
import re
import shlex
import shutil
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import pytest

from odradek._version import VERSION
from tests.support.brokers.container_image import DEBIAN_SUITE
from tests.support.brokers.process import ROOT
from tests.support.checkers.guides import code_blocks
from tests.support.clients.failover_workload import LIBRARIES, LOGIN, TIMEOUT_S, FailoverWorkload
from tests.support.clients.raw_client import eventually
from tests.support.runner.sweeps import SEED, sized
from tests.support.services.systemd import CLUSTER_ADDRESSES, HOST_NAME, Server, run_cluster_servers

pytestmark = [pytest.mark.full, pytest.mark.image, pytest.mark.jvm, pytest.mark.timeout(sized(1800, full=7200))]

HOSTS = FIRST, SECOND, _ = tuple(CLUSTER_ADDRESSES)
ROLES = PRIMARY, _, _ = ("Leader", "Sync Standby", "Replica")
CLONE = "home/alice/odradek"
MIN_FAULT_S = 10
PAUSES_FILE = ROOT / "build/cluster-pauses.log"


def read_section(heading: str) -> list[str]:
    return code_blocks("how-to/cluster", heading=heading)


def paste(server: Server, script: str) -> str:
    """Run shell code in the administrator's clone."""
    if not (server.root / CLONE).exists():
        shutil.copytree(ROOT / "examples/patroni", server.root / CLONE / "examples/patroni")
        server.run(f"chown -R alice: /{CLONE}")
    script = shlex.quote(f"cd /{CLONE}\n{script}")
    return server.run(f"runuser -u alice -- bash -o pipefail -ec {script}", timeout_s=2 * TIMEOUT_S)


def install_patroni(servers: list[Server]) -> None:
    create_secrets, install = read_section("Install PostgreSQL with Patroni")[:2]
    paste(servers[0], create_secrets)
    for server in servers:
        output = paste(server, install.replace(FIRST, server.name))
    assert "is ready" in output


def add_members(servers: list[Server], new_servers: list[Server]) -> None:
    join, refresh = read_section("Add a member")[:2]
    assert len((join + refresh).replace("\\\n", "").splitlines()) <= 5
    for server in new_servers:
        paste(server, join.replace(SECOND, server.name))
    for server in servers:
        paste(server, refresh)


def read_roles(server: Server) -> dict[str, str]:
    members = json.loads(server.run("patronictl -c /etc/patroni/config.yml list --format json"))
    return {member["Member"]: member["Role"] for member in members}


def wait_until_redundant(servers: list[Server], *, ignores_other_checks: bool = True) -> dict[str, str]:
    """Wait until any machine may fail, and return the database role of each."""

    def check() -> dict[str, str]:
        roles = read_roles(servers[0])
        assert sorted(roles.values()) == sorted(ROLES), roles
        primary = next(server for server in servers if roles[server.name] == PRIMARY)
        assert primary.run("runuser -u postgres -- psql -Atc 'TABLE pg_stat_replication'").count("streaming") == 2
        checks = json.loads(servers[0].run(f"odradek status --json {LOGIN} || true") or "{}").get("checks", [])
        names = [each["name"] for each in checks]
        assert names.count("member") == len(servers) and {"failover", "durable"} <= {*names}, checks
        for each in checks:
            is_relevant = each["name"] in ("member", "failover", "durable") or not ignores_other_checks
            assert each["level"] == "ok" or each["name"] in ("compiled", "backed up") or not is_relevant, each
        return roles

    return eventually(check, timeout_s=TIMEOUT_S, interval_s=2, what="the cluster can lose a machine")


def check_units(servers: list[Server]) -> None:
    """GROW-02."""
    for server in servers:
        server.run(
            "systemctl is-active odradek; systemctl is-active odradek-renew.timer; systemctl start odradek-renew"
        )
        assert not server.run("systemctl list-units --failed --no-legend")


def copy_client_files(server: Server, directory: Path) -> None:
    for pattern in ("app.*", "shop.*"):
        for path in (server.root / CLONE).glob(pattern):
            shutil.copy(path, directory)


@contextmanager
def run_applications(server: Server, directory: Path) -> Iterator[FailoverWorkload]:
    """Run the workload, and assert exact counts at the end."""
    rights = " ".join(f"--{right} '*'" for right in ("produce", "consume", "group", "transactional-id"))
    paste(server, f"sudo odradek users create app {rights} {LOGIN}")
    copy_client_files(server, directory)
    with closing(FailoverWorkload(server, directory, sized(LIBRARIES[:2], full=LIBRARIES))) as workload:
        workload.start()
        yield workload
        workload.finish()


def check_new_client(server: Server) -> None:
    """GROW-03: the generated file is enough to connect, and its user has only its own rights."""
    client, login = (sys.executable, "-m", "odradek"), ("--command-config", "shop.properties")
    server.run_client(*client, "produce", "orders", *login, stdin="order\n")
    with pytest.raises(AssertionError, match=r"(?i)authoriz"):
        server.run_client(*client, "consume", "orders", "--from-beginning", "--exit-at-end", *login)


def report(event: str, workload: FailoverWorkload, start_s: float) -> None:
    workload.wait_for_progress()
    pauses = ", ".join(f"{name} {pause_s:.0f}" for name, pause_s in workload.measure_pauses(start_s).items())
    with PAUSES_FILE.open("a") as file:
        print(f"{time.strftime('%F %T')} {event}; pauses in s: {pauses}", file=file)


def describe_promotion(servers: list[Server], start_s: float) -> str:
    command = f"journalctl --unit patroni --output short-unix --since @{start_s:.0f}"
    times = re.findall(r"(?m)^([\d.]+) .*promoted self to leader", "".join(each.run(command) for each in servers))
    return f"promotion after {min(map(float, times)) - start_s:.0f} s" if times else "no promotion"


def inject(fault: str, target: str, servers: list[Server], roles: dict[str, str], workload: FailoverWorkload) -> None:
    """Inject a fault, and wait for progress. The target is a host or a database role."""
    victims = [server for server in servers if target in ("all", server.name, roles[server.name])]
    start_s = time.time()
    with ExitStack() as faults:
        for server in victims:
            faults.enter_context(server.drop_packets(except_clients=fault == "cut off"))
        if fault == "kill":
            with ThreadPoolExecutor() as pool:
                list(pool.map(Server.kill, victims))
                faults.close()
                list(pool.map(Server.boot, victims))  # a broker is not ready until the database is
        time.sleep(MIN_FAULT_S)
        workload.wait_for_progress()
        names = ", ".join(f"{server.name} ({roles[server.name]})" for server in victims)
        report(f"{fault} {names}: {describe_promotion(servers, start_s)}", workload, start_s)
        if fault == "silence":
            check_new_client(servers[0])


def list_faults() -> list[tuple[str, str]]:
    faults = [("silence", target) for target in HOSTS + 3 * ROLES]
    faults += [("cut off", role) for role in 2 * ROLES] + 2 * [("kill", "all")]
    random.Random(SEED).shuffle(faults)
    return sized([("silence", PRIMARY)], full=faults)


def create_cluster(servers: list[Server]) -> dict[str, str]:
    """Follow the page as far as the first user, and return the database role of each machine."""
    first = servers[0]
    install_patroni(servers)
    paste(first, next(block for block in read_section("Create the first member") if "patroni" in block))
    add_members(servers, servers[1:])
    roles = wait_until_redundant(servers, ignores_other_checks=False)
    paste(first, read_section("Check the cluster")[0].strip() + " || test $? = 1")  # a pure build warns
    paste(first, read_section("Connect an application")[0])
    check_units(servers)
    return roles


def test_cluster_becomes_redundant_and_serves_a_new_client(tmp_path: Path) -> None:
    with run_cluster_servers(tmp_path, DEBIAN_SUITE) as servers:
        create_cluster(servers)
        copy_client_files(servers[0], tmp_path)
        check_new_client(servers[0])


@pytest.mark.full
def test_cluster_survives_the_loss_of_machines(tmp_path: Path) -> None:
    """The full size has 20 faults and four libraries. If it is only named, it has one fault and two libraries."""
    with run_cluster_servers(tmp_path, DEBIAN_SUITE) as servers:
        roles = create_cluster(servers)
        with run_applications(servers[0], tmp_path) as workload:
            for fault, target in list_faults():
                inject(fault, target, servers, roles, workload)
                start_s = time.time()
                roles = wait_until_redundant(servers)
                report(f"    redundant again after {time.time() - start_s:.0f} s", workload, start_s)
        check_units(servers)


def upgrade(server: Server, version: str) -> None:
    """Change the number of the installed version, and restart the broker."""
    [path] = server.root.glob("opt/odradek/lib/*/site-packages/odradek/_version.py")
    path.write_text(path.read_text().replace(f'"{VERSION}"', f'"{version}"'))
    for cached in (*path.parent.glob("__pycache__/_version.*"), *path.parent.glob("_version.*.so")):
        cached.unlink()
    server.run("systemctl restart odradek")


def replace_last_machine(servers: list[Server]) -> None:
    first, _, last = servers
    last.install(last.name)
    unregister = next(block for block in read_section("Remove or replace a member") if "unregister" in block)
    unregister = next(line for line in unregister.splitlines() if "unregister" in line)
    eventually(lambda: [paste(first, unregister)], timeout_s=TIMEOUT_S, interval_s=2)  # once its lease has expired
    paste(first, f"ssh-keygen -R {last.name}; scp -r ~/patroni {last.name}:")
    paste(last, re.findall(r"sudo .* --replace", (ROOT / "examples/patroni/README.md").read_text())[0])
    add_members(servers, [last])


@pytest.mark.full
def test_single_node_grows_into_a_cluster(tmp_path: Path) -> None:
    """The applications run throughout, at first with the single node's files."""
    with run_cluster_servers(tmp_path, "bookworm") as servers:
        first = servers[0]
        install_patroni(servers)
        paste(first, code_blocks("how-to/production", heading="Set up the server")[0].replace(HOST_NAME, FIRST))
        with run_applications(first, tmp_path) as workload:
            check_new_client(first)
            time.sleep(MIN_FAULT_S)
            start_s = time.time()
            paste(first, read_section("Grow a single node")[0])
            report(f"the broker was down for {time.time() - start_s:.0f} s", workload, start_s)

            start_s = time.time()
            add_members(servers, servers[1:])
            wait_until_redundant(servers)
            report("add two members", workload, start_s)
            check_new_client(first)
            paste(first, f"sudo odradek users update-files app {LOGIN}")
            copy_client_files(first, tmp_path)
            assert all(host in (tmp_path / "app.env").read_text() for host in HOSTS)
            workload.restart()

            for server in servers:
                start_s = time.time()
                upgrade(server, "99.0.0")
                eventually(lambda each=server: each.run(f"odradek topics list {LOGIN}"), timeout_s=TIMEOUT_S)
                time.sleep(MIN_FAULT_S)
                report(f"upgrade {server.name}", workload, start_s)
            role = wait_until_redundant(servers)[servers[2].name]
            assert first.run(f"odradek status {LOGIN} || true").count("runs Odradek 99.0.0") == len(servers)

            start_s = time.time()
            replace_last_machine(servers)
            report(f"replace a machine ({role}): {describe_promotion(servers, start_s)}", workload, start_s)
            upgrade(servers[2], "99.0.0")
            wait_until_redundant(servers)
        assert first.run(f"odradek consume orders --from-beginning --exit-at-end {LOGIN}") == 2 * "order\n"
        check_units(servers)
