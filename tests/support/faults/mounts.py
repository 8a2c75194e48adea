"""Small per-test file systems with fault injection.

Each is an ext4 file system on a loop device backed by a memfd, so the errors come from the real kernel:

- `fill` and `exhaust_inodes` cause ENOSPC.
- `freeze` makes every change hang until `thaw`.
- `make_read_only` triggers an ext4 error, after which writes fail with EROFS.
- `break_writes` seals the memfd. Writes reach the page cache, but write-back and the first fsync fail with EIO.
  A second fsync reports no error. Writes fail with EROFS once the journal detects the fault.
- `break_device` also truncates the memfd, so uncached reads fail.
- `power_off` simulates power loss: unsynced data is dropped and every call fails.
- `detach` unmounts lazily: open files keep working, and the path shows the underlying directory.

`repair` remounts the file system from a writable copy of its blocks, which replays the journal.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import functools
import os
import shutil
import struct
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

BLOCK_BYTES = 4096
MIB = 1 << 20
TOOLS = ("mkfs.ext4", "mount", "umount")

_ADD_SEALS, _SEAL_GROW, _SEAL_WRITE = 1033, 0x4, 0x8
_EXT4_SHUTDOWN, _NO_LOG_FLUSH = 0x8004587D, 2
_FIFREEZE, _FITHAW = 0xC0045877, 0xC0045878
_FILLER_NAME = ".filler"


class LoopDisk:
    """One file system, mounted at `path` from the constructor to `close`."""

    def __init__(self, path: Path, *, size_bytes: int = 64 * MIB, inodes: int = 1024) -> None:
        self.path = path
        self._image = _create_memfd(size_bytes)
        self._saved_blocks: bytes | None = None  # device contents before break_device()
        options = ("-E", "lazy_itable_init=0,lazy_journal_init=0,nodiscard", "-b", str(BLOCK_BYTES), "-m", "0")
        _run("mkfs.ext4", "-q", "-F", *options, "-N", str(inodes), _fd_path(self._image))
        path.mkdir(parents=True, exist_ok=True)
        self._mount()

    def _mount(self) -> None:
        _run("mount", "-t", "ext4", "-o", "loop,errors=remount-ro", _fd_path(self._image), str(self.path))
        self._device = os.stat(self.path).st_dev

    # --- space ---

    def free_bytes(self) -> int:
        status = os.statvfs(self.path)
        return status.f_bavail * status.f_frsize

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

    # --- faults ---

    def freeze(self) -> None:
        """Block all changes. A process that is blocked cannot be killed before `thaw`."""
        with _open_fd(self.path) as directory:
            assert os.fstat(directory).st_dev == self._device and os.path.ismount(self.path)
            fcntl.ioctl(directory, _FIFREEZE)

    def thaw(self) -> None:
        """Undo `freeze`."""
        with _open_fd(self.path) as directory:
            fcntl.ioctl(directory, _FITHAW)

    def make_read_only(self) -> None:
        """Trigger an ext4 error that remounts the file system read-only."""
        device = f"{os.major(self._device)}:{os.minor(self._device)}"
        name = Path(f"/sys/dev/block/{device}").resolve().name
        Path(f"/sys/fs/ext4/{name}/trigger_fs_error").write_text("error injected by a test")

    def break_writes(self) -> None:
        """Make all device writes fail. Existing data stays readable."""
        fcntl.fcntl(self._image, _ADD_SEALS, _SEAL_WRITE)

    def break_device(self) -> None:
        """Make all device reads and writes fail."""
        self._saved_blocks = os.pread(self._image, os.fstat(self._image).st_size, 0)
        os.ftruncate(self._image, 0)
        fcntl.fcntl(self._image, _ADD_SEALS, _SEAL_GROW)

    def power_off(self) -> None:
        """Drop all unsynced data and fail every subsequent call."""
        with _open_fd(self.path) as directory:
            fcntl.ioctl(directory, _EXT4_SHUTDOWN, struct.pack("I", _NO_LOG_FLUSH))

    def detach(self) -> None:
        """Unmount lazily. Open files stay usable."""
        _run("umount", "--lazy", str(self.path))

    def repair(self) -> None:
        """Remount the device contents read-write. No files may be open."""
        if os.path.ismount(self.path):
            _run("umount", str(self.path))
        content = self._saved_blocks or os.pread(self._image, os.fstat(self._image).st_size, 0)
        os.close(self._image)
        self._image, self._saved_blocks = _create_memfd(len(content)), None
        os.pwrite(self._image, content, 0)
        self._mount()

    def close(self) -> None:
        """Unmount, even if files are still open."""
        if os.path.ismount(self.path):
            _run("umount", "--lazy", str(self.path))
        os.close(self._image)


@contextlib.contextmanager
def mounted(path: Path, *, size_bytes: int = 64 * MIB, inodes: int = 1024) -> Iterator[LoopDisk]:
    """Mount a new file system at `path` for the duration of the block."""
    disk = LoopDisk(path, size_bytes=size_bytes, inodes=inodes)
    try:
        yield disk
    finally:
        disk.close()


@functools.cache
def unavailable_reason() -> str:
    """Return why file systems cannot be mounted on this machine, or an empty string."""
    if os.geteuid():
        return "only root may mount file systems"
    missing_tools = [tool for tool in TOOLS if shutil.which(tool) is None]
    if missing_tools:
        return f"not installed: {', '.join(missing_tools)}"
    try:
        with tempfile.TemporaryDirectory() as directory, mounted(Path(directory) / "probe", size_bytes=4 * MIB) as disk:
            disk.make_read_only()
    except (OSError, subprocess.CalledProcessError) as error:
        return f"cannot mount a file system and inject faults: {getattr(error, 'stderr', '') or error}"
    return ""


def _create_memfd(size_bytes: int) -> int:
    image = os.memfd_create("disk", os.MFD_ALLOW_SEALING | os.MFD_CLOEXEC)
    os.ftruncate(image, size_bytes)
    return image


def _fd_path(image: int) -> str:
    return f"/proc/{os.getpid()}/fd/{image}"


@contextlib.contextmanager
def _open_fd(path: Path, flags: int = os.O_RDONLY) -> Iterator[int]:
    fd = os.open(path, flags | os.O_CLOEXEC, 0o644)
    try:
        yield fd
    finally:
        os.close(fd)


def _run(*command: str) -> None:
    subprocess.run(command, check=True, capture_output=True, text=True)
