"""The commands and programs that an empty console shows work as they are, on plain and secured listeners."""

from __future__ import annotations

import html
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import quote, urlsplit

import pytest
from playwright.sync_api import Page, expect

from odradek.broker.security.jaas import PLAIN_LOGIN_MODULE
from odradek.testing import EmbeddedBroker
from odradek.testing.certificates import CertificateAuthority
from tests.integration.console.deployments import PASSWORD, USER, Deployment
from tests.integration.console.dom_queries import OVERFLOWING
from tests.support.clients.http_client import basic, http_get
from tests.support.services import java

SECURED = "SASL_SSL with PLAIN"


@pytest.fixture
def kafka(tmp_path: Path) -> Iterator[EmbeddedBroker]:
    """A broker whose second listener requires a certificate and a password, which equal the page's placeholders."""
    authority = CertificateAuthority()
    authority.issue_client("CN=client").write_keystore(tmp_path / "client.pem")
    config = {
        "listeners": "PLAINTEXT://127.0.0.1:0,SASL_SSL://127.0.0.1:0",
        "ssl.keystore.type": "PEM",
        "ssl.keystore.location": authority.issue_server().write_keystore(tmp_path / "server.pem"),
        "ssl.truststore.type": "PEM",
        "ssl.truststore.location": authority.write_certificate(tmp_path / "ca.pem"),
        "sasl.enabled.mechanisms": "SCRAM-SHA-256,PLAIN",
        "listener.name.sasl_ssl.ssl.client.auth": "required",
        "listener.name.sasl_ssl.plain.sasl.jaas.config": f'{PLAIN_LOGIN_MODULE} required user_USER="PASSWORD";',
    }
    with EmbeddedBroker(config) as broker:
        yield broker


def read_blocks(kafka: EmbeddedBroker, listener: str) -> dict[str, str]:
    page = http_get(urlsplit(kafka.http_url).port, f"/connect?listener={quote(listener)}", basic("USER", "PASSWORD"))
    blocks = re.findall(r'<pre><code[^>]*>(.*?)</code>.*?"Copy (.*?)"', page.text, re.DOTALL)
    return {label: html.unescape(code) for code, label in blocks}


@pytest.mark.parametrize("listener", ["PLAINTEXT", SECURED])
def test_commands_and_python_code_send_a_record(kafka: EmbeddedBroker, listener: str, tmp_path: Path):
    blocks = read_blocks(kafka, listener)
    if listener == SECURED:
        (tmp_path / "client.properties").write_text(blocks["client.properties"])
    script = f'odradek() {{ "$0" -m odradek "$@"; }}\n{blocks["the commands"]}'
    assert b'{"id": 1}' in subprocess.check_output(["sh", "-ec", script, sys.executable], cwd=tmp_path)
    subprocess.run([sys.executable, "-c", blocks["the Python code"]], cwd=tmp_path, check=True)
    assert [record.text for record in kafka.read("greetings")] == ['{"id": 1}', "hello"]


@pytest.mark.jvm
def test_java_code_sends_a_record(kafka: EmbeddedBroker, tmp_path: Path):
    (tmp_path / "Hello.java").write_text(read_blocks(kafka, SECURED)["the Java code"])
    subprocess.run(java.command_line("Hello.java"), cwd=tmp_path, check=True)
    assert [record.text for record in kafka.read("greetings")] == ["hello"]


def test_listeners_are_shown_only_with_describe_on_the_cluster(secured_node: Deployment):
    for user in ("admin", USER):
        page = http_get(secured_node.nodes[0].http_port, "/connect", basic(user, PASSWORD))
        assert (page.status, secured_node.bootstrap in page.text) == (200, user == "admin")


@pytest.mark.browser
def test_overview_has_addresses_to_copy_until_there_is_a_record(page: Page):
    page.context.grant_permissions(["clipboard-read"])
    page.set_viewport_size({"width": 360, "height": 740})
    with EmbeddedBroker(topics=["greetings"], schema_registry=True) as broker:
        page.goto(broker.http_url)
        for label, address in (("bootstrap", broker.bootstrap_servers), ("schema", broker.schema_registry_url)):
            page.get_by_label(f"Copy the {label}").click()
            assert page.evaluate("navigator.clipboard.readText()") == address
        page.get_by_text("Go", exact=True).click()
        assert not page.evaluate(OVERFLOWING)
        broker.produce("greetings", "a")
        expect(page.locator("#connect")).to_have_count(0)
