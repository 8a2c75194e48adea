"""Formatting and limiting of findings."""

from __future__ import annotations

from odradek.broker.tools.verify.findings import (
    MAX_FINDINGS_PER_KIND,
    Finding,
    FindingCollector,
    StartupAction,
)


def test_line_includes_location_description_and_startup_effect() -> None:
    line = Finding(
        True, "index-size", "/d/t-0/0.index", 16, "size 19 is not a multiple of 8", StartupAction.REBUILD
    ).format_line()
    assert line == (
        "error: /d/t-0/0.index:16: size 19 is not a multiple of 8 [index-size]; on startup: rebuilt from the log"
    )
    assert (
        Finding(False, "leftover", "/d", None, "x")
        .format_line()
        .startswith("info: /d: x [leftover]; on startup: removed")
    )


def test_excess_findings_are_summarized() -> None:
    findings = FindingCollector()
    for number in range(25):
        findings.add_error("records", "p", "x", number)
    findings.add_info("records", "p", "recoverable")
    reported = findings.to_list()
    assert len(reported) == MAX_FINDINGS_PER_KIND + 2
    assert reported[-1].description == "15 similar findings omitted"
    assert reported[-1].is_error
