"""The defaults of the memory budgets, and the keys that they replace."""

import pytest

from odradek.config.builders import build_resource_limits
from odradek.config.loader import load_config
from odradek.config.validation import filter_valid_configs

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


@pytest.mark.parametrize(
    ("removed", "replacement"), [("odradek.max.producer.ids", STATE), ("odradek.queued.max.response.bytes", REQUESTS)]
)
def test_warning_about_a_removed_key_names_its_replacement(removed, replacement, caplog):
    filter_valid_configs({removed: "5"}, is_default=True)
    for (warning,) in (
        caplog.messages,
        load_config(None, {}, [f"{removed}=5"]).warnings,
        load_config(None, {"KAFKA_" + removed.upper().replace(".", "_"): "5"}, []).warnings,
    ):
        assert removed in warning and replacement in warning
