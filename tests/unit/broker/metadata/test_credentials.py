"""SCRAM credential validation, storage and redaction."""

from __future__ import annotations

import hashlib
import hmac
from dataclasses import replace

import pytest

from odradek.broker.metadata.access import AccessImage
from odradek.broker.metadata.controller.credentials import Upsertion, describe_credentials, plan_alter_credentials
from odradek.broker.metadata.errors import (
    DuplicateResource,
    ResourceNotFound,
    UnacceptableCredential,
    UnsupportedMechanism,
    UnsupportedVersion,
)
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.security.scram import ScramCredential
from odradek.protocol.stored.cluster import RemoveUserScramCredentialRecord, UserScramCredentialRecord
from tests.unit.broker.conftest import Node

SALTED = hashlib.pbkdf2_hmac("sha256", b"secret", b"salt", 4096)
CREDENTIAL = ScramCredential(b"s", b"k", b"v", 5000)
EMPTY = MetadataImage("c", features={"metadata.version": 29})
IMAGE = replace(
    EMPTY, access=AccessImage(credentials={("u", 1): CREDENTIAL, ("u", 2): CREDENTIAL, ("a", 2): CREDENTIAL})
)


def upsertion(user: str = "u", mechanism: int = 1, iterations: int = 4096) -> Upsertion:
    return Upsertion(user, mechanism, iterations, b"salt", SALTED)


@pytest.mark.parametrize(
    ("deletions", "upsertions", "error"),
    [
        ([], [upsertion("")], UnacceptableCredential),
        ([], [upsertion(mechanism=0)], UnsupportedMechanism),
        ([], [upsertion(mechanism=3)], UnsupportedMechanism),
        ([], [upsertion(iterations=4095)], UnacceptableCredential),
        ([], [upsertion(iterations=16385)], UnacceptableCredential),
        ([], [upsertion(), upsertion()], DuplicateResource),
        ([], [upsertion(), upsertion(mechanism=2)], DuplicateResource),
        ([("u", 1)], [upsertion()], DuplicateResource),
        ([("u", 1), ("u", 2)], [], DuplicateResource),
        ([("a", 1)], [], ResourceNotFound),
        ([("", 1)], [], UnacceptableCredential),
        ([("u", 9)], [], UnsupportedMechanism),
        ([("a", 1)], [upsertion("a")], ResourceNotFound),  # the first error wins
    ],
)
def test_invalid_alteration_is_rejected(
    deletions: list[tuple[str, int]], upsertions: list[Upsertion], error: type
) -> None:
    plan = plan_alter_credentials(IMAGE, deletions, upsertions)
    assert (plan.records, [type(item.error) for item in plan.result]) == ([], [error])


def test_users_are_altered_independently() -> None:
    plan = plan_alter_credentials(IMAGE, [("u", 1)], [upsertion("new"), upsertion("bad", iterations=1)])
    assert [(item.user, item.error is None) for item in plan.result] == [("u", True), ("new", True), ("bad", False)]
    assert [type(item) for item in plan.records] == [RemoveUserScramCredentialRecord, UserScramCredentialRecord]


@pytest.mark.parametrize(("mechanism", "name"), [(1, "sha256"), (2, "sha512")])
def test_derived_keys_are_stored_instead_of_password(mechanism: int, name: str) -> None:
    [record] = plan_alter_credentials(EMPTY, [], [upsertion(mechanism=mechanism)]).records
    assert isinstance(record, UserScramCredentialRecord)
    client_key = hmac.digest(SALTED, b"Client Key", name)
    assert record.stored_key == hashlib.new(name, client_key).digest()
    assert record.server_key == hmac.digest(SALTED, b"Server Key", name)
    assert (record.salt, record.iterations) == (b"salt", 4096)
    assert SALTED not in (record.stored_key, record.server_key)


def test_scram_requires_metadata_version_11() -> None:
    old = replace(EMPTY, features={"metadata.version": 10})
    assert isinstance(plan_alter_credentials(old, [], [upsertion()]).result[0].error, UnsupportedVersion)
    assert plan_alter_credentials(replace(EMPTY, features={"metadata.version": 11}), [], [upsertion()]).records


def test_describe_returns_mechanisms_and_iterations() -> None:
    described = {item.user: list(item.credentials) for item in describe_credentials(IMAGE, ["a", "u"])}
    assert described == {"a": [(2, 5000)], "u": [(1, 5000), (2, 5000)]}
    results = describe_credentials(IMAGE, ["u", "x", "a", "a"])
    assert [(item.user, type(item.error)) for item in results] == [
        ("u", type(None)),
        ("x", ResourceNotFound),
        ("a", DuplicateResource),
    ]


def test_repr_hides_secrets() -> None:
    assert "k" not in repr(ScramCredential(b"kkkk", b"kkkk", b"kkkk", 1)).replace("Credential", "")
    assert "salt" not in repr(upsertion()) and "hidden" in repr(upsertion())


async def test_credentials_survive_restart(node: Node) -> None:
    controller = await node.start()
    await controller.execute(lambda image: plan_alter_credentials(image, [], [upsertion(), upsertion("v", 2)]))
    before = controller.image.access
    await controller.close()
    controller = await node.start()
    assert set(before.credentials) == {("u", 1), ("v", 2)}
    assert controller.image.access == before
    await controller.execute(lambda image: plan_alter_credentials(image, [("u", 1)], []))
    assert set(controller.image.access.credentials) == {("v", 2)}
    await controller.close()
