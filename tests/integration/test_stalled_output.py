"""A broker does not wait for the reader of its output, and still prints its last lines."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

import pytest

from tests.support.brokers.process import BrokerProcess
from tests.support.clients.raw_client import RawClient

pytestmark = pytest.mark.single_node("controls the output of one process")

LINE_COUNT = 20_000
FLOOD = f"""
import asyncio, logging, os, signal, sys, warnings
from odradek.broker.server import main
from odradek.broker.tools.cli import main as run

def flood():
    for index in range({LINE_COUNT}):
        logging.getLogger("flood").info("line=%d %s", index, "x" * 200)
    warnings.warn("the last warning")

def on_ready(self, broker):
    asyncio.get_running_loop().add_signal_handler(signal.SIGALRM, main._exit_now, 7)
    flood()

main.StderrStartupListener.on_ready = on_ready
sys.exit(run(sys.argv[1:]))
"""


@contextmanager
def run_flooding(broker: BrokerProcess, *, is_blocking: bool = True) -> Iterator[tuple[subprocess.Popen, BinaryIO]]:
    """Yield a serving broker that has written more than its pipe and its queue hold, and the unread pipe."""
    broker.prepare()
    read_end, write_end = os.pipe()
    os.set_blocking(write_end, is_blocking)
    command = [sys.executable, "-c", FLOOD, "serve", str(broker.properties_path)]
    with open(read_end, "rb") as output, subprocess.Popen(command, stdout=write_end, stderr=write_end) as process:
        os.close(write_end)
        try:
            next(line for line in output if b"line=" in line)
            with RawClient((broker.host, broker.port)) as client:
                client.create_topic("t")
            assert broker.http_get("/healthz")
            yield process, output
        finally:
            process.kill()


def test_sigterm_stops_a_broker_whose_output_is_not_read(tmp_path: Path) -> None:
    with run_flooding(BrokerProcess(tmp_path)) as (process, _):
        process.terminate()
        assert process.wait(20) == 0


@pytest.mark.parametrize(
    ("signum", "status", "is_blocking"), [(signal.SIGTERM, 0, True), (signal.SIGALRM, 7, False)], ids=["stop", "abort"]
)
def test_dropped_lines_are_counted_and_the_last_ones_appear(
    tmp_path: Path, signum: signal.Signals, status: int, is_blocking: bool
) -> None:
    with run_flooding(BrokerProcess(tmp_path), is_blocking=is_blocking) as (process, output):
        process.send_signal(signum)
        text = output.read().decode()
        assert process.wait(20) == status
    dropped_count = sum(map(int, re.findall(r"dropped log lines.* count=(\d+)", text)))
    assert dropped_count and 1 + text.count("flood line=") + dropped_count >= LINE_COUNT
    assert text.count("flood line=") + dropped_count < LINE_COUNT + 100
    assert text.index(f"line={LINE_COUNT - 1} ") < text.index("the last warning")
    assert ("stopped status=0" in text) == (status == 0)


def test_a_startup_error_appears_while_standard_output_is_full(tmp_path: Path) -> None:
    (broker := BrokerProcess(tmp_path)).prepare()
    broker.data_directory.touch()
    read_end, write_end = os.pipe()
    os.set_blocking(write_end, False)
    with suppress(BlockingIOError):
        while True:
            os.write(write_end, b"x" * 512)
    os.set_blocking(write_end, True)
    with open(read_end, "rb"), open(write_end, "wb") as full:
        result = subprocess.run(broker.command(), stdout=full, stderr=subprocess.PIPE, text=True, timeout=20)
    assert result.returncode == 1 and str(broker.data_directory) in result.stderr
