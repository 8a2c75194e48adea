"""The restic repository of an installation, and the files that give access to it."""

from __future__ import annotations

import re
import shlex
import shutil
import subprocess
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from odradek._files import read_text, sync_directory, write_file
from odradek.broker.tools.installation import templates

DIRECTORY, SCRIPT_FILE, PASSWORD_FILE = "restic", "run", "password"
CHECK_TIMEOUT_S = 20


@dataclass(frozen=True)
class ResticRepository:
    """A repository as restic names it. A local one is an absolute path."""

    location: str = field(repr=False)
    password_file: Path

    @classmethod
    def load(cls, installation: Path) -> ResticRepository | None:
        """Return the repository in an installation's script, which may have been edited, or None if it has none."""
        if not (script := installation / DIRECTORY / SCRIPT_FILE).exists():
            return None
        assignment = re.search(r"(?m)^export RESTIC_REPOSITORY=['\"]?(.*?)['\"]?$", read_text(script))
        return cls(assignment[1] if assignment else "", script.with_name(PASSWORD_FILE))

    def find_fault(self) -> str:
        """Return why no backup could succeed, or an empty string. The repository may be new, or need credentials."""
        for program in ("restic", "ssh") if self.location.startswith("sftp:") else ("restic",):
            if shutil.which(program) is None:
                return f"--restic requires the program {program}; install it with your package manager"
        if not (self.password_file.is_file() and read_text(self.password_file).strip()):
            return f"{self.password_file} must be a text file with the repository's password"
        return "" if self._accepts_password() else f"{self.password_file} does not contain the repository's password"

    def install(self, installation: Path) -> None:
        """Create the script and a copy of the password, which only this process's user can read."""
        directory = installation / DIRECTORY
        directory.mkdir(0o700, exist_ok=True)
        write_file(directory / PASSWORD_FILE, read_text(self.password_file))
        write_file(directory / SCRIPT_FILE, self._format_script(directory / PASSWORD_FILE), 0o700)
        sync_directory(installation)

    def matches(self, other: ResticRepository) -> bool:
        """Return whether both have the same location and password."""
        return self.location == other.location and read_text(self.password_file) == read_text(other.password_file)

    def _accepts_password(self) -> bool:
        command, script = (
            ["sh", "-s", "cat", "config", "--no-lock", "--no-cache"],
            self._format_script(self.password_file),
        )
        with suppress(subprocess.TimeoutExpired):
            result = subprocess.run(
                command, input=script.encode(), capture_output=True, timeout=CHECK_TIMEOUT_S, check=False
            )
            return b"wrong password" not in result.stderr
        return True

    def _format_script(self, password_file: Path) -> str:
        options = ""
        if (path := self.location.removeprefix("sftp:")) != self.location:
            server = f"ssh://{path.split('/')[2]}" if path.startswith("//") else path.partition(":")[0]
            options = templates.RESTIC_SFTP_OPTION.format(home=Path.home(), server=server)
        return templates.RESTIC_SCRIPT.format(
            repository=shlex.quote(self.location), password_file=shlex.quote(str(password_file)), options=options
        )
