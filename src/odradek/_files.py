"""Reads the files that users save, and writes small files that hold settings or secrets."""

from __future__ import annotations

import errno
import os
import re
from contextlib import suppress
from typing import TYPE_CHECKING

from odradek import _platform

if TYPE_CHECKING:  # an idle broker does not need to load pathlib
    from pathlib import Path

MAX_SETTINGS_BYTES = 1 << 20  # properties, passwords, tokens and other settings
MAX_DOCUMENT_BYTES = 16 << 20  # plans, offsets, schemas, certificates and keys

_TRANSLATIONS = {ord("\r"): ord("\n")} | {0xDC00 + byte: byte for byte in range(0x80, 0x100)}  # see surrogateescape
# A byte order mark with an ASCII character somewhere after it, or only ASCII characters at the start. @ is one.
_WIDE_ENCODINGS = {
    "UTF-32": rb"\xff\xfe\0\0(....)*?@\0\0\0|\0\0\xfe\xff|(@\0\0\0){2}(@\0\0\0|\Z){2}|(\0\0\0@){2}(\0\0\0@|\Z){2}",
    "UTF-16": rb"\xff\xfe(..)*?@\0|\xfe\xff(..)*?\0@|(@\0){2}(@\0|\Z){2}|(\0@){2}(\0@|\Z){2}",
}


class FileContentError(OSError):
    """A file is too large, or is not UTF-8 text. `strerror` has the cause without the name."""

    def __str__(self) -> str:
        return f"{self.filename}: {self.strerror}"


def check_encoding(head: bytes, name: str) -> None:
    """Raise FileContentError if a file or stream starts with UTF-16 or UTF-32 text. Other binary data passes."""
    for encoding, pattern in _WIDE_ENCODINGS.items():
        if b"\0" in head and re.match(pattern.replace(b"@", rb"[\t\n\r -~]"), head[:4096], re.DOTALL):
            raise FileContentError(errno.EILSEQ, f"the text is encoded as {encoding}; save it as UTF-8", name)


def read_bytes(path: str | os.PathLike[str] | int, *, max_bytes: int = MAX_SETTINGS_BYTES) -> bytes:
    """Read a file that may be binary, such as a key store. See `read_text`."""
    with open(path, "rb", closefd=not isinstance(path, int)) as file:
        data = file.read(max_bytes + 1)
    if len(data) > max_bytes:
        limit = f"{max_bytes >> 20} MiB" if max_bytes % (1 << 20) == 0 else f"{max_bytes} bytes"
        raise FileContentError(errno.EFBIG, f"the file is larger than the limit of {limit}", _get_name(path))
    return data


def read_text(
    path: str | os.PathLike[str] | int, *, max_bytes: int = MAX_SETTINGS_BYTES, allow_latin1: bool = False
) -> str:
    """Read a file that a user saved. Drop a byte order mark, and translate CRLF and CR to LF.

    Args:
        path: A file or a pipe, or 0 for standard input.
        allow_latin1: Whether a byte that is invalid in UTF-8 is a Latin-1 character, as in Kafka's properties.

    Raises:
        FileContentError: The file is too large, or is not UTF-8 text.
        OSError: The file cannot be read.
    """
    data, name = read_bytes(path, max_bytes=max_bytes), _get_name(path)
    check_encoding(data, name)
    if b"\0" in data:
        raise FileContentError(errno.EINVAL, "it has NUL bytes, so it is a binary file, UTF-16 or UTF-32", name)
    try:
        text = data.decode("utf-8-sig", "surrogateescape" if allow_latin1 else "strict")
    except UnicodeDecodeError as error:
        line = len(error.object[: error.start + 1].splitlines())
        cause = f"line {line} is in another encoding than UTF-8, such as Windows-1252; save the file as UTF-8"
        raise FileContentError(errno.EILSEQ, cause, name) from None
    return text.replace("\r\n", "\n").translate(_TRANSLATIONS)


def _get_name(path: str | os.PathLike[str] | int) -> str:
    return "standard input" if isinstance(path, int) else os.fspath(path)


def write_file(path: Path, text: str, mode: int = 0o600, *, owner: os.stat_result | None = None) -> Path:
    """Create or replace a file atomically and durably, and return its path. A symbolic link is replaced, not followed.

    Args:
        owner: If this process is root, the file gets the user and group of this other file.

    Raises:
        OSError: Its `filename` is `path`.
    """
    import tempfile  # slow to import, and most commands only read

    try:
        descriptor, temporary_path = tempfile.mkstemp(prefix=f".{path.name}.", dir=path.parent)
        try:
            with open(descriptor, "w", encoding="utf-8") as file:
                os.fchmod(descriptor, mode)
                if owner is not None and os.geteuid() == 0:
                    os.fchown(descriptor, owner.st_uid, owner.st_gid)
                file.write(text)
                file.flush()
                _platform.fsync(descriptor)
            os.replace(temporary_path, path)
        finally:
            with suppress(FileNotFoundError):
                os.unlink(temporary_path)
        sync_directory(path.parent)
    except OSError as error:
        raise OSError(error.errno, error.strerror, str(path)) from None
    return path


def sync_directory(path: Path) -> None:
    """Make the entries of a directory durable."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        _platform.fsync(descriptor)
    finally:
        os.close(descriptor)
