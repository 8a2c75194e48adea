"""The memory that a host keeps for batches that were sent to partitions that it does not serve."""

from __future__ import annotations

import weakref
from unittest.mock import Mock

import pytest

from odradek.broker.cluster.host import ClusterHosting
from odradek.broker.cluster.rejected_batches import EXPIRY_S, RejectedBatches
from odradek.protocol.records.batch import parse_header
from odradek.protocol.records.builder import build_batch


class Name(str):
    """A string that supports weak references."""


@pytest.mark.parametrize(("length", "is_kept"), [(249, True), (32_000, False)])
async def test_impossible_topic_names_are_not_kept(length: int, is_kept: bool) -> None:
    unused = ("logs", "wal", "offloader", "prepare_log", "stop_maintenance", "refresh_metadata", "remote_stats")
    unused += ("check_release",)
    host = ClusterHosting(
        Mock(),
        partitions=Mock(find=lambda tp: None),
        max_rejected_producers=10,
        **dict.fromkeys(unused, Mock()),
    )
    batch = build_batch([(None, b"v")], timestamp=0, producer_id=1, producer_epoch=0, base_sequence=0)
    name = Name("t" * length)
    reference = weakref.ref(name)
    host.on_produce_rejected((name, 0), parse_header(batch), "")
    del name
    assert (reference() is not None) == is_kept


def test_the_oldest_rejections_are_forgotten() -> None:
    rejections = RejectedBatches(10)
    first = parse_header(build_batch([(None, b"v")], timestamp=0, producer_id=1, producer_epoch=0, base_sequence=0))
    for index in range(10):
        rejections.add(("u", index), first, 0, is_served=False)
    for sequence in range(2):
        rejections.add(("t", 0), first._replace(base_sequence=sequence), 0, is_served=False)
    assert [len(rejections.take_first(("u", index), 0)) for index in range(2)] == [0, 1]
    assert rejections.is_successor(("t", 0), first._replace(base_sequence=2))
    assert rejections.take_first(("t", 0), 0) == [first]
    rejections.expire(EXPIRY_S + 1)
    assert not rejections.is_successor(("t", 0), first._replace(base_sequence=2))
