"""Tests for read-ahead hints and page cache residency probes."""

import errno
import os

import pytest

from odradek._platform import is_resident, read_resident
from odradek.storage.env.page_cache import FADVISE_CHUNK_BYTES, advise_will_need, load, read_ahead_end
from tests.support.runner.prerequisites import skip_if_in_memory

MIB = 1 << 20


@pytest.fixture
def fd(tmp_path):
    path = tmp_path / "log"
    path.write_bytes(b"")
    os.truncate(path, 32 * MIB)
    fd = os.open(path, os.O_RDONLY)
    yield fd
    os.close(fd)


@pytest.fixture
def hints(monkeypatch) -> list[tuple[int, int]]:
    recorded: list[tuple[int, int]] = []

    def advise(fd: int, position: int, size: int, advice: int) -> None:
        assert advice == os.POSIX_FADV_WILLNEED
        recorded.append((position, size))

    monkeypatch.setattr(os, "posix_fadvise", advise)
    return recorded


def covered(hints: list[tuple[int, int]]) -> tuple[int, int]:
    """Return the contiguous range that the hints cover."""
    end = hints[0][0]
    for position, size in hints:
        assert position == end and 0 < size <= 131072
        end += size
    return hints[0][0], end


@pytest.mark.parametrize(
    ("position", "read_bytes", "max_bytes", "end", "calls"),
    [
        (5000, MIB, 4 * MIB, 5000 + 2 * MIB, 16),
        (0, 8 * MIB, 4 * MIB, 12 * MIB, 96),
        (4096, MIB, 0, 4096 + MIB, 8),
        (31 * MIB, MIB, 4 * MIB, 32 * MIB, 8),
        (31 * MIB + 7, 1000, 4 * MIB, 31 * MIB + 2007, 1),
        (40 * MIB, MIB, 4 * MIB, None, 0),
    ],
)
@pytest.mark.linux
def test_range_is_advised_in_chunks_up_to_end_of_file(fd, hints, position, read_bytes, max_bytes, end, calls):
    advise_will_need(fd, position, read_ahead_end(position, read_bytes, max_bytes))
    assert len(hints) == calls
    if end is not None:
        assert covered(hints) == (position, end)
        assert FADVISE_CHUNK_BYTES == 131072


@pytest.mark.linux
def test_fadvise_error_is_ignored(fd, monkeypatch):
    def failing_fadvise(*_):
        raise OSError(22, "Invalid argument")

    monkeypatch.setattr(os, "posix_fadvise", failing_fadvise)
    advise_will_need(fd, 0, MIB)
    load(fd, 0, MIB)


@pytest.mark.linux
def test_missing_fadvise_is_ignored(fd, monkeypatch):
    monkeypatch.delattr(os, "posix_fadvise")
    advise_will_need(fd, 0, MIB)
    load(fd, 0, MIB)


@pytest.mark.linux
def test_invalid_descriptor_is_ignored(hints):
    advise_will_need(2**20, 0, MIB)
    assert hints == []


@pytest.mark.skipif(not hasattr(os, "RWF_NOWAIT"), reason="patches os.preadv, which is not used without RWF_NOWAIT")
def test_is_resident_is_false_on_io_error_and_true_if_unsupported(monkeypatch):
    """The I/O error surfaces when the caller loads the range."""
    for code, expected in ((errno.EIO, False), (errno.EAGAIN, False), (errno.EOPNOTSUPP, True)):

        def preadv(fd, buffers, position, flags, code=code):
            raise OSError(code, os.strerror(code))

        monkeypatch.setattr(os, "preadv", preadv)
        assert is_resident(0, 0, 100) is expected


@pytest.mark.skipif(not hasattr(os, "RWF_NOWAIT"), reason="patches os.preadv, which is not used without RWF_NOWAIT")
def test_read_resident_returns_full_range_or_none(tmp_path, monkeypatch):
    skip_if_in_memory(tmp_path)
    path = tmp_path / "small"
    path.write_bytes(b"0123456789")
    fd = os.open(path, os.O_RDONLY)
    flags = []
    preadv = os.preadv

    def recording_preadv(fd: int, buffers, position: int, flag: int) -> int:
        flags.append(flag)
        return preadv(fd, buffers, position, flag)

    monkeypatch.setattr(os, "preadv", recording_preadv)
    assert read_resident(fd, 3, 5) == b"34567"
    assert read_resident(fd, 3, 8) is None, "the range exceeds the file"
    assert set(flags) == {getattr(os, "RWF_NOWAIT", 0)}

    def blocking_preadv(*_) -> int:
        raise BlockingIOError(errno.EAGAIN, "cold")

    monkeypatch.setattr(os, "preadv", blocking_preadv)
    assert read_resident(fd, 3, 5) is None
    os.close(fd)


@pytest.mark.linux
def test_python_without_rwf_nowait_still_reads_cached_data(tmp_path, monkeypatch):
    skip_if_in_memory(tmp_path)
    monkeypatch.delattr(os, "RWF_NOWAIT", raising=False)
    monkeypatch.delattr(os, "preadv")  # without the flag, it would block the event loop
    with open(tmp_path / "small", "w+b", buffering=0) as file:
        file.write(b"0123456789")
        assert is_resident(file.fileno(), 0, 10)
        assert read_resident(file.fileno(), 3, 5) == b"34567"
        assert read_resident(file.fileno(), 3, 8) is None
    assert read_resident(-1, 0, 1) is None
