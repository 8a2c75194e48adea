"""Only the errors that healthy clients receive are set apart."""

from __future__ import annotations

import pytest

from odradek.broker.web.console.model import RequestErrorRow
from odradek.broker.web.console.readers.request_errors import MAX_EXPECTED_COUNT, is_expected


@pytest.mark.parametrize(
    ("api", "error", "total", "topic_exists", "expected"),
    [
        ("Metadata", "UNKNOWN_TOPIC_OR_PARTITION", 1, True, True),
        ("Metadata", "UNKNOWN_TOPIC_OR_PARTITION", 1, False, False),
        ("Produce", "UNKNOWN_TOPIC_OR_PARTITION", 1, True, False),
        ("CreateTopics", "TOPIC_ALREADY_EXISTS", 1, True, True),
        ("CreateTopics", "TOPIC_ALREADY_EXISTS", MAX_EXPECTED_COUNT + 1, True, False),
    ],
)
def test_startup_errors(api: str, error: str, total: int, topic_exists: bool, expected: bool) -> None:
    row = RequestErrorRow(api, error, "", False, "orders", "", "app", "", "", total, 0, 1)
    assert is_expected(row, topic_exists=topic_exists) == expected
