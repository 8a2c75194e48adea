"""Tests for disk block reservation and O_DIRECT writes."""

import errno
import os
from types import SimpleNamespace

import pytest

from odradek._platform import get_direct_io_alignment, reserve_blocks
from odradek.storage.env import posix
from odradek.storage.env.page_cache import DIRECT_WRITE_CHUNK_BYTES, AlignedBufferPool
from odradek.storage.env.posix import PosixFileSystem

SHM = "/dev/shm"


@pytest.fixture
def direct(fs, tmp_path):
    """An O_DIRECT handle to an empty file; skips the test if unsupported."""
    path = str(tmp_path / "file")
    fs.open(path, create=True).close()
    file = fs.open_direct(path)
    if file is None:
        pytest.skip("the file system of the test directory does not support O_DIRECT")
    yield file
    file.close()


def test_reserve_allocates_blocks_without_changing_size(fs, tmp_path):
    file = fs.open(str(tmp_path / "file"), create=True)
    try:
        file.reserve(1 << 20)
    except OSError as error:
        pytest.skip(f"the file system of the test directory does not support fallocate: {error}")
    status = os.fstat(file.fd)
    assert (status.st_size, status.st_blocks * 512 >= 1 << 20) == (0, True)
    file.truncate(0)
    assert os.fstat(file.fd).st_blocks == 0
    file.close()


@pytest.mark.linux
def test_reserve_beyond_free_space_fails_without_allocating(fs, tmp_path, monkeypatch):
    # The free space is simulated. If the real one grew during the test, the reservation would fill the disk.
    monkeypatch.setattr(os, "fstatvfs", lambda fd: SimpleNamespace(f_blocks=100, f_bavail=10, f_frsize=4096))
    file = fs.open(str(tmp_path / "file"), create=True)
    with pytest.raises(OSError, match="No space left"):
        file.reserve(11 * 4096)
    assert os.fstat(file.fd).st_blocks == 0
    file.close()


@pytest.mark.linux
def test_failed_reserve_reports_errno():
    read_fd, write_fd = os.pipe()
    try:
        with pytest.raises(OSError) as exc_info:
            reserve_blocks(write_fd, 4096)
        assert exc_info.value.errno in (errno.ESPIPE, errno.ENODEV)
        assert get_direct_io_alignment(write_fd) is None
    finally:
        os.close(read_fd)
        os.close(write_fd)


@pytest.mark.skipif(not os.path.isdir(SHM), reason="requires tmpfs")
def test_tmpfs_does_not_support_direct_io(fs):
    path = f"{SHM}/odradek-test-{os.getpid()}"
    fs.open(path, create=True).close()
    try:
        assert fs.open_direct(path) is None
    finally:
        os.unlink(path)


def test_open_direct_on_missing_file_raises(fs, tmp_path):
    with pytest.raises(FileNotFoundError):
        fs.open_direct(str(tmp_path / "missing"))


@pytest.mark.parametrize("blocks", [1, 7, 3 * DIRECT_WRITE_CHUNK_BYTES // 512 + 1])
def test_direct_writes_are_visible_to_buffered_reads(fs, direct, blocks):
    size = blocks * direct.block_bytes
    data = os.urandom(size)
    reader = fs.open(direct.path)
    assert reader.read_at(size, 0) == b""
    direct.writev_at((data[:100], memoryview(data)[100:101], bytearray(data[101:])), 0)
    assert reader.read_at(size + 1, 0) == data
    direct.write_at(bytes(direct.block_bytes), 0)
    assert reader.read_at(size, 0) == bytes(direct.block_bytes) + data[direct.block_bytes :]
    reader.close()


def test_short_direct_write_resumes_at_block_boundary(direct, monkeypatch):
    block = direct.block_bytes
    data = os.urandom(8 * block)
    lengths = iter([3 * block + 5, block, block + block // 2])
    calls = []

    def short_pwrite(fd, view, position):
        calls.append((len(view), position))
        count = min(len(view), next(lengths, len(view)))
        written = count - count % block
        os.pwrite(fd, view[:written], position)
        return count

    monkeypatch.setattr(posix, "pwrite", short_pwrite)
    direct.write_at(data, 0)
    assert calls == [(8 * block, 0), (5 * block, 3 * block), (4 * block, 4 * block), (3 * block, 5 * block)]
    assert PosixFileSystem().read_file(direct.path) == data


def test_direct_write_without_progress_raises(direct, monkeypatch):
    monkeypatch.setattr(posix, "pwrite", lambda fd, view, position: 10)
    with pytest.raises(OSError, match="no progress"):
        direct.write_at(bytes(direct.block_bytes), 0)


def test_aligned_buffer_pool_reuses_bounded_number_of_buffers():
    buffers = AlignedBufferPool()
    acquired = [buffers.acquire() for _ in range(10)]
    assert all(len(memory) == DIRECT_WRITE_CHUNK_BYTES for memory in acquired)
    for memory in acquired:
        buffers.release(memory)
    reacquired = [buffers.acquire() for _ in range(10)]
    assert sum(any(memory is buffer for buffer in acquired) for memory in reacquired) == 4
