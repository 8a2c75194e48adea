"""The service tutorial and the guides for CI, offset resets and frameworks work as pasted.

The tests marked `full` download their frameworks with the commands in the guides.
"""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
import yaml

from tests.support.brokers.process import ROOT
from tests.support.checkers.guides import TIMEOUT_S, Terminal, code_blocks
from tests.support.clients.raw_client import eventually
from tests.support.runner.ports import free_port
from tests.support.runner.prerequisites import BUILD_DIR, find_program
from tests.support.services import java
from tests.support.services.postgres import Postgres

pytestmark = [pytest.mark.external, pytest.mark.single_node("starts its own brokers")]

TUTORIAL = "tutorial/build-a-service"
DOWNLOAD_TIMEOUT_S = 900
SERVE = "odradek serve server.properties"
CONNECT = "how-to/connect"
SPRING_POM = """<project>
  <modelVersion>4.0.0</modelVersion>
  <parent>
    <groupId>org.springframework.boot</groupId>
    <artifactId>spring-boot-starter-parent</artifactId>
    <version>{version}</version>
  </parent>
  <artifactId>demo</artifactId>
  <dependencies>{dependency}</dependencies>
</project>
"""


@pytest.fixture
def terminal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Terminal:
    monkeypatch.setenv("JAVA_TOOL_OPTIONS", "-XX:+UseSerialGC -XX:TieredStopAtLevel=1")
    return Terminal(tmp_path)


def save_first_version(terminal: Terminal) -> tuple[str, str]:
    """Save and return the tutorial's service and its first test."""
    service, tests, *_ = code_blocks(TUTORIAL, "python")
    terminal.save("invoicing.py", service)
    terminal.save("test_invoicing.py", tests)
    return service, tests


def test_tutorial_service_runs_after_the_quickstart(terminal: Terminal):
    save_first_version(terminal)
    with terminal.serving():
        terminal.run("echo order-1 | odradek produce orders")
        assert terminal.follow(TUTORIAL, "Try it").endswith(*code_blocks(TUTORIAL, "text", "Try it"))


def test_tutorial_finds_and_fixes_each_bug(terminal: Terminal):
    service, tests = save_first_version(terminal)
    for finding, fixing in (("Make the broker reject", "Fix the lost"), ("Lose a response", "Fix the duplicate")):
        [test], [failure] = code_blocks(TUTORIAL, "python", finding), code_blocks(TUTORIAL, "text", finding)
        terminal.save("test_invoicing.py", tests := tests + test)
        assert failure in terminal.run(f"pytest -k {re.findall(r'test_[a-z_]+', test)[0]}", status=1)
        [function] = code_blocks(TUTORIAL, "python", fixing)
        service = re.sub(rf"{re.escape(function.splitlines()[0])}\n(    .*\n)+", function, service)
        terminal.save("invoicing.py", service)
    assert "3 passed" in terminal.run("pytest")


def test_reset_offsets(terminal: Terminal):
    page = "how-to/reset-offsets"
    offsets = {"Save": 2, "Replay": 0, "Skip a bad": 3, "Skip the whole": 5, "Rewind": 0, "Undo": 2}
    terminal.install_and_log_in()
    with terminal.serving("odradek serve server.properties"):
        terminal.run("seq 5 | odradek produce payments", "odradek consume payments --group ledger -n 2")
        for heading, offset in offsets.items():
            assert re.search(
                rf"payments\s+0\s+{offset}\s+5\s[^\n]*\s*\Z",
                terminal.run(*code_blocks(page, "sh", heading), "odradek groups describe ledger"),
            ), heading


def test_github_workflow_is_valid(terminal: Terminal):
    terminal.save("test.yml", *code_blocks("how-to/ci", "yaml", "GitHub"))
    (terminal.directory / "actionlint").symlink_to(find_program("actionlint", target="actionlint"))
    terminal.run("./actionlint test.yml")


@pytest.mark.parametrize("installs", [False, pytest.param(True, marks=pytest.mark.full)], ids=["source", "wheel"])
@pytest.mark.timeout(DOWNLOAD_TIMEOUT_S)
def test_ci_jobs(terminal: Terminal, installs: bool):
    github, gitlab = map(yaml.safe_load, code_blocks("how-to/ci", "yaml"))
    job = gitlab["test"]["script"]
    assert job == [step["run"] for step in github["jobs"]["test"]["steps"] if "run" in step]
    build, start = code_blocks("how-to/ci")
    if installs:
        (terminal.directory / "repository").symlink_to(ROOT)
        prepare = "git clone repository .clone; python -m venv .venv; . .venv/bin/activate"
        job = [prepare, build.replace("/path/to/odradek-clone", "./.clone"), "rm repository", *job]
    else:
        job, start = job[1:], start.rpartition(".odradek/bin/")[2]
    save_first_version(terminal)
    assert "1 passed" in terminal.run(*job, timeout_s=DOWNLOAD_TIMEOUT_S)

    port, control_port = free_port(), free_port()
    start = start.replace(":9405", f":{control_port}").replace(
        " dev ", f" dev --port {port} --control-port {control_port} "
    )
    produce = f"echo a | odradek produce t --bootstrap-server 127.0.0.1:{port}"
    terminal.run("trap 'kill $!; wait' EXIT", start, produce, timeout_s=DOWNLOAD_TIMEOUT_S)


