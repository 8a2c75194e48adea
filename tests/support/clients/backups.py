"""Runs `odradek backup` in child processes, as an operator does."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.brokers.process import BrokerProcess
from tests.support.clients import cli
from tests.support.clients.raw_client import RawClient
from tests.support.formats import batches

BALLAST = "0-ballast"
"""This topic is the first in a backup, and is larger than the socket buffers."""


def _create_command(broker: BrokerProcess, path: Path | str, *options: str) -> list[str]:
    url = f"http://{broker.host}:{broker.http_port}"
    return [sys.executable, "-m", "odradek", "backup", "create", str(path), "--url", url, *options]


def try_backup(broker: BrokerProcess, path: Path, *options: str) -> subprocess.CompletedProcess[str]:
    command = _create_command(broker, path, *options)
    return subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)


def back_up(broker: BrokerProcess, path: Path, *options: str) -> str:
    """Take a backup that must succeed, and return the command's output."""
    result = try_backup(broker, path, *options)
    assert result.returncode == 0, result
    return result.stdout


def restore(path: Path, broker: BrokerProcess) -> str:
    """Restore into the directories of a stopped broker, and return the command's output."""
    options = ["--to", broker.properties["log.dirs"]]
    if metadata_dir := broker.properties.get("metadata.log.dir"):
        options += ["--metadata-log-dir", metadata_dir]
    return cli.run("backup", "restore", str(path), *options)


def fill_ballast(client: RawClient) -> None:
    batch = batches.of_size(1_000_000)
    for _ in range(20):
        client.append(BALLAST, batch)


class PausedBackup:
    """A backup whose reader has stopped within BALLAST, after the cut."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self.process = process
        self._head = process.stdout.read(1)
        assert self._head, process.stderr.read()

    def finish(self, path: Path, *, status: int = 0) -> str:
        """Read the rest into a file, and return the command's messages."""
        rest, messages = self.process.communicate(timeout=120)
        path.write_bytes(self._head + rest)
        assert self.process.returncode == status, messages
        return messages.decode()


@contextmanager
def pause_backup(broker: BrokerProcess) -> Iterator[PausedBackup]:
    command = _create_command(broker, "-")
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, bufsize=0) as process:
        try:
            yield PausedBackup(process)
        finally:
            process.kill()


def list_retained_files(broker: BrokerProcess) -> list[Path]:
    """Return the deleted files that the broker keeps for a backup."""
    return [path for directory in broker.log_directories for path in directory.glob("__backup-*/*")]
