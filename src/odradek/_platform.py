"""Operating system calls that differ between Linux and macOS. Ruff rejects their direct use elsewhere.

Durability and locking give the same guarantees on both. Linux-only optimizations (direct I/O, preallocation, page cache
and scheduler hints) are skipped on macOS. Keep this module cheap to import, and out of the compiled modules, because
mypyc evaluates `sys.platform` at build time. On Windows, the module can be imported only to read `UNSUPPORTED_REASON`.
"""

from __future__ import annotations

import errno
import mmap
import os
import struct
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache
from typing import Any

if sys.platform != "win32":
    import fcntl
    import resource

UNSUPPORTED_REASON = (
    "Odradek does not run natively on Windows; use WSL (`wsl --install`) or the container image "
    "(docs/how-to/containers.md in the repository)"
    if sys.platform == "win32"
    else None
)
"""The error message of the commands and fixtures on this platform, or None if Odradek can run here."""
MSG_MORE = 0x8000 if sys.platform == "linux" else 0  # a literal, because storage must not import socket
"""Send flag that delays a partial TCP segment until the next write, or 0 if unsupported."""
CAN_REBIND_PORT = sys.platform == "linux"
"""Whether SO_REUSEADDR allows binding an address to which another, non-listening socket is bound."""
TCP_KEEPIDLE = 4 if sys.platform == "linux" else 0x10
"""Socket option for the idle time before the first keepalive probe."""
TCP_USER_TIMEOUT = 18 if sys.platform == "linux" else None
"""Socket option for the time that sent data may stay unacknowledged, or None if unsupported."""
IOV_MAX = 1024
"""Maximum number of buffers in a vectored write, on both Linux and macOS."""
EUCLEAN: int = getattr(errno, "EUCLEAN", errno.EIO)
"""The errno for file system corruption."""

# --- reads, writes and durability ---

_SYNC_FILE_RANGE_WAIT_BEFORE = 1

if hasattr(os, "pwritev"):
    preadv: Callable[[int, Sequence[memoryview], int], int] = os.preadv
    pwritev: Callable[[int, Sequence[bytes | bytearray | memoryview], int], int] = os.pwritev
else:  # Python built for macOS 10

    def preadv(fd: int, buffers: Sequence[memoryview], position: int, /) -> int:
        """Emulate os.preadv by filling only the first buffer, and return the number of bytes read."""
        data = os.pread(fd, len(buffers[0]), position)
        buffers[0][: len(data)] = data
        return len(data)

    def pwritev(fd: int, buffers: Sequence[bytes | bytearray | memoryview], position: int, /) -> int:
        """Emulate os.pwritev by concatenating the buffers, and return the number of bytes written."""
        return os.pwrite(fd, b"".join(buffers), position)


def fsync(fd: int) -> None:
    """Block until a file or directory is durable.

    On macOS, fsync(2) leaves data in the drive's cache, so F_FULLFSYNC is used if the file system supports it.

    Raises:
        OSError: The flush failed. Do not retry it: a retry could succeed even though data was lost.
    """
    if sys.platform == "darwin":
        try:
            fcntl.fcntl(fd, fcntl.F_FULLFSYNC)
            return
        except OSError as error:
            if error.errno not in (errno.ENOTSUP, errno.ENOTTY, errno.EINVAL):
                raise
    os.fsync(fd)


def fdatasync(fd: int) -> None:
    """Like `fsync`, but may skip file metadata that is not needed to read the data.

    Raises:
        OSError: The flush failed and must not be retried.
    """
    if sys.platform == "linux" and hasattr(os, "fdatasync"):
        os.fdatasync(fd)
    else:
        fsync(fd)


