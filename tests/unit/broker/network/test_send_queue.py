"""Tests for the send queue: prefetching after cold reads, and coalescing of small regions."""

from __future__ import annotations

import os
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from odradek.broker.network.route import TIME_SLICE_NS
from odradek.broker.network.send_queue import (
    MAX_COALESCE_BYTES,
    MAX_GATHER_BYTES,
    MAX_PREFETCH_FILES,
    SendQueue,
    SendStatus,
)
from odradek.broker.network.transport import PlaintextTransport
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.env.threads import SYSTEM_THREADS
from odradek.storage.segment.region import FileRegion, MemoryRegion
from tests.support.harnesses.socket_peer import create_socket_pair
from tests.support.runner.prerequisites import skip_if_in_memory

MIB = 1 << 20


@pytest.fixture(autouse=True)
def frozen_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SYSTEM_THREADS, "monotonic_ns", lambda: 0)


class Region:
    """A range of a file."""

    def __init__(self, fd: int, position: int, size: int) -> None:
        self.fd, self.position, self.size = fd, position, size
        self.is_released = False

    def __len__(self) -> int:
        return self.size

    def release(self) -> None:
        self.is_released = True


class FakePageLoader:
    def __init__(self, max_prefetch_bytes: int) -> None:
        self.max_prefetch_bytes = max_prefetch_bytes
        self.prefetched_ranges: list[tuple[int, int]] = []

    async def load(self, region: Any, position: int, size: int, prefetch_end: int) -> None:
        raise AssertionError("SendQueue must not call load()")

    def start_prefetch(self, region: Any, position: int, end: int) -> None:
        self.prefetched_ranges.append((position, end))


class PrefetchHarness:
    """A send queue with a stubbed sendfile and test-controlled page cache residency."""

    def __init__(self, path: Path, monkeypatch: pytest.MonkeyPatch, max_prefetch_bytes: int = 4 * MIB) -> None:
        self.path = path
        self.path.write_bytes(bytes(1000))
        os.truncate(path, 64 * MIB)
        self.fd = os.open(path, os.O_RDONLY)
        self.is_cold = False
        self.residency_checks = 0
        self.page_loader = FakePageLoader(max_prefetch_bytes)
        self.client_socket, self.server_socket = create_socket_pair()
        self.server_socket.setblocking(False)
        self.send_queue = SendQueue(PlaintextTransport(self.server_socket), self.page_loader)
        monkeypatch.setattr("odradek.broker.network.send_queue.is_resident", self._is_resident)
        monkeypatch.setattr("odradek.broker.network.transport.os.sendfile", lambda out, fd, position, size: size)

    def _is_resident(self, fd: int, position: int, size: int) -> bool:
        self.residency_checks += 1
        return not self.is_cold

    def send(self, position: int, size: int, *, is_cold: bool = False, fd: int | None = None) -> list[tuple[int, int]]:
        """Send a region and return the resulting (start, end) prefetch ranges, cold loads first."""
        self.page_loader.prefetched_ranges.clear()
        self.is_cold = is_cold
        self.send_queue.add([Region(self.fd if fd is None else fd, position, size)])
        ranges = []
        while self.send_queue.flush() is SendStatus.COLD:
            _, start, _ = self.send_queue.cold_range()
            end = self.send_queue.plan_prefetch()
            ranges += [(start, end)] if end else []
            self.send_queue.mark_loaded()
        return ranges + self.page_loader.prefetched_ranges


