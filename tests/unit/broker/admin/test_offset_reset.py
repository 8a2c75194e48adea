"""The offset reset rule of the command-line tools and the console."""

from __future__ import annotations

import pytest

from odradek.broker.admin.offset_reset import NoCommittedOffset, OffsetReset
from odradek.broker.client.cluster import TopicPartition
from odradek.protocol.messages.list_offsets import EARLIEST, LATEST, UNKNOWN_OFFSET

PARTITION = TopicPartition("t", 0)
OFFSETS_BY_TIMESTAMP = {EARLIEST: 10, LATEST: 20, 1000: 15, 2000: 25, 3000: UNKNOWN_OFFSET}


def plan(reset: OffsetReset, committed: int | None) -> tuple[int, int | None]:
    listed = {each: {PARTITION: OFFSETS_BY_TIMESTAMP[each]} for each in reset.required_timestamps(committed)}
    return reset.plan(PARTITION, committed, listed)


@pytest.mark.parametrize(
    ("reset", "committed", "offset", "requested"),
    [
        (OffsetReset("earliest"), 12, 10, 10),
        (OffsetReset("latest"), 12, 20, 20),
        (OffsetReset("current"), 0, 0, 0),
        (OffsetReset("current"), None, 20, 20),
        (OffsetReset("time", 1000), None, 15, 15),
        (OffsetReset("time", 2000), None, 25, 25),
        (OffsetReset("time", 3000), None, 20, None),
        (OffsetReset("offset", 15), None, 15, 15),
        (OffsetReset("offset", 21), 12, 20, 21),
        (OffsetReset("shift", 11), 0, 11, 11),
        (OffsetReset("shift", -13), 12, 10, -1),
    ],
)
def test_new_offset(reset: OffsetReset, committed: int | None, offset: int, requested: int | None) -> None:
    assert plan(reset, committed) == (offset, requested)


def test_shift_needs_a_committed_offset() -> None:
    with pytest.raises(NoCommittedOffset):
        plan(OffsetReset("shift", 1), None)