def write_synced(fd: int, data: bytes | bytearray | memoryview, position: int) -> None:
    """Write all of `data` and wait until it is durable, in one system call.

    Raises:
        OSError: With ENOTSUP if the platform cannot do this, or has written only a part.
    """
    flag: int = getattr(os, "RWF_DSYNC", 0) if sys.platform == "linux" else 0
    if not flag or os.pwritev(fd, (data,), position, flag) != len(data):
        raise OSError(errno.ENOTSUP, os.strerror(errno.ENOTSUP))


def take_write_error(fd: int) -> bool:
    """Return whether a writeback of a file has failed without being reported, and reset that error.

    Unlike an fsync, this writes nothing. It returns False except on Linux.
    """
    if (sync_file_range := _linux_function("sync_file_range")) is None:
        return False
    import ctypes

    has_failed = sync_file_range(fd, ctypes.c_int64(0), ctypes.c_int64(0), _SYNC_FILE_RANGE_WAIT_BEFORE)
    return bool(has_failed) and ctypes.get_errno() in (errno.EIO, errno.ENOSPC)


# --- file locks ---

_F_OFD_SETLK = 37  # missing from fcntl if Python was built against old headers
_LINUX_F_WRLCK = 1
_LINUX_FLOCK = struct.Struct("hhqqi4x")  # type, whence, start, length, pid
_WHOLE_FILE_LOCK = _LINUX_FLOCK.pack(_LINUX_F_WRLCK, os.SEEK_SET, 0, 0, 0)


def lock_file(fd: int) -> None:
    """Lock a file exclusively until the descriptor is closed, even against other descriptors of this process.

    The lock must also keep out Apache Kafka, which uses an `fcntl` lock. On macOS, `flock` is enough, because the two
    kinds of lock conflict. On Linux they are independent, so this function takes an `fcntl` lock (F_OFD_SETLK) instead.
    It must not take both: SMB implements `flock` with a byte-range lock, which conflicts with the second lock.

    Do not reopen a locked file. On SMB, closing the second descriptor can release the lock on the server.

    Args:
        fd: A descriptor open for writing. The caller must close it on failure.

    Raises:
        BlockingIOError: Odradek or Kafka holds the lock.
    """
    if sys.platform == "linux":
        try:
            fcntl.fcntl(fd, _F_OFD_SETLK, _WHOLE_FILE_LOCK)
            return
        except OSError as error:
            if error.errno == errno.EACCES:  # POSIX allows this code for a conflict, and SMB uses it
                raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN)) from None
            if error.errno != errno.EINVAL:  # unsupported by the kernel
                raise
    fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)


def is_file_locked(path: str) -> bool:
    """Check whether Odradek or Kafka has locked a file.

    Returns:
        True if it is locked. False if it is not, if it cannot be opened, or if locks are unsupported.
    """
    try:
        fd = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
    except OSError:
        return False
    try:
        if sys.platform == "linux":
            lock_type = _LINUX_FLOCK.unpack(fcntl.fcntl(fd, fcntl.F_GETLK, _WHOLE_FILE_LOCK))[0]
            if lock_type != fcntl.F_UNLCK:
                return True
        fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    finally:
        os.close(fd)
    return False


# --- page cache ---

_PROBE_INTERVAL_BYTES = 512 * 1024
"""Distance between the pages that `is_resident` probes.

Linux reads ahead and evicts in chunks of about this size, so if two probed pages are cached, the pages between them
usually are too.
"""
_RWF_NOWAIT = 8
_probe_buffer = bytearray(1)


def _read_nowait(fd: int, buffer: bytearray, position: int) -> int:
    """Read cached data into a buffer and return its size. Raise BlockingIOError if it is not cached.

    macOS cannot read without the risk of blocking, so there the caller always loads the data in an executor.
    """
    if sys.platform == "linux" and hasattr(os, "RWF_NOWAIT"):
        return os.preadv(fd, (buffer,), position, _RWF_NOWAIT)
    # This Python was built against an old C library, as conda's is. The library loaded at runtime is usually newer.
    preadv2 = _linux_function("preadv64v2")
    if preadv2 is None:
        raise BlockingIOError
    import ctypes

    iovec = struct.pack("PN", ctypes.addressof(ctypes.c_char.from_buffer(buffer)) if buffer else 0, len(buffer))
    size: int = preadv2(fd, iovec, 1, ctypes.c_int64(position), _RWF_NOWAIT)
    if size < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return size


