"""Offset and time index checks."""

from __future__ import annotations

import pytest

from odradek.broker.tools.verify.findings import FindingCollector
from odradek.broker.tools.verify.indexes import IndexToCheck, OffsetIndexChecker, TimeIndexChecker, read_entries
from odradek.broker.tools.verify.overlay import read_sparse_file
from odradek.protocol.records.batch import parse_header
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.segment.indexes import OFFSET_ENTRY, TIME_ENTRY
from tests.support.formats import batches

BASE_OFFSET = 100
# (position, header): ten batches of two records each, from offset 100 on, at times 1000, 1010, …
BATCHES = [
    (
        number * 200,
        parse_header(batches.from_values("a", "b", base_offset=BASE_OFFSET + 2 * number, timestamp=1000 + 10 * number)),
    )
    for number in range(10)
]


def make_check_input(data: bytes, *, may_be_preallocated: bool = False) -> IndexToCheck:
    return IndexToCheck("path", BASE_OFFSET, data, FindingCollector(), may_be_preallocated)


def check_offset_index(
    *entries: tuple[int, int], trailing_bytes: bytes = b"", may_be_preallocated: bool = False
) -> list[str]:
    index = make_check_input(
        b"".join(OFFSET_ENTRY.pack(*entry) for entry in entries) + trailing_bytes,
        may_be_preallocated=may_be_preallocated,
    )
    checker = OffsetIndexChecker(index)
    for position, header in BATCHES:
        checker.check_batch(position, header)
    checker.finish(2000)
    return [finding.kind for finding in index.findings.to_list()]


def check_time_index(
    *entries: tuple[int, int], trailing_bytes: bytes = b"", may_be_preallocated: bool = False
) -> list[str]:
    index = make_check_input(
        b"".join(TIME_ENTRY.pack(*entry) for entry in entries) + trailing_bytes, may_be_preallocated=may_be_preallocated
    )
    checker = TimeIndexChecker(index)
    for _, header in BATCHES:
        checker.check_batch(header)
    checker.finish()
    return [finding.kind for finding in index.findings.to_list()]


def test_valid_offset_entries_are_accepted() -> None:
    assert check_offset_index() == []
    assert check_offset_index((3, 200), (7, 600), (19, 1800)) == []


def test_entry_for_multi_batch_append_is_accepted() -> None:
    assert check_offset_index((7, 200), (19, 800)) == []


@pytest.mark.parametrize(
    ("entries", "kind"),
    [
        ([(3, 201)], "index-position"),
        ([(3, 200), (9, 2000)], "index-position"),
        ([(2, 200)], "index-offset"),
        ([(7, 200), (9, 400)], "index-offset"),
        ([(3, 200), (3, 400)], "index-order"),
        ([(5, 400), (3, 600)], "index-order"),
        ([(3, 400), (5, 400)], "index-order"),
    ],
)
def test_invalid_offset_entries_are_reported(entries: list[tuple[int, int]], kind: str) -> None:
    assert check_offset_index(*entries) == [kind]


def test_trailing_zeros_are_accepted_only_if_preallocated() -> None:
    assert check_offset_index((3, 200), trailing_bytes=bytes(80), may_be_preallocated=True) == []
    assert check_offset_index((3, 200), trailing_bytes=bytes(80)) == ["index-size"]
    assert check_offset_index((3, 200), trailing_bytes=b"\1\2\3") == ["index-size"]
    assert check_offset_index(trailing_bytes=bytes(8)) == ["index-size"]
    assert check_time_index((1090, 19), trailing_bytes=bytes(120), may_be_preallocated=True) == []


def test_valid_time_entries_are_accepted() -> None:
    assert check_time_index((1000, 1), (1050, 11), (1090, 19)) == []
    # Older Kafka versions indexed the record's offset instead of the batch's last offset.
    assert check_time_index((1000, 0), (1050, 10), (1090, 18)) == []


@pytest.mark.parametrize(
    ("entries", "kind"),
    [
        ([(1000, 1), (1051, 11), (1090, 19)], "timeindex-entry"),
        ([(1000, 3), (1090, 19)], "timeindex-entry"),
        ([(1090, 19), (1100, 25)], "timeindex-entry"),
        ([(1050, 11), (1040, 13)], "timeindex-order"),
        ([(1050, 11), (1090, 9)], "timeindex-order"),
        ([(1000, 1)], "timeindex-incomplete"),
        ([], "timeindex-incomplete"),
    ],
)
def test_invalid_time_entries_are_reported(entries: list[tuple[int, int]], kind: str) -> None:
    assert check_time_index(*entries) == [kind]


@pytest.mark.parametrize(("timestamp", "is_valid"), [(0, True), (1000, False)])
def test_time_entry_of_zeros_is_valid_only_for_timestamp_zero(timestamp: int, is_valid: bool) -> None:
    index = make_check_input(bytes(TIME_ENTRY.size))
    checker = TimeIndexChecker(index)
    checker.check_batch(BATCHES[0][1]._replace(max_timestamp=timestamp))
    checker.finish()
    assert (index.findings.to_list() == []) == is_valid


def test_active_segment_may_lack_final_entry_after_crash() -> None:
    assert check_time_index((1000, 1), may_be_preallocated=True) == []


@pytest.mark.parametrize("garbage_position", [None, 4095, 4096, 300_000, (1 << 20) - 1])
def test_hole_of_a_preallocated_index_is_not_read_but_data_in_it_is(tmp_path, garbage_position):
    with open(path := tmp_path / "0.timeindex", "wb") as file:
        file.write(TIME_ENTRY.pack(1000, 1))
        file.truncate(1 << 20)
        if garbage_position is not None:
            file.seek(garbage_position)
            file.write(b"x")
    data, hole_bytes = read_sparse_file(PosixFileSystem(), str(path))
    assert data + bytes(hole_bytes) == path.read_bytes()
    if garbage_position is None and path.stat().st_blocks < 256:  # the file system has holes
        assert len(data) < 1 << 17
    sparse, whole = make_check_input(data)._replace(hole_bytes=hole_bytes), make_check_input(path.read_bytes())
    assert read_entries(sparse, TIME_ENTRY, "timeindex") == read_entries(whole, TIME_ENTRY, "timeindex")
    assert sparse.findings.to_list() == whole.findings.to_list()
