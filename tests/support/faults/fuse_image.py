"""A FUSE server for one file, a disk image, that asks another process before each write whether to fail it.

Reads fail at the blocks that are marked in a shared file, with one byte per block, until they are overwritten.

It is a process of its own, because a process cannot exit while it waits for I/O that only it can complete. It exits
when the file is unmounted and closed. The message layouts are those of <linux/fuse.h>.

Usage: python fuse_image.py <descriptors of /dev/fuse, the image, the bad block marks and the control socket>
"""

import errno
import os
import socket
import stat
import sys
import time
from contextlib import suppress
from struct import Struct, pack

BLOCK_BYTES = 4096
QUERY = Struct("QQQd")  # request ID, position in the image, size, monotonic time
REPLY = Struct("Q?")  # request ID, whether the write fails
REPLY_TIMEOUT_S = 2
"""The write succeeds after this time, because the other process may be waiting for a lock that the writer holds."""

_REQUEST_HEADER, _RESPONSE_HEADER = Struct("IIQ24x"), Struct("IiQ")
_TRANSFER = Struct("8xQI20x")  # position, size
_FORGET, _GETATTR, _OPEN, _READ, _WRITE, _INIT, _INTERRUPT = 2, 3, 14, 15, 16, 26, 36
_BIG_WRITES, _MAX_PAGES, _DIRECT_IO = 1 << 5, 1 << 22, 1
_MAX_WRITE_BYTES = 1 << 20


def _should_fail(control: socket.socket, request_id: int, position: int, size: int) -> bool:
    with suppress(OSError):
        control.send(QUERY.pack(request_id, position, size, time.monotonic()))
        while reply := control.recv(REPLY.size):
            reply_id, should_fail = REPLY.unpack(reply)
            if reply_id == request_id:
                return should_fail
    return False


def _handle(image: int, marks: int, control: socket.socket, opcode: int, request_id: int, body: bytes) -> bytes:
    if opcode == _INIT:
        return pack("4I4xIIH34x", 7, 31, 0, _BIG_WRITES | _MAX_PAGES, _MAX_WRITE_BYTES, 1, _MAX_WRITE_BYTES // 4096)
    if opcode == _GETATTR:
        return pack("Q8xQQ44xII20x", 3600, 1, os.fstat(image).st_size, stat.S_IFREG | 0o600, 1)
    if opcode == _OPEN:
        return pack("8xI4x", _DIRECT_IO)
    if opcode not in (_READ, _WRITE):
        raise OSError(errno.ENOSYS, "not implemented")
    position, size = _TRANSFER.unpack_from(body)
    first_block = position // BLOCK_BYTES
    block_count = (position + size - 1) // BLOCK_BYTES + 1 - first_block
    if opcode == _READ:
        if any(os.pread(marks, block_count, first_block)):
            raise OSError(errno.EIO, "bad sector")
        return os.pread(image, size, position)
    # Truncating an index writes its last page again. A failure of that write alone would lose nothing.
    is_change = os.pread(image, size, position) != body[_TRANSFER.size :]
    if is_change and _should_fail(control, request_id, position, size):
        raise OSError(errno.EIO, "injected")
    os.pwrite(marks, bytes(block_count), first_block)
    return pack("I4x", os.pwrite(image, body[_TRANSFER.size :], position))


def serve(fuse: int, image: int, marks: int, control_fd: int) -> None:
    """Handle requests until the kernel closes the connection."""
    control = socket.socket(fileno=control_fd)
    control.settimeout(REPLY_TIMEOUT_S)
    buffer = bytearray(2 * _MAX_WRITE_BYTES)
    while True:
        try:
            os.readv(fuse, [buffer])
        except OSError as error:
            if error.errno in (errno.ENODEV, errno.ECONNABORTED):
                return
            raise
        size, opcode, request_id = _REQUEST_HEADER.unpack_from(buffer)
        if opcode in (_FORGET, _INTERRUPT):  # these have no response
            continue
        try:
            request = bytes(buffer[_REQUEST_HEADER.size : size])
            code, body = 0, _handle(image, marks, control, opcode, request_id, request)
        except OSError as error:
            code, body = -(error.errno or errno.EIO), b""
        with suppress(FileNotFoundError):  # the request was cancelled
            os.write(fuse, _RESPONSE_HEADER.pack(_RESPONSE_HEADER.size + len(body), code, request_id) + body)


if __name__ == "__main__":
    serve(*map(int, sys.argv[1:]))