def is_resident(fd: int, position: int, size: int) -> bool:
    """Estimate whether a file range is in the page cache, by reading sample bytes without blocking.

    Args:
        fd: Descriptor open for reading.
        position: Byte position at which the range starts.
        size: Length of the range in bytes.

    Returns:
        False if a probed page is not cached, or if the probe fails with EIO (the caller's blocking read then
        reports the error). Otherwise True, also if the file system does not support non-blocking reads.
    """
    last = position + size - 1
    try:
        while position < last:
            _read_nowait(fd, _probe_buffer, position)
            position += _PROBE_INTERVAL_BYTES
        _read_nowait(fd, _probe_buffer, last)
    except BlockingIOError:
        return False
    except OSError as error:
        return error.errno != errno.EIO
    return True


def read_resident(fd: int, position: int, size: int) -> bytearray | None:
    """Read a small file range from the page cache without blocking.

    Args:
        fd: Descriptor open for reading.
        position: Byte position at which the range starts.
        size: Length of the range in bytes.

    Returns:
        The data, or None if the range is not fully cached or the read fails.
    """
    data = bytearray(size)
    try:
        return data if _read_nowait(fd, data, position) == size else None
    except OSError:
        return None


def disable_atime(fd: int) -> None:
    """Stop reads from updating a file's access time, if the platform and the file's owner allow it."""
    if sys.platform == "linux":
        with suppress(OSError):
            fcntl.fcntl(fd, fcntl.F_SETFL, fcntl.fcntl(fd, fcntl.F_GETFL) | os.O_NOATIME)


def prefetch_pages(fd: int, position: int, size: int) -> None:
    """Ask the kernel to read a file range into the page cache. Does nothing on macOS.

    Args:
        position: Byte position at which the range starts.
        size: Length of the range in bytes. 0 extends it to the end of the file.

    Raises:
        OSError: posix_fadvise failed.
    """
    if sys.platform == "linux" and hasattr(os, "posix_fadvise"):
        os.posix_fadvise(fd, position, size, os.POSIX_FADV_WILLNEED)


def evict_pages(fd: int, position: int, size: int) -> None:
    """Evict the clean pages of a file range from the page cache. Does nothing on macOS.

    Args:
        position: Byte position at which the range starts.
        size: Length of the range in bytes. 0 extends it to the end of the file.

    Raises:
        OSError: posix_fadvise failed.
    """
    if sys.platform == "linux" and hasattr(os, "posix_fadvise"):
        os.posix_fadvise(fd, position, size, os.POSIX_FADV_DONTNEED)


def disable_readahead(fd: int) -> None:
    """Make the reads of an open file load only the pages that they need. Does nothing on macOS. May raise OSError."""
    if sys.platform == "linux" and hasattr(os, "posix_fadvise"):
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_RANDOM)


def advise_huge_pages(mapping: mmap.mmap, *, enabled: bool) -> None:
    """Ask the kernel to use or avoid transparent huge pages. Does nothing if they are unavailable.

    Args:
        mapping: An anonymous memory mapping.
    """
    if sys.platform == "linux" and hasattr(mmap, "MADV_HUGEPAGE"):
        with suppress(OSError):
            mapping.madvise(mmap.MADV_HUGEPAGE if enabled else mmap.MADV_NOHUGEPAGE)


# --- preallocation and direct I/O ---

