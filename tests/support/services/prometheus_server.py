"""Runs a real Prometheus server and promtool for testing metrics, dashboards and alert rules."""

from __future__ import annotations

import json
import subprocess
import time
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from tests.support.clients.raw_client import eventually
from tests.support.runner.ports import free_port
from tests.support.runner.prerequisites import require_program

START_TIMEOUT_S = 30.0
STOP_TIMEOUT_S = 20.0
POLL_INTERVAL_S = 0.1
SCRAPE_INTERVAL_MS = 1000
"""Also the scrape timeout. On a busy machine a scrape can fail, which hides all series until the next one succeeds."""


class Series(NamedTuple):
    """One series in a query result, with its labels and latest value."""

    labels: Mapping[str, str]
    value: float


def require_tool(name: str) -> str:
    """Return the path of prometheus or promtool; without it the test is skipped, on CI it fails."""
    return require_program(name, package="prometheus")


def promtool(*arguments: str, stdin: str = "", expected: Sequence[int] = (0,)) -> str:
    """Run promtool, assert that its exit status is in `expected`, and return its output."""
    result = subprocess.run(
        [require_tool("promtool"), *arguments], input=stdin, capture_output=True, text=True, timeout=240, check=False
    )
    assert result.returncode in expected, result.stdout + result.stderr
    return result.stdout + result.stderr


class Prometheus:
    """A Prometheus server with the given rule files and scrape targets (by job name)."""

    def __init__(self, directory: Path, rules: Sequence[Path], targets: Mapping[str, str]) -> None:
        self.directory = directory
        self.url = f"http://127.0.0.1:{free_port()}"
        self._config = {
            "global": {"scrape_interval": f"{SCRAPE_INTERVAL_MS}ms", "evaluation_interval": f"{SCRAPE_INTERVAL_MS}ms"},
            "rule_files": [str(path) for path in rules],
            "scrape_configs": [
                {"job_name": job, "static_configs": [{"targets": [target]}]} for job, target in targets.items()
            ],
        }
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Start the server and wait until it is ready."""
        self.directory.mkdir(parents=True, exist_ok=True)
        config = self.directory / "prometheus.json"  # JSON is YAML
        config.write_text(json.dumps(self._config), encoding="utf-8")
        with (self.directory / "prometheus.log").open("ab") as log:
            self._process = subprocess.Popen(
                [
                    require_tool("prometheus"),
                    f"--config.file={config}",
                    f"--storage.tsdb.path={self.directory / 'data'}",
                    f"--web.listen-address={self.url.removeprefix('http://')}",
                    "--log.level=warn",
                ],
                cwd=self.directory,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
            )
        self.wait_until(self._is_ready, what="Prometheus is ready", timeout_s=START_TIMEOUT_S)

    def stop(self) -> None:
        """Stop the server."""
        if self._process is not None:
            self._process.terminate()
            try:
                self._process.wait(STOP_TIMEOUT_S)
            except subprocess.TimeoutExpired:
                self._process.kill()
                self._process.wait()
            self._process = None

    def log(self) -> str:
        """Return the server log, which contains only warnings and errors."""
        return (self.directory / "prometheus.log").read_text(encoding="utf-8")

    def get(self, path: str, **parameters: str) -> Any:
        """Call the HTTP API, assert success and return the response data."""
        url = f"{self.url}/api/v1/{path}?{urllib.parse.urlencode(parameters)}"
        try:
            with urllib.request.urlopen(url, timeout=30) as response:
                body = json.load(response)
        except urllib.error.HTTPError as error:
            raise AssertionError(f"{path} {parameters}: {error.read().decode()}") from error
        assert body["status"] == "success", body
        return body["data"]

    def query(self, expression: str) -> list[Series]:
        """Evaluate an expression now."""
        data = self.get("query", query=expression)
        if data["resultType"] == "scalar":
            return [Series({}, float(data["result"][1]))]
        return [Series(row["metric"], float(row["value"][1])) for row in data["result"]]

    def query_range(self, expression: str, seconds: int) -> list[Sequence[float]]:
        """Run a range query over the last `seconds` with a 1 s step, as a time series panel does."""
        now = time.time()
        data = self.get("query_range", query=expression, start=f"{now - seconds}", end=f"{now}", step="1")
        return [[float(value) for _, value in row["values"]] for row in data["result"]]

    def alerts(self) -> dict[str, str]:
        """Return the state of each alert rule: inactive, pending or firing. No rule may have failed."""
        states: dict[str, str] = {}
        for group in self.get("rules", type="alert")["groups"]:
            for rule in group["rules"]:
                assert rule["health"] in ("ok", "unknown"), rule
                states[rule["name"]] = rule["state"] if rule["health"] == "ok" else "unknown"
        return states

    def annotations(self, alert: str) -> list[dict[str, str]]:
        """Return the annotations of each pending or firing instance of an alert."""
        return [entry["annotations"] for entry in self.get("alerts")["alerts"] if entry["labels"]["alertname"] == alert]

    def wait_until(self, condition: Callable[[], bool], *, what: str, timeout_s: float = 30.0) -> None:
        """Wait until the condition holds."""

        def check() -> bool:
            assert self._process is not None and self._process.poll() is None, f"Prometheus exited:\n{self.log()}"
            return condition()

        eventually(check, timeout_s=timeout_s, interval_s=POLL_INTERVAL_S, what=what)

    def _is_ready(self) -> bool:
        try:
            with urllib.request.urlopen(f"{self.url}/-/ready", timeout=5) as response:
                return bool(response.status == 200)
        except (OSError, urllib.error.URLError):
            return False
