"""Garbage collector tuning."""

from __future__ import annotations

import gc

import pytest

from odradek.broker.runtime.gc_tuning import FREEZE_STEP_BYTES, FullCollectionPolicy, gc_disabled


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


def test_state_is_frozen_only_at_new_peaks(monkeypatch: pytest.MonkeyPatch) -> None:
    sizes, frozen_at, step = [], [], FREEZE_STEP_BYTES
    monkeypatch.setattr(gc, "freeze", lambda: frozen_at.append(sizes[-1]))
    policy = FullCollectionPolicy(state_bytes=lambda: sizes[-1])
    for size in (None, 0, 2 * step, 0, None, 2 * step, 4 * step):
        sizes.append(size)
        policy.check()
    assert frozen_at == [2 * step, 4 * step]
