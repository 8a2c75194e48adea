"""Loading `__consumer_offsets` gives the same state as applying each record, and its decoders match the schemas."""

from hypothesis import given
from hypothesis import strategies as st

from odradek.broker.coordinator.group import records
from odradek.broker.coordinator.group.records import CommittedOffset, OffsetKey
from odradek.broker.coordinator.runtime.loader import ShardReplayer
from odradek.protocol.codec.serde import decode
from odradek.protocol.errors import ProtocolError
from odradek.protocol.records.builder import build_batch
from odradek.protocol.records.control import build_marker
from odradek.protocol.stored.group import GroupMetadataValue, OffsetCommitKey, OffsetCommitValue
from tests.support.sim.groups import GroupRig, offset_fields

INT32 = st.integers(-(1 << 31), (1 << 31) - 1)
INT64 = st.integers(-(1 << 63), (1 << 63) - 1)
GROUPS = st.sampled_from(["g", "é" * 200])
KEYS = st.builds(OffsetKey, GROUPS, st.sampled_from(["t", ""]), st.integers(-1, 1))
COMMITS = st.builds(
    records.offset_record,
    KEYS,
    st.builds(
        CommittedOffset,
        INT64,
        INT32,
        st.sampled_from(["", "", "m", "\0" * 18]),
        INT64,
        st.sampled_from([-1, -1, 5]),
        st.sampled_from([bytes(16), bytes(range(16))]),
        st.just(False),
        st.just(-1),
    ),
)
RECORDS = st.one_of(
    COMMITS,
    KEYS.map(records.offset_tombstone),
    GROUPS.map(records.classic_group_tombstone),
    st.builds(records.classic_group_record, GROUPS, INT32.map(lambda n: GroupMetadataValue(generation=n))),
)
BATCHES = st.one_of(
    st.tuples(st.just(-1), st.lists(RECORDS, min_size=1, max_size=5)),
    st.tuples(st.integers(0, 1), st.lists(COMMITS, min_size=1, max_size=5) | st.booleans()),
)
"""A producer ID with either records or whether its transaction commits."""


def state(shard):
    """Return the groups, and their offsets before and after the open transactions commit."""
    result = [{name: group.generation_id for name, group in shard.classic_groups.items()}]
    for producer_id in range(3):
        result.append(
            {
                (name, topic, index): offset_fields(commit)
                for name in shard.offsets.group_ids()
                for topic, commits in shard.offsets.get_group_offsets(name).items()
                for index, commit in commits.items()
            }
        )
        shard.replay_end_transaction(producer_id, is_commit=True)
    return result


@given(st.lists(BATCHES, max_size=20), st.integers(0, 4), st.integers(1, 10))
def test_loaded_state_equals_written_state(batches, codec, records_per_step):
    written, loaded = (GroupRig(partition_count=1).coordinator._runtime.get_shard(0) for _ in range(2))
    data, offset = b"", 0
    for producer_id, content in batches:
        data += offset.to_bytes(8, "big")
        fields = {"producer_id": producer_id, "producer_epoch": 0, "timestamp": 0}
        if isinstance(content, bool):
            data += build_marker(is_abort=not content, coordinator_epoch=0, **fields)[8:]
            written.replay_end_transaction(producer_id, is_commit=content)
            offset += 1
            continue
        pairs = [(record.key, record.value) for record in content]
        data += build_batch(pairs, codec=codec, is_transactional=producer_id >= 0, **fields)[8:]
        for record in content:
            written.replay(record, offset=offset, producer_id=producer_id)
            offset += 1
    replayer = ShardReplayer(loaded, records_per_step)
    list(replayer.replay(data))
    assert state(loaded) == state(written)
    assert replayer.record_count == offset


def mutations(data, byte):
    """Yield every truncation and one-byte replacement after the version, and one extension."""
    for position in range(2, len(data) + 1):
        yield data[:position]
        yield data[:position] + bytes([byte]) + data[position + 1 :]


def try_decode(function, *args, **kwargs):
    try:
        return function(*args, **kwargs)
    except ProtocolError:
        return None


@given(COMMITS, st.sampled_from([0, 1, 2, 16, 0x7F, 0x80, 0xFF]))
def test_offset_decoders_agree_with_the_generic_codec(record, byte):
    for data in mutations(record.key, byte):
        key = try_decode(decode, OffsetCommitKey, 0, data, 2)
        assert try_decode(records.parse_offset_key, data) == (key and (key.group, key.topic, key.partition))
    for data in mutations(record.value, byte):
        v = try_decode(decode, OffsetCommitValue, data[1], data, 2)
        expected = v and (
            v.offset,
            v.leader_epoch,
            v.metadata,
            v.commit_timestamp,
            v.expire_timestamp,
            v.topic_id,
            False,
            7,
        )
        parsed = try_decode(records.parse_offset_value, data, record_offset=7)
        assert (parsed and offset_fields(parsed)) == expected