O_DIRECT: int = getattr(os, "O_DIRECT", 0)
"""Open flag that bypasses the page cache. 0 if unsupported, in which case `get_direct_io_alignment` returns None."""
_FALLOC_FL_KEEP_SIZE = 1
STAT_BLOCK_BYTES = 512
_AT_EMPTY_PATH = 0x1000
_STATX_DIOALIGN = 0x2000  # Linux 6.1
_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3
_M_ARENA_MAX = -8
_STATX = struct.Struct("=I148xII96x")  # stx_mask, stx_dio_mem_align, stx_dio_offset_align


@cache
def _linux_function(name: str) -> Any:
    """Return a function of the Linux C library, or None if it is missing or this is not Linux."""
    if sys.platform != "linux":
        return None
    import ctypes

    return getattr(ctypes.CDLL(None, use_errno=True), name, None)


def load_c_library() -> None:
    """Import what the write path needs, because a system upgrade can remove Python's library under a running broker."""
    _linux_function("sched_getcpu")


def use_single_heap() -> None:
    """Make future threads share glibc's main heap, so that each does not keep its own reserve of freed memory.

    That heap then also keeps buffers of a few MiB for reuse, because faulting in new pages costs more than a transfer.
    """
    if (mallopt := _linux_function("mallopt")) is not None:
        mallopt(_M_ARENA_MAX, 1)
        mallopt(_M_MMAP_THRESHOLD, 8 << 20)
        mallopt(_M_TRIM_THRESHOLD, 32 << 20)


def release_free_memory(min_resident_bytes: int) -> None:
    """Return the free pages of glibc's heaps to the kernel. Releases the GIL, but blocks malloc for milliseconds.

    Args:
        min_resident_bytes: Nothing is released while the resident size of the process is below this.
    """
    if (malloc_trim := _linux_function("malloc_trim")) is not None:
        with suppress(OSError), open("/proc/self/statm", "rb") as file:
            if int(file.read().split()[1]) * mmap.PAGESIZE < min_resident_bytes:
                return
        malloc_trim(0)


def reserve_blocks(fd: int, size: int) -> None:
    """Allocate disk space for a file without changing its size. Blocks on disk I/O.

    Free space is checked first, because a failing fallocate on ext4 takes all free space and keeps it, which makes
    other writes fail.

    Args:
        fd: Descriptor open for writing.
        size: Number of bytes to allocate, counted from the start of the file.

    Raises:
        OSError: The allocation failed or is unsupported (ENOSYS on macOS). No space remains reserved.
    """
    fallocate = _linux_function("fallocate64") or _linux_function("fallocate")
    if fallocate is None:
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))
    import ctypes

    file_stat, fs_stat = os.fstat(fd), os.fstatvfs(fd)
    if fs_stat.f_blocks and size - file_stat.st_blocks * STAT_BLOCK_BYTES > fs_stat.f_bavail * fs_stat.f_frsize:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    while fallocate(fd, _FALLOC_FL_KEEP_SIZE, ctypes.c_int64(0), ctypes.c_int64(size)):
        code = ctypes.get_errno()
        if code != errno.EINTR:
            with suppress(OSError):
                os.ftruncate(fd, file_stat.st_size)
            raise OSError(code, os.strerror(code))


def get_direct_io_alignment(fd: int) -> int | None:
    """Query the alignment that O_DIRECT requires for a file.

    Returns:
        The number of bytes of which file positions and sizes must be a multiple. None if the kernel does not report it,
        or if memory buffers would need a stricter alignment than the page size.
    """
    statx = _linux_function("statx")
    if statx is None:
        return None
    import ctypes

    result = ctypes.create_string_buffer(_STATX.size)
    if statx(fd, b"", _AT_EMPTY_PATH, _STATX_DIOALIGN, result):
        return None
    mask, memory_alignment, offset_alignment = _STATX.unpack(result.raw)
    if not mask & _STATX_DIOALIGN or not memory_alignment or resource.getpagesize() % memory_alignment:
        return None
    return offset_alignment or None


