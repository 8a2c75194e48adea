"""The script behind `make run-cluster` starts and stops a local cluster, and keeps its data."""

from __future__ import annotations

import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.brokers.process import ROOT
from tests.support.clients import cli
from tests.support.clients.raw_client import eventually
from tests.support.runner.ports import free_port
from tests.support.services.postgres import find_program

SCRIPT = ROOT / "scripts" / "run_cluster.py"


@contextmanager
def run_cluster(directory: Path, ports: list[str]) -> Iterator[str]:
    """Yield the bootstrap address, and then check that SIGINT stops everything cleanly."""
    output = directory / "output"
    arguments = ["--ports", *ports[:3], "--http-ports", *ports[3:6], "--postgres-port", ports[6]]
    arguments += ["--schema-registry", "--schema-registry-ports", *ports[7:]]
    with output.open("w") as file:
        process = subprocess.Popen([sys.executable, SCRIPT, *arguments], cwd=directory, stdout=file, stderr=file)
    try:
        eventually(lambda: "Ctrl-C" in output.read_text() or process.poll() is not None, timeout_s=120)
        bootstrap = ",".join(f"127.0.0.1:{port}" for port in ports[:3])
        assert bootstrap in output.read_text(), output.read_text()
        yield bootstrap
    finally:
        process.send_signal(signal.SIGINT)
        status = process.wait(120)
    text = output.read_text()
    assert status == 0 and text.count("stopped status=0") == 3 and "fsync=off" not in text, text
    assert {line.split()[0] for line in text.splitlines()} == {
        "cluster",
        "postgres",
        "broker-1",
        "broker-2",
        "broker-3",
    }
    for port in ports:
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(("127.0.0.1", int(port)))


@pytest.mark.external
@pytest.mark.timeout(400)
@pytest.mark.parametrize("has_store_directory", [False, pytest.param(True, marks=pytest.mark.full)])
def test_records_survive_a_rerun(tmp_path: Path, has_store_directory: bool) -> None:
    find_program("initdb")
    store = tmp_path / "data-cluster" / "store"
    if has_store_directory:
        store.mkdir(parents=True)
    ports = [str(free_port()) for _ in range(10)]
    with run_cluster(tmp_path, ports) as bootstrap:
        cli.run("topics", "--create", "--topic", "t", "--replication-factor", "3", bootstrap=bootstrap)
        produce = [sys.executable, "-m", "odradek", "produce", "--topic", "t", "--bootstrap-server", bootstrap]
        subprocess.run(produce, input=b"kept\n", check=True, timeout=120)
        for port in ports[7:]:
            assert cli.run("schemas", "--list", f"--schema-registry=http://127.0.0.1:{port}") == ""
    with run_cluster(tmp_path, ports) as bootstrap:
        arguments = ("--topic", "t", "--partition", "0", "--offset", "earliest", "--max-messages", "1")
        assert cli.run("consume", *arguments, bootstrap=bootstrap) == "kept\n"
    assert (store / "cluster.json").exists() == has_store_directory
