"""Tests for the SCRAM credential, ACL and client quota APIs against a real controller."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import partial
from typing import Any

import pytest

from odradek.broker.api.admin.quotas import ClientQuotasApi
from odradek.broker.api.admin.security import AclsApi, ScramCredentialsApi
from odradek.broker.metadata.access import AccessImage
from odradek.broker.metadata.controller.base import Controller
from odradek.broker.security.acl import Acl
from odradek.broker.security.audit import AuditLog
from odradek.broker.security.authorizer import StandardAuthorizer
from odradek.broker.security.scram import ScramCredential
from odradek.config.constants import ANONYMOUS_PRINCIPAL
from odradek.config.views import AuthorizerConfig
from odradek.protocol.messages.alter_client_quotas import (
    AlterClientQuotasRequest,
    OpData,
    RequestEntityData,
    RequestEntryData,
)
from odradek.protocol.messages.alter_user_scram_credentials import (
    AlterUserScramCredentialsRequest,
    ScramCredentialDeletion,
    ScramCredentialUpsertion,
)
from odradek.protocol.messages.create_acls import AclCreation, CreateAclsRequest
from odradek.protocol.messages.delete_acls import DeleteAclsFilter, DeleteAclsRequest
from odradek.protocol.messages.describe_acls import DescribeAclsRequest
from odradek.protocol.messages.describe_client_quotas import ComponentData, DescribeClientQuotasRequest
from odradek.protocol.messages.describe_user_scram_credentials import DescribeUserScramCredentialsRequest, UserName
from tests.unit.broker.conftest import SendRequest

# --- credentials


def upsertion(name: str, iterations: int = 4096) -> ScramCredentialUpsertion:
    return ScramCredentialUpsertion(name=name, mechanism=1, iterations=iterations, salt=b"s", salted_password=b"p")


async def test_credentials_are_altered_by_user_and_described_without_secrets(
    send_request: SendRequest, controller: Controller
) -> None:
    api = ScramCredentialsApi(controller, lambda: controller.image)
    request = AlterUserScramCredentialsRequest(
        deletions=[ScramCredentialDeletion(name="x", mechanism=1)], upsertions=[upsertion("u"), upsertion("v", 1)]
    )
    altered = await send_request(api, request, 0)
    assert [(item.user, item.error_code) for item in altered.results] == [("x", 91), ("u", 0), ("v", 93)]
    assert all(item.error_message for item in altered.results if item.error_code)
    for users in (None, []):
        described = await send_request(api, DescribeUserScramCredentialsRequest(users=users), 0)
        [result] = described.results
        assert (described.error_code, result.user, result.error_code) == (0, "u", 0)
        assert [(item.mechanism, item.iterations) for item in result.credential_infos] == [(1, 4096)]
    sent_request = DescribeUserScramCredentialsRequest(users=[UserName(name="v")])
    assert [item.error_code for item in (await send_request(api, sent_request, 0)).results] == [91]


async def test_closed_controller_fails_every_user(send_request: SendRequest, controller: Controller) -> None:
    api = ScramCredentialsApi(controller, lambda: controller.image)
    await controller.close()
    altered = await send_request(api, AlterUserScramCredentialsRequest(deletions=[], upsertions=[upsertion("u")]), 0)
    assert [(item.user, item.error_code) for item in altered.results] == [("u", 41)]


# --- ACLs


def creation(name: str) -> AclCreation:
    return AclCreation(
        resource_type=2, resource_name=name, principal="User:a", host="*", operation=3, permission_type=3
    )


MATCH_ANY = {"resource_type_filter": 1, "pattern_type_filter": 1, "operation": 1, "permission_type": 1}
NULL_NAME_FILTERS = dict.fromkeys(("resource_name_filter", "principal_filter", "host_filter"))


@pytest.mark.parametrize("version", [1, 2, 3])
async def test_acl_apis_without_authorizer_return_security_disabled(
    send_request: SendRequest, controller: Controller, version: int
) -> None:
    api = AclsApi(controller, lambda: controller.image, lambda: b"i" * 16)
    described = await send_request(api, DescribeAclsRequest(**MATCH_ANY, **NULL_NAME_FILTERS), version)
    assert (described.error_code, described.error_message) == (54, "No Authorizer is configured on the broker")
    created = await send_request(api, CreateAclsRequest(creations=[creation("t"), creation("")]), version)
    assert [(item.error_code, item.error_message) for item in created.results] == [
        (54, "No Authorizer is configured.")
    ] * 2
    deleted = await send_request(
        api, DeleteAclsRequest(filters=[DeleteAclsFilter(**MATCH_ANY, **NULL_NAME_FILTERS)]), version
    )
    assert [(item.error_code, item.matching_acls) for item in deleted.filter_results] == [(54, [])]


@pytest.mark.parametrize("version", [1, 2, 3])
async def test_acls_are_created_described_and_deleted(
    send_request: SendRequest, controller: Controller, version: int
) -> None:
    ids = iter(range(1, 99))
    api = AclsApi(controller, lambda: controller.image, lambda: next(ids).to_bytes(16, "big"))
    authorizer = StandardAuthorizer(AuthorizerConfig(frozenset({ANONYMOUS_PRINCIPAL}), False), AuditLog(lambda: 0))
    send_request = partial(send_request, authorizer=authorizer)
    rules = [creation("t"), creation(""), creation("t"), creation("u")]
    rules[2].operation = 4
    created = await send_request(api, CreateAclsRequest(creations=rules), version)
    assert [item.error_code for item in created.results] == [0, 42, 0, 0]
    described = await send_request(api, DescribeAclsRequest(**MATCH_ANY, **NULL_NAME_FILTERS), version)
    assert described.error_code == 0
    assert [(item.resource_name, item.pattern_type, len(item.acls)) for item in described.resources] == [
        ("t", 3, 2),
        ("u", 3, 1),
    ]
    filters = [
        DeleteAclsFilter(**MATCH_ANY, **(NULL_NAME_FILTERS | {"resource_name_filter": "t"})),
        DeleteAclsFilter(**(MATCH_ANY | {"operation": 0}), **NULL_NAME_FILTERS),
    ]
    deleted = await send_request(api, DeleteAclsRequest(filters=filters), version)
    assert [(item.error_code, len(item.matching_acls)) for item in deleted.filter_results] == [(0, 2), (42, 0)]
    assert [acl.resource_name for acl in controller.image.access.acls.values()] == ["u"]


class ScannedMapping(Mapping):
    """Fails if more than 100 keys are scanned without yielding to the event loop."""

    def __init__(self, entries: dict) -> None:
        self._entries = entries

    def __getitem__(self, key: object) -> Any:
        return self._entries[key]

    def __len__(self) -> int:
        return len(self._entries)

    def __iter__(self) -> Iterator:
        scanned: list[object] = []
        for key in self._entries:
            scanned.append(key)
            assert len(scanned) <= 100
            asyncio.get_running_loop().call_soon(scanned.clear)
            yield key


async def test_scans_of_acls_and_users_yield_to_the_event_loop(
    send_request: SendRequest, controller: Controller, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("odradek.broker.runtime.slicing.SLICE_NS", 0)
    names, credential = list(map(str, range(300))), ScramCredential(b"s", b"k", b"v", 4096)
    access = AccessImage(
        acls=ScannedMapping({name.encode(): Acl(2, name, 3, "User:a", "*", 3, 3) for name in names}),
        credentials=ScannedMapping({(name, mechanism): credential for name in names for mechanism in (2, 1)}),
    )
    image = replace(controller.image, access=access)
    authorizer = StandardAuthorizer(AuthorizerConfig(frozenset({ANONYMOUS_PRINCIPAL}), False), AuditLog(lambda: 0))
    request = DescribeAclsRequest(**MATCH_ANY, **(NULL_NAME_FILTERS | {"resource_name_filter": "7"}))
    described = await send_request(AclsApi(controller, lambda: image, bytes), request, 3, authorizer=authorizer)
    assert [item.resource_name for item in described.resources] == ["7"]
    api = ScramCredentialsApi(controller, lambda: image)
    for users, expected in (None, sorted(names)), ([UserName(name="7")], ["7"]):
        described = await send_request(api, DescribeUserScramCredentialsRequest(users=users), 0)
        assert [item.user for item in described.results if not item.error_code] == expected


# --- quotas


def entry(key: str, value: float, *, remove: bool = False, **entity: str | None) -> RequestEntryData:
    return RequestEntryData(
        entity=[RequestEntityData(entity_type=kind, entity_name=name) for kind, name in entity.items()],
        ops=[OpData(key=key, value=value, remove=remove)],
    )


@pytest.mark.parametrize("version", [0, 1])
async def test_quotas_are_set_described_and_removed(
    send_request: SendRequest, controller: Controller, version: int
) -> None:
    api = ClientQuotasApi(controller, lambda: controller.image)
    entries = [
        entry("producer_byte_rate", 10.0, user="u"),
        entry("producer_byte_rate", -1.0, user="v"),
        entry("connection_creation_rate", 5.0, ip="127.0.0.1"),
        entry("connection_creation_rate", 5.0, ip="no host at all"),
    ]
    altered = await send_request(api, AlterClientQuotasRequest(entries=entries), version)
    assert [item.error_code for item in altered.entries] == [0, 42, 0, 42]
    assert altered.entries[3].error_message == "no host at all is not a valid IP or resolvable host."
    described = await send_request(api, DescribeClientQuotasRequest(components=[]), version)
    assert [
        ([(part.entity_type, part.entity_name) for part in item.entity], [(v.key, v.value) for v in item.values])
        for item in described.entries
    ] == [
        ([("user", "u")], [("producer_byte_rate", 10.0)]),
        ([("ip", "127.0.0.1")], [("connection_creation_rate", 5.0)]),
    ]
    await send_request(
        api, AlterClientQuotasRequest(entries=[entry("producer_byte_rate", 0, remove=True, user="u")]), version
    )
    assert list(controller.image.access.quotas) == [(("ip", "127.0.0.1"),)]


async def test_validate_only_does_not_alter_quotas(send_request: SendRequest, controller: Controller) -> None:
    api = ClientQuotasApi(controller, lambda: controller.image)
    request = AlterClientQuotasRequest(entries=[entry("producer_byte_rate", 10.0, user="u")], validate_only=True)
    assert [item.error_code for item in (await send_request(api, request, 1)).entries] == [0]
    assert not controller.image.access.quotas


async def test_unsupported_quota_entity_type_is_rejected(send_request: SendRequest, controller: Controller) -> None:
    api = ClientQuotasApi(controller, lambda: controller.image)
    components = [ComponentData(entity_type="color", match_type=0, match="red")]
    described = await send_request(api, DescribeClientQuotasRequest(components=components), 1)
    assert (described.error_code, described.error_message, described.entries) == (
        35,
        "Unsupported entity type color",
        None,
    )