@contextmanager
def memory_file(content: bytes) -> Iterator[str]:
    """Yield a path from which this process can read some bytes.

    On Linux the file exists only in memory. Elsewhere it is a private temporary file, so encrypt any secret first.
    """
    if sys.platform == "linux" and hasattr(os, "memfd_create") and os.path.isdir("/proc/self/fd"):
        with open(os.memfd_create("odradek"), "wb", buffering=0) as file:
            file.write(content)
            yield f"/proc/self/fd/{file.fileno()}"
    else:
        import tempfile

        with tempfile.NamedTemporaryFile(buffering=0) as temporary:
            temporary.write(content)
            yield temporary.name


# --- process limits and statistics ---

PROC_SELF_IO = "/proc/self/io"
_MACOS_OPEN_MAX = 10240


def usable_cpu_count() -> int:
    """Return the number of CPUs on which this process may run."""
    if sys.platform == "linux" and hasattr(os, "sched_getaffinity"):
        return len(os.sched_getaffinity(0))
    return os.cpu_count() or 1


def current_cpu() -> int:
    """Return the number of the CPU that runs the calling thread, or -1 if it is unknown."""
    sched_getcpu = _linux_function("sched_getcpu")
    return -1 if sched_getcpu is None else int(sched_getcpu())


def set_thread_cpu(thread_id: int, cpu: int) -> bool:
    """Restrict a thread to one CPU.

    Args:
        thread_id: Native ID of a thread of this process.
        cpu: The CPU, or -1 for all that the calling thread may use.

    Returns:
        False if the platform does not allow it.
    """
    if sys.platform == "linux":
        with suppress(OSError):
            os.sched_setaffinity(thread_id, os.sched_getaffinity(0) if cpu < 0 else (cpu,))
            return True
    return False


def yield_cpu() -> None:
    """Yield the CPU to another thread on Linux. Unlike `os.sched_yield` in Python 3.11, this releases the GIL."""
    if (sched_yield := _linux_function("sched_yield")) is not None:
        sched_yield()


