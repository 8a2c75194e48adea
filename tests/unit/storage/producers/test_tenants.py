"""The tenants of producers survive restarts and moves."""

import os
from pathlib import Path

import pytest

from odradek.protocol.records.batch import parse_header
from odradek.storage.log.cluster_state import capture_state, decode_state, encode_stored_state
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.log.validator import ValidatedBatch
from tests.support.sim.logs import TP, append, batch

PRODUCER_COUNT = 32
"""Over a tenth of the limit, so the tenants are saved."""


def produce(log, producer_id, tenant, sequence=0):
    records = bytearray(batch(1, producer_id=producer_id, producer_epoch=0, base_sequence=sequence))
    log.append(records, leader_epoch=0, validated=ValidatedBatch(parse_header(records), records, tenant))


def list_tenants(entries):
    return [(entry.tenant, entry.sender) for entry in entries]


@pytest.fixture
def log(open_log):
    log = open_log()
    log._state.producers.limit.resize(200)
    for producer_id in range(PRODUCER_COUNT):
        produce(log, producer_id, "a")
    produce(log, 0, "b", sequence=1)
    return log


def test_sender_is_unknown_if_the_producer_wrote_after_the_save(log, open_log):
    log.save_producer_tenants()
    produce(log, 1, "b", sequence=1)
    log.close_without_flush()
    assert list_tenants(open_log(clean=False).active_producers())[:3] == [("a", "b"), ("a", ""), ("a", "a")]


def test_full_disk_keeps_the_previous_file(log, open_log):
    log.save_producer_tenants()
    produce(log, 100, "c")
    log.disk.is_full = True
    log.save_producer_tenants()
    log.close()
    assert open_log(clean=True).measure_producers() == {"a": PRODUCER_COUNT, "": 1}


def test_oversized_file_is_not_read(log, open_log):
    log.close()
    os.truncate(Path(log.path, "producer-tenants"), 1 << 40)  # sparse, and too large for any memory
    assert open_log(clean=True).measure_producers() == {"": PRODUCER_COUNT}


@pytest.mark.parametrize(
    "content",
    [b"", b'{"end_offset":1,"produ', bytes(8), b"[]", b'{"producers":[1]}', pytest.param(b"[" * 10**6, id="nested")],
)
def test_damaged_file_is_ignored(log, open_log, content):
    log.close()
    Path(log.path, "producer-tenants").write_bytes(content)
    assert open_log(clean=True).measure_producers() == {"": PRODUCER_COUNT}


@pytest.mark.parametrize(("used", "tenant"), [(0, ""), (11, "a")])
def test_tenants_are_saved_only_if_the_broker_has_many_producers(open_log, used, tenant):
    log = open_log()
    log._state.producers.limit.resize(100)
    log._state.producers.limit.add(used, "b")
    produce(log, 1, "a")
    log.close()
    assert open_log(clean=True).measure_producers() == {tenant: 1}


def test_offloaded_state_has_the_tenants(log):
    assert list_tenants(decode_state(encode_stored_state(capture_state(log))).producers) == list_tenants(
        log.active_producers()
    )


def test_log_directory_move_keeps_the_tenants(log, fs, clock, rng, tmp_path):
    future = PartitionLog.open(fs, clock, rng, str(tmp_path / "future"), TP, log.config)
    produce(future, 1, "")
    future.inherit_from(log)
    assert future.measure_producers() == {"a": 1}
    future.close()


def test_a_captured_state_does_not_change_with_later_appends(open_log):
    log = open_log()
    append(log, producer_id=1, producer_epoch=0, base_sequence=0)
    state = capture_state(log)
    data = encode_stored_state(state)
    append(log, producer_id=1, producer_epoch=1, base_sequence=0)
    assert encode_stored_state(state) == data != encode_stored_state(capture_state(log))