@pytest.fixture
def harness(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[PrefetchHarness]:
    harness = PrefetchHarness(tmp_path / "log", monkeypatch)
    yield harness
    for sock in (harness.client_socket, harness.server_socket):
        sock.close()
    os.close(harness.fd)


def test_cached_read_does_not_prefetch(harness: PrefetchHarness) -> None:
    for number in range(5):
        assert harness.send(number * MIB, MIB) == []
    assert harness.send_queue._prefetch_ends is None


def test_cold_read_prefetches_twice_its_size(harness: PrefetchHarness) -> None:
    assert harness.send(3 * MIB, MIB, is_cold=True) == [(3 * MIB, 5 * MIB)]
    assert harness.send(20 * MIB, 3 * MIB, is_cold=True) == [(20 * MIB, 26 * MIB)]


def test_prefetch_size_is_bounded(harness: PrefetchHarness) -> None:
    assert harness.send(0, 8 * MIB, is_cold=True) == [(0, 12 * MIB)]
    harness.page_loader.max_prefetch_bytes = 0
    assert harness.send(30 * MIB, MIB, is_cold=True) == [(30 * MIB, 31 * MIB)]


def test_prefetch_follows_sequential_reads_and_stops_on_seek(harness: PrefetchHarness) -> None:
    harness.send(0, MIB, is_cold=True)
    assert harness.send(MIB, MIB) == [(2 * MIB, 3 * MIB)]
    assert harness.send(2 * MIB, MIB) == [(3 * MIB, 4 * MIB)]
    assert harness.send(3 * MIB, 1000) == []
    assert harness.send(3 * MIB + 1000, MIB) == [(4 * MIB, 5 * MIB + 1000)]
    assert harness.send(30 * MIB, MIB) == []
    assert harness.send(31 * MIB, MIB) == []
    assert not harness.send_queue._prefetch_ends


@pytest.mark.parametrize("size", [1000, MIB])
def test_caught_up_consumer_does_not_prefetch(harness: PrefetchHarness, size: int) -> None:
    os.truncate(harness.path, 2 * MIB)
    harness.send(0, MIB, is_cold=True)
    for position in range(MIB, 5 * MIB, size):
        os.truncate(harness.path, position + size)
        assert harness.send(position, size) == []
    assert not harness.send_queue._prefetch_ends


def test_small_reads_do_not_prefetch(harness: PrefetchHarness) -> None:
    harness.send(0, MIB, is_cold=True)
    assert not any(harness.send(MIB + number * 1000, 1000) for number in range(2000))
    assert not harness.send_queue._prefetch_ends


def test_zero_prefetch_limit_prefetches_only_requested_range(harness: PrefetchHarness) -> None:
    harness.page_loader.max_prefetch_bytes = 0
    harness.send(0, MIB, is_cold=True)
    assert harness.send(MIB, MIB) == []
    assert harness.send(2 * MIB, MIB, is_cold=True) == [(2 * MIB, 3 * MIB)]


def test_partly_cached_region_prefetches_from_first_cold_chunk(harness: PrefetchHarness) -> None:
    harness.is_cold = False
    harness.send_queue.add([Region(harness.fd, 0, 3 * MIB)])
    harness.send_queue._send_region_chunk(harness.send_queue._items[0])
    harness.is_cold = True
    assert harness.send_queue.flush() is SendStatus.COLD
    assert harness.send_queue.cold_range()[1] == MIB
    assert harness.send_queue.plan_prefetch() == 5 * MIB


def test_prefetch_state_is_per_file_and_bounded(harness: PrefetchHarness) -> None:
    files = [os.dup(harness.fd) for _ in range(MAX_PREFETCH_FILES + 10)]
    for fd in files:
        assert harness.send(0, MIB, is_cold=True, fd=fd) == [(0, 2 * MIB)]
    assert (
        harness.send_queue._prefetch_ends is not None and len(harness.send_queue._prefetch_ends) == MAX_PREFETCH_FILES
    )
    assert harness.send(MIB, MIB, fd=files[0]) == []
    assert harness.send(MIB, MIB, fd=files[-1]) == [(2 * MIB, 3 * MIB)]
    for fd in files:
        os.close(fd)


def test_memory_region_skips_residency_check(harness: PrefetchHarness) -> None:
    harness.is_cold = True
    harness.send_queue.add([MemoryRegion(b"tail", 7)])
    assert harness.send_queue.flush() is SendStatus.DRAINED
    assert harness.client_socket.recv(10) == b"tail"
    assert harness.residency_checks == 0


def test_memory_regions_are_sent_in_order() -> None:
    client_socket, server_socket = create_socket_pair()
    server_socket.setblocking(False)
    send_queue = SendQueue(PlaintextTransport(server_socket), FakePageLoader(0))
    send_queue.add([b"head", MemoryRegion(b"newest batches", 100), b"", MemoryRegion(b"", 0), b"tail"])
    assert send_queue.size_bytes == 22
    assert send_queue.flush() is SendStatus.DRAINED
    assert client_socket.recv(100) == b"headnewest batchestail"
    client_socket.close()
    server_socket.close()


# --- small regions ---


class SendfileSpy:
    """A send queue that counts sendfile calls for a file with known contents."""

    def __init__(self, path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        fs = PosixFileSystem()
        self.content = bytes(i % 251 for i in range(1 << 20))
        path.write_bytes(self.content)
        self.file = fs.open(str(path))
        self.sendfile_calls = 0
        self.client_socket, self.server_socket = create_socket_pair()
        self.send_queue = SendQueue(PlaintextTransport(self.server_socket), FakePageLoader(4 * MIB))
        sendfile = os.sendfile

        def counted(*args: int) -> int:
            self.sendfile_calls += 1
            return sendfile(*args)

        monkeypatch.setattr("odradek.broker.network.transport.os.sendfile", counted)

    def region(self, position: int, size: int) -> FileRegion:
        return FileRegion(self.file, position, size)

    def close(self) -> None:
        self.file.close()
        self.client_socket.close()
        self.server_socket.close()


@pytest.fixture
def spy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[SendfileSpy]:
    sendfile_spy = SendfileSpy(tmp_path / "small", monkeypatch)
    yield sendfile_spy
    sendfile_spy.close()


@pytest.mark.pure  # compiled modules cannot be monkeypatched
@pytest.mark.linux
def test_small_cached_region_is_coalesced(spy: SendfileSpy, tmp_path: Path) -> None:
    skip_if_in_memory(tmp_path)
    region = spy.region(100, 1000)
    spy.send_queue.add([b"head", region, b"tail"])
    assert spy.send_queue.size_bytes == 1008
    assert spy.send_queue.flush() is SendStatus.DRAINED
    assert spy.client_socket.recv(2000) == b"head" + spy.content[100:1100] + b"tail"
    assert not spy.sendfile_calls and region._file is None, "the region is released"


@pytest.mark.pure
@pytest.mark.linux
def test_only_large_regions_use_sendfile_and_copies_are_bounded(spy: SendfileSpy, tmp_path: Path) -> None:
    skip_if_in_memory(tmp_path)
    spy.server_socket.setblocking(False)
    regions = [spy.region(0, MAX_COALESCE_BYTES + 1), *(spy.region(start, MAX_COALESCE_BYTES) for start in range(50))]
    expected = b"".join(region.read() for region in regions)
    spy.send_queue.add(regions)
    received = bytearray()
    while spy.send_queue.flush() is not SendStatus.DRAINED or len(received) < len(expected):
        uncopied_bytes = sum(len(region) for region in regions if region._file is not None)
        assert spy.send_queue.size_bytes - uncopied_bytes <= MAX_GATHER_BYTES + MAX_COALESCE_BYTES
        received += spy.client_socket.recv(1 << 20)
    assert received == expected and spy.sendfile_calls == 1


def test_flush_yields_when_its_time_slice_ends(harness: PrefetchHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SYSTEM_THREADS, "monotonic_ns", count(0, TIME_SLICE_NS).__next__)
    harness.send_queue.add([Region(harness.fd, 0, 2 * MIB)])
    assert harness.send_queue.flush() is SendStatus.YIELDED and harness.send_queue.size_bytes == MIB
    assert harness.send_queue.flush() is SendStatus.DRAINED


def test_small_uncached_region_is_not_copied(spy: SendfileSpy, monkeypatch: pytest.MonkeyPatch) -> None:
    def raise_would_block(*_: object) -> int:
        raise BlockingIOError

    region = spy.region(0, 100)
    monkeypatch.setattr("odradek._platform._read_nowait", raise_would_block)
    spy.send_queue.add([region])
    assert spy.send_queue.flush() is SendStatus.COLD
    assert spy.send_queue.cold_range() == (region, 0, 100)
    spy.send_queue.clear()
