"""Decoding of metadata log batches."""

import pytest

from odradek.broker.metadata.errors import CorruptMetadata
from odradek.broker.metadata.serde import iter_metadata_batches
from odradek.protocol.records.builder import build_batch
from odradek.protocol.stored.cluster import TopicRecord


@pytest.mark.parametrize("key", [None, b"\0"])
def test_malformed_control_record_key_is_reported_as_corruption(key: bytes | None) -> None:
    with pytest.raises(CorruptMetadata):
        list(iter_metadata_batches(bytes(build_batch([(key, b"")], is_control=True))))


def test_the_creator_that_an_earlier_release_stored_is_skipped() -> None:
    topic_id, tagged_fields = bytes(range(16)), b"\x01\x90\x4e\x07\x07User:a"  # tag 10,000
    batch = build_batch([(None, b"\x01\x02\x00\x02t" + topic_id + tagged_fields)])
    [(_, records)] = iter_metadata_batches(bytes(batch))
    assert records == [(0, TopicRecord(name="t", topic_id=topic_id))]
