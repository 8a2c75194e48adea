"""The cases of `test_operations.py` for users and ACLs."""

from __future__ import annotations

import json
import shlex
from tempfile import TemporaryDirectory

from tests.integration.console.data_operations import fill
from tests.integration.console.operation_case import Case, Scene
from tests.integration.console.test_acls_and_users import list_working_mechanisms
from tests.support.clients import cli
from tests.support.clients.raw_client import eventually

CLIENT_FILES = TemporaryDirectory()
OUTPUT = f"--output-dir {CLIENT_FILES.name}"
PASSWORD = {"password": "secret", "repeated_password": "secret"}
BROKER = "odradek-broker"
ADD_PASSWORD = "configs alter --user {name} --add-config SCRAM-SHA-512=[password=old]"
ADD_ACL = "acls add --allow-principal User:{name} --operation Read --topic {name}"
PRODUCE = {f"{operation} TOPIC PREFIXED" for operation in ("WRITE", "CREATE", "DESCRIBE", "DESCRIBE_CONFIGS")}
CONSUME = {f"{operation} TOPIC LITERAL" for operation in ("READ", "DESCRIBE", "DESCRIBE_CONFIGS")}
READ = {"READ TOPIC LITERAL"}


def run(scene: Scene, command: str) -> str:
    return cli.run(*shlex.split(command.format(name=scene.name)), bootstrap=scene.deployment.bootstrap)


def given(*commands: str, user: str = "{name}"):
    """Return a `prepare` function that runs commands, and waits until all brokers agree about the user."""

    def prepare(scene: Scene) -> None:
        for command in commands:
            run(scene, command)
        name = user.format(name=scene.name)
        nodes = scene.deployment.nodes
        eventually(lambda: all(describe(scene, name, node.bootstrap) == describe(scene, name) for node in nodes[1:]))

    return prepare


def describe(scene: Scene, name: str = "", bootstrap: str = "") -> tuple[bool, set[str]]:
    """Return whether a user has a password, and its ACLs."""
    users = json.loads(cli.run("users", "list", "--json", bootstrap=bootstrap or scene.deployment.bootstrap))["users"]
    user = next((each for each in users if each["user"] == (name or scene.name)), {"mechanisms": [], "acls": []})
    return bool(user["mechanisms"]), {"{operation} {resourceType} {patternType}".format(**acl) for acl in user["acls"]}


def describe_leftovers(scene: Scene) -> tuple[object, ...]:
    return *describe(scene), json.loads(run(scene, "configs describe --user {name} --json"))["quotas"]


def create_acl(page, scene: Scene) -> None:
    query = "principal=User:{name}&resource_type=TOPIC&resource_name={name}&READ=on"
    fill(f"/new-acl?{query}", ("Create ACL", {}))(page, scene)


def delete_acl(page, scene: Scene) -> None:
    page.goto(f"/acls?q=User:{scene.name}")
    fill(page.get_by_role("link", name="Delete").get_attribute("href"), ("Delete ACL", {}))(page, scene)


CASES = [
    Case(
        "create a user with rights",
        given(),
        f"users create {{name}} --produce {{name}}.* --consume {{name}} --group {{name}} {OUTPUT}",
        fill(
            "/new-user",
            (
                "Create user",
                {"name": "{name}", **PASSWORD, "produce": "{name}.*", "consume": "{name}", "group": "{name}"},
            ),
        ),
        describe,
        (True, PRODUCE | CONSUME | {"READ GROUP LITERAL"}),
    ),
    Case(
        "a new user does not inherit ACLs",
        given(ADD_ACL),
        f"users create {{name}} {OUTPUT}",
        fill("/new-user", ("Create user", {"name": "{name}", **PASSWORD})),
        describe,
        (False, READ),
        "already has other ACLs",
    ),
    Case(
        "ANONYMOUS cannot be created",
        given(),
        f"users create ANONYMOUS {OUTPUT}",
        fill("/new-user", ("Create user", {"name": "ANONYMOUS", **PASSWORD})),
        lambda scene: describe(scene, "ANONYMOUS")[0],
        False,
        "not ANONYMOUS",
    ),
    Case(
        "a deleted user leaves nothing behind",
        given("configs alter --user {name} --add-config producer_byte_rate=2048", ADD_PASSWORD, ADD_ACL),
        "users delete {name}",
        fill("/delete-user?name={name}", ("Delete user", {})),
        describe_leftovers,
        (False, set(), []),
    ),
    Case(
        "a new password replaces the old one for every mechanism",
        given(ADD_PASSWORD.replace("512", "256"), ADD_PASSWORD, ADD_ACL),
        f"users set-password {{name}} {OUTPUT}",
        fill("/user?name={name}", ("Change password", PASSWORD)),
        lambda scene: (*describe(scene), list_working_mechanisms(scene.deployment, scene.name, "old")),
        (True, READ, []),
    ),
    Case(
        "grant a right",
        given(ADD_PASSWORD),
        "users grant {name} --consume {name}",
        fill("/user?name={name}", ("Grant", {"consume": "{name}"})),
        describe,
        (True, CONSUME),
    ),
    Case(
        "revoke a right",
        given(ADD_PASSWORD, "users grant {name} --consume {name} --produce {name}.*"),
        "users revoke {name} --consume {name}",
        fill("/user?name={name}", ("Revoke", {"consume": "{name}"})),
        describe,
        (True, PRODUCE),
    ),
    Case(
        "a right that a wider ACL allows is not revoked",
        given(ADD_PASSWORD, "users grant {name} --produce {name}.*"),
        "users revoke {name} --produce {name}.eu",
        fill("/user?name={name}", ("Revoke", {"produce": "{name}.eu"})),
        describe,
        (True, PRODUCE),
        "because this ACL allows it",
    ),
    *(
        Case(
            f"the login of the brokers cannot be {outcome}",
            given(ADD_PASSWORD.format(name=BROKER), user=BROKER),
            command,
            browse,
            lambda scene: describe(scene, BROKER),
            (True, set()),
            "log in to each other",
        )
        for outcome, command, browse in (
            ("deleted", f"users delete {BROKER}", fill(f"/delete-user?name={BROKER}")),
            (
                "changed",
                f"users set-password {BROKER} {OUTPUT}",
                fill(f"/user?name={BROKER}", ("Change password", PASSWORD)),
            ),
        )
    ),
    Case("create an ACL", given(), ADD_ACL, create_acl, describe, (False, READ)),
    Case(
        "delete an ACL", given(ADD_ACL), ADD_ACL.replace("add", "remove --force"), delete_acl, describe, (False, set())
    ),
]
