"""Tests for Produce handlers that suspend: time slices, executor calls and receive buffer ownership."""

from __future__ import annotations

import asyncio

import pytest

from odradek.broker.api.produce.validation import MAX_EXECUTOR_CALL_NS, MAX_RECOMPRESSED_BYTES
from odradek.broker.network.framing import SHARED_BUFFER_BYTES
from odradek.broker.network.route import TIME_SLICE_NS
from odradek.broker.network.run_queue import MAX_BUSY_NS, MAX_EXEMPT_BYTES
from odradek.broker.runtime.executors import Pool
from odradek.config.views import LogConfig
from odradek.protocol.errors import ErrorCode
from odradek.protocol.records.compression import CompressionType
from tests.support.harnesses.journal import create_silent_journal
from tests.support.harnesses.produce_pipeline import produce, read_values

RECOMPRESSED = LogConfig(compression_type="lz4")
CODECS = [CompressionType.GZIP, CompressionType.SNAPPY, CompressionType.LZ4, CompressionType.ZSTD]


class CpuPool:
    """Counts executor calls, and runs them on the event loop while `gate` is set."""

    def __init__(self) -> None:
        self.call_count = 0
        self.gate = asyncio.Event()
        self.gate.set()

    async def run(self, call, tenant: str):
        self.call_count += 1
        await asyncio.sleep(0)
        await self.gate.wait()
        return call()


@pytest.fixture(autouse=True)
def cpu(server) -> CpuPool:
    pool = CpuPool()
    server.executors.substitutes[Pool.CPU] = pool.run
    return pool


