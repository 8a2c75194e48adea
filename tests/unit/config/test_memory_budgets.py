"""The defaults of the memory budgets."""

import pytest

from odradek.config.builders import build_resource_limits
from odradek.config.loader import load_config

STATE, REQUESTS = "odradek.state.memory.bytes", "odradek.request.memory.bytes"


@pytest.mark.parametrize(
    ("memory_bytes", "overrides", "expected"),
    [
        (512 << 20, [], (128 << 20, 64 << 20)),
        (64 << 30, [], (2 << 30, 8 << 30)),
        (512 << 20, [f"{STATE}=1000", f"{REQUESTS}=-1"], (1000, -1)),
    ],
)
def test_budgets_default_to_fractions_of_the_memory(memory_bytes, overrides, expected):
    limits = build_resource_limits(load_config(None, {}, overrides).resolver, memory_bytes)
    assert (limits[STATE], limits[REQUESTS]) == expected
