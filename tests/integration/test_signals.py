"""DAY-13: a service survives the signals that other daemons accept, and a closed terminal leaves no orphan."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

import pytest

from tests.support.brokers.process import BrokerFactory
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.runner.ports import free_port

pytestmark = pytest.mark.single_node("signals one process")

SIGNALS = (signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2)
LOG_IN = """
import os, signal, sys
signal.signal(signal.SIGHUP, signal.SIG_DFL)  # the tests themselves may run under nohup
os.login_tty(0)
os.execvp(sys.argv[1], sys.argv[1:])
"""
SIGNAL_DURING_IMPORTS = """
import os, signal, sys
def on_event(event, arguments):
    if event == "import" and arguments[0] == "uvloop":
        os.kill(os.getpid(), signal.SIGHUP)
sys.addaudithook(on_event)
"""
CHILD = """
import os, sys
from odradek.broker.runtime.child_process import configure_child
configure_child(os.getppid())
for number in sys.argv[1:]:
    os.kill(os.getpid(), int(number))
"""


@contextmanager
def run_on_terminal(directory: Path, *command: str) -> Iterator[tuple[subprocess.Popen[bytes], BinaryIO]]:
    """Run a command with a controlling terminal, which hangs up when the yielded file is closed."""
    controller, terminal = os.openpty()
    arguments, environment = [sys.executable, "-c", LOG_IN, *command], {**os.environ, "TMPDIR": str(directory)}
    with (
        open(controller, "rb") as screen,
        subprocess.Popen(arguments, stdin=terminal, cwd=directory, env=environment) as process,
    ):
        os.close(terminal)
        try:
            yield process, screen
        finally:
            process.kill()


def is_listening(port: int) -> bool:
    with suppress(ConnectionError), socket.create_connection(("127.0.0.1", port)):
        return True
    return False


def test_service_logs_each_signal_and_keeps_serving(broker_factory: BrokerFactory) -> None:
    broker = broker_factory()
    for signum in SIGNALS:
        broker.signal(signum)
        eventually(lambda name=signum.name: name in broker.log_text())
    with broker.connect() as client:
        client.create_topic("t")
    assert broker.stop() == 0


def test_sighup_during_startup_is_logged(broker_factory: BrokerFactory, tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(SIGNAL_DURING_IMPORTS)
    broker = broker_factory(start=False)
    broker.environment["PYTHONPATH"] = str(tmp_path)
    broker.start()
    eventually(lambda: "SIGHUP" in broker.log_text())


def test_child_processes_survive_a_signal_to_the_whole_service() -> None:
    subprocess.run([sys.executable, "-c", CHILD, *(str(each.value) for each in SIGNALS)], check=True)


def test_closing_the_terminal_shuts_the_broker_down_cleanly(broker_factory: BrokerFactory, tmp_path: Path) -> None:
    broker = broker_factory(start=False)
    broker.prepare()
    with run_on_terminal(tmp_path, *broker.command()) as (process, screen):
        next(line for line in screen if b"Ctrl-C" in line)
        screen.close()
        assert process.wait(60) == 0
    assert (broker.data_directory / ".kafka_cleanshutdown").exists()


def test_nohup_keeps_the_broker_running(broker_factory: BrokerFactory, tmp_path: Path) -> None:
    broker, log = broker_factory(start=False), tmp_path / "nohup.out"
    broker.prepare()
    with run_on_terminal(tmp_path, "nohup", *broker.command()) as (_, screen):
        eventually(lambda: log.exists() and broker.ready_line in log.read_text(), timeout_s=60)
        screen.close()
        eventually(lambda: "SIGHUP" in log.read_text())
        with broker.connect() as client:
            client.create_topic("t")


def test_dev_survives_other_signals_and_cleans_up_when_its_terminal_closes(tmp_path: Path) -> None:
    port = free_port()
    command = (sys.executable, "-m", "odradek", "dev", f"--port={port}", "--control-port=0")
    with run_on_terminal(tmp_path, *command) as (process, screen):
        next(line for line in screen if b"openapi" in line)
        process.send_signal(signal.SIGUSR1)
        next(line for line in screen if b"SIGUSR1" in line)
        with RawClient(("127.0.0.1", port)) as client:
            client.create_topic("t")
        screen.close()
        assert process.wait(60) == 0
    assert not is_listening(port) and not list(tmp_path.glob("odradek-*"))
