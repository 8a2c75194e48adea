"""The listeners that EmbeddedBroker binds."""

from __future__ import annotations

from contextlib import closing

import pytest

from odradek.testing import EmbeddedBroker


@pytest.mark.parametrize(
    ("config", "expected"),
    [({}, "A://127.0.0.1:1,B://127.0.0.1:2"), ({"listeners": "A://localhost:3"}, "A://localhost:3")],
)
def test_advertised_listeners_are_bound_on_loopback_unless_listeners_is_set(config, expected):
    with closing(EmbeddedBroker({"advertised.listeners": "A://example.com:1,B://[::1]:2", **config})) as broker:
        broker._ensure_initialized()
        assert broker._properties["listeners"] == expected
