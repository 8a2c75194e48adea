"""Runs a real PostgreSQL server on loopback."""

from __future__ import annotations

import glob
import os
import shutil
import subprocess
import tempfile
import uuid
from collections.abc import Mapping
from pathlib import Path

from tests.support.ports import free_port
from tests.support.prerequisites import skip_or_fail

USER = "odradek"
DEFAULT_SETTINGS = {"shared_buffers": "64MB", "max_connections": "300", "fsync": "off"}
"""No test cuts the power, so none needs fsync. Benchmarks turn it on."""


def find_program(name: str) -> str:
    """Return the path of a server program. If it is missing, the test is skipped locally and fails on CI."""
    installed = sorted(glob.glob(f"/usr/lib/postgresql/*/bin/{name}"))
    path = installed[-1] if installed else shutil.which(name)
    return path or skip_or_fail("PostgreSQL is not installed (Debian: apt-get install postgresql)")


class Postgres:
    """A server without authentication. It runs as `postgres` if the tests run as root, which it refuses to be."""

    def __init__(self, settings: Mapping[str, str] | None = None) -> None:
        self.port = free_port()
        self.settings = {**DEFAULT_SETTINGS, **(settings or {})}
        self._user = "postgres" if os.geteuid() == 0 else None
        find_program("initdb")
        self.directory = Path(tempfile.mkdtemp(prefix="odradek-postgres-"))  # pytest's directories are private
        if self._user is not None:
            shutil.chown(self.directory, self._user)
        self.data_directory = self.directory / "data"

    @property
    def pid(self) -> int:
        """The process id of the running postmaster."""
        return int((self.data_directory / "postmaster.pid").read_text(encoding="utf-8").split()[0])

    def run(self, program: str, *arguments: object) -> str:
        """Run one of PostgreSQL's programs and return its output."""
        command = [find_program(program), *map(str, arguments)]
        result = subprocess.run(
            command, cwd=self.directory, user=self._user, capture_output=True, text=True, check=False
        )
        assert result.returncode == 0, f"{program} failed: {result.stdout}{result.stderr}"
        return result.stdout

    def start(self) -> None:
        """Create the data directory if necessary, start the server and wait until it accepts connections."""
        if not self.data_directory.exists():
            self.run("initdb", "--no-sync", "--auth=trust", f"--username={USER}", "--no-locale", self.data_directory)
        settings = {"port": self.port, "listen_addresses": "127.0.0.1", "unix_socket_directories": "", **self.settings}
        lines = (f"{name} = '{value}'\n" for name, value in settings.items())
        (self.data_directory / "postgresql.conf").write_text("".join(lines), encoding="utf-8")
        self.run("pg_ctl", "start", "--wait", "-D", self.data_directory, "-l", self.directory / "postgres.log")

    def stop(self, mode: str = "immediate") -> None:
        """Stop the server if it is running. The immediate mode is a crash."""
        if (self.data_directory / "postmaster.pid").exists():
            self.run("pg_ctl", "stop", "--wait", "-D", self.data_directory, "-m", mode)

    def close(self) -> None:
        """Stop the server and delete its data."""
        self.stop()
        shutil.rmtree(self.directory, ignore_errors=True)

    def url(self, database: str = "postgres", *, port: int | None = None) -> str:
        """Return the connection URL of a database, optionally with the port of a proxy."""
        return f"postgresql://{USER}@127.0.0.1:{port or self.port}/{database}"

    def query(self, statement: str, database: str = "postgres") -> list[list[str]]:
        """Run SQL with psql and return the rows as text."""
        output = self.run("psql", "-XqAt", "-F", "\t", "-v", "ON_ERROR_STOP=1", "-c", statement, self.url(database))
        return [line.split("\t") for line in output.splitlines()]

    def create_database(self) -> str:
        """Create an empty database and return its name."""
        name = f"d{uuid.uuid4().hex[:12]}"
        self.query(f"CREATE DATABASE {name}")
        return name
