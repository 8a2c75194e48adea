"""Tests for quota precedence and sharing."""

from __future__ import annotations

from itertools import combinations

import pytest

from odradek.broker.quota.manager import CLIENT_ID, USER, Entity, SensorKey, extract_limits, resolve_quota

ANN, APP = "ann", "app"
BY_PRECEDENCE: tuple[tuple[Entity, SensorKey], ...] = (
    (((CLIENT_ID, APP), (USER, ANN)), SensorKey(ANN, APP)),
    (((CLIENT_ID, None), (USER, ANN)), SensorKey(ANN, APP)),
    (((USER, ANN),), SensorKey(ANN, "")),
    (((CLIENT_ID, APP), (USER, None)), SensorKey(ANN, APP)),
    (((CLIENT_ID, None), (USER, None)), SensorKey(ANN, APP)),
    (((USER, None),), SensorKey(ANN, "")),
    (((CLIENT_ID, APP),), SensorKey("", APP)),
    (((CLIENT_ID, None),), SensorKey("", APP)),
)


@pytest.mark.parametrize(("high", "low"), [*combinations(range(8), 2)])
def test_more_specific_quota_wins(high: int, low: int) -> None:
    limits = {BY_PRECEDENCE[low][0]: 1.0, BY_PRECEDENCE[high][0]: 2.0}
    assert resolve_quota(limits, ANN, APP)[:2] == (2.0, BY_PRECEDENCE[high][1])


@pytest.mark.parametrize("level", range(8))
def test_each_level_applies_only_to_matching_clients(level: int) -> None:
    entity, key = BY_PRECEDENCE[level]
    assert resolve_quota({entity: 3.0}, ANN, APP)[:2] == (3.0, key)
    other = resolve_quota({entity: 3.0}, "bob", "other")
    if None in dict(entity).values() and not {ANN, APP} & set(dict(entity).values()):
        assert other is not None and other.sensor_key == SensorKey("bob" if key.user else "", "other" * bool(key[1]))
    else:
        assert other is None


def test_empty_client_id_matches_only_user_quotas() -> None:
    limits = {entity: float(number) for number, (entity, _) in enumerate(BY_PRECEDENCE)}
    assert resolve_quota(limits, ANN, "")[:2] == (2.0, SensorKey(ANN, ""))
    assert resolve_quota(limits, "bob", "")[:2] == (5.0, SensorKey("bob", ""))
    del limits[((USER, None),)]
    assert resolve_quota(limits, "bob", "") is None


def test_limits_are_extracted_per_key() -> None:
    quotas = {((USER, ANN),): {"a": 1.0, "b": 2.0}, ((USER, None),): {"b": 3.0}}
    assert extract_limits(quotas, "a") == {((USER, ANN),): 1.0}
    assert extract_limits(quotas, "b") == {((USER, ANN),): 2.0, ((USER, None),): 3.0}
