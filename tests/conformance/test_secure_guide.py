"""The commands in "Secure a broker" work as pasted, apart from the ports."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.broker import ROOT
from tests.support.ports import free_port

TIMEOUT_S = 60


def test_secure_guide(tmp_path: Path, kcat: str):
    address = f"127.0.0.1:{free_port()}"
    page = (ROOT / "docs/how-to/secure.md").read_text()
    page = page.replace("127.0.0.1:9404", f"127.0.0.1:{free_port()}").replace("127.0.0.1:9092", address)
    page = page.replace("--command-config", f"--bootstrap-server {address} --command-config")
    secrets, properties, start, grant, cli, librdkafka, python, set_password, start_open = re.findall(
        r"```\w+\n(.*?)```", page, re.DOTALL
    )
    format_storage, serve = start.rstrip().rsplit("\n", 1)
    env = os.environ | {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}

    def run(script: str, program: str = "sh", status: int = 0) -> str:
        command = [program, "-ec" if program == "sh" else "-c", script]
        result = subprocess.run(
            command, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=TIMEOUT_S, check=False
        )
        assert result.returncode == status, result.stderr
        return result.stderr if status else result.stdout

    @contextmanager
    def serving(script: str) -> Iterator[None]:
        command = ["sh", "-c", f"exec {script}"]
        with subprocess.Popen(
            command, cwd=tmp_path, env=env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        ) as broker:
            try:
                assert any("Kafka Server started" in line for line in broker.stdout or ())
                yield
            finally:
                broker.terminate()
                broker.communicate(timeout=TIMEOUT_S)

    run(secrets)
    (tmp_path / "server.properties").write_text(properties)
    run(format_storage)
    with serving(serve):
        run(grant)
        assert run(cli) == "order-1\n"
        run(librdkafka.replace("kcat", kcat))
        run(python, sys.executable)
        assert "No permission to write to topic orders" in run(cli.replace("alice", "bob"), status=1)

    run(secrets)  # replaces the passwords, which locks out the administrator
    with serving(start_open):
        run(set_password)
    with serving(serve):
        offsets = run(f"odradek get-offsets --bootstrap-server {address} --command-config admin.properties")
        assert "orders:0:3\n" in offsets