@pytest.mark.full
@pytest.mark.jvm
@pytest.mark.timeout(DOWNLOAD_TIMEOUT_S)
def test_spring(terminal: Terminal):
    page = "how-to/spring"
    text = (ROOT / "docs" / f"{page}.md").read_text()
    [version], [dependency] = re.findall(r"Spring Boot (\d\S+)", text), code_blocks(page, "xml")
    terminal.save("pom.xml", SPRING_POM.format(version=version, dependency=dependency))
    for name, language in re.findall(r"`(src/\S+\.(\w+))`", text):
        (terminal.directory / name).parent.mkdir(parents=True)
        terminal.save(name, *code_blocks(page, language))
    terminal.install_and_log_in()
    with terminal.serving(SERVE), terminal.running("".join(code_blocks(page))) as log:
        eventually(lambda: re.search("Welcome, |BUILD ", log.read_text()), timeout_s=DOWNLOAD_TIMEOUT_S)
        assert "Welcome, alice" in log.read_text()
        assert "PartitionCount: 3" in terminal.run("odradek topics --describe --topic signups")


@contextmanager
def run_connect(terminal: Terminal, class_path: str) -> Iterator[str]:
    """Follow the guide to start a worker on an installation, and yield its address."""
    address = f"127.0.0.1:{free_port()}"
    terminal.save("worker.properties", code_blocks(CONNECT, "properties")[0].replace("127.0.0.1:8083", address))
    # Kafka's scripts are not Maven artifacts.
    worker = shlex.join(["java", "-cp", class_path, "org.apache.kafka.connect.cli.ConnectDistributed"])
    script = "".join(code_blocks(CONNECT, heading="Start a Connect")).replace("bin/connect-distributed.sh", worker)
    terminal.install_and_log_in()
    with terminal.serving(SERVE), terminal.running(script):
        terminal.run(f"curl -fs --retry {TIMEOUT_S} --retry-delay 1 --retry-all-errors {address}/health")
        yield address


@pytest.mark.full
@pytest.mark.jvm
def test_a_source_and_a_sink_deliver_with_a_generated_user(terminal: Terminal):
    """DAY-07"""
    terminal.save("source", "a\nb\n")
    (terminal.directory / "plugins").mkdir()
    with run_connect(terminal, java.PREVIOUS_CLASSPATH_FILE.read_text().strip()) as address:  # it has the connectors
        for name, key in (("source", "topic"), ("sink", "topics")):
            config = {"connector.class": f"FileStream{name.title()}Connector", "file": name, key: "shop.lines"}
            terminal.run(f"curl -fsS -X PUT {address}/connectors/{name}/config --json '{json.dumps(config)}'")
        sink = terminal.directory / "sink"
        eventually(lambda: sink.exists() and sink.read_text() == "a\nb\n", timeout_s=TIMEOUT_S)
        # Connect uses its admin client to list the offsets of a sink.
        terminal.run(f"curl -f {address}/connectors/sink/offsets")


@pytest.mark.full
@pytest.mark.jvm
@pytest.mark.timeout(DOWNLOAD_TIMEOUT_S)
def test_debezium(terminal: Terminal):
    install, *_, register = code_blocks(CONNECT)
    terminal.run(install, timeout_s=DOWNLOAD_TIMEOUT_S)
    # The connectors on the classpath belong to the previous release.
    jars = java.CLASSPATH_FILE.read_text().strip().split(":")
    class_path = ":".join(jar for jar in jars if not re.search("connect-(file|mirror)", jar))
    with closing(Postgres({"wal_level": "logical"})) as postgres, run_connect(terminal, class_path) as address:
        postgres.start()
        postgres.query("CREATE USER postgres SUPERUSER REPLICATION")
        postgres.query(*code_blocks(CONNECT, "sql"))
        register = register.replace("127.0.0.1:8083", address).replace('"5432"', f'"{postgres.port}"')
        assert '"after":{"id":1,"name":"Alice"}' in terminal.run(register)
        postgres.query("UPDATE customers SET name = 'Bob'; DELETE FROM customers")
        events = terminal.run("odradek consume shop.public.customers -n 3").splitlines()
        assert [json.loads(event)["op"] for event in events] == ["r", "u", "d"]


@pytest.mark.full
@pytest.mark.jvm
@pytest.mark.timeout(DOWNLOAD_TIMEOUT_S)
@pytest.mark.parametrize("framework", ["Flink", "Spark"])
def test_stream_processor(terminal: Terminal, framework: str):
    page, heading = "how-to/flink-and-spark", f"Run a {framework}"
    environment = BUILD_DIR / "guides" / framework.lower()  # kept between runs, because the frameworks are large
    environment.mkdir(parents=True, exist_ok=True)
    (terminal.directory / "venv").symlink_to(environment)
    create, activate = 'python -m venv "$(readlink venv)"', ". venv/bin/activate"
    terminal.run(create, activate, *code_blocks(page, "sh", heading), timeout_s=DOWNLOAD_TIMEOUT_S)
    terminal.save("job.py", *code_blocks(page, "python", heading))
    with terminal.serving():
        terminal.follow(page, "Create the topics")
        # Spark's download fails if the user's Maven repository has the POM of a dependency, but not its jar.
        variables = 'SPARK_LOCAL_IP=127.0.0.1 SPARK_SUBMIT_OPTS="-Duser.home=$PWD/venv"'
        with terminal.running(f"{activate}; {variables} python job.py"):
            [read] = code_blocks(page, "sh", "Read the output")
            assert terminal.run(read, timeout_s=DOWNLOAD_TIMEOUT_S) == "HELLO\n"  # Spark first downloads its connector
            assert terminal.run("echo again | odradek produce words", read.replace("-n 1", "-n 2")) == "HELLO\nAGAIN\n"
