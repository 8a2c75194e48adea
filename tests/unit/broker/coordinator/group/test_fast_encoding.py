"""The hand-written encoders produce the same bytes as the generic ones."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from odradek.broker.coordinator.group.records import (
    CommittedOffset,
    OffsetKey,
    offset_record,
    parse_offset_key,
    parse_offset_value,
)
from odradek.protocol.codec.serde import encode_bytes
from odradek.protocol.records.builder import build_batch
from odradek.protocol.records.key_value import build_key_value_batch
from odradek.protocol.stored.group import OffsetCommitKey, OffsetCommitValue
from tests.support.sim.groups import offset_fields

names = st.text(max_size=40)
int64s = st.integers(-(1 << 63), (1 << 63) - 1)
int32s = st.integers(-(1 << 31), (1 << 31) - 1)


@pytest.mark.slow
@settings(max_examples=100, deadline=None)
@given(
    st.builds(OffsetKey, names, names, int32s),
    st.builds(
        CommittedOffset,
        int64s,
        int32s,
        st.text(max_size=300),
        int64s,
        expire_timestamp_ms=st.just(-1),
        topic_id=st.one_of(st.just(bytes(16)), st.binary(min_size=16, max_size=16)),
    ),
)
def test_offset_record_matches_codec(key: OffsetKey, committed: CommittedOffset) -> None:
    record = offset_record(key, committed)
    stored_key = OffsetCommitKey(group=key.group_id, topic=key.topic, partition=key.partition)
    value = OffsetCommitValue(
        offset=committed.offset,
        leader_epoch=committed.leader_epoch,
        metadata=committed.metadata,
        commit_timestamp=committed.commit_timestamp_ms,
        topic_id=committed.topic_id,
    )
    assert record.key == b"\x00\x01" + encode_bytes(stored_key, 0)
    assert record.value == b"\x00\x04" + encode_bytes(value, 4)
    assert record.parsed == (parse_offset_key(record.key), committed)
    parsed = parse_offset_value(record.value, record_offset=committed.record_offset, headers=record.headers)
    assert offset_fields(parsed) == offset_fields(committed)


@pytest.mark.slow
@settings(max_examples=100, deadline=None)
@given(
    st.lists(st.tuples(st.binary(max_size=200), st.none() | st.binary(max_size=9000)), min_size=1, max_size=70),
    st.integers(0, 1 << 50),
    st.booleans(),
)
def test_key_value_batch_matches_generic_builder(
    pairs: list[tuple[bytes, bytes | None]], timestamp: int, is_transactional: bool
) -> None:
    producer_fields = (
        {"producer_id": 7, "producer_epoch": 3, "base_sequence": 0, "is_transactional": True}
        if is_transactional
        else {}
    )
    rows = [(key, value, (("k", b"v"),), timestamp) for key, value in pairs]
    built = build_key_value_batch(
        [(*pair, b"\x02\x02k\x02v") for pair in pairs],
        timestamp=timestamp,
        leader_epoch=5,
        **producer_fields,
    )  # type: ignore[arg-type]
    assert built == build_batch(rows, leader_epoch=5, **producer_fields)  # type: ignore[arg-type]
