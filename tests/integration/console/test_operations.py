"""Each operation has the same outcome and the same refusals on the command line and in the console."""

from __future__ import annotations

import shlex
from collections.abc import Iterator

import pytest
from playwright.sync_api import Browser, Page, expect

from odradek.broker.admin.errors import MAY_TAKE_EFFECT
from tests.integration.console import data_operations, security_operations
from tests.integration.console.data_operations import COMMITTED, START_MS, create, read_committed, read_start
from tests.integration.console.deployments import Deployment
from tests.integration.console.operation_case import Case, Scene
from tests.integration.console.test_actions import submit
from tests.support.brokers.cluster import ClusterFactory
from tests.support.clients import cli
from tests.support.clients.raw_client import eventually
from tests.support.faults.proxies import TcpProxy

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


@pytest.mark.sampled(one_in=2)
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


@pytest.fixture
def scene(unsecured_node: Deployment, unique: str) -> Iterator[Scene]:
    with unsecured_node.connect() as client:
        create(scene := Scene(unsecured_node, client, unique))
        yield scene


@pytest.mark.parametrize("page", [{"java_script_enabled": False}], ids=["no script"], indirect=True)
@pytest.mark.parametrize(
    ("path", "button", "read", "initial"),
    [
        ("groups/{}/reset-offsets", "Apply", read_committed, COMMITTED),
        ("topics/{}/delete-records", "Delete", read_start, 0),
    ],
    ids=["offsets", "records"],
)
def test_form_does_what_it_shows(scene: Scene, page: Page, path: str, button: str, read, initial: int) -> None:
    confirmation = {"confirmation": scene.name} if button == "Delete" else {}
    page.goto(f"{scene.deployment.url}/{path.format(scene.name)}")
    submit(page, "Preview", strategy="latest", value="20270106")
    expect(page.get_by_role("alert")).to_contain_text("would ignore the value")
    expect(page.get_by_role("button", name=button)).to_have_count(0)

    submit(page, "Preview", strategy="time")
    expect(page.locator("#understood")).to_contain_text("2027-01-06 00:00:00.000 UTC")
    submit(page, button, value=str(START_MS // 1000 - 1), **confirmation)
    expect(page.locator("#edited")).to_be_visible()
    expect(page.locator("#understood")).to_contain_text("2027-01-05 23:59:59.000 UTC")
    assert read(scene) == initial

    submit(page, button, **confirmation)
    assert read(scene) == 999


def test_change_may_take_effect_while_the_database_hangs(cluster_factory: ClusterFactory, page: Page) -> None:
    cluster = cluster_factory({"offsets.topic.num.partitions": "1"}, size=0)
    with TcpProxy(cluster.postgres.port) as proxy:
        url = cluster.postgres.url(cluster.database).replace(f":{cluster.postgres.port}/", f":{proxy.port}/")
        node = cluster[cluster.add({"odradek.cluster.postgres.url": url})]
        deployment = Deployment([node], is_secured=False)
        with deployment.connect() as client:
            create(Scene(deployment, client, "t"))
        page.goto(f"{deployment.url}/groups/t/reset-offsets?strategy=earliest")
        proxy.blackhole()
        result = cli.run_unchecked("groups", "delete", "t", "--timeout", "300", bootstrap=deployment.bootstrap)
        assert result.code == 1 and MAY_TAKE_EFFECT in result.text
        submit(page, "Apply")
        expect(page.get_by_role("alert").last).to_contain_text(MAY_TAKE_EFFECT)
        cluster.kill(1)
