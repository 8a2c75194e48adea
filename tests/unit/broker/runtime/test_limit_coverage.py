"""Every named limit and every kind of stored state has an attack in tests/support/faults/tenant_attacks/."""

from odradek.broker.runtime.limits import ResourceLimits
from odradek.broker.runtime.state_budget import StateKind
from tests.support.faults.tenant_attacks.registry import load_areas

ATTACKS = [attack for area in load_areas().values() for attack in area.attacks]
MAX_NAMED_LIMITS = 15
"""An operator must know each of them. Derive a new bound from a budget instead."""


def test_named_limits_are_few_and_each_has_an_attack():
    names = {limit.name for limit in ResourceLimits()}
    assert names == {attack.bound for attack in ATTACKS if isinstance(attack.bound, str)}
    assert len(names) <= MAX_NAMED_LIMITS


def test_every_kind_of_state_has_an_attack():
    assert {attack.kind for attack in ATTACKS if attack.kind} == set(StateKind)
