"""Neither interface locks out the administrator of an installation or breaks its backup."""

from __future__ import annotations

import pytest
from playwright.sync_api import expect

from odradek.broker.tools.cli.client_options import read_property_file
from odradek.broker.tools.installation.client_files import find_password
from tests.integration.console.test_actions import submit
from tests.integration.installation.conftest import Server
from tests.support.checkers.guides import Terminal
from tests.support.clients import cli
from tests.support.clients.http_client import basic

pytestmark = pytest.mark.single_node("starts its own broker")


@pytest.mark.parametrize("page", [{"ignore_https_errors": True}], indirect=True)
def test_the_administrator_and_its_backup_keep_working(page, tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    terminal = Terminal(tmp_path)
    terminal.install()
    with terminal.serving("odradek serve server.properties") as log:
        server, url = Server(tmp_path, log), read_property_file("admin.properties")["odradek.url"]
        server.run("users", "create", "deputy")
        server.run("acls", "add", "--allow-principal", "User:deputy", "--cluster")
        for user, refusal in (("deputy", "Only a super user"), ("admin", "cannot delete itself")):
            login = f"{user}.properties"
            assert refusal in cli.run_expecting_error("users", "delete", "admin", "--command-config", login)
            page.set_extra_http_headers({"Authorization": basic(user, find_password(read_property_file(login), user))})
            page.goto(f"{url}/delete-user?name=admin")
            expect(page.locator("#denial")).to_contain_text(refusal)
            page.goto(f"{url}/user?name=admin")
            submit(page, "Change password", password="new", repeated_password="new")
            expect(page.get_by_role("alert")).to_contain_text("odradek users set-password admin")
        assert not server.run("backup", "create", "backup.tar").code
        lockout = ("acls", "remove", "--force", "--cluster", "--command-config", "deputy.properties")
        assert "locks you out" in cli.run_unchecked(*lockout).err
