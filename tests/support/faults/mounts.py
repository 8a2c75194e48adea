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
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import functools
import mmap
import os
import shutil
import struct
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

BLOCK_BYTES = 4096
MIB = 1 << 20
MIN_XFS_BYTES = 300 * MIB

_ADD_SEALS, _SEAL_GROW, _SEAL_WRITE = 1033, 0x4, 0x8
_SHUTDOWN, _NO_LOG_FLUSH = 0x8004587D, 2  # the same for ext4 and XFS
_LOOP_MAJOR, _LOOP_GET_STATUS64, _LOOP_INFO_BYTES = 7, 0x4C05, 232
_FIFREEZE, _FITHAW = 0xC0045877, 0xC0045878
_SECTOR_BYTES, _WRITTEN_SECTORS_FIELD = 512, 6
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
        # The mount namespace of a concurrent test may still hold the previous copy, which has the same UUID.
        options = {"ext4": "loop,errors=remount-ro", "xfs": "loop,nouuid", "btrfs": "loop"}[self._fs_type]
        _run("mount", "-t", self._fs_type, "-o", options, _fd_path(self._image), str(self.path))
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
    image = os.memfd_create("disk", os.MFD_ALLOW_SEALING | os.MFD_CLOEXEC)
    os.ftruncate(image, size_bytes)
    return image


def _copy_memfd(image: int) -> int:
    """Copy an image without filling its holes."""
    copy, position = _create_memfd(os.fstat(image).st_size), 0
    try:
        while True:
            position = os.lseek(image, position, os.SEEK_DATA)
            size = os.lseek(image, position, os.SEEK_HOLE) - position
            position += os.copy_file_range(image, copy, size, position, position)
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
