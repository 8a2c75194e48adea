"""Producer state rebuilt by replay, with or without a snapshot, equals the original state."""

from hypothesis import given, settings
from hypothesis import strategies as st

from odradek.protocol.records.batch import parse_header
from odradek.protocol.records.builder import build_batch
from odradek.protocol.records.control import build_marker, parse_marker
from odradek.storage.errors import ProducerStateError
from odradek.storage.producers.snapshot import decode_snapshot, encode_snapshot
from odradek.storage.producers.state import ProducerStateManager
from odradek.storage.types import AppendOrigin, TopicPartition

actions = st.lists(
    st.tuples(
        st.sampled_from(
            ["plain", "next", "next", "next", "again", "transactional", "transactional", "commit", "abort"]
        ),
        st.integers(1, 3),  # producer id
        st.integers(0, 2),  # epoch
        st.integers(1, 4),  # records
    ),
    max_size=40,
)


def new_state() -> ProducerStateManager:
    return ProducerStateManager(TopicPartition("orders", 0))


def apply_steps(state, steps):
    """Apply the steps to a producer state and return the accepted batches."""
    batches, offsets, end, next_sequences = [], {}, 0, {}
    for kind, producer_id, epoch, count in steps:
        origin, marker = AppendOrigin.CLIENT, None
        common = {"base_offset": end, "timestamp": 1000 + end}
        if kind == "plain":
            batch = build_batch([(b"k", b"v")] * count, **common)
        elif kind in ("commit", "abort"):
            origin = AppendOrigin.COORDINATOR
            batch = build_marker(
                is_abort=kind == "abort", producer_id=producer_id, producer_epoch=epoch, coordinator_epoch=1, **common
            )
            marker = parse_marker(batch)
        else:
            key = (producer_id, epoch)
            sequence = next_sequences.get(key, 0)
            if kind == "again" and key in offsets:
                sequence, count = offsets[key][-1][:2]
            batch = build_batch(
                [(b"k", b"v")] * count,
                producer_id=producer_id,
                producer_epoch=epoch,
                base_sequence=sequence,
                is_transactional=kind == "transactional",
                **common,
            )
        header = parse_header(batch)
        before = encode_snapshot(state.producers.values())
        try:
            duplicate = state.check(header, origin, marker)
        except ProducerStateError:
            duplicate = header
        assert encode_snapshot(state.producers.values()) == before, "a check changes nothing"
        if duplicate is None:
            state.append(header, marker)
            batches.append(batch)
            if header.base_sequence >= 0:
                next_sequences[producer_id, epoch] = header.base_sequence + count
                offsets.setdefault((producer_id, epoch), []).append((header.base_sequence, count, end))
            end = header.next_offset
        elif duplicate is not header:
            assert (header.base_sequence, count, duplicate.first_offset) in offsets[producer_id, epoch][-5:]
    return batches


def summary(state):
    return (
        encode_snapshot(state.producers[producer_id] for producer_id in sorted(state.producers)),
        state.first_undecided_offset,
        state.map_end_offset,
    )


@settings(max_examples=80, deadline=None)
@given(steps=actions)
def test_replay_gives_the_same_state(steps):
    original, replayed = new_state(), new_state()
    batches = apply_steps(original, steps)
    list(replayed.replay(b"".join(batches)))
    assert summary(replayed) == summary(original)
    assert replayed.first_unstable_offset == original.first_unstable_offset
    assert {key: repr(entry.batches) for key, entry in replayed.producers.items()} == {
        key: repr(entry.batches) for key, entry in original.producers.items()
    }


@settings(max_examples=80, deadline=None)
@given(steps=actions, cut=st.integers(0, 40))
def test_snapshot_plus_replay_restores_state(steps, cut):
    original, prefix_state, resumed = new_state(), new_state(), new_state()
    batches = apply_steps(original, steps)
    list(prefix_state.replay(b"".join(batches[:cut])))
    entries = decode_snapshot(encode_snapshot(prefix_state.producers.values()))
    resumed.load(entries, offset=prefix_state.map_end_offset, now_ms=0)
    list(resumed.replay(b"".join(batches[cut:])))
    assert summary(resumed) == summary(original)


@settings(max_examples=60, deadline=None)
@given(steps=actions)
def test_first_unstable_offset_is_oldest_ongoing_transaction(steps):
    state = new_state()
    apply_steps(state, steps)
    ongoing_offsets = [
        entry.current_txn_first_offset for entry in state.producers.values() if entry.has_ongoing_transaction
    ]
    assert state.first_undecided_offset == min(ongoing_offsets, default=None)
    state.on_high_watermark_updated(state.map_end_offset)
    assert state.first_unstable_offset == min(ongoing_offsets, default=None)
