"""Runs a private PostgreSQL server from the programs that are installed on this machine."""

from __future__ import annotations

import glob
import os
import re
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from odradek import _platform
from odradek.testing._cleanup import CleanupGuard
from odradek.testing._messages import POLL_INTERVAL_S, BrokerFailed
from odradek.testing._process import HOST, ReservedPort
from odradek.testing._time import monotonic_s

if TYPE_CHECKING:
    from pwd import struct_passwd

USER = "odradek"
TIMEOUT_S = 120.0
TEMPORARY_SETTINGS = {"fsync": "off", "shared_buffers": "64MB", "max_connections": "300"}
PROGRAM_DIRECTORIES = (
    f"{glob.escape(sys.prefix)}/bin",  # a conda environment that is not activated
    "/usr/lib/postgresql/*/bin",  # Debian and Ubuntu
    "/usr/pgsql-*/bin",  # the PostgreSQL project's RPM packages
    "/usr/libexec/postgresql*",  # Alpine
    "/opt/homebrew/opt/postgresql*/bin",
    "/usr/local/opt/postgresql*/bin",
    "/home/linuxbrew/.linuxbrew/opt/postgresql*/bin",
    "/Applications/Postgres.app/Contents/Versions/*/bin",
)
INSTALL_HINT = (
    "PostgreSQL's server programs were not found; run `apt-get install postgresql`, `dnf install postgresql-server`, "
    "`brew install postgresql` or `conda install postgresql`, or put initdb on PATH"
)


def find_programs() -> Path:
    """Return the directory of initdb and postgres: the first on PATH, or else the latest installed version.

    Raises:
        BrokerFailed: PostgreSQL is not installed. The message is one line with the commands that install it.
    """
    directories = os.get_exec_path()
    for pattern in PROGRAM_DIRECTORIES:
        directories += sorted(glob.glob(pattern), key=lambda path: [*map(int, re.findall(r"\d+", path))], reverse=True)
    for directory in directories:
        if initdb := shutil.which("initdb", path=directory):
            programs = Path(initdb).resolve().parent
            if shutil.which("postgres", path=programs):  # Homebrew's libpq has initdb, but no server
                return programs
    raise BrokerFailed(INSTALL_HINT)


