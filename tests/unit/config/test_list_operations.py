"""Appending to and subtracting from lists."""

from __future__ import annotations

import pytest

from odradek.config.definition import AlterConfigOpType, apply_list_operation
from odradek.config.keys import BROKER_KEYS, TOPIC_KEYS

POLICY = TOPIC_KEYS["cleanup.policy"]


@pytest.mark.parametrize(
    ("stored", "operation", "text", "after"),
    [
        (None, AlterConfigOpType.APPEND, "compact", "delete,compact"),
        (None, AlterConfigOpType.APPEND, "delete", "delete"),
        ("", AlterConfigOpType.APPEND, " compact", "compact"),
        ("compact", AlterConfigOpType.APPEND, "delete,compact,delete", "compact,delete"),
        ("compact", AlterConfigOpType.APPEND, "", "compact"),
        (None, AlterConfigOpType.SUBTRACT, "delete", ""),
        ("compact,delete", AlterConfigOpType.SUBTRACT, "delete,x", "compact"),
        ("compact", AlterConfigOpType.SUBTRACT, "delete", "compact"),
        ("", AlterConfigOpType.SUBTRACT, "compact", ""),
    ],
)
def test_append_and_subtract(stored, operation, text, after):
    assert apply_list_operation(POLICY, stored, operation, text) == after


def test_list_without_default_starts_empty():
    config_key = BROKER_KEYS["log.dirs"]
    assert apply_list_operation(config_key, None, AlterConfigOpType.APPEND, "/a,/b") == "/a,/b"
