"""A running broker that `odradek init` has set up."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support.checkers.guides import Terminal
from tests.support.clients import cli
from tests.support.clients.tool_host import CommandResult


class Server(NamedTuple):
    """The installation's directory, and the log of its broker."""

    directory: Path
    log: Path

    def run(self, *arguments: str) -> CommandResult:
        """Run a command as the administrator."""
        return cli.run_unchecked(*arguments, "--command-config", str(self.directory / "admin.properties"))


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    terminal = Terminal(tmp_path_factory.mktemp("installation"))
    terminal.install()
    with terminal.serving("odradek serve server.properties") as log:
        yield Server(terminal.directory, log)


@pytest.fixture
def set_stdin(
    tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Callable[[str], None]]:
    """Return a function that redirects standard input from a file with some text."""

    def redirect(text: str) -> None:
        (path := tmp_path_factory.mktemp("stdin") / "text").write_bytes(text.encode())
        monkeypatch.setattr("sys.stdin", stack.enter_context(path.open()))

    with ExitStack() as stack:
        yield redirect


@pytest.fixture(autouse=True)
def working_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
