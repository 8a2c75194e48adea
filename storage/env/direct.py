"""Disk block preallocation and O_DIRECT alignment queries.

The `os` module exposes neither fallocate with flags nor statx, so both are called through ctypes. A function missing
from the C library is treated as unsupported by the kernel. This module is imported lazily, only for preallocated logs.
"""

from __future__ import annotations

import ctypes
import errno
import mmap
import os
import sys
from contextlib import suppress

from odradek.storage.env.page_cache import DIRECT_WRITE_CHUNK_BYTES

_KEEP_SIZE = 1  # FALLOC_FL_KEEP_SIZE
_STAT_BLOCK_BYTES = 512
_AT_EMPTY_PATH = 0x1000
_STATX_DIOALIGN = 0x2000  # Linux 6.1
_STATX_BYTES = 256
_DIO_MEM_ALIGN = slice(152, 156)  # struct statx: stx_dio_mem_align, stx_dio_offset_align
_DIO_OFFSET_ALIGN = slice(156, 160)

_libc = ctypes.CDLL(None, use_errno=True)
_fallocate = getattr(_libc, "fallocate64", None) or getattr(_libc, "fallocate", None)
_statx = getattr(_libc, "statx", None)
if _fallocate is not None:
    _fallocate.argtypes = (ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64)
if _statx is not None:
    _statx.argtypes = (ctypes.c_int, ctypes.c_char_p, ctypes.c_int, ctypes.c_uint, ctypes.c_void_p)


def reserve_blocks(fd: int, size: int) -> None:
    """Allocate disk blocks for [0, size) without changing the file size. Blocks on disk I/O.

    Free space is checked first, because a failing fallocate on ext4 consumes all free blocks and keeps them, which
    makes other writes fail.

    Raises:
        OSError: The allocation failed or is unsupported. No blocks remain reserved.
    """
    if _fallocate is None:
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))
    status, space = os.fstat(fd), os.fstatvfs(fd)
    if space.f_blocks and size - status.st_blocks * _STAT_BLOCK_BYTES > space.f_bavail * space.f_frsize:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    while _fallocate(fd, _KEEP_SIZE, 0, size):
        code = ctypes.get_errno()
        if code != errno.EINTR:
            with suppress(OSError):
                os.ftruncate(fd, status.st_size)
            raise OSError(code, os.strerror(code))


def direct_block_bytes(fd: int) -> int | None:
    """Return the required alignment of O_DIRECT positions and sizes.

    Returns None if the kernel does not report it or AlignedBufferPool cannot satisfy it.
    """
    if _statx is None:
        return None
    statx_buffer = ctypes.create_string_buffer(_STATX_BYTES)
    if _statx(fd, b"", _AT_EMPTY_PATH, _STATX_DIOALIGN, statx_buffer):
        return None
    result_mask = int.from_bytes(statx_buffer.raw[:4], sys.byteorder)
    memory_alignment = int.from_bytes(statx_buffer.raw[_DIO_MEM_ALIGN], sys.byteorder)
    block_bytes = int.from_bytes(statx_buffer.raw[_DIO_OFFSET_ALIGN], sys.byteorder)
    if not result_mask & _STATX_DIOALIGN or not memory_alignment or not block_bytes:
        return None
    return block_bytes if mmap.PAGESIZE % memory_alignment == DIRECT_WRITE_CHUNK_BYTES % block_bytes == 0 else None
