"""Garbage collector tuning."""

from __future__ import annotations

import gc

import pytest

from odradek.broker.runtime.gc_tuning import MAX_COLLECTION_S, FullCollectionPolicy, collect_and_freeze, gc_disabled


@pytest.mark.parametrize("is_enabled", [True, False])
def test_gc_disabled_restores_previous_state(is_enabled: bool) -> None:
    was_enabled = gc.isenabled()
    try:
        (gc.enable if is_enabled else gc.disable)()
        with pytest.raises(KeyError), gc_disabled():
            assert not gc.isenabled()
            raise KeyError
        assert gc.isenabled() is is_enabled, "the previous GC state is restored"
    finally:
        (gc.enable if was_enabled else gc.disable)()


@pytest.mark.parametrize(
    ("heap_sizes", "expected"),
    [([1_000_000, 100] * 100, 0), ([120] * 200, 0), ([130] * 200, 1), ([10_000_000] * 2, 1)],
    ids=["transient", "slight", "lasting", "enormous"],
)
def test_full_collection_needs_lasting_or_enormous_growth(heap_sizes: list[int], expected: int) -> None:
    heap, collections = [100], []
    policy = FullCollectionPolicy(lambda: heap[-1], lambda: collections.append(1))
    for size in heap_sizes:
        heap.append(size)
        policy.check()
    assert len(collections) == expected


@pytest.mark.parametrize(("state_bytes", "expected"), [(None, 0), (640_000_000, 0), (64_000_000, 1)])
def test_full_collection_ignores_growth_of_the_state(state_bytes: int | None, expected: int) -> None:
    heap, collections = [100], []
    policy = FullCollectionPolicy(lambda: heap[-1], lambda: collections.append(1), lambda: state_bytes)
    heap.append(10_000_000)
    for _ in range(200):
        policy.check()
    assert len(collections) == expected


@pytest.mark.parametrize(
    ("is_enabled", "promotions", "duration_s", "expected"),
    [
        (True, 0, 0, [2]),
        (True, 0, 2 * MAX_COLLECTION_S, [2, "freeze"]),
        (True, 1, 0, [1, "freeze"]),
        (False, 0, 0, ["freeze"]),
    ],
    ids=["few objects", "slow collection", "many survivors", "disabled"],
)
def test_objects_are_frozen_before_collections_get_long(
    monkeypatch: pytest.MonkeyPatch, is_enabled: bool, promotions: int, duration_s: float, expected: list[object]
) -> None:
    calls: list[object] = []
    with monkeypatch.context() as patch:
        patch.setattr(gc, "isenabled", lambda: is_enabled)
        patch.setattr(gc, "get_count", lambda: (0, 0, promotions))
        patch.setattr(gc, "collect", calls.append)
        patch.setattr(gc, "freeze", lambda: calls.append("freeze"))
        collect_and_freeze(iter([0, duration_s]).__next__)
    assert calls == expected
