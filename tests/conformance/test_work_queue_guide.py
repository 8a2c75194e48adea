"""The commands and the worker in the work queue guide work as pasted, and the group's lag is monitored."""

from __future__ import annotations

import re
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.checkers.guides import code_blocks
from tests.support.clients import cli
from tests.support.clients.raw_client import eventually

GUIDE = "how-to/work-queue"
PROPERTIES = {
    "group.share.heartbeat.interval.ms": "100",
    "group.share.min.heartbeat.interval.ms": "100",
    "group.share.assignment.interval.ms": "0",
    "share.coordinator.state.topic.num.partitions": "1",
}


@pytest.mark.single_node("reads the metrics of the group's coordinator")
def test_work_queue_guide(broker_factory, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    broker = broker_factory(PROPERTIES)

    def run(line: str) -> str:
        jobs, _, command = line.rpartition("| ")
        (path := tmp_path / "stdin").write_text(shlex.split(jobs)[1].replace("\\n", "\n") if jobs else "")
        with path.open() as stdin:
            monkeypatch.setattr(sys, "stdin", stdin)
            return cli.run(*shlex.split(command)[1:], bootstrap=broker.bootstrap)

    setup, read_dead_letters, check_queue, describe, reset = code_blocks(GUIDE, "sh")
    for line in setup.splitlines():
        run(line)
    [code], [expected, dead_letters] = code_blocks(GUIDE, "python"), code_blocks(GUIDE, "text")
    with subprocess.Popen([sys.executable, "-c", code, broker.bootstrap], stdout=subprocess.PIPE, text=True) as worker:
        try:
            assert worker.stdout is not None
            assert "".join(worker.stdout.readline() for _ in expected.splitlines()) == expected
            eventually(lambda: run(describe).split()[-5:] == ["workers", "jobs", "0", "4", "0"])
            worker.send_signal(signal.SIGINT)  # so that the worker leaves the group
            assert worker.wait(30) == 0
        finally:
            worker.kill()
    assert run(read_dead_letters) == dead_letters
    assert run(check_queue).split()[-4:] == ["workers", "dlq.jobs", "true", "OK"]
    run(reset)
    assert run(describe).split()[-2:] == ["0", "4"]
    assert re.search(r'\nodradek_share_group_lag{consumergroup="workers",.*} 4(\.0)?\n', broker.http_get("/metrics"))
    assert re.search(r"share group.* 4 offsets.*Start offset", broker.http_get("/groups/workers"), re.DOTALL)
    assert "workers" in broker.http_get("/groups")
