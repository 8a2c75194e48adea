"""Runs `odradek status`, and checks that the overview shows the same verdict and the same lines."""

from __future__ import annotations

import html
import json
import re
from typing import Any
from unittest.mock import patch

from odradek.broker.security.http_client import HttpClient
from tests.support.clients import cli
from tests.support.clients.http_client import decode_page
from tests.support.clients.raw_client import eventually

LEVELS = ("ok", "warning", "error")
CLIENT_CHECKS = ("connection", "reachable", "console")
"""Only the command can see these."""
_QUANTITY = re.compile(r"(?:[\d.,]+\s(?:[KMGT]?i?B|d|h|min|s)\b\s?)+")


def read_status(*arguments: str, bootstrap: str | None = None) -> dict[str, Any]:
    """Return the JSON report. The broker may change between the two requests, so a difference is retried."""
    return eventually(lambda: _compare(arguments, bootstrap), timeout_s=30, what="the same verdict on the overview")


def _compare(arguments: tuple[str, ...], bootstrap: str | None) -> dict[str, Any]:
    with patch.object(HttpClient, "send", autospec=True, side_effect=HttpClient.send) as send:
        result = cli.run_unchecked("status", "--json", *arguments, bootstrap=bootstrap)
    report = json.loads(result.out)
    assert LEVELS[result.code] == report["verdict"] == _find_worst(report["checks"])
    if checks := [each for each in report["checks"] if each["name"] not in CLIENT_CHECKS]:
        (client, method, url), options = send.call_args
        page = decode_page(client.send(method, url.removesuffix("status.json"), **options).body)
        level, shown = re.search(r'<section class="health (\w+)"(.*?)</section>', page, re.S).groups()
        assert level == _find_worst(checks), shown
        counts = [(sum(each["level"] == name for each in checks), name) for name in ("error", "warning")]
        summary = " and ".join(f"{count} {name}{'s' * (count > 1)}" for count, name in counts if count)
        assert f"Verdict: {summary or 'healthy'}<" in shown
        assert [_to_text(row) for row in re.findall(r'<th scope="row".*?</tr>', shown, re.S)] == [
            _normalize("{name} {level} {detail} {nextStep}".format(**each))
            for each in checks
            if each["name"] != "problem"
        ]
        if all(each["name"] != "incomplete" for each in checks):
            for each in checks:
                assert _normalize(each["detail"].partition(" (reported by")[0]) in _to_text(shown)
    return report


def _find_worst(checks: list[dict[str, str]]) -> str:
    return max((each["level"] for each in checks if each["level"] != "unknown"), key=LEVELS.index, default="ok")


def _to_text(markup: str) -> str:
    return _normalize(html.unescape(re.sub("<[^>]*>", "", markup)))


def _normalize(text: str) -> str:
    """Drop white space, and the sizes and durations, which change from one request to the next."""
    return "".join(_QUANTITY.sub("", text).split())
