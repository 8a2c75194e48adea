"""Client quota validation, alteration and filtering."""

from __future__ import annotations

import math
from dataclasses import replace

import pytest

from odradek.broker.metadata.access import AccessImage, QuotaEntity, quota_entity
from odradek.broker.metadata.controller import quotas
from odradek.broker.metadata.controller.quotas import (
    QuotaAlteration,
    QuotaChange,
    QuotaFilter,
    describe_quotas,
    plan_alter_quotas,
)
from odradek.broker.metadata.errors import InvalidRequest, MetadataError, PolicyViolation, UnsupportedVersion
from odradek.broker.metadata.image import MetadataImage
from tests.unit.broker.conftest import Node

EMPTY = MetadataImage("c")
RATE = "producer_byte_rate"


def entity(**names: str | None) -> QuotaEntity:
    return quota_entity({kind.replace("_", "-"): name for kind, name in names.items()})


def alteration(target: QuotaEntity, *changes: tuple[str, float | None]) -> QuotaAlteration:
    return QuotaAlteration(target, tuple(QuotaChange(*item) for item in changes))


def alter_errors(*alterations: QuotaAlteration, unknown_hosts: tuple[str, ...] = ()) -> list[str | None]:
    plan = plan_alter_quotas(EMPTY, alterations, unknown_hosts)
    return [None if item.error is None else str(item.error) for item in plan.result]


@pytest.mark.parametrize(
    "target",
    [
        entity(user="u"),
        entity(user=None),
        entity(client_id="c"),
        entity(client_id=None, user="u"),
        entity(client_id=None, user=None),
    ],
)
def test_user_and_client_id_entities_accept_client_quota_keys(target: QuotaEntity) -> None:
    keys = (RATE, "consumer_byte_rate", "request_percentage", "controller_mutation_rate")
    assert alter_errors(alteration(target, *((key, 1.0) for key in keys))) == [None]
    assert alter_errors(alteration(target, ("connection_creation_rate", 1.0))) == [
        "Invalid configuration key connection_creation_rate"
    ]


@pytest.mark.parametrize("name", ["127.0.0.1", "::1", "host", None])
def test_ip_entities_accept_only_connection_rate(name: str | None) -> None:
    assert alter_errors(alteration(entity(ip=name), ("connection_creation_rate", 5.0))) == [None]
    assert alter_errors(alteration(entity(ip=name), (RATE, 5.0))) == [f"Invalid configuration key {RATE}"]


@pytest.mark.parametrize(
    ("target", "message"),
    [
        ((), "Invalid empty client quota entity"),
        (entity(color="red"), "Unhandled client quota entity type: color"),
        (entity(user=""), "Empty user not supported"),
        (entity(client_id=""), "Empty client-id not supported"),
        (entity(ip=""), "Empty ip not supported"),
        (entity(ip="x y"), "x y is not a valid IP or resolvable host."),
    ],
)
def test_invalid_entity_is_rejected(target: QuotaEntity, message: str) -> None:
    assert alter_errors(alteration(target, (RATE, 1.0)), unknown_hosts=("x y",)) == [message]


def test_ip_cannot_be_combined_with_user() -> None:
    [message] = alter_errors(alteration(entity(ip="127.0.0.1", user="u"), (RATE, 1.0)))
    assert message is not None and "should not be combined" in message


@pytest.mark.parametrize(
    ("key", "value", "message"),
    [
        (RATE, 0.0, f"Quota {RATE} must be greater than 0"),
        (RATE, -1.0, f"Quota {RATE} must be greater than 0"),
        ("request_percentage", math.nan, "Quota request_percentage must be a finite number"),
        (RATE, 1.5, f"{RATE} cannot be a fractional value."),
        (RATE, 1e30, f"Proposed value for {RATE} is too large for a LONG."),
        (RATE, 2.0000001, None),
        (RATE, 2.0**63 - 1024, None),
        ("request_percentage", 0.5, None),
        ("controller_mutation_rate", math.inf, "Quota controller_mutation_rate must be a finite number"),
        ("no_such_key", 1.0, "Invalid configuration key no_such_key"),
        ("no_such_key", None, None),  # removing an unknown key is allowed
    ],
)
def test_value_validation(key: str, value: float | None, message: str | None) -> None:
    assert alter_errors(alteration(entity(user="u"), (key, value))) == [message]