class PostgresServer:
    """A server on the loopback interface, which ends with this process at the latest.

    PostgreSQL cannot run as root. If this process is root, the server uses the system account `postgres` or `nobody`.

    Args:
        settings: Entries of postgresql.conf.
        directory: Keeps the data after `close`. None uses a temporary directory, and turns fsync off by default.
        port: 0 picks a free port.
        needs_password: False lets every local user log in as the superuser.

    Raises:
        BrokerFailed: PostgreSQL is not installed.
    """

    def __init__(
        self,
        settings: Mapping[str, str] | None = None,
        *,
        directory: Path | None = None,
        port: int = 0,
        needs_password: bool = True,
    ) -> None:
        self._programs = find_programs()
        self._is_temporary = directory is None
        self._process: subprocess.Popen[bytes] | None = None
        self.settings = {**(TEMPORARY_SETTINGS if self._is_temporary else {}), **(settings or {})}
        self.directory = directory or Path(tempfile.mkdtemp(prefix="odradek-postgres-"))
        self.data_directory = self.directory / "data"
        self.log_path = self.directory / "postgres.log"
        with ExitStack() as stack:
            self._guard = CleanupGuard(signal.SIGQUIT, self.directory if self._is_temporary else None)
            stack.callback(self._guard.cancel)
            if self._is_temporary:
                stack.callback(shutil.rmtree, self.directory, ignore_errors=True)
            if not port:
                stack.callback((reservation := ReservedPort()).close)
                port = reservation.number
                if not _platform.CAN_REBIND_PORT:
                    reservation.close()
            self.port = port
            self.directory.mkdir(mode=0o700, exist_ok=True)
            password_file = self.directory / "password"
            if not password_file.exists():
                password_file.write_text(secrets.token_hex(16))
            self.password = password_file.read_text() if needs_password else ""
            # Variables such as PGDATA describe another server. On macOS, the server needs a valid locale.
            environment = {name: value for name, value in os.environ.items() if not name.startswith("PG")}
            self._options: dict[str, Any] = {"cwd": "/", "env": {**environment, "LC_ALL": "C"}}
            self._path = str(self.directory)  # as the server's user can reach it
            if os.geteuid() == 0:
                user = _find_unprivileged_user()
                for owned in (self.directory, password_file):
                    os.chown(owned, user.pw_uid, user.pw_gid)
                self._options.update(user=user.pw_uid, group=user.pw_gid, extra_groups=[])
                if os.path.isdir("/proc/self/fd"):  # that user may be unable to enter a parent directory, such as /root
                    stack.callback(os.close, descriptor := os.open(self.directory, os.O_RDONLY))
                    self._path, self._options["pass_fds"] = f"/proc/self/fd/{descriptor}", [descriptor]
            self._resources = stack.pop_all()

    @property
    def pid(self) -> int:
        """The id of the server's main process, or 0 if it is not running."""
        return self._process.pid if self._process is not None and self._process.poll() is None else 0

    @property
    def private_url(self) -> str:
        """Like `url()`, but it overrides the PG* variables that the environment may set for another server."""
        security = "sslmode=disable&sslrootcert=&channel_binding=disable&gssencmode=disable&require_auth="
        return f"{self.url()}?service=&hostaddr=&options=&target_session_attrs=any&{security}"

    def url(self, database: str = "postgres", *, port: int | None = None) -> str:
        """Return the connection URL of a database, optionally with the port of a proxy. It includes the password."""
        return f"postgresql://{USER}{self.password and ':'}{self.password}@{HOST}:{port or self.port}/{database}"

    def start(self) -> None:
        """Create the data directory if necessary, start the server and wait until it is ready.

        Raises:
            BrokerFailed: Startup failed or timed out. The message includes the end of the server's log.
        """
        if not self.data_directory.exists():
            self._create_data_directory()
        settings = {"port": self.port, "listen_addresses": HOST, "unix_socket_directories": "", **self.settings}
        (self.data_directory / "postgresql.conf").write_text("".join(f"{k} = '{v}'\n" for k, v in settings.items()))
        self._spawn("postgres", "-D", f"{self._path}/data")
        deadline_s = monotonic_s() + TIMEOUT_S
        while not self._is_ready():
            if not self.pid or monotonic_s() >= deadline_s:
                raise self._abort_startup()
            time.sleep(POLL_INTERVAL_S)

    def stop(self, *, is_graceful: bool = False) -> None:
        """Stop the server if it is running. Unless `is_graceful` is set, the next startup runs crash recovery."""
        if self._process is not None:
            self._process.send_signal(signal.SIGINT if is_graceful else signal.SIGQUIT)
            self._process.wait(TIMEOUT_S)
            self._process = None
            self._guard.watch([])

    def close(self) -> None:
        """Stop the server, and delete its directory if that is temporary."""
        with self._resources:
            self.stop(is_graceful=not self._is_temporary)

    def _create_data_directory(self) -> None:
        shutil.rmtree(self.directory / "new", ignore_errors=True)  # left by an interrupted attempt
        login = ["--auth=scram-sha-256", f"--pwfile={self._path}/password"] if self.password else ["--auth=trust"]
        sync = ["--no-sync"] if self._is_temporary else []
        initdb = self._spawn("initdb", f"--username={USER}", "--no-locale", *login, *sync, f"{self._path}/new")
        with suppress(subprocess.TimeoutExpired):
            initdb.wait(TIMEOUT_S)
        if initdb.returncode != 0:
            raise self._abort_startup()
        (self.directory / "new").rename(self.data_directory)

    def _spawn(self, program: str, *arguments: str) -> subprocess.Popen[bytes]:
        """Start a program in a new session, so that Ctrl-C does not stop PostgreSQL before its clients."""
        with self.log_path.open("ab") as log:
            try:
                self._process = subprocess.Popen(
                    [self._programs / program, *arguments],
                    stdin=subprocess.DEVNULL,
                    stdout=subprocess.DEVNULL,
                    stderr=log,
                    start_new_session=True,
                    **self._options,
                )
            except PermissionError:
                raise BrokerFailed(
                    f"PostgreSQL refuses to run as root, and other users cannot run the programs in {self._programs}; "
                    "install it in a directory that all users can read"
                ) from None
        self._guard.watch([self._process.pid])
        return self._process

    def _is_ready(self) -> bool:
        """Read the server's status as pg_ctl does."""
        with suppress(FileNotFoundError, IndexError):
            lines = (self.data_directory / "postmaster.pid").read_text().splitlines()
            return lines[0] == str(self.pid) and lines[7].strip() in ("ready", "standby")
        return False

    def _abort_startup(self) -> BrokerFailed:
        self.stop()
        tail = self.log_path.read_text(errors="replace").splitlines()[-10:]
        return BrokerFailed("\n".join(["PostgreSQL did not start:", *tail]))


def _find_unprivileged_user() -> struct_passwd:
    import pwd  # missing on Windows, where EmbeddedCluster must still be importable

    try:
        return pwd.getpwnam("postgres")
    except KeyError:
        return pwd.getpwnam("nobody")
