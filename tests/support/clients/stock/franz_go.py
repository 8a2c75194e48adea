"""franz-go, through a program that only produces and consumes with a login."""

from __future__ import annotations

import subprocess
from pathlib import Path

from tests.support.brokers.process import ROOT
from tests.support.brokers.secure_broker import MUTUAL_TLS, Login
from tests.support.runner.prerequisites import require_program


def build_program(directory: Path, package: str = "") -> str:
    """Build a package of `tests/support/clients/franz` in a directory, and return the program's path."""
    go, program = require_program("go", package="golang-go"), str(directory / (package or "franz"))
    command = ["env", "CGO_ENABLED=0", go, "build", "-buildvcs=false", "-o", program, f"./{package}"]
    subprocess.run(command, cwd=ROOT / "tests" / "support" / "clients" / "franz", check=True)
    return program


class FranzGoError(Exception):
    """The franz-go program failed. The message is the client's error."""


class FranzGo:
    """Builds and runs the program in `tests/support/clients/franz`."""

    name = "franz-go"

    def __init__(self, directory: Path) -> None:
        self._program = build_program(directory)

    def _run(self, login: Login, **flags: object) -> list[str]:
        flags |= {"bootstrap": login.bootstrap, "ca": login.ca_file}
        if login.mechanism == MUTUAL_TLS:
            flags["keystore"] = login.secret
        else:
            flags |= {"mechanism": login.mechanism, "user": login.user, "secret": login.secret}
        command = [self._program, *(f"-{name}={value}" for name, value in flags.items())]
        result = subprocess.run(command, capture_output=True, text=True, check=False)
        if result.returncode:
            raise FranzGoError(result.stderr)
        return result.stdout.split()

    def produce(self, login: Login, topic: str, count: int, interval_s: float = 0) -> None:
        self._run(login, action="produce", topic=topic, count=count, interval=f"{interval_s}s")

    def consume(self, login: Login, topic: str, count: int) -> list[str]:
        return self._run(login, action="consume", topic=topic, count=count)
