"""Small per-test file systems with fault injection.

Each is an ext4 or XFS file system on a loop device backed by a memfd, so the errors come from the real kernel:

- `fill` and `exhaust_inodes` cause ENOSPC.
- `freeze` makes every change hang until `thaw`.
- `make_read_only` triggers an ext4 error, after which writes fail with EROFS.
- `break_writes` seals the memfd. Writes reach the page cache, but write-back and the first fsync fail with EIO.
  A second fsync reports no error. Writes fail with EROFS once the journal detects the fault.
- `break_device` also truncates the memfd, so uncached reads fail.
- `power_off` simulates power loss: unsynced data is dropped and every call fails. `write_back` saves some first.
- `detach` unmounts lazily: open files keep working, and the path shows the underlying directory.

`repair` remounts the file system from a writable copy of its blocks, which replays the journal.

Btrfs is supported only for `count_written_bytes`.

A `FlakyDisk` fails the writes of selected files for a while, and then works again without a remount. It can
also have bad sectors.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import fcntl
import functools
import mmap
import os
import shutil
import socket
import stat
import struct
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from typing import NamedTuple

from tests.support.clients.raw_client import eventually
from tests.support.faults import fuse_image

BLOCK_BYTES = 4096
MIB = 1 << 20
MIN_XFS_BYTES = 300 * MIB

_MFD_CLOEXEC, _MFD_ALLOW_SEALING = 0x1, 0x2
_ADD_SEALS, _SEAL_GROW, _SEAL_WRITE = 1033, 0x4, 0x8
_SHUTDOWN, _NO_LOG_FLUSH = 0x8004587D, 2  # the same for ext4 and XFS
_LOOP_MAJOR, _LOOP_GET_STATUS64, _LOOP_INFO_BYTES = 7, 0x4C05, 232
_FIFREEZE, _FITHAW = 0xC0045877, 0xC0045878
_SECTOR_BYTES, _WRITTEN_SECTORS_FIELD = 512, 6
_FIEMAP, _FIEMAP_HEADER, _FIEMAP_EXTENT = 0xC020660B, struct.Struct("QQ4xII4x"), struct.Struct("QQQ16xI12x")
_EXTENT_UNKNOWN, _MAX_EXTENTS = 0x2, 256
_LOOKUP_THREADS, _LOOKUP_TIMEOUT_S = 16, 0.2
_SYNC_FILE_RANGE_WRITE = 2
_FILLER_NAME = ".filler"


class LoopDisk:
    """One file system, mounted at `path` from the constructor to `close`."""

    def __init__(self, path: Path, *, size_bytes: int = 64 * MIB, inodes: int = 1024, fs_type: str = "ext4") -> None:
        self.path = path
        self._fs_type = fs_type
        self._image = _create_memfd(size_bytes)
        self._saved_image: int | None = None  # device contents before break_device()
        if fs_type != "ext4":
            _run(f"mkfs.{fs_type}", "-q", _fd_path(self._image))
        else:
            options = ("-E", "lazy_itable_init=0,lazy_journal_init=0,nodiscard", "-b", str(BLOCK_BYTES), "-m", "0")
            _run("mkfs.ext4", "-q", "-F", *options, "-N", str(inodes), _fd_path(self._image))
        path.mkdir(parents=True, exist_ok=True)
        self._mount()

    def _mount(self) -> None:
        self._mount_image(_fd_path(self._image))

    def _mount_image(self, image_path: str) -> None:
        # The mount namespace of a concurrent test may still hold the previous copy, which has the same UUID.
        options = {"ext4": "loop,errors=remount-ro", "xfs": "loop,nouuid", "btrfs": "loop"}[self._fs_type]
        _run("mount", "-t", self._fs_type, "-o", options, image_path, str(self.path))
        self._device = os.stat(self.path).st_dev

    @contextlib.contextmanager
    def _open_root(self) -> Iterator[int]:
        """Open the mount point for an ioctl that would stop the machine if it reached another file system."""
        with _open_fd(self.path) as directory:
            device, image = os.fstat(directory).st_dev, os.fstat(self._image)
            assert device == self._device and os.major(device) == _LOOP_MAJOR, f"{self.path} is not our loop device"
            with _open_fd(Path("/dev", self._get_device_name())) as loop:
                backing_file = struct.unpack_from("QQ", fcntl.ioctl(loop, _LOOP_GET_STATUS64, bytes(_LOOP_INFO_BYTES)))
            assert backing_file == (image.st_dev, image.st_ino), f"{self.path} is not our loop device"
            yield directory

    def _get_device_name(self) -> str:
        return Path(f"/sys/dev/block/{os.major(self._device)}:{os.minor(self._device)}").resolve().name

    # --- space ---

    def free_bytes(self) -> int:
        status = os.statvfs(self.path)
        return status.f_bavail * status.f_frsize

    def count_written_bytes(self) -> int:
        """Sync the file system, and return the total number of bytes that have been written to its device."""
        _run("sync", "--file-system", str(self.path))
        device = Path(_run("findmnt", "--noheadings", "--output=SOURCE", str(self.path)).strip())
        return _SECTOR_BYTES * int(Path("/sys/block", device.name, "stat").read_text().split()[_WRITTEN_SECTORS_FIELD])

    def fill(self, leave_bytes: int = 0) -> None:
        """Fill the file system until `leave_bytes` remain, or up to two blocks less."""
        with _open_fd(self.path / _FILLER_NAME, os.O_RDWR | os.O_CREAT) as fd:
            size = os.fstat(fd).st_size
            chunk = self.free_bytes() // BLOCK_BYTES * BLOCK_BYTES
            while chunk:
                try:
                    os.posix_fallocate(fd, size, chunk)
                    size += chunk
                except OSError as error:
                    if error.errno != errno.ENOSPC:
                        raise
                    chunk = chunk // 2 // BLOCK_BYTES * BLOCK_BYTES
            os.ftruncate(fd, size - leave_bytes)
            os.fsync(fd)

    def exhaust_inodes(self) -> None:
        """Use up all inodes, so files can grow but cannot be created."""
        directory = self.path / f"{_FILLER_NAME}-names"
        directory.mkdir()
        with contextlib.suppress(OSError):
            for number in range(1 << 20):
                (directory / str(number)).touch()

    def free(self) -> None:
        """Undo `fill` and `exhaust_inodes`."""
        (self.path / _FILLER_NAME).unlink(missing_ok=True)
        shutil.rmtree(self.path / f"{_FILLER_NAME}-names", ignore_errors=True)

    def drop_cached(self, path: Path) -> None:
        """Evict a file from the page cache."""
        with _open_fd(path) as fd:
            os.fsync(fd)
            os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)

    def write_back(self, path: Path, position: int | None = None) -> None:
        """Sync a file or directory, or only the page at a position, as the kernel may do at any time."""
        if position is None:
            with _open_fd(path) as fd:
                os.fsync(fd)
        else:
            with _open_fd(path, os.O_RDWR) as fd, mmap.mmap(fd, 1, offset=position - position % mmap.PAGESIZE) as page:
                page.flush()

    # --- faults ---

    def freeze(self) -> None:
        """Block all changes. A process that is blocked cannot be killed before `thaw`."""
        with self._open_root() as directory:
            fcntl.ioctl(directory, _FIFREEZE)

    def thaw(self) -> None:
        """Undo `freeze`."""
        with _open_fd(self.path) as directory:
            fcntl.ioctl(directory, _FITHAW)

    def make_read_only(self) -> None:
        """Trigger an ext4 error that remounts the file system read-only."""
        Path(f"/sys/fs/ext4/{self._get_device_name()}/trigger_fs_error").write_text("error injected by a test")

    def break_writes(self) -> None:
        """Make all device writes fail. Existing data stays readable."""
        fcntl.fcntl(self._image, _ADD_SEALS, _SEAL_WRITE)

    def break_device(self) -> None:
        """Make all device reads and writes fail."""
        self._saved_image = _copy_memfd(self._image)
        os.ftruncate(self._image, 0)
        fcntl.fcntl(self._image, _ADD_SEALS, _SEAL_GROW)

    def power_off(self) -> None:
        """Drop all unsynced data and fail every subsequent call."""
        with self._open_root() as directory:
            fcntl.ioctl(directory, _SHUTDOWN, struct.pack("I", _NO_LOG_FLUSH))

    def detach(self) -> None:
        """Unmount lazily. Open files stay usable."""
        _run("umount", "--lazy", str(self.path))

    def repair(self) -> None:
        """Remount the device contents read-write. No files may be open."""
        if self._is_mounted():
            # Unmounting writes nothing while the mount namespace of a concurrent test holds a copy of the mount.
            with contextlib.suppress(OSError), _open_fd(self.path) as directory:
                _call_libc("syncfs", directory)
            _run("umount", str(self.path))
        copy = self._saved_image or _copy_memfd(self._image)
        os.close(self._image)
        self._image, self._saved_image = copy, None
        self._mount()

    def close(self) -> None:
        """Unmount, even if files are still open."""
        if self._is_mounted():
            _run("umount", "--lazy", str(self.path))
        os.close(self._image)
        if self._saved_image is not None:
            os.close(self._saved_image)

    def _is_mounted(self) -> bool:
        try:
            return os.stat(self.path).st_dev == self._device
        except OSError as error:
            return error.errno == errno.EIO  # XFS after `power_off`


class _Extent(NamedTuple):
    """Consecutive bytes of a file, and their location on the device."""

    path: Path
    position: int
    device_position: int
    size: int

    def intersect(self, device_position: int, size: int) -> _Extent:
        """Return the part in a range of the device. Its size is not positive if there is none."""
        start = max(device_position, self.device_position)
        end = min(device_position + size, self.device_position + self.size)
        return _Extent(self.path, self.position + start - self.device_position, start, end - start)


class FlakyDisk(LoopDisk):
    """A file system whose device can fail the writes to the blocks of selected files with EIO.

    The loop device reaches the image through `fuse_image`. A failed write leaves the old contents of its blocks. All
    other writes succeed, including those of the file system's own log and metadata. Needs /dev/fuse.
    """

    def __init__(self, path: Path, fs_type: str) -> None:
        self._pattern: str | None = None
        self._on_failure: Callable[[], None] = lambda: None
        self._failed_writes: list[_Extent] = []
        self._bad_block_marks = _create_memfd(0)
        super().__init__(path, size_bytes=1024 * MIB, inodes=16384, fs_type=fs_type)

    def close(self) -> None:
        super().close()
        os.close(self._bad_block_marks)

    def break_sector(self, path: Path, position: int) -> None:
        """Fail the reads of the block at a position of a file, until it is overwritten or `heal` is called."""
        self.drop_cached(path)
        [extent] = [each for each in _list_extents(path, []) if 0 <= position - each.position < each.size]
        os.pwrite(self._bad_block_marks, b"\1", (extent.device_position + position - extent.position) // BLOCK_BYTES)
        self.drop_cached(path)

    def _mount(self) -> None:
        control, server_control = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with server_control, _open_fd(Path("/dev/fuse"), os.O_RDWR) as fuse, tempfile.NamedTemporaryFile() as image:
            options = f"fd={fuse},rootmode={stat.S_IFREG:o},user_id=0,group_id=0"
            _call_libc("mount", b"image", image.name.encode(), b"fuse", ctypes.c_ulong(0), options.encode())
            try:
                fds = (fuse, self._image, self._bad_block_marks, server_control.fileno())
                command = [sys.executable, "-I", fuse_image.__file__, *map(str, fds)]
                server = subprocess.Popen(command, pass_fds=fds, start_new_session=True)
                threading.Thread(target=self._reply_to_queries, args=(control, server), daemon=True).start()
                self._mount_image(image.name)
            finally:
                _run("umount", "--lazy", image.name)  # the loop device keeps the file open

    def _reply_to_queries(self, control: socket.socket, server: subprocess.Popen[bytes]) -> None:
        extents: dict[Path, list[_Extent]] = {}

        def update_extents(path: Path) -> None:
            extents[path] = _list_extents(path, self._failed_writes)

        with control, ThreadPoolExecutor(_LOOKUP_THREADS) as executor, contextlib.suppress(ConnectionError):
            while query := control.recv(fuse_image.QUERY.size):
                request_id, start, size, sent_s = fuse_image.QUERY.unpack(query)
                paths = self._list_failing_files()
                # A lookup needs the inode's lock, whose holder may be waiting for the device.
                # After the timeout, the file's previous extents are used.
                wait([executor.submit(update_extents, path) for path in paths], _LOOKUP_TIMEOUT_S)
                parts = [extent.intersect(start, size) for path in paths for extent in extents.get(path, ())]
                # A late reply must not count as a failure, because the write succeeds without it.
                is_in_time = time.monotonic() - sent_s < fuse_image.REPLY_TIMEOUT_S * 0.75
                if failed := [part for part in parts if part.size > 0 and is_in_time]:
                    self._on_failure()
                    self._failed_writes += failed
                control.send(fuse_image.REPLY.pack(request_id, bool(failed)))
        server.wait()

    def _list_failing_files(self) -> list[Path]:
        while pattern := self._pattern:
            with contextlib.suppress(FileNotFoundError):  # a directory was renamed meanwhile
                return sorted(path for path in self.path.glob(pattern) if path.is_file())
        return []

    def fail_writes(self, pattern: str, on_failure: Callable[[], None] = lambda: None) -> None:
        """Fail the writes of all present and future files that match a glob pattern, until `heal`.

        Args:
            on_failure: Called in another thread before the kernel learns of a failure.
        """
        self._on_failure, self._pattern = on_failure, pattern

    def heal(self) -> None:
        """Undo `fail_writes` and `break_sector`. The page cache keeps unwritten data, and regards it as clean."""
        os.ftruncate(self._bad_block_marks, 0)
        self._pattern = None

    def write_back_failing_files(self) -> None:
        """Write their dirty pages as the kernel may at any time. The next fsync of each file reports the error."""
        for path in self._list_failing_files():
            with contextlib.suppress(FileNotFoundError), _open_fd(path) as fd:
                # With the flags that wait for the writes, this call would consume the error.
                _call_libc("sync_file_range", fd, ctypes.c_int64(0), ctypes.c_int64(0), _SYNC_FILE_RANGE_WRITE)
        in_flight = Path("/sys/block", self._get_device_name(), "inflight")
        eventually(lambda: in_flight.read_text().split() == ["0", "0"], interval_s=0.001, what="the end of writeback")

    def repeat_failed_writes(self) -> None:
        """Make the pages of the failed writes dirty again. Their writeback causes errors that no process has seen."""
        for path, position, _, size in list(self._failed_writes):
            with contextlib.suppress(FileNotFoundError), _open_fd(path, os.O_RDWR) as fd:
                os.pwrite(fd, os.pread(fd, size, position), position)

    def find_lost_writes(self) -> set[Path]:
        """Return the files whose cached data differs from the device where a write has failed.

        This reads the image, because a read with O_DIRECT would write the file back and clear an error flag.
        """
        paths = set()
        for path, position, device_position, size in self._failed_writes:
            with contextlib.suppress(FileNotFoundError), _open_fd(path) as fd:
                cached = os.pread(fd, size, position)
                if cached != os.pread(self._image, len(cached), device_position):
                    paths.add(path)
        return paths


def _list_extents(path: Path, failed_writes: list[_Extent]) -> list[_Extent]:
    """Return the parts of a file that have a location on the device.

    When a page is written again after a failure, ext4 reports no location, although it uses the same block.
    """
    buffer = bytearray(_FIEMAP_HEADER.pack(0, 1 << 62, 0, _MAX_EXTENTS) + bytes(_MAX_EXTENTS * _FIEMAP_EXTENT.size))
    with contextlib.suppress(FileNotFoundError), _open_fd(path) as fd:
        fcntl.ioctl(fd, _FIEMAP, buffer)
    _, _, count, _ = _FIEMAP_HEADER.unpack_from(buffer)
    rows = buffer[_FIEMAP_HEADER.size :][: count * _FIEMAP_EXTENT.size]
    extents = [_Extent(path, *row) for *row, flags in _FIEMAP_EXTENT.iter_unpack(rows) if not flags & _EXTENT_UNKNOWN]
    return extents if len(extents) == count else [*extents, *{each for each in failed_writes if each.path == path}]


@contextlib.contextmanager
def mounted(path: Path, *, size_bytes: int = 64 * MIB, inodes: int = 1024, fs_type: str = "ext4") -> Iterator[LoopDisk]:
    """Mount a new file system at `path` for the duration of the block."""
    disk = LoopDisk(path, size_bytes=size_bytes, inodes=inodes, fs_type=fs_type)
    try:
        yield disk
    finally:
        disk.close()


@functools.cache
def unavailable_reason(fs_type: str = "ext4") -> str:
    """Return why file systems cannot be mounted on this machine, or an empty string."""
    if os.geteuid():
        return "only root may mount file systems"
    missing_tools = [tool for tool in (f"mkfs.{fs_type}", "mount", "umount") if shutil.which(tool) is None]
    if missing_tools:
        return f"not installed: {', '.join(missing_tools)}"
    try:
        with tempfile.TemporaryDirectory() as directory:
            size_bytes = MIN_XFS_BYTES if fs_type == "xfs" else 4 * MIB
            with mounted(Path(directory) / "probe", size_bytes=size_bytes, fs_type=fs_type) as disk:
                if fs_type == "ext4":
                    disk.make_read_only()
    except (OSError, subprocess.CalledProcessError) as error:
        return f"cannot mount a file system and inject faults: {getattr(error, 'stderr', '') or error}"
    return ""


def _create_memfd(size_bytes: int) -> int:
    image = _call_libc("memfd_create", b"disk", _MFD_CLOEXEC | _MFD_ALLOW_SEALING)  # conda's Python lacks it
    os.ftruncate(image, size_bytes)
    return image


def _copy_memfd(image: int) -> int:
    """Copy an image without filling its holes."""
    copy, position = _create_memfd(os.fstat(image).st_size), 0
    try:
        while True:
            position = os.lseek(image, position, os.SEEK_DATA)
            size = os.lseek(image, position, os.SEEK_HOLE) - position
            os.lseek(copy, position, os.SEEK_SET)
            position += os.sendfile(copy, image, position, size)
    except OSError as error:
        if error.errno != errno.ENXIO:  # no more data
            raise
    return copy


def _fd_path(image: int) -> str:
    return f"/proc/{os.getpid()}/fd/{image}"


@contextlib.contextmanager
def _open_fd(path: Path, flags: int = os.O_RDONLY) -> Iterator[int]:
    fd = os.open(path, flags | os.O_CLOEXEC, 0o644)
    try:
        yield fd
    finally:
        os.close(fd)


def _run(*command: str) -> str:
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout


def _call_libc(function: str, *arguments: object) -> int:
    if (result := getattr(ctypes.CDLL(None, use_errno=True), function)(*arguments)) < 0:
        raise OSError(ctypes.get_errno(), f"{function}: {os.strerror(ctypes.get_errno())}")
    return result