def raise_fd_limit() -> int:
    """Raise the soft descriptor limit as far as possible, as the JVM does, and return the resulting limit."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    target = hard
    if sys.platform == "darwin":  # the hard limit is usually infinite, but the kernel guarantees only OPEN_MAX
        target = max(soft, _MACOS_OPEN_MAX if hard == resource.RLIM_INFINITY else min(hard, _MACOS_OPEN_MAX))
    with suppress(OSError, ValueError):  # the OS may enforce a lower maximum
        resource.setrlimit(resource.RLIMIT_NOFILE, (target, hard))
    return get_fd_limit()


def get_fd_limit() -> int:
    """Return the soft file descriptor limit. If it is unlimited, return sys.maxsize, or OPEN_MAX on macOS."""
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if limit != resource.RLIM_INFINITY:
        return limit
    return _MACOS_OPEN_MAX if sys.platform == "darwin" else sys.maxsize


def _read_text(path: str) -> str:
    with open(path, encoding="ascii", errors="replace") as file:
        return file.read()


def read_io_counter(name: str) -> int | None:
    """Return an I/O counter of this process, or None if it is unavailable, as on macOS.

    Args:
        name: A field of /proc/self/io, such as "read_bytes".
    """
    with suppress(OSError):
        for line in _read_text(PROC_SELF_IO).splitlines():
            key, _, value = line.partition(": ")
            if key == name:
                return int(value)
    return None


def read_process_usage() -> tuple[int, int]:
    """Return the resident size in bytes and the number of open file descriptors, or zeros without /proc."""
    with suppress(OSError):
        return int(_read_text("/proc/self/statm").split()[1]) * mmap.PAGESIZE, len(os.listdir("/proc/self/fd"))
    return 0, 0


def memory_limit_bytes(read: Callable[[str], str] = _read_text, physical_bytes: int | None = None) -> int:
    """Return the minimum of physical memory and the limits of the process's cgroups, if any.

    Args:
        read: Returns the contents of a file, or raises OSError.
        physical_bytes: Size of physical memory. None detects it.
    """
    limit = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") if physical_bytes is None else physical_bytes
    with suppress(OSError):
        for path in _iter_cgroup_limit_files(read("/proc/self/cgroup")):
            with suppress(OSError, ValueError):  # the cgroup is not visible here, or its limit is "max"
                limit = min(limit, int(read(path)))
    return limit


def _iter_cgroup_limit_files(memberships: str) -> Iterator[str]:
    """Yield the paths of the memory limit files of this process's cgroups and all their ancestors.

    `memberships` is the content of /proc/self/cgroup, for cgroup v1 or v2. The root is included, because inside a
    container it holds the container's limit.
    """
    for line in memberships.splitlines():
        controllers, _, group = line.partition(":")[2].partition(":")
        parts = [part for part in group.split("/") if part]
        for depth in range(len(parts) + 1):
            if not controllers:
                yield os.path.join("/sys/fs/cgroup", *parts[:depth], "memory.max")
            elif "memory" in controllers.split(","):
                yield os.path.join("/sys/fs/cgroup/memory", *parts[:depth], "memory.limit_in_bytes")


def list_gateways(read: Callable[[str], str] = _read_text) -> list[str]:
    """Return the IPv4 default gateways on Linux. In a container, connections from the host come from one of them."""
    try:
        routes = [line.split()[1:3] for line in read("/proc/net/route").splitlines()]
    except OSError:
        return []
    gateways = (struct.pack("=I", int(gateway, 16)) for destination, gateway in routes if destination == "00000000")
    return [".".join(map(str, gateway)) for gateway in gateways]


# --- background processes ---

_PR_SET_PDEATHSIG = 1
_SYS_SCHED_SETATTR = {"x86_64": 314, "aarch64": 274}
_SCHED_ATTR = struct.Struct("=IIQiIQQQ")  # size, policy, flags, nice, priority, runtime, deadline, period


def resize_pipe(fd: int, size_bytes: int) -> None:
    """Set the capacity of a pipe on Linux. Does nothing for other files, or if the user's limit is reached."""
    if sys.platform == "linux" and hasattr(fcntl, "F_SETPIPE_SZ"):
        with suppress(OSError):
            fcntl.fcntl(fd, fcntl.F_SETPIPE_SZ, size_bytes)


def set_parent_death_signal(signal_number: int) -> None:
    """Have Linux signal this process when the thread that spawned it exits. Does nothing on macOS."""
    if prctl := _linux_function("prctl"):
        prctl(_PR_SET_PDEATHSIG, signal_number)


def lower_priority(*, niceness: int, time_slice_ns: int, oom_score: int) -> None:
    """Make this process yield CPU and memory to others. Errors are ignored.

    Args:
        niceness: Increment of the nice value.
        time_slice_ns: Scheduler time slice of this process. A shorter one lets other processes preempt it sooner. Linux
            6.12 and later only.
        oom_score: Adjustment of the OOM killer's score. Linux only.
    """
    with suppress(OSError):
        os.nice(niceness)
    syscall_number = _SYS_SCHED_SETATTR.get(os.uname().machine)
    if syscall_number and (syscall := _linux_function("syscall")):
        nice = os.getpriority(os.PRIO_PROCESS, 0)
        syscall(
            syscall_number, 0, _SCHED_ATTR.pack(_SCHED_ATTR.size, os.SCHED_OTHER, 0, nice, 0, time_slice_ns, 0, 0), 0
        )
    with suppress(OSError), open("/proc/self/oom_score_adj", "w", encoding="ascii") as file:
        file.write(str(oom_score))


def limit_memory(max_bytes: int) -> None:
    """Disable core dumps, and make allocations fail above a total size. macOS does not enforce the size."""
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    with suppress(ValueError):  # a lower limit is set already
        resource.setrlimit(resource.RLIMIT_DATA, (max_bytes, max_bytes))
