"""Finding the source records of dead letters in stored batches."""

from __future__ import annotations

import pytest

from odradek.broker.share.dead_letter_records import find_originals
from odradek.protocol.records.builder import build_batch
from odradek.protocol.records.errors import PoolLimitExceeded
from tests.support.formats import batches


def find_values(data: bytes, *offsets: int) -> list[bytes | None]:
    return [record and record.value for record in find_originals(bytes(data), offsets, pooled=True)]


def test_markers_gaps_and_damaged_batches_have_no_record() -> None:
    damaged = build_batch([(None, b"damaged")], base_offset=6)
    damaged[-2] ^= 1
    data = (
        build_batch([(None, b"a"), (None, b"b")], producer_id=1, is_transactional=True, codec=1)
        + build_batch([(bytes(4), bytes(6))], base_offset=2, producer_id=1, is_transactional=True, is_control=True)
        + build_batch([(None, b"c")], base_offset=5)
        + damaged
        + build_batch([(None, b"d")], base_offset=7)
    )
    assert find_values(data, 1, 2, 3, 5, 6, 7, 8) == [b"b", None, None, b"c", None, b"d"]  # 8 needs another read


def test_an_invalid_header_does_not_prevent_progress() -> None:
    assert find_values(b"\xff" * 100, 0, 1) == [None]


def test_legacy_messages_are_decoded_outside_the_shared_pool() -> None:
    inner = b"".join(batches.legacy_message(b"%d" % (5 + index), magic=1, offset=index) for index in range(3))
    wrapper = batches.legacy_message(batches.compress(batches.GZIP, inner), magic=1, attributes=batches.GZIP, offset=7)
    data = batches.legacy_message(b"4", magic=0, offset=4) + wrapper
    with pytest.raises(PoolLimitExceeded):
        find_values(data, 4)
    assert [record and record.value for record in find_originals(data, [4, 5, 7], pooled=False)] == [b"4", b"5", b"7"]
