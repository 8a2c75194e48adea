"""Reading and validation of partition JSON files."""

from __future__ import annotations

from pathlib import Path

import pytest

from odradek.broker.tools.cli.errors import CommandError
from odradek.broker.tools.cli.partition_json import read_partition_entries


def test_entries_are_returned_unvalidated(tmp_path: Path):
    path = tmp_path / "file"
    path.write_text('{"partitions": [{"topic": "t"}, 5]}', encoding="utf-8")
    assert read_partition_entries(str(path)) == [{"topic": "t"}, 5]


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("{", "is not valid JSON"),
        ("[]", "expected an object"),
        ('{"version": 2, "partitions": []}', "Not supported version field value 2"),
        ('{"version": 1}', "Missing partitions field"),
        ('{"partitions": {}}', "Missing partitions field"),
    ],
)
def test_malformed_file_is_rejected(tmp_path: Path, text: str, reason: str):
    path = tmp_path / "file"
    path.write_text(text, encoding="utf-8")
    with pytest.raises(CommandError, match=reason):
        read_partition_entries(str(path))


def test_missing_file_error_includes_path(tmp_path: Path):
    with pytest.raises(CommandError, match=r"Cannot read .*/nowhere: No such file or directory"):
        read_partition_entries(str(tmp_path / "nowhere"))
