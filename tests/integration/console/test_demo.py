"""A new user fixes the stuck group of `odradek dev --demo` by following the console's links."""

from __future__ import annotations

import json
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import pytest
from playwright.sync_api import Page, expect

from tests.support.clients.raw_client import eventually

pytestmark = [pytest.mark.browser, pytest.mark.single_node("odradek dev runs its own broker")]

TIMEOUT_S = 60


@pytest.fixture
def log(tmp_path: Path) -> Path:
    """The demo's standard error, to which its failing consumer logs."""
    return tmp_path / "demo.log"


@pytest.fixture
def control(log: Path) -> Iterator[str]:
    """The URL of a demo's control API."""
    command = [sys.executable, "-m", "odradek", "dev", "--demo", "--port=0", "--control-port=0"]
    with (
        log.open("w") as stderr,
        subprocess.Popen(command, stdout=subprocess.PIPE, stderr=stderr, text=True) as process,
    ):
        try:
            yield next(line for line in process.stdout if "Control API" in line).split()[-1]
        finally:
            process.terminate()
    assert process.returncode == 0


def call(url: str, body: bytes | None = None) -> Any:
    with urlopen(url, body) as response:
        return json.load(response)


def test_stuck_group_is_fixed_in_the_console_and_the_shop_survives_crash_and_reset(page: Page, control: str, log: Path):
    def follow(*names: str) -> None:
        for name in names:
            page.get_by_role("link", name=name).first.click()

    def search(condition: str) -> None:
        page.get_by_label("Field of the value").fill(condition)
        page.get_by_role("button", name="Search").click()

    def list_shipped(at_least: int = 0) -> list[str]:
        return [each["key"] for each in call(f"{control}/topics/shipments/records?at_least={at_least}")["records"]]

    problems, rows = page.locator('.problem[data-kind^="group"]'), page.locator("#records-table tbody tr")
    page.goto(call(control)["console_url"])
    expect(problems).to_contain_text("billing has committed no progress")

    follow("Topics", "orders", "Records")
    search("amount>600")
    expect(rows.filter(has_not_text="657.0")).to_have_count(0)
    expect(rows.first).to_contain_text("sewing machine")

    ((partition, offset),) = re.findall(r"billing: .* partition (\d+), offset (\d+)", log.read_text())
    follow("Overview", "Choose a record to skip")
    expect(page.locator("#waiting tr", has_text="forty-five").locator("[data-label^=Unchanged]")).to_contain_text("min")
    follow(f"Choose offset {offset} of partition {partition}")
    expect(page.locator("#chosen")).to_contain_text("forty-five")
    page.get_by_role("button", name="Skip 1 record").click()
    expect(page.locator("#undo")).to_contain_text(f"orders:{partition} --to-offset {offset}")
    undo_command = page.locator("#undo code").inner_text()
    call(f"{control}/groups/billing/offsets?caught_up_on=orders")
    assert "order-1042" not in list_shipped()
    follow("View the skipped record")
    expect(page.get_by_role("main")).to_contain_text("forty-five")
    follow("Overview")
    expect(problems).to_have_count(0, timeout=1000 * TIMEOUT_S)

    follow("Topics", "orders", "Records")
    search("amount=forty-five")
    expect(rows).to_have_count(1)
    rows.get_by_role("button").click()
    follow("Edit and send again")
    value = page.get_by_label("Value", exact=True)
    value.fill(value.input_value().replace('"forty-five"', "$45"))
    page.get_by_role("button", name="Produce record").click()
    expect(page.get_by_role("alert")).to_contain_text("Invalid JSON")
    value.fill(value.input_value().replace("$45", "45"))
    page.get_by_role("button", name="Produce record").click()
    eventually(lambda: "order-1042" in list_shipped(), timeout_s=TIMEOUT_S)
    follow("Topics", "payments", "Records")
    search("amount=45")
    expect(rows).to_have_count(1)
    expect(rows).to_contain_text("order-1042")

    subprocess.run([sys.executable, "-m", *shlex.split(undo_command)], check=True, timeout=TIMEOUT_S)
    eventually(lambda: log.read_text().count(f"partition {partition}, offset {offset};") == 2, timeout_s=TIMEOUT_S)

    call(f"{control}/crash", b"")
    call(f"{control}/start", b"")
    list_shipped(at_least=len(list_shipped()) + 2)
    call(f"{control}/crash", b"")
    call(f"{control}/reset", b"")
    assert "order-1042" not in list_shipped(at_least=len(list_shipped()) + 1)
    follow("Overview")
    expect(problems).to_contain_text("billing has committed no progress")
