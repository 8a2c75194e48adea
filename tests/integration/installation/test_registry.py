"""The registry of an installation needs only a generated client file (DAY-09)."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.integration.installation.conftest import Server
from tests.support.brokers.process import ROOT
from tests.support.checkers.guides import Terminal
from tests.support.clients import cli
from tests.support.runner.ports import free_port
from tests.support.services import java

pytestmark = pytest.mark.single_node("starts its own broker")


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    """An installation with two subjects, and a user who may use only `own-value`."""
    terminal = Terminal(tmp_path_factory.mktemp("registry"))
    terminal.port_options += f" --schema-registry {free_port()}"
    terminal.install_and_log_in()
    with terminal.serving("odradek serve server.properties") as log:
        terminal.save("text.avsc", '"string"')
        terminal.run(
            *(f"odradek schemas register text.avsc --subject {topic}-value" for topic in ("own", "other")),
            "odradek users create app --produce own --consume own",
        )
        yield Server(terminal.directory, log)


def test_the_commands_have_the_rights_of_their_user(server: Server) -> None:
    assert server.run("schemas", "list").out.split() == ["other-value", "own-value"]
    login = ("--command-config", str(server.directory / "app.properties"))
    assert cli.run("schemas", "list", *login) == "own-value\n"
    cli.run_expecting_error("schemas", "register", str(server.directory / "text.avsc"), "--subject=other-value", *login)
    produce = [sys.executable, "-m", "odradek", "produce", "own", "--schema-registry", *login]
    subprocess.run(produce, input=b'"tea"\n', check=True)
    assert cli.run("consume", "own", "-n", "1", "--schema-registry", *login) == '"tea"\n'


@pytest.mark.jvm
@pytest.mark.parametrize(("user", "subjects"), [("admin", {"own-value", "other-value"}), ("app", {"own-value"})])
def test_confluents_java_client_logs_in(server: Server, user: str, subjects: set[str]) -> None:
    source, path = ROOT / "tests/support/jvm/registry/RegistryLogin.java", server.directory / f"{user}.properties"
    command = java.program_command(source, str(path), classpath_file=java.REGISTRY_CLASSPATH_FILE)
    assert set(subprocess.check_output(command, text=True, timeout=java.TIMEOUT_S).split()) == subjects


def test_a_disabled_registry_names_its_setting() -> None:
    Path("client.properties").write_text(f"schema.registry.url=http://127.0.0.1:{free_port()}\n")
    result = cli.run_unchecked("schemas", "list", "--command-config", "client.properties")
    assert result.code and "odradek.schema.registry.listener" in result.err


def test_the_ports_must_differ() -> None:
    assert cli.run_unchecked("init", "new", "--host", "localhost", "--schema-registry", "9092").code
    assert not os.listdir()
