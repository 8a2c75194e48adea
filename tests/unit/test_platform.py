"""Platform calls and their macOS fallbacks."""

import errno
import fcntl
import os
import resource
import socket
import subprocess
import sys
from importlib.util import module_from_spec
from unittest.mock import Mock

import pytest

from odradek import _platform
from tests.support.faults.simulated_macos import F_FULLFSYNC, missing_attributes

MACOS_INFINITY = 2**63 - 1


@pytest.fixture
def macos(monkeypatch):
    """A copy of the module, imported as on macOS."""
    for module, name in missing_attributes():
        monkeypatch.delattr(module, name)
    monkeypatch.setattr(sys, "platform", "darwin")
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", F_FULLFSYNC, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", Mock())
    monkeypatch.setattr(os, "fsync", Mock())
    monkeypatch.setitem(sys.modules, "ctypes", None)
    copy = module_from_spec(_platform.__spec__)
    copy.open = Mock(side_effect=FileNotFoundError)  # hides /proc and /sys
    _platform.__spec__.loader.exec_module(copy)
    return copy


@pytest.fixture
def file(tmp_path):
    with open(tmp_path / "file", "w+b", buffering=0) as file:
        file.write(b"0123456789")
        yield file


@pytest.mark.parametrize("name", ["fsync", "fdatasync"])
def test_sync_flushes_the_drive_cache(macos, name):
    getattr(macos, name)(7)
    fcntl.fcntl.assert_called_once_with(7, F_FULLFSYNC)
    os.fsync.assert_not_called()


@pytest.mark.parametrize("code", [errno.ENOTSUP, errno.ENOTTY, errno.EINVAL])
def test_unsupported_full_sync_falls_back_to_fsync(macos, code):
    fcntl.fcntl.side_effect = OSError(code, "unsupported")
    macos.fdatasync(7)
    os.fsync.assert_called_once_with(7)


@pytest.mark.parametrize("code", [errno.EIO, errno.ENOSPC])
def test_failed_full_sync_is_not_retried(macos, code):
    fcntl.fcntl.side_effect = OSError(code, "failed")
    with pytest.raises(OSError, match="failed"):
        macos.fdatasync(7)
    os.fsync.assert_not_called()


def test_vectored_io_is_emulated(macos, file):
    assert macos.pwritev(file.fileno(), [b"ab", memoryview(b"c")], 6) == 3
    buffer = memoryview(bytearray(6))
    assert macos.preadv(file.fileno(), [buffer], 5) == 5
    assert buffer == b"5abc9\0"


def test_pages_are_assumed_uncached_and_hints_are_skipped(macos, file):
    macos.evict_pages(file.fileno(), 0, 10)
    macos.prefetch_pages(file.fileno(), 0, 10)
    assert not macos.is_resident(file.fileno(), 0, 10)
    assert macos.read_resident(file.fileno(), 0, 10) is None


def test_direct_io_and_preallocation_are_unsupported(macos, file):
    assert macos.get_direct_io_alignment(file.fileno()) is None
    with pytest.raises(OSError, match=os.strerror(errno.ENOSYS)):
        macos.reserve_blocks(file.fileno(), 4096)


def test_linux_constants_have_neutral_fallbacks(macos):
    assert (macos.MSG_MORE, macos.O_DIRECT, macos.EUCLEAN, macos.CAN_REBIND_PORT) == (0, 0, errno.EIO, False)


def test_msg_more_matches_the_socket_module():
    assert getattr(socket, "MSG_MORE", 0) == _platform.MSG_MORE


@pytest.mark.parametrize("is_simulated", [False, True])
def test_lock_excludes_the_same_process_until_closed(request, file, is_simulated):
    platform = request.getfixturevalue("macos") if is_simulated else _platform
    platform.lock_file(file.fileno())
    with open(file.name, "r+b") as second, pytest.raises(BlockingIOError):
        platform.lock_file(second.fileno())
    assert platform.is_file_locked(file.name)
    file.close()
    assert not platform.is_file_locked(file.name)


def test_lock_works_on_smb_where_any_second_lock_is_denied(file, monkeypatch):
    take_lock = Mock(side_effect=[None, OSError(errno.EACCES, "denied")])
    monkeypatch.setattr(sys, "platform", "linux")
    monkeypatch.setattr(fcntl, "flock", take_lock)
    monkeypatch.setattr(fcntl, "fcntl", take_lock)
    _platform.lock_file(file.fileno())
    with open(file.name, "r+b") as second, pytest.raises(BlockingIOError):
        _platform.lock_file(second.fileno())


def test_lock_works_on_a_kernel_without_open_file_description_locks(file, monkeypatch):
    monkeypatch.setattr(fcntl, "fcntl", Mock(side_effect=OSError(errno.EINVAL, "unsupported")))
    _platform.lock_file(file.fileno())
    with open(file.name, "r+b") as second, pytest.raises(BlockingIOError):
        _platform.lock_file(second.fileno())


def test_lock_excludes_kafka_even_after_another_descriptor_is_closed(file):
    _platform.lock_file(file.fileno())
    open(file.name).close()
    code = f"import fcntl; fcntl.lockf(open({file.name!r}, 'r+'), fcntl.LOCK_EX | fcntl.LOCK_NB)"
    assert b"BlockingIOError" in subprocess.run([sys.executable, "-c", code], capture_output=True, timeout=60).stderr


def test_lock_fails_while_kafka_holds_a_record_lock(file):
    fcntl.lockf(file, fcntl.LOCK_EX)
    with open(file.name, "r+b") as second, pytest.raises(BlockingIOError):
        _platform.lock_file(second.fileno())


@pytest.mark.parametrize(
    ("soft", "hard", "expected"),
    [
        (256, MACOS_INFINITY, 10240),
        (256, 4096, 4096),
        (256, 1 << 20, 10240),
        (20000, MACOS_INFINITY, 20000),
        (MACOS_INFINITY, MACOS_INFINITY, 10240),
    ],
)
def test_descriptor_limit_is_raised_to_a_finite_value(macos, monkeypatch, soft, hard, expected):
    limits = {resource.RLIMIT_NOFILE: (soft, hard)}
    monkeypatch.setattr(resource, "RLIM_INFINITY", MACOS_INFINITY)
    monkeypatch.setattr(resource, "getrlimit", limits.__getitem__)
    monkeypatch.setattr(resource, "setrlimit", limits.__setitem__)
    assert macos.raise_fd_limit() == expected


def test_process_statistics_need_neither_proc_nor_cpu_affinity(macos):
    assert macos.usable_cpu_count() == os.cpu_count()
    assert macos.read_io_counter("read_bytes") is None
    assert macos.memory_limit_bytes(physical_bytes=1 << 50) == 1 << 50


def test_background_process_only_changes_its_nice_value(macos, monkeypatch):
    monkeypatch.setattr(os, "nice", Mock())
    macos.set_parent_death_signal(9)
    macos.lower_priority(niceness=10, time_slice_ns=100_000, oom_score=500)
    os.nice.assert_called_once_with(10)
