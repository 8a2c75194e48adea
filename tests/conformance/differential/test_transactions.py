"""Compacting a transactional log written by Kafka gives the same result on both brokers."""

from __future__ import annotations

import time
from typing import Any

import pytest

from tests.support.brokers.pair import DELETE_HORIZON, BrokerPair, batch_layout, consumer_view, segment_names
from tests.support.brokers.process import BrokerProcess
from tests.support.clients.admin import set_configs
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.transactions import aborted_entries, read_committed, write_transactions
from tests.support.faults.disk import active_base_offset, partition_dir, replace_log, wait_until_cleaned
from tests.support.formats import batches
from tests.support.formats.batches import Record
from tests.support.formats.segment_files import segment_paths, stored_batches

pytestmark = pytest.mark.jvm

NOW = int(time.time() * 1000)
START = NOW - 4 * 3_600_000
NEVER_CLEAN, ALWAYS_CLEAN = "1", "0"
SEGMENT_BYTES = 2500
CONFIGS = {"cleanup_policy": "compact", "min_cleanable_dirty_ratio": NEVER_CLEAN}


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    """Not the shared brokers, because a restart of only Odradek would change the epochs that other tests compare."""
    own = BrokerPair(tmp_path_factory.mktemp("restarted-pair"))
    yield own
    own.close()


def _seed_both_brokers(pair: BrokerPair, topic: str, **configs: str) -> int:
    """Write transactions to Kafka, copy its segments to Odradek and return the end offset."""

    def create(_: BrokerProcess, client: RawClient) -> None:
        client.create_topic(topic, **CONFIGS | configs)

    pair.run_on_both(create)
    write_transactions(pair.kafka.bootstrap, topic, count=20, first_timestamp=START)
    pair.ours.stop()
    segments = {int(path.stem): path.read_bytes() for path in segment_paths(pair.kafka.data_directory, topic)}
    assert len(segments) > 3
    replace_log(pair.ours, topic, segments)
    pair.ours.start()

    def end(_: BrokerProcess, client: RawClient) -> int:
        # Markers are written after the EndTxn response.
        eventually(lambda: client.list_offset(topic, -1, isolation=1).offset == client.end_offset(topic) > 0)
        return client.end_offset(topic)

    return pair.assert_same(end)


def _state(broker: BrokerProcess, client: RawClient, topic: str) -> dict[str, Any]:
    aborted = {path.stem: aborted_entries(path) for path in sorted(partition_dir(broker, topic).glob("*.txnindex"))}
    return {
        "visible": consumer_view(client, topic),
        "committed": read_committed(client, topic),
        "stable": client.list_offset(topic, -1, isolation=1).offset,
        "layout": batch_layout(stored_batches(broker.data_directory, topic)),
        "aborted entries": {name: entries for name, entries in aborted.items() if entries},
    }


def _roll_and_clean(topic: str, number: int, broker: BrokerProcess, client: RawClient) -> dict[str, Any]:
    """Force a roll with a large record, clean the sealed segments and return the log state."""
    roll = Record(bytes(SEGMENT_BYTES - 200), b"roll-%d" % number, timestamp=NOW)
    assert client.append(topic, batches.build([roll])) == active_base_offset(broker, topic)
    set_configs(client, topic, min_cleanable_dirty_ratio=ALWAYS_CLEAN)
    wait_until_cleaned(broker, topic, active_base_offset(broker, topic))
    set_configs(client, topic, min_cleanable_dirty_ratio=NEVER_CLEAN)
    eventually(lambda: not list(partition_dir(broker, topic).glob("*.swap")))
    return _state(broker, client, topic)


@pytest.mark.parametrize(
    "retention_ms", [0, 3_600_000], ids=["markers removed immediately", "markers stay for an hour"]
)
def test_compacted_transactions(pair: BrokerPair, unique: str, retention_ms: int) -> None:
    configs = {"delete_retention_ms": str(retention_ms), "internal_segment_bytes": str(SEGMENT_BYTES)}
    end = _seed_both_brokers(pair, unique, **configs)
    before = pair.assert_same(lambda broker, client: _state(broker, client, unique))
    assert before["stable"] == before["visible"]["end"] == end
    assert len(before["committed"]) < len(before["visible"]["records"])
    newest = {record.key: (record.offset, record.value) for record in before["committed"]}
    for number in range(1, 5):
        after = pair.assert_same(lambda broker, client, number=number: _roll_and_clean(unique, number, broker, client))
        result = {record.key: (record.offset, record.value) for record in after["committed"]}
        retained = {key: row for key, row in newest.items() if row[1] is not None}
        assert retained.items() <= result.items()
        assert after["stable"] == after["visible"]["end"] == end + number
    markers_with_horizon = [row for row in after["layout"] if row[3] & batches.CONTROL and row[3] & DELETE_HORIZON]
    assert bool(markers_with_horizon) == bool(retention_ms)
    assert pair.assert_same(lambda broker, _: segment_names(broker, unique))
