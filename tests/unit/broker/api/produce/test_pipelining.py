"""Tests for delayed Produce responses, and for the requests that a connection appends while they wait."""

from __future__ import annotations

import errno
import socket
from pathlib import Path

import pytest

from odradek import _platform
from odradek.broker.network.memory import RequestMemory
from odradek.broker.network.pipeline import (
    GUARANTEED_PIPELINED_REQUESTS,
    MAX_PIPELINED_BYTES,
    MAX_PIPELINED_REQUESTS,
    PIPELINED_REQUEST_BYTES,
)
from odradek.broker.network.stats import count_pending_requests
from odradek.broker.runtime.resource_limit import SHARE_PERCENT, ResourceLimit
from odradek.config.views import LogConfig
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.errors import ErrorCode
from odradek.protocol.headers import encode_request_header
from tests.support.harnesses.clocks import NOW_MS, advance_loop_time
from tests.support.harnesses.log_dir_moves import LogDirMoveHarness
from tests.support.harnesses.partition_host import NODE_ID, OTHER_ID
from tests.support.harnesses.produce_pipeline import ProduceServer, produce, read_values
from tests.support.runner.waiting import settle

FLUSHED = LogConfig(flush_messages=1)
IDEMPOTENT = {"producer_id": 7, "producer_epoch": 0, "base_sequence": 0}


def accepted(*offsets: int) -> list[tuple[int, int]]:
    return [(0, offset) for offset in offsets]


@pytest.fixture
async def partition(server):
    """The partition of topic "t", which requires a flush for every append."""
    advance_loop_time(0)
    return server.host.create("t", config=FLUSHED)


async def finish_flushes(server, peer) -> None:
    server.executors.open()
    await peer.exchange()


@pytest.mark.parametrize("acks", [-1, 1])
async def test_later_requests_are_appended_during_a_flush_and_share_the_next(server, peer, partition, acks):
    values = [b"%d" % number for number in range(5)]
    for value in values:
        await peer.exchange(produce("t", value=value, acks=acks))
    assert (partition.log.log_end_offset, partition.log.high_watermark, peer.results) == (5, 0, [])
    for flushed_count in (1, 5):
        server.executors.release()
        await peer.exchange()
        assert peer.results == accepted(*range(flushed_count))
    assert read_values(partition.log) == values
    assert not partition.acknowledgement.waiters and not peer.connection.is_busy()


async def test_completed_requests_wait_for_earlier_responses(server, peer, partition):
    other = server.host.create("u", config=FLUSHED)
    await peer.exchange(produce("t"), produce("u"), produce("plain"), produce("u", "t"))
    assert list(count_pending_requests([peer.connection]))[-1] == {ApiKey.PRODUCE: 3}
    server.executors.waiting.reverse()
    server.executors.release()
    await peer.exchange()
    assert (other.log.high_watermark, peer.results) == (2, [])
    assert list(count_pending_requests([peer.connection]))[-1] == {ApiKey.PRODUCE: 2}
    await finish_flushes(server, peer)
    assert (peer.correlation_ids, peer.results) == ([0, 1, 2, 3], accepted(0, 0, 0, 1, 1))


async def test_other_api_waits_and_blocks_later_produce_requests(server, peer, partition):
    await peer.exchange(produce("t"), encode_request_header(ApiKey.API_VERSIONS, 0, 0, "test"), produce("t"))
    assert (partition.log.log_end_offset, server.stats.for_api("api_versions").received_bytes) == (1, 0)
    await finish_flushes(server, peer)
    assert peer.correlation_ids == [0, 1, 2]


