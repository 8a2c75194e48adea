"""The guide's examples work with the real Docker Compose and Testcontainers, against Podman's Docker API."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.integration.container.test_manifests import DOCKER, read
from tests.support.brokers.container_image import DOCUMENTED_NAME
from tests.support.brokers.process import READY_LINE, ROOT
from tests.support.checkers.guides import code_blocks
from tests.support.clients.raw_client import eventually
from tests.support.runner.prerequisites import find_program, require_program
from tests.support.runner.sweeps import sized
from tests.support.services.podman import run_podman

pytestmark = pytest.mark.timeout(1200)

GUIDE = "how-to/containers"
SECURED = "Docker Compose with TLS"
EXAMPLE = ROOT / "examples" / "containers" / "test_kafka_container.py"
NODE_PACKAGES = ("testcontainers@12.2.0", "@testcontainers/kafka@12.2.0")
"""The versions must be equal. With testcontainers 12.2.2, this Kafka module does not wait for the broker."""
TESTCONTAINERS_VARIABLES = (
    "TESTCONTAINERS_RYUK_DISABLED=true",  # its image would have to be downloaded
    "TESTCONTAINERS_CONNECTION_MODE=docker_host",  # even if these tests run in a container
    "TESTCONTAINERS_HOST_OVERRIDE=127.0.0.1",
)


@pytest.mark.full
@pytest.mark.image
def test_compose_file_serves_the_app_and_the_host_and_keeps_its_records(tmp_path: Path, kcat: str) -> None:
    program = find_program("docker-compose", target="compose")
    require_program("/usr/lib/podman/aardvark-dns", "/usr/libexec/podman/aardvark-dns", package="aardvark-dns")
    (tmp_path / "compose.yaml").write_text(code_blocks(GUIDE, "yaml")[0])
    (tmp_path / "Dockerfile").write_text(f"FROM {DOCUMENTED_NAME}\n")
    compose = ("env", "DOCKER_BUILDKIT=0", program, "--project-name=shop", f"--project-directory={tmp_path}")
    produce = ("kafka-console-producer.sh", "--bootstrap-server", "broker:19092", "--topic", "orders")
    with run_podman() as podman, podman.running_health_checks():
        podman.run(*compose, "run", "--rm", "app", *produce, stdin="order-1\n")
        podman.run(*compose, "down")
        podman.run(*compose, "up", "--detach", "--wait", "broker")
        assert podman.run(kcat, "-C", "-blocalhost:9092", "-torders", "-e").stdout == "order-1\n"


@pytest.mark.full
@pytest.mark.image
def test_testcontainers_for_node(tmp_path: Path, kcat: str) -> None:
    node = find_program("node", target="node")
    install = ["npm", "install", f"--prefix={tmp_path}", "--ignore-scripts", "--no-audit", "--prefer-offline"]
    path = os.pathsep.join([str(Path(node).parent), os.environ["PATH"]])
    subprocess.run([*install, *NODE_PACKAGES], env=os.environ | {"PATH": path}, check=True)
    script = tmp_path / "start.mjs"
    script.write_text(code_blocks(GUIDE, "js")[0] + "console.log(bootstrapServers)\nprocess.exit()\n")
    with run_podman() as podman, podman.running_health_checks():
        address = podman.run("env", *TESTCONTAINERS_VARIABLES, node, script).stdout.strip()
        podman.run(kcat, "-P", "-b", address, "-torders", stdin="order-1\n")
        assert podman.run(kcat, "-C", "-b", address, "-torders", "-e").stdout == "order-1\n"


@pytest.mark.image
def test_backup_of_a_container(tmp_path: Path) -> None:
    [recipe] = code_blocks("how-to/backup", heading="Back up a container")
    script = f"""docker() {{ podman --url "$DOCKER_HOST" "$@"; }}
        cd {tmp_path}
        run() {{ docker run --detach --env ODRADEK_WAIT_FOR_BROKER=1 "$@" >&2; }}
        run --name broker --env KAFKA_ODRADEK_HTTP_DATA_ACCESS=open {DOCUMENTED_NAME}
        echo order-1 | docker exec --interactive broker odradek produce orders
        {{ {recipe}
        }} >&2
        run --name copy --volume restored:/var/lib/kafka/data {DOCUMENTED_NAME}
        docker exec copy odradek consume orders --exit-at-end"""
    with run_podman() as podman:
        assert podman.run("bash", "-ec", script).stdout == "order-1\n"
    assert [path.stat().st_mode & 0o777 for path in tmp_path.glob("backup-*.tar")] == [0o600]


@pytest.mark.full
@pytest.mark.image
def test_secured_compose_example_keeps_its_users_and_records(tmp_path: Path) -> None:
    service = read(DOCKER / "secure" / "compose.yaml")["services"]["broker"]
    options = [f"--env={name}={value}" for name, value in service["environment"].items()]
    options += [*(f"--publish={port}" for port in service["ports"]), f"--workdir={service['working_dir']}"]
    start = ["run", "--detach", "--name=broker", *options, "--volume", *service["volumes"], service["image"]]
    create_user, copy_file = (
        line.split("compose.yaml ")[1] for line in code_blocks(GUIDE, heading=SECURED)[1].splitlines()
    )
    tool = (sys.executable, "-m", "odradek")
    with run_podman() as podman:

        def docker(*arguments: str) -> str:
            return podman.run("podman", "--url", podman.url, *arguments).stdout

        for order in ("order-1", "order-2"):
            docker(*start, *service["command"])
            eventually(lambda: READY_LINE in docker("logs", "broker"), timeout_s=120, interval_s=0.5)
            if order == "order-1":
                docker(*create_user.split())
                docker(*copy_file.split()[:-1], str(tmp_path))
            podman.run(*tool, "produce", "orders", "--command-config", tmp_path / "shop.properties", stdin=order)
            offsets = docker("exec", "broker", "odradek", "get-offsets", "orders")
            docker("rm", "--force", "broker")
    assert offsets == "orders:0:2\n"


@pytest.mark.full
@pytest.mark.image
def test_an_installation_from_the_host_runs_in_the_image(tmp_path: Path) -> None:
    start, daily = code_blocks("how-to/production", heading="Run it in a container")
    script = f"""docker() {{ podman --url "$DOCKER_HOST" "$@"; }}
        id() {{ echo 993; }}
        odradek() {{ {sys.executable} -m odradek "$@" --command-config /srv/odradek/admin.properties; }}
        {sys.executable} -m odradek init /srv/odradek --host localhost --user 993
        {start}
        until docker logs broker | grep -q '{READY_LINE}'; do sleep 0.5; done
        echo order-1 | odradek produce orders
        {daily}
        odradek status || true""".replace("/srv/odradek", str(tmp_path / "installation"))
    with run_podman() as podman:
        report = podman.run("bash", "-ec", script).stdout
    assert "topics=1 " in report and "ok       secured" in report and "ok       backed up" in report


@pytest.mark.image
def test_testcontainers_for_python() -> None:
    variables = (*TESTCONTAINERS_VARIABLES, "PYTEST_DISABLE_PLUGIN_AUTOLOAD=1")
    command = (sys.executable, "-m", "pytest", "--noconftest", "-p", "no:cacheprovider", EXAMPLE)
    with run_podman() as podman:
        assert " passed" in podman.run("env", *variables, *command, "-k", sized("with_kraft", full="")).stdout


def test_guide_shows_the_code_of_the_example() -> None:
    for part in code_blocks(GUIDE, "python")[0].split("\n\n\n"):
        assert part in EXAMPLE.read_text()
