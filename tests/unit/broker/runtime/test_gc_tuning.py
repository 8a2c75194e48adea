"""Garbage collector tuning."""

from __future__ import annotations

import gc

import pytest

from odradek.broker.runtime.gc_tuning import gc_disabled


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