@pytest.mark.parametrize(("size", "limit"), [(1, MAX_PIPELINED_REQUESTS), (MAX_PIPELINED_BYTES // 32, 32)])
async def test_pipeline_is_bounded_by_requests_and_bytes(server, peer, partition, size, limit):
    await peer.exchange(*[produce("t", value=bytes(size))] * (limit + 3))
    assert partition.log.log_end_offset == limit and partition.admission.has_append_capacity
    await finish_flushes(server, peer)
    assert peer.results == accepted(*range(limit + 3))


@pytest.mark.parametrize("is_reset", [False, True])
async def test_long_pipelines_share_a_part_of_the_request_memory(server, partition, is_reset):
    limit = ResourceLimit("requests", 8 * 100 * PIPELINED_REQUEST_BYTES)
    server.resources.request_memory = RequestMemory(limit)
    first, second = server.connect(), server.connect()
    await first.exchange(*[produce("t")] * (GUARANTEED_PIPELINED_REQUESTS + 100))
    await second.exchange(*[produce("t")] * (GUARANTEED_PIPELINED_REQUESTS + 100))
    share = 100 * SHARE_PERCENT // 100  # of the 100 requests that all long pipelines may hold
    assert partition.log.log_end_offset == 2 * GUARANTEED_PIPELINED_REQUESTS + share
    assert server.resources.request_memory.can_extend_pipeline("another tenant")
    if is_reset:
        first.connection.close()
    await finish_flushes(server, second)
    assert (len(second.results), limit.used) == (GUARANTEED_PIPELINED_REQUESTS + 100, 0)


async def test_completed_requests_count_towards_the_bound(server, peer, partition):
    await peer.exchange(produce("t"), *[produce("plain")] * MAX_PIPELINED_REQUESTS)
    assert server.host.manager.get("plain", 0).log.log_end_offset == MAX_PIPELINED_REQUESTS - 1


async def test_acks_0_and_1_in_a_pipeline(server, peer, partition):
    await peer.exchange(*(produce("t", acks=acks) for acks in (-1, 0, 1, 0, -1)))
    assert (partition.log.log_end_offset, peer.results) == (5, [])
    await finish_flushes(server, peer)
    assert (peer.correlation_ids, peer.results) == ([0, 2, 4], accepted(0, 2, 4))


@pytest.mark.parametrize("fault", ["truncated body", "invalid size", "empty frame", "old version", "acks=0 error"])
async def test_fatal_request_closes_connection_after_earlier_responses(server, peer, partition, fault):
    peer.queue(produce("t"), produce("t"))
    if fault in ("invalid size", "empty frame"):
        peer.unsent += b"\xff" * 4 if fault == "invalid size" else bytes(4)
    elif fault == "acks=0 error":
        peer.queue(produce("unknown", acks=0))
    else:
        peer.queue(produce("t")[:-1] if fault == "truncated body" else bytes(4) + produce("t")[4:])
    await peer.exchange(produce("t"))
    assert not peer.connection.closed
    await finish_flushes(server, peer)
    assert (peer.results, partition.log.log_end_offset, peer.connection.closed) == (accepted(0, 1), 2, True)


async def test_rejected_batch_keeps_its_place(server, peer, partition):
    await peer.exchange(produce("t"), produce("t")[:-1] + b"\xff", produce("t"))
    assert (partition.log.log_end_offset, peer.results) == (2, [])
    await finish_flushes(server, peer)
    assert peer.results == [(0, 0), (ErrorCode.CORRUPT_MESSAGE, -1), (0, 1)]


async def test_topic_deletion_fails_only_its_batches(server, peer, partition):
    await peer.exchange(produce("t"), produce("plain", "t"))
    server.host.delete("t")
    await peer.exchange(produce("plain"))
    unknown = (ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, -1)
    assert peer.results == [unknown, (0, 0), unknown, (0, 1)]


@pytest.mark.parametrize("first", [0, 1])
async def test_response_waits_for_every_partition_in_any_order(server, peer, partition, first):
    other = server.host.create("other", config=FLUSHED)
    await peer.exchange(produce("t", "other", "t"))
    server.executors.waiting.pop(first)[1].set_result(None)
    await peer.exchange()
    assert not peer.responses and {partition.log.high_watermark, other.log.high_watermark} & {0}
    await finish_flushes(server, peer)
    assert peer.results == accepted(0, 0, 1)
    assert not partition.acknowledgement.waiters and not other.acknowledgement.waiters


async def test_failed_fsync_fails_every_unflushed_request(server, peer, partition, monkeypatch):
    def fail(fd: int) -> None:
        raise OSError(errno.EIO, "simulated failure")

    await peer.exchange(produce("t"))
    await peer.exchange(produce("t"), produce("t", acks=1))
    server.executors.release()
    await peer.exchange()
    await peer.exchange(produce("t"))
    with monkeypatch.context() as patch:
        patch.setattr(_platform, "fdatasync", fail)
        server.executors.release()
        await settle()
    await finish_flushes(server, peer)
    await peer.exchange(produce("t"))
    assert peer.results == [(0, 0)] + [(ErrorCode.KAFKA_STORAGE_ERROR, -1)] * 4


async def test_connection_reset_cancels_the_waits_but_keeps_the_batches(server, peer, partition):
    peer.queue(produce("plain"), produce("t"), produce("t"))
    peer.write()
    await settle()
    assert len(partition.acknowledgement.waiters) == 2
    peer.socket.close()  # the unread response makes this a reset
    await settle()
    assert peer.connection.closed and not partition.acknowledgement.waiters
    await finish_flushes(server, server.connect())
    assert partition.log.high_watermark == 2


@pytest.mark.parametrize("count", [3, MAX_PIPELINED_REQUESTS + 3])
async def test_half_close_completes_every_received_request(server, peer, partition, count):
    await peer.exchange(*[produce("t")] * count, produce("t", acks=0))
    peer.socket.shutdown(socket.SHUT_WR)
    await peer.exchange()
    await finish_flushes(server, peer)
    assert (partition.log.log_end_offset, peer.results) == (count + 1, accepted(*range(count)))
    assert peer.connection.closed


async def test_shutdown_completes_only_the_appended_requests(server, peer, partition):
    await peer.exchange(produce("t"), produce("t"))
    peer.connection.stop()
    await peer.exchange(produce("t"))
    await finish_flushes(server, peer)
    assert (peer.results, partition.log.log_end_offset, peer.connection.closed) == (accepted(0, 1), 2, True)


async def test_log_directory_move_keeps_append_and_response_order(tmp_path: Path):
    source, target = tmp_path / "a", tmp_path / "b"
    harness = LogDirMoveHarness(source, target)
    partition = harness.create("t", source, batches=0, config=FLUSHED)
    server = ProduceServer(harness.host)
    peer = server.connect()
    harness.executors.is_blocked = lambda pool: True
    await peer.exchange(produce("t", value=b"0"), produce("t", value=b"1"))
    harness.executors.is_blocked = lambda pool: False
    await harness.moves.start()
    await harness.moves.alter(partition.tp, str(target))
    await harness.run_until(lambda: partition.admission.is_replacing_log)
    await peer.exchange(produce("t", value=b"2"), produce("t", value=b"3"))
    assert (partition.log.log_end_offset, peer.results) == (2, [])
    harness.executors.release()
    await harness.run_until(lambda: not harness.moves.active_moves())
    await peer.exchange()
    assert peer.results == accepted(0, 1, 2, 3)
    assert (harness.log_dir_name(partition), read_values(partition.log)) == ("b", [b"0", b"1", b"2", b"3"])
    await server.close()
    await harness.close()


async def test_quota_violation_stops_the_pipeline_for_the_throttle_time(server, peer, partition):
    server.quotas.update_quotas({(("client-id", None),): {"producer_byte_rate": len(produce("t")) / 10}})
    await peer.exchange(*[produce("t")] * 3)
    assert partition.log.log_end_offset == 2
    await finish_flushes(server, peer)
    assert [message.throttle_time_ms for message in peer.messages] == [0, 10_000]
    for seconds, end_offset in ((9.9, 2), (0.2, 3)):
        advance_loop_time(seconds)
        await peer.exchange()
        assert partition.log.log_end_offset == end_offset


async def test_earlier_response_does_not_shorten_a_throttle(server, peer, partition):
    server.append_ns = 1_000_000
    server.quotas.update_quotas({(("client-id", None),): {"producer_byte_rate": 100, "request_percentage": 0.001}})
    await peer.exchange(produce("t"), produce("plain", value=bytes(5000)), produce("t"))
    await finish_flushes(server, peer)
    short_ms, long_ms = (message.throttle_time_ms for message in peer.messages)
    assert 0 < short_ms < 2000 < long_ms
    advance_loop_time(2)
    await peer.exchange()
    assert partition.log.log_end_offset == 1


@pytest.mark.parametrize("acks", [-1, 1])
async def test_duplicate_of_unflushed_batch_waits_for_the_flush(server, peer, partition, acks):
    retrying = server.connect()
    await peer.exchange(produce("t", **IDEMPOTENT))
    await retrying.exchange(produce("t", acks=acks, **IDEMPOTENT))
    assert (partition.log.log_end_offset, retrying.results) == (1, [])
    server.executors.release()
    await peer.exchange(produce("t"))
    await retrying.exchange(produce("t", acks=acks, **IDEMPOTENT))
    assert retrying.results == accepted(0, 0), "a flushed duplicate does not wait for later batches"


@pytest.mark.parametrize(
    ("leader", "min_isr", "expected"),
    [
        (NODE_ID, 1, (0, 1)),
        (NODE_ID, 2, (ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND, -1)),
        (OTHER_ID, 1, (ErrorCode.NOT_LEADER_OR_FOLLOWER, -1)),
    ],
)
async def test_only_acks_all_waits_for_the_high_watermark(server, peer, leader, min_isr, expected):
    partition = server.host.create("t", replicas=(NODE_ID, OTHER_ID), config=LogConfig(min_insync_replicas=min_isr))
    await peer.exchange(produce("t", acks=1), produce("t"))
    assert (partition.log.high_watermark, peer.results) == (0, [(0, 0)])
    server.host.set_leader("t", leader, 1, isr=(leader,))
    await peer.exchange()
    assert peer.results == [(0, 0), expected]


async def test_flush_completes_acks_1_while_a_follower_lags(server, peer):
    server.host.create("t", replicas=(NODE_ID, OTHER_ID), config=FLUSHED)
    await peer.exchange(produce("t", acks=1), produce("t"))
    await finish_flushes(server, peer)
    assert peer.results == [(0, 0)]


@pytest.mark.parametrize(("acks", "timeout_ms", "wait_s"), [(-1, 500, 0.5), (-1, 0, 30), (-1, -1, 30), (1, 500, 30)])
async def test_timeout_fails_only_waiting_batches_and_keeps_them(server, peer, partition, acks, timeout_ms, wait_s):
    await peer.exchange(produce("plain", "t", acks=acks, timeout_ms=timeout_ms), produce("t"))
    advance_loop_time(wait_s - 0.01)
    await peer.exchange()
    assert peer.results == []
    advance_loop_time(0.02)
    await peer.exchange()
    assert peer.results == [(0, 0), (ErrorCode.REQUEST_TIMED_OUT, -1)]
    assert server.stats.for_api("produce").errors == {ErrorCode.REQUEST_TIMED_OUT: 1}
    await finish_flushes(server, peer)
    assert peer.results[2:] == [(0, 1)] and not partition.acknowledgement.waiters


async def test_scheduled_batch_waits_for_its_flush_but_not_for_delivery(server, peer):
    partition = server.host.create("t", config=LogConfig(flush_messages=1, delivery_mode="scheduled"))
    await peer.exchange(*[produce("t", timestamp=NOW_MS + 60_000)] * 2)
    assert peer.results == []
    await finish_flushes(server, peer)
    assert (peer.results, partition.visible_end_offset(2)) == (accepted(0, 1), 0)


async def test_flush_that_completes_while_the_handler_is_suspended_is_noticed(server, peer, partition):
    paused = server.host.manager.get("plain", 0).admission
    paused.pause_appends()
    await peer.exchange(produce("t", "plain"))
    await finish_flushes(server, peer)
    paused.resume_appends()
    await peer.exchange()
    assert peer.results == accepted(0, 0)
