"""Byte-level format and versioning of `__consumer_offsets` records."""

import pytest

from odradek.broker.coordinator.group import records
from odradek.broker.coordinator.group.records import (
    CommittedOffset,
    OffsetKey,
    offset_record,
    offset_tombstone,
    parse_group_value,
    parse_offset_key,
    parse_offset_value,
    parse_type_or_version,
)
from odradek.broker.coordinator.runtime.interfaces import CoordinatorRecord
from odradek.broker.coordinator.runtime.internal_topics import MAX_CACHED_KEY_LENGTH
from odradek.protocol.errors import ProtocolError
from tests.support.sim.groups import START_MS, GroupRig, offset_fields
from tests.support.sim.members import join_request, sync_request

KEY = OffsetKey("g", "t", 2)
TIMESTAMP_BYTES = (1234).to_bytes(8, "big")


def test_offset_key_layout() -> None:
    record = offset_tombstone(KEY)
    assert (record.key, record.value) == (b"\x00\x01" + b"\x00\x01g" + b"\x00\x01t" + b"\x00\x00\x00\x02", None)
    assert parse_offset_key(record.key) == KEY


def test_key_prefix_of_long_group_id_is_not_cached() -> None:
    records._cached_offset_key_prefix.cache_clear()
    for length in (MAX_CACHED_KEY_LENGTH, MAX_CACHED_KEY_LENGTH + 1):
        key = OffsetKey("g" * length, "t", 2)
        assert parse_offset_key(offset_tombstone(key).key) == key
    assert records._cached_offset_key_prefix.cache_info().currsize == 1


def test_commit_uses_version_4_with_topic_id() -> None:
    topic_id = bytes(range(16))
    record = offset_record(KEY, CommittedOffset(7, 3, "m", 1234, topic_id=topic_id))
    fixed = (7).to_bytes(8, "big") + (3).to_bytes(4, "big") + b"\x02m" + TIMESTAMP_BYTES
    assert record.value == b"\x00\x04" + fixed + b"\x01\x00\x10" + topic_id
    assert offset_fields(parse_offset_value(record.value, record_offset=5)) == offset_fields(
        CommittedOffset(7, 3, "m", 1234, topic_id=topic_id, record_offset=5)
    )
    without_id = offset_record(KEY, CommittedOffset(7, 3, "m", 1234))
    assert without_id.value == b"\x00\x04" + fixed + b"\x00"


def test_commit_with_explicit_expiration_uses_version_1() -> None:
    record = offset_record(KEY, CommittedOffset(7, 3, "m", 1234, expire_timestamp_ms=9999))
    expected = b"\x00\x01" + (7).to_bytes(8, "big") + b"\x00\x01m" + TIMESTAMP_BYTES + (9999).to_bytes(8, "big")
    assert record.value == expected
    read = parse_offset_value(expected, record_offset=0)
    assert (read.leader_epoch, read.expire_timestamp_ms) == (-1, 9999)


@pytest.mark.parametrize("version", [0, 2, 3])
def test_older_commit_versions_are_readable(version: int) -> None:
    epoch = b"\x00\x00\x00\x05" if version == 3 else b""
    value = version.to_bytes(2, "big") + (7).to_bytes(8, "big") + epoch + b"\x00\x01m" + TIMESTAMP_BYTES
    read = parse_offset_value(value, record_offset=0)
    assert (read.offset, read.leader_epoch, read.metadata) == (7, 5 if version == 3 else -1, "m")


async def test_group_metadata_uses_version_3() -> None:
    rig = GroupRig()
    request = rig.start(join_request(instance_id="i", metadata=b"SUB"), 9)
    await rig.time.advance(0)
    member_id = (await request).member_id
    await rig.call(sync_request(1, member_id, {member_id: b"ASG"}, instance_id="i"), 5)
    [record] = rig.log.records()
    assert record.key == b"\x00\x02\x00\x01g"
    assert record.value is not None

    def text(value: str) -> bytes:
        return len(value).to_bytes(2, "big") + value.encode()

    member = (
        text(member_id)
        + text("i")
        + text("cid")
        + text("/127.0.0.1")
        + (60_000).to_bytes(4, "big")
        + (10_000).to_bytes(4, "big")
        + b"\x00\x00\x00\x03SUB"
        + b"\x00\x00\x00\x03ASG"
    )
    assert record.value == (
        b"\x00\x03"
        + text("consumer")
        + b"\x00\x00\x00\x01"
        + text("range")
        + text(member_id)
        + START_MS.to_bytes(8, "big")
        + b"\x00\x00\x00\x01"
        + member
    )
    assert parse_group_value(record.value).members[0].assignment == b"ASG"


async def test_unknown_record_types_are_skipped() -> None:
    rig = GroupRig(partition_count=1)
    shard = rig.coordinator._runtime.get_shard(0)
    for kind in (9, 18, 99):
        shard.replay(CoordinatorRecord(kind.to_bytes(2, "big") + b"\x00\x01g", b"\x00\x00"), offset=0, producer_id=-1)
    assert list(shard.all_groups()) == []
    shard.replay(CoordinatorRecord(b"\x00\x00\x00\x01g\x00\x01t\x00\x00\x00\x00", None), offset=0, producer_id=-1)


def test_truncated_key_is_rejected() -> None:
    with pytest.raises(ProtocolError):
        parse_type_or_version(b"\x00")


def test_value_of_unknown_version_is_a_protocol_error():
    with pytest.raises(ProtocolError):
        parse_offset_value(b"\0\x63" + bytes(40), record_offset=0)
    with pytest.raises(ProtocolError):
        parse_group_value(b"\0\x63" + bytes(40))