def test_connection_rate_must_be_int32() -> None:
    target = entity(ip=None)
    assert alter_errors(alteration(target, ("connection_creation_rate", 2.0**31))) == [
        "Proposed value for connection_creation_rate is too large for an INT."
    ]
    assert alter_errors(alteration(target, ("connection_creation_rate", 1.5))) == [
        "connection_creation_rate cannot be a fractional value."
    ]


def test_duplicate_entity_or_key_is_rejected() -> None:
    target = entity(user="u")
    plan = plan_alter_quotas(EMPTY, [alteration(target, (RATE, 1.0)), alteration(target, (RATE, 2.0))], ())
    assert (plan.records, [str(item.error) for item in plan.result]) == (
        [],
        ["Ignoring duplicate entity ClientQuotaEntity(entries={user=u})"],
    )
    plan = plan_alter_quotas(EMPTY, [alteration(target, (RATE, 1.0), (RATE, None))], ())
    assert plan.records == [] and isinstance(plan.result[0].error, InvalidRequest)


def test_entities_are_altered_atomically_and_independently() -> None:
    bad = alteration(entity(user="u"), (RATE, 1.0), ("consumer_byte_rate", -1.0))
    plan = plan_alter_quotas(EMPTY, [bad, alteration(entity(user="v"), (RATE, 1.0))], ())
    assert [item.error is None for item in plan.result] == [False, True]
    assert len(plan.records) == 1


def test_only_changed_values_are_recorded() -> None:
    target = entity(user="u")
    image = replace(EMPTY, access=AccessImage(quotas={target: {RATE: 1.0}}))
    assert plan_alter_quotas(image, [alteration(target, (RATE, 1.0), ("consumer_byte_rate", None))], ()).records == []
    assert len(plan_alter_quotas(image, [alteration(target, (RATE, None))], ()).records) == 1


def test_records_per_request_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(quotas, "MAX_RECORDS_PER_OPERATION", 1)
    with pytest.raises(PolicyViolation):
        plan_alter_quotas(EMPTY, [alteration(entity(user=name), (RATE, 1.0)) for name in "ab"], ())


ENTITIES = {
    "user": entity(user="u"),
    "default user": entity(user=None),
    "client": entity(client_id="c"),
    "both": entity(user="u", client_id="c"),
    "default client": entity(user="u", client_id=None),
    "address": entity(ip="127.0.0.1"),
}
IMAGE_WITH_QUOTAS = replace(EMPTY, access=AccessImage(quotas={item: {RATE: 1.0} for item in ENTITIES.values()}))


def matching_names(*filters: tuple[str, int, str | None], strict: bool = False) -> set[str]:
    hits = [
        target
        for target, _ in describe_quotas(IMAGE_WITH_QUOTAS, [QuotaFilter(*item) for item in filters], strict=strict)
    ]
    return {name for name, target in ENTITIES.items() if target in hits}


def test_filters() -> None:
    assert matching_names() == set(ENTITIES)
    assert matching_names(strict=True) == set()
    assert matching_names(("user", 0, "u")) == {"user", "both", "default client"}
    assert matching_names(("user", 0, "u"), strict=True) == {"user"}
    assert matching_names(("user", 1, None)) == {"default user"}
    assert matching_names(("user", 2, None)) == {"user", "default user", "both", "default client"}
    assert matching_names(("user", 0, "u"), ("client-id", 1, None)) == {"default client"}
    assert matching_names(("client-id", 2, None), strict=True) == {"client"}
    assert matching_names(("ip", 2, None)) == {"address"}


@pytest.mark.parametrize(
    ("filters", "error"),
    [
        ([("", 0, "x")], InvalidRequest),
        ([("color", 0, "x")], UnsupportedVersion),
        ([("user", 0, "x"), ("user", 1, None)], InvalidRequest),
        ([("user", 0, None)], InvalidRequest),
        ([("user", 1, "x")], InvalidRequest),
        ([("user", 2, "x")], InvalidRequest),
        ([("user", 3, None)], InvalidRequest),
        ([("user", 0, "x"), ("ip", 2, None)], InvalidRequest),
    ],
)
def test_invalid_filters_are_rejected(filters: list[tuple[str, int, str | None]], error: type[MetadataError]) -> None:
    with pytest.raises(error):
        matching_names(*filters)


async def test_quotas_survive_restart(node: Node) -> None:
    controller = await node.start()
    target = entity(user=None, client_id="c")
    await controller.execute(lambda image: plan_alter_quotas(image, [alteration(target, (RATE, 7.0))], ()))
    await controller.close()
    controller = await node.start()
    assert controller.image.access.quotas == {target: {RATE: 7.0}}
    await controller.close()