@pytest.mark.parametrize("batches_per_request", [1, 40])
async def test_bulk_producer_yields_after_each_time_slice(server, peer, batches_per_request):
    server.append_ns = TIME_SLICE_NS // 4
    log = server.host.manager.get("plain", 0).log
    peer.queue(*[produce(*["plain"] * batches_per_request)] * (40 // batches_per_request))
    peer.write()
    end_offsets = {0}
    for _ in range(50):
        await asyncio.sleep(0)
        end_offsets.add(log.log_end_offset)
    assert end_offsets == set(range(0, 41, 4))
    await peer.exchange()
    assert peer.results == [(0, offset) for offset in range(40)]


@pytest.mark.parametrize("acks", [0, 1, -1])
async def test_journal_commit_is_requested_after_the_last_time_slice(server, peer, acks):
    partition, end_offsets = server.host.manager.get("plain", 0), set()
    journal = create_silent_journal()
    journal.request_commit = lambda: end_offsets.add(partition.log.log_end_offset)
    server.host.disk.get_journal = lambda disk: journal
    partition.reconfigure(LogConfig(journal_enable=True))
    server.append_ns = TIME_SLICE_NS
    await peer.exchange(produce("plain", "plain", "plain", acks=acks))
    assert end_offsets == {3}


@pytest.mark.parametrize("size", [8000, SHARED_BUFFER_BYTES], ids=["shared buffer", "pooled buffer"])
@pytest.mark.parametrize("disconnects", [False, True])
@pytest.mark.parametrize("reason", ["time slice", "executor", "backpressure"])
async def test_suspended_request_keeps_its_records(server, peer, cpu, size, disconnects, reason):
    partition = server.host.create("t", config=RECOMPRESSED if reason == "executor" else LogConfig())
    server.append_ns = TIME_SLICE_NS if reason == "time slice" else 0
    cpu.gate.clear()
    if reason == "backpressure":
        partition.admission.pause_appends()
    count, value = 12, b"a" * size
    other = server.connect()
    other.queue(produce(*["plain"] * count, value=b"b" * size))
    peer.queue(produce(*["t"] * count, value=value))
    while not peer.connection.pipeline.requests:
        peer.write()
        await asyncio.sleep(0)
    if disconnects:
        peer.connection.close()
    for buffer in (server.resources.shared_buffer, *server.resources.request_memory.buffer_pool):
        buffer[:] = bytes(len(buffer))
    await other.exchange()
    assert len(other.results) == count
    cpu.gate.set()
    partition.admission.resume_appends()
    await peer.exchange()
    assert read_values(partition.log) == [value] * count


@pytest.mark.parametrize(("tick_ns", "expected"), [(0, [0]), (TIME_SLICE_NS, [0, 1, 2])])
async def test_small_batches_are_validated_together_until_the_time_slice_ends(server, peer, tick_ns, expected):
    log, end_offsets_at_validation = server.host.manager.get("plain", 0).log, []
    server.tick_ns = tick_ns
    server.now_ms = lambda: end_offsets_at_validation.append(log.log_end_offset) or server.host.clock.now_ms()
    await peer.exchange(produce("plain", "plain", "plain"))
    assert (end_offsets_at_validation, log.log_end_offset) == (expected, 3)


@pytest.mark.parametrize("topics", [["t"], ["plain", "t"]], ids=["the batch waits", "an earlier batch waits"])
@pytest.mark.parametrize("compression_type", ["producer", "lz4"])
async def test_log_append_time_is_assigned_after_any_wait(server, peer, topics, compression_type):
    config = LogConfig(message_timestamp_type="LogAppendTime", compression_type=compression_type)
    log, clock = server.host.create("t", config=config).log, server.host.clock
    admission = server.host.manager.get(topics[0], 0).admission
    admission.pause_appends()
    await peer.exchange(produce(*topics))
    clock.wall_ms += 1000
    admission.resume_appends()
    await peer.exchange()
    assert peer.messages[0].responses[-1].partition_responses[0].log_append_time_ms == clock.now_ms()
    assert log.active_segment.retention_timestamp() == clock.now_ms()


async def test_later_request_does_not_overtake_one_in_the_executor(server, peer, cpu):
    partition = server.host.create("t", config=LogConfig(compression_type="lz4", flush_messages=1))
    values = [b"first", bytes(50_000), b"last"]
    cpu.gate.clear()
    await peer.exchange(*(produce("t", value=value) for value in values))
    assert partition.log.log_end_offset == 1
    cpu.gate.set()
    await peer.exchange()
    assert (partition.log.log_end_offset, peer.results) == (3, [])
    server.executors.open()
    await peer.exchange()
    assert read_values(partition.log) == values


async def test_topic_recreated_during_validation_does_not_receive_the_batch(server, peer, cpu):
    server.host.create("t", config=RECOMPRESSED)
    cpu.gate.clear()
    await peer.exchange(produce("t", "plain", value=bytes(50_000)))
    server.host.delete("t")
    recreated = server.host.create("t", incarnation=2)
    cpu.gate.set()
    await peer.exchange()
    assert (peer.results, recreated.log.log_end_offset) == ([(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, -1), (0, 0)], 0)


@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.parametrize(("size", "call_count"), [(1000, 0), ((1 << 20) + 100, 1)])
async def test_decompression_needs_at_most_one_executor_call(server, peer, cpu, codec, size, call_count):
    server.host.create("t", config=LogConfig(message_timestamp_type="LogAppendTime"))  # validation patches the batch
    await peer.exchange(produce("t", "t", "t", value=bytes(size), codec=codec))
    assert (peer.results, cpu.call_count) == ([(0, 0), (0, 1), (0, 2)], call_count)


@pytest.mark.parametrize(("size", "call_count"), [(300, 0), (50_000, 1)])
async def test_recompression_needs_at_most_one_executor_call(server, peer, cpu, size, call_count):
    server.host.create("t", config=RECOMPRESSED)
    server.host.create("small", config=LogConfig(max_message_bytes=200))
    await peer.exchange(produce("plain", "t", "small", "t", "plain", value=bytes(size)))
    assert peer.results == [(0, 0), (0, 0), (ErrorCode.MESSAGE_TOO_LARGE, -1), (0, 1), (0, 1)]
    assert cpu.call_count == call_count


async def test_executor_call_ends_at_its_time_limit(server, peer, cpu):
    server.host.create("t", config=RECOMPRESSED)
    server.tick_ns = MAX_EXECUTOR_CALL_NS // 2
    await peer.exchange(produce(*["t"] * 6, value=bytes(50_000)))
    assert (peer.results, cpu.call_count) == ([(0, offset) for offset in range(6)], 3)


async def test_executor_call_ends_at_its_memory_limit(server, peer, cpu):
    server.executors.open()
    server.host.create("t", config=LogConfig(compression_type="uncompressed", max_message_bytes=MAX_RECOMPRESSED_BYTES))
    await peer.exchange(produce(*["t"] * 33, value=bytes(MAX_RECOMPRESSED_BYTES // 32), codec=CompressionType.ZSTD))
    assert (peer.results, cpu.call_count) == ([(0, offset) for offset in range(33)], 2)


@pytest.mark.parametrize("codec", CODECS)
async def test_decompression_bomb_does_not_occupy_the_cpu_pool(server, peer, codec):
    serial = CpuPool()
    serial.gate.clear()
    server.executors.substitutes[Pool.SERIAL] = serial.run
    server.host.create("t", config=RECOMPRESSED)
    await peer.exchange(produce("plain", "plain", value=bytes(9 << 20), codec=codec))
    other = server.connect()
    await other.exchange(produce("t", value=bytes(500_000), codec=codec))
    assert (peer.results, other.results) == ([], [(0, 0)])
    serial.gate.set()
    await peer.exchange()
    assert (peer.results, serial.call_count) == ([(0, 0), (0, 1)], 2)


async def test_slow_decompression_on_many_connections_is_spread_over_loop_iterations(server):
    log = server.host.manager.get("plain", 0).log
    server.tick_ns = MAX_BUSY_NS
    peers = [server.connect() for _ in range(10)]
    for peer in peers:
        peer.queue(produce("plain", value=bytes(range(MAX_EXEMPT_BYTES)), codec=CompressionType.LZ4))
        peer.write()
    end_offsets = set()
    for _ in range(5):
        await asyncio.sleep(0)
        end_offsets.add(log.log_end_offset)
    assert min(end_offsets - {0}) == 1
    for peer in peers:
        await peer.exchange()
    assert log.log_end_offset == 10


@pytest.mark.parametrize("state", ["is_full", "is_stalled"])
@pytest.mark.parametrize("is_queued", [False, True])
async def test_new_producer_cannot_skip_a_batch_that_the_disk_rejected(server, peer, state, is_queued):
    partition = server.host.create("t")
    first, second = (produce("t", producer_id=7, producer_epoch=0, base_sequence=sequence) for sequence in (0, 1))
    if is_queued:
        partition.admission.pause_appends()
    setattr(partition.log.disk, state, True)
    await peer.exchange(first)
    setattr(partition.log.disk, state, False)
    partition.admission.resume_appends()
    await peer.exchange(second, first, second)
    errors = [(ErrorCode.KAFKA_STORAGE_ERROR, -1), (ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER, -1)]
    assert peer.results == [*errors, (0, 0), (0, 1)]
