"""ACL validation, creation, filtering and deletion."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from itertools import count
from types import NoneType

import pytest

from odradek.broker.metadata.access import AccessImage, AccessImageBuilder, AclTable
from odradek.broker.metadata.controller import acls
from odradek.broker.metadata.controller.acls import matches, plan_create_acls, plan_delete_acls
from odradek.broker.metadata.errors import InvalidRequest, PolicyViolation, UnsupportedVersion
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.security.acl import Acl, AclFilter
from tests.unit.broker.conftest import Node

EMPTY = MetadataImage("c")
TOPIC, GROUP, CLUSTER = 2, 3, 4
LITERAL, PREFIXED, ANY, MATCH = 3, 4, 1, 2
ACL = Acl(TOPIC, "t", LITERAL, "User:a", "*", 3, 3)
MATCH_ALL = AclFilter(1, None, ANY, None, None, 1, 1)


@pytest.fixture
def new_id() -> Callable[[], bytes]:
    numbers = count(1)
    return lambda: next(numbers).to_bytes(16, "big")


def make_image(*rules: Acl) -> MetadataImage:
    table = AclTable({bytes([index]) * 16: acl for index, acl in enumerate(rules, 1)})
    return replace(EMPTY, access=AccessImage(acls=table))


@pytest.mark.parametrize(
    ("acl", "message"),
    [
        (ACL._replace(resource_type=CLUSTER), "The only valid name for the CLUSTER resource is kafka-cluster"),
        (ACL._replace(resource_name=""), "Invalid empty resource name"),
        *((ACL._replace(resource_type=kind), f"Invalid resourceType {kind}") for kind in (0, 1, 8)),
        *((ACL._replace(pattern_type=kind), f"Invalid patternType {kind}") for kind in (0, 1, 2, 5)),
        *((ACL._replace(operation=number), f"Invalid operation {number}") for number in (0, 1, 16)),
        *((ACL._replace(permission_type=number), f"Invalid permissionType {number}") for number in (0, 1, 4)),
        (ACL._replace(principal="alice"), "Could not parse principal from `alice`"),
        (ACL._replace(host=""), "Host pattern cannot be null or empty"),
    ],
)
def test_invalid_acl_is_rejected(acl: Acl, message: str, new_id: Callable[[], bytes]) -> None:
    plan = plan_create_acls(EMPTY, [acl, ACL], new_id)
    error, created = plan.result
    assert isinstance(error, InvalidRequest) and str(error).startswith(message)
    assert created is None and len(plan.records) == 1


@pytest.mark.parametrize(
    ("host", "level", "error_type"),
    [
        ("10.0.0.0/8", 31, UnsupportedVersion),
        *((host, 32, InvalidRequest) for host in ("10.0.0.0/33", "fe80::%eth0/64", "fe80::%/64", "fe80::%1x/64")),
        *((host, 32, NoneType) for host in ("10.0.0.0/8", "fe80::%1/64", "[fe80::%1]/64")),
    ],
)
def test_cidr_block_must_be_valid_and_enabled(
    host: str, level: int, error_type: type, new_id: Callable[[], bytes]
) -> None:
    plan = plan_create_acls(replace(EMPTY, features={"metadata.version": level}), [ACL._replace(host=host)], new_id)
    assert type(plan.result[0]) is error_type and len(plan.records) == (error_type is NoneType)


def test_creating_existing_acl_writes_no_record(new_id: Callable[[], bytes]) -> None:
    assert plan_create_acls(make_image(ACL), [ACL], new_id).records == []
    plan = plan_create_acls(EMPTY, [ACL, ACL, ACL._replace(host="h")], new_id)
    assert (len(plan.records), plan.result) == (2, [None, None, None])


ACLS = {
    "literal": ACL,
    "wildcard": ACL._replace(resource_name="*"),
    "prefix": ACL._replace(resource_name="te", pattern_type=PREFIXED),
    "prefix star": ACL._replace(resource_name="*", pattern_type=PREFIXED),
    "group": ACL._replace(resource_type=GROUP),
    "deny": ACL._replace(permission_type=2, operation=4, principal="User:b", host="h"),
}


def matching_names(**values: object) -> set[str]:
    acl_filter = MATCH_ALL._replace(**values)
    return {name for name, acl in ACLS.items() if matches(acl_filter, acl)}


def test_filters() -> None:
    assert matching_names() == set(ACLS)
    assert matching_names(resource_type=GROUP) == {"group"}
    assert matching_names(pattern_type=PREFIXED) == {"prefix", "prefix star"}
    assert matching_names(resource_name="t") == {"literal", "group", "deny"}
    assert matching_names(resource_name="te", pattern_type=LITERAL) == set()
    assert matching_names(resource_name="test", pattern_type=MATCH) == {"wildcard", "prefix"}
    assert matching_names(resource_name="t", pattern_type=MATCH) == {"literal", "wildcard", "group", "deny"}
    assert (
        matching_names(principal="User:b")
        == matching_names(host="h")
        == matching_names(operation=4)
        == matching_names(permission_type=2)
        == {"deny"}
    )
    assert matching_names(operation=99) == matching_names(resource_type=0) == matching_names(pattern_type=0) == set()


def test_delete_reports_matches_per_filter_and_removes_each_acl_once() -> None:
    image = make_image(*ACLS.values())
    plan = plan_delete_acls(image, [MATCH_ALL._replace(resource_name="t"), MATCH_ALL._replace(resource_type=GROUP)])
    assert [len(result.deleted) for result in plan.result] == [3, 1]
    assert len(plan.records) == 3
    plan = plan_delete_acls(image, [MATCH_ALL._replace(resource_name="none")])
    assert (plan.records, list(plan.result[0].deleted), plan.result[0].error) == ([], [], None)


@pytest.mark.parametrize(
    ("acl_filter", "message"),
    [
        (MATCH_ALL._replace(resource_type=0), "Unknown patternFilter."),
        (MATCH_ALL._replace(pattern_type=9), "Unknown patternFilter."),
        (MATCH_ALL._replace(operation=0), "Unknown entryFilter."),
        (MATCH_ALL._replace(permission_type=9), "Unknown entryFilter."),
    ],
)
def test_invalid_filter_deletes_nothing(acl_filter: AclFilter, message: str) -> None:
    plan = plan_delete_acls(make_image(ACL), [acl_filter])
    assert (plan.records, str(plan.result[0].error)) == ([], message)


def test_records_per_request_are_limited(monkeypatch: pytest.MonkeyPatch, new_id: Callable[[], bytes]) -> None:
    monkeypatch.setattr(acls, "MAX_RECORDS_PER_OPERATION", 1)
    with pytest.raises(PolicyViolation):
        plan_create_acls(EMPTY, [ACL, ACL._replace(host="h")], new_id)
    with pytest.raises(PolicyViolation):
        plan_delete_acls(make_image(ACL, ACL._replace(host="h")), [MATCH_ALL])


async def test_acls_survive_restart(node: Node, new_id: Callable[[], bytes]) -> None:
    controller = await node.start()
    await controller.execute(lambda image: plan_create_acls(image, [ACL], new_id))
    await controller.close()
    controller = await node.start()
    assert list(controller.image.access.acls.values()) == [ACL]
    await controller.execute(lambda image: plan_delete_acls(image, [MATCH_ALL]))
    assert not controller.image.access.acls
    await controller.close()


@pytest.mark.parametrize("limit", ["MAX_FILTER_COMPARISONS", "MAX_FILTER_MATCHES"])
def test_cost_of_deletion_filters_is_bounded(limit: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(acls, limit, 6)
    image = make_image(ACL, ACL._replace(resource_name="u"))
    assert len(plan_delete_acls(image, [MATCH_ALL] * 3).records) == 2
    with pytest.raises(PolicyViolation):
        plan_delete_acls(image, [MATCH_ALL] * 4)


def test_changing_one_acl_neither_hashes_nor_compares_the_others(new_id: Callable[[], bytes]) -> None:
    visits = []

    class Name(str):
        def __hash__(self) -> int:
            visits.append(self)
            return super().__hash__()

        def __eq__(self, other: object) -> bool:
            visits.append(self)
            return super().__eq__(other)

    image = make_image(ACL, *(ACL._replace(resource_name=Name(number)) for number in range(100)))
    visits.clear()
    builder = AccessImageBuilder(image.access)
    created = plan_create_acls(image, [ACL, ACL._replace(host="h")], new_id).records
    for record in *created, *plan_delete_acls(image, [AclFilter(*ACL)]).records:
        builder.replay(record)
    changed = builder.build().acls
    assert len(created) == 1 and not changed.find_ids(ACL) and changed.find_ids(ACL._replace(host="h"))
    assert image.access.acls.find_ids(ACL) and not visits


def test_exact_filter_deletes_every_copy_of_an_acl() -> None:
    image = make_image(ACL, ACL._replace(host="h"), ACL, ACL)
    first, _, *others = image.access.acls
    image.access.acls.remove(first)
    assert [record.id for record in plan_delete_acls(image, [AclFilter(*ACL)]).records] == others
