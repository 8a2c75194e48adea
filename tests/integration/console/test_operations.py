"""Each operation has the same outcome and the same refusals on the command line and in the console."""

from __future__ import annotations

import shlex

import pytest
from playwright.sync_api import Browser, expect

from tests.integration.console import data_operations, security_operations
from tests.integration.console.operation_case import Case, Scene
from tests.support.clients import cli
from tests.support.clients.raw_client import eventually

pytestmark = pytest.mark.browser


def run_command(case: Case, scene: Scene) -> None:
    arguments = shlex.split(case.command.replace("{name}", scene.name))
    result = cli.run_unchecked(*arguments, bootstrap=scene.deployment.bootstrap)
    assert result.code == int(bool(case.refusal)) and case.refusal in result.text, result


def run_in_browser(case: Case, scene: Scene, browser: Browser) -> None:
    deployment = scene.deployment
    with browser.new_context(base_url=deployment.url, extra_http_headers=deployment.login_headers("admin")) as context:
        page = context.new_page()
        case.browse(page, scene)
        errors = page.locator(".banner.error[role=alert]:visible, #denial")
        if case.refusal:
            expect(errors.first).to_contain_text(case.refusal)
        else:
            expect(errors).to_have_count(0)


@pytest.mark.parametrize("case", [*data_operations.CASES, *security_operations.CASES], ids=lambda case: case.id)
def test_both_interfaces_agree(case: Case, browser: Browser, request: pytest.FixtureRequest, unique: str) -> None:
    deployment = request.getfixturevalue(case.deployment)
    with deployment.connect() as client:
        for interface in ("cli", "web"):
            scene = Scene(deployment, client, f"{unique}-{interface}")
            case.prepare(scene)
            if interface == "cli":
                run_command(case, scene)
            else:
                run_in_browser(case, scene, browser)
            eventually(lambda scene=scene: case.observe(scene) == case.expected, what=f"the outcome of {scene.name}")
