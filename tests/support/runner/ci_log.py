"""A pytest plugin that records the progress of a run, so that `.ci/run` can report it even after a timeout."""

from __future__ import annotations

from pathlib import Path

import pytest


class CiLog:
    """Appends to the files `progress`, `failures` and `tested-files` in a directory."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def pytest_runtest_logstart(self, nodeid: str) -> None:
        self._append("progress", f"started\t{nodeid}\n")

    def pytest_runtest_logfinish(self, nodeid: str) -> None:
        self._append("progress", f"finished\t{nodeid}\n")

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Report each failure immediately, because pytest does so only at the end of a long run."""
        if report.failed:
            print(f"\nFAILED {report.nodeid}", flush=True)
            self._append("failures", f"FAILED {report.nodeid}\n{report.longreprtext}\n")

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        """List the files in which a test has passed, so that `.ci/run` can check that none is omitted."""
        self._append("tested-files", "".join({f"{each.fspath}\n" for each in terminalreporter.getreports("passed")}))

    def _append(self, name: str, text: str) -> None:
        with (self._directory / name).open("a", errors="backslashreplace") as file:
            file.write(text)
