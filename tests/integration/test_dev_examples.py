"""The JUnit, Go and Node.js examples pass against `odradek dev`, as a process and as a container."""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.brokers.process import ROOT, BrokerProcess
from tests.support.clients.raw_client import eventually
from tests.support.runner.prerequisites import find_program, require_program
from tests.support.services.podman import run_podman

TIMEOUT_S = 500  # the first run downloads and compiles the clients
JVM_OPTIONS = "-XX:+UseSerialGC -XX:TieredStopAtLevel=1"

pytestmark = pytest.mark.timeout(1200)


class DevProcess(BrokerProcess):
    ready_line = "Control API"
    should_fork = False

    def command(self) -> list[str]:
        return [sys.executable, "-m", "odradek", "dev", f"--port={self.port}", f"--control-port={self.http_port}"]


def copy_example(name: str, directory: Path) -> Path:
    """Copy an example, so that its build output stays out of the checkout."""
    shutil.copytree(ROOT / "examples" / name, directory / name, ignore=shutil.ignore_patterns("node_modules", "target"))
    return directory / name


def run(directory: Path, *command: str, **variables: str) -> str:
    result = subprocess.run(
        command,
        cwd=directory,
        env=os.environ | variables,
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


@pytest.fixture
def control_url(tmp_path: Path) -> Iterator[str]:
    with closing(DevProcess(tmp_path / "dev")) as dev:
        dev.start(timeout_s=TIMEOUT_S)
        yield f"http://{dev.host}:{dev.http_port}"
    assert not dev.logged_errors()


@pytest.fixture
def node_command(tmp_path: Path) -> list[str]:
    """Install the Node.js example, and return a command that runs it from any directory, without a package registry."""
    node, directory = find_program("node", target="node"), copy_example("node", tmp_path)
    path = os.pathsep.join([str(Path(node).parent), os.environ["PATH"]])
    run(directory, "npm", "ci", "--engine-strict", "--ignore-scripts", "--no-audit", "--prefer-offline", PATH=path)
    return [node, "--test", "--test-reporter=tap", str(directory / "lost-response.test.js")]


@pytest.mark.full
@pytest.mark.jvm
def test_junit(tmp_path: Path, control_url: str) -> None:
    command = [require_program("mvn", package="maven"), "--batch-mode", "--no-transfer-progress", "test"]
    command.append(f"-DargLine={JVM_OPTIONS}")
    options = f"{JVM_OPTIONS} {os.environ.get('MAVEN_OPTS', '')}"
    output = run(copy_example("junit", tmp_path), *command, ODRADEK_CONTROL_URL=control_url, MAVEN_OPTS=options)
    assert "Tests run: 2, Failures: 0, Errors: 0, Skipped: 0" in output


@pytest.mark.external
def test_go(control_url: str) -> None:
    # Without cgo and vet, Go needs only the packages that it has compiled for the other franz-go tests.
    command = [require_program("go", package="golang-go"), "test", "-v", "-vet=off"]
    output = run(ROOT / "examples" / "go", *command, ODRADEK_CONTROL_URL=control_url, CGO_ENABLED="0")
    assert output.count("--- PASS: TestRetryAfterLostResponse/") == 2


@pytest.mark.external
def test_node(tmp_path: Path, node_command: list[str], control_url: str) -> None:
    assert "# pass 2\n" in run(tmp_path, *node_command, ODRADEK_CONTROL_URL=control_url)


@pytest.mark.full
@pytest.mark.image
def test_node_against_the_image_with_mapped_ports(node_command: list[str]) -> None:
    curl = require_program("curl", package="curl")
    with run_podman() as podman:
        ports = {"9092/tcp": ("127.0.0.1", 0), "9405/tcp": ("127.0.0.1", 0)}
        container = podman.client.containers.run(podman.image, ["odradek", "dev"], ports=ports, detach=True)

        def is_ready() -> bool:
            container.reload()
            assert container.status == "running", container.logs().decode()
            return DevProcess.ready_line in container.logs().decode()

        eventually(is_ready, timeout_s=TIMEOUT_S, interval_s=0.5, what="odradek dev is ready")
        kafka, control = (f"localhost:{container.ports[port][0]['HostPort']}" for port in ports)
        podman.run(curl, "--fail-with-body", f"{control}/advertised-address", "-d", json.dumps({"address": kafka}))
        assert "# pass 2\n" in podman.run("env", f"ODRADEK_CONTROL_URL=http://{control}", *node_command).stdout

        assert container.exec_run("/etc/kafka/docker/healthcheck").exit_code == 0
        container.kill("SIGTERM")
        assert container.wait()["StatusCode"] == 0


def test_node_lock_file_names_no_registry() -> None:
    """If this fails, run `npm install --omit-lockfile-registry-resolved`."""
    assert '"resolved"' not in (ROOT / "examples" / "node" / "package-lock.json").read_text()
