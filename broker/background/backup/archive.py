"""The format of a backup: an uncompressed tar archive with these members, in this order.

    manifest.jsonl              A `Manifest`, followed by one `PartitionEntry` per line.
    metadata.checkpoint         A KRaft snapshot of the cluster metadata.
    <topic>-<partition>/<file>  The segments, producer snapshots and leader epochs of each log.
    checksums                   For each top-level name, the CRC-32C of the archive up to the end of its last member.

The checksums cover every byte, including the tar headers. A log that has not changed has the same bytes in the next
backup, so that a deduplicating tool stores it only once.
"""

from __future__ import annotations

import json
import tarfile
from collections.abc import Iterable, Iterator, Sequence
from itertools import zip_longest
from typing import Any, BinaryIO, NamedTuple, TypeVar, cast, get_origin, get_type_hints

from odradek.broker.background.backup.errors import BackupError
from odradek.protocol.records.crc import crc32c
from odradek.storage.segment.damage import StreamChecker
from odradek.storage.segment.names import LEADER_EPOCH_CHECKPOINT, LOG_SUFFIX, is_valid_topic_name, parse_segment_file
from odradek.storage.types import TopicPartition

T = TypeVar("T")

FORMAT_VERSION = 1
MANIFEST = "manifest.jsonl"
METADATA = "metadata.checkpoint"
CHECKSUMS = "checksums"
CHUNK_BYTES = 1024 * 1024
_MAX_TIME_MS = 1 << 47


class Manifest(NamedTuple):
    """The broker at the cut.

    Attributes:
        object_store_url: Is empty unless tiered storage is enabled.
        history, restored_ms: See `BackupState`. The backups of version 0.4.0 lack them.
    """

    format_version: int
    odradek_version: str
    time_ms: int
    cluster_id: str
    node_id: int
    log_dirs: list[str]
    object_store_url: str
    groups: list[str]
    history: dict[str, int]
    restored_ms: int

    def descends_from(self, other: Manifest) -> bool:
        """Return whether the other backup is an ancestor: it has the same cluster id, and is in this one's history."""
        last_entry = list(other.history.items())[-1:]
        is_known = all(self.history.get(process_id, 0) >= count for process_id, count in last_entry)
        return self.cluster_id == other.cluster_id and is_known


class PartitionEntry(NamedTuple):
    """A log at the cut.

    Attributes:
        log_dir: An index into `Manifest.log_dirs`.
        local_start_offset: The records below it are only in the object store.
        cleaner_offset: The cleaner's checkpoint, or -1 if it has none.
        retention_ms: The limit that applied, which may have come from the broker's config file. -1 means none.
        is_contiguous: Whether every offset must have a batch. The backups of version 0.4.0 lack it.
    """

    topic: str
    partition: int
    log_dir: int
    start_offset: int
    local_start_offset: int
    end_offset: int
    cleaner_offset: int
    size_bytes: int
    retention_ms: int
    is_damaged: bool
    is_contiguous: bool

    @property
    def tp(self) -> TopicPartition:
        """The topic and partition."""
        return TopicPartition(self.topic, self.partition)


class Damage(NamedTuple):
    """Damaged records. `offsets` is empty if the broker reports damage that the archive does not show."""

    tp: TopicPartition
    offsets: range


class Member(NamedTuple):
    """A file of the archive. Its `content` must be consumed before the next member is requested."""

    name: str
    size_bytes: int
    mtime_s: int
    content: Iterable[bytes]


def create_member(name: str, data: bytes) -> Member:
    """Return a member with content from memory."""
    return Member(name, len(data), 0, [data])


def encode_manifest(manifest: Manifest, partitions: Sequence[PartitionEntry]) -> Member:
    """Return the first member."""
    rows: list[Manifest | PartitionEntry] = [manifest, *partitions]
    return create_member(MANIFEST, "".join(json.dumps(row._asdict()) + "\n" for row in rows).encode())


class _Checksums:
    def __init__(self) -> None:
        self._crc = 0
        self._crc_by_name: dict[str, int] = {}

    def update(self, data: bytes) -> None:
        self._crc = crc32c(data, self._crc)

    def end_member(self, name: str) -> None:
        self._crc_by_name[name.partition("/")[0]] = self._crc

    def encode(self) -> bytes:
        return "".join(f"{crc:08x} {name}\n" for name, crc in self._crc_by_name.items()).encode()


def _get_padding(size_bytes: int) -> bytes:
    return bytes(-size_bytes % tarfile.BLOCKSIZE)


_END_OF_ARCHIVE = bytes(2 * tarfile.BLOCKSIZE)


class ArchiveWriter:
    """Encodes an archive in pieces, without I/O."""

    def __init__(self) -> None:
        self._checksums = _Checksums()

    def encode(self, members: Iterable[Member]) -> Iterator[bytes]:
        """Yield the bytes of the next members."""
        for name, size_bytes, mtime_s, content in members:
            header = tarfile.TarInfo(name)
            header.size, header.mtime, header.mode = size_bytes, mtime_s, 0o600
            for pieces in ([header.tobuf()], content, [_get_padding(size_bytes)]):
                for piece in pieces:
                    self._checksums.update(piece)
                    yield piece
            self._checksums.end_member(name)

    def finish(self) -> Iterator[bytes]:
        """Yield the checksums, without which a reader rejects the archive."""
        yield from self.encode([create_member(CHECKSUMS, self._checksums.encode())])
        yield _END_OF_ARCHIVE


class _Input:
    """The file object for `tarfile`, which can only be read sequentially."""

    def __init__(self, source: BinaryIO) -> None:
        self._source = source
        self._position = 0
        self.checksums = _Checksums()

    def tell(self) -> int:
        return self._position

    def read(self, size: int) -> bytes:
        if not 0 <= size <= CHUNK_BYTES:
            raise ValueError("a header has an impossible size")
        data = self._source.read(size)
        self._position += len(data)
        if len(data) < size:
            raise BackupError(f"the backup is incomplete: it ends after {self._position:,} bytes")
        self.checksums.update(data)
        return data


class ArchiveReader:
    """Reads and checks an untrusted archive in one pass. Nothing may be relied on until `read_logs` has ended.

    Attributes:
        metadata: The encoded snapshot.
        log_bytes: The total size of the batches, according to the manifest.
        damage: The batches that were already damaged in the broker's logs. The rest of the backup is usable.

    Raises:
        BackupError: The archive is not a backup, or is damaged or incomplete. The methods raise it too.
    """

    def __init__(self, source: BinaryIO) -> None:
        self._source = source
        self._input = _Input(source)
        self._tar: tarfile.TarFile | None = None
        self.manifest, self.partitions = _decode_manifest(self._read_expected(MANIFEST))
        self.metadata = self._read_expected(METADATA)
        self.log_bytes = sum(entry.size_bytes for entry in self.partitions)
        self.damage: list[Damage] = []

    def read_logs(self) -> Iterator[tuple[PartitionEntry, Member]]:
        """Yield the files of the logs, whose names are safe as relative paths. Check their batches and checksums."""
        partitions = {str(entry.tp): entry for entry in self.partitions}
        checkers = {
            name: StreamChecker(entry.end_offset, is_contiguous=entry.is_contiguous)
            for name, entry in partitions.items()
        }
        while (member := self._read_member()).name != CHECKSUMS:
            directory, _, name = member.name.partition("/")
            file = parse_segment_file(name)
            if directory not in partitions or not (name == LEADER_EPOCH_CHECKPOINT or (file and not file.suffix)):
                raise BackupError(f"the backup contains the unexpected file {member.name[:300]!r}")
            if file and file.extension == LOG_SUFFIX:
                checkers[directory].begin_segment(file.base_offset, member.size_bytes)
                member = member._replace(content=_check_batches(member.content, checkers[directory]))
            yield partitions[directory], member
        for name, entry in partitions.items():
            ranges = [offsets for offsets in checkers[name].finish() if offsets.stop > entry.local_start_offset]
            self.damage += (Damage(entry.tp, offsets) for offsets in ranges)
            if entry.is_damaged and not ranges:
                self.damage.append(Damage(entry.tp, range(0)))
        computed = self._input.checksums.encode().splitlines(keepends=True)
        for expected, stored in zip_longest(computed, b"".join(member.content).splitlines(keepends=True)):
            if expected != stored:
                name = expected.split()[1].decode() if expected else CHECKSUMS
                raise BackupError(f"the backup is damaged: the checksum of {name} is wrong")
        if self._input.read(len(_END_OF_ARCHIVE)) != _END_OF_ARCHIVE or self._source.read(1):
            raise BackupError("the backup is damaged: it has data after the checksums")

    def _read_expected(self, name: str) -> bytes:
        if (member := self._read_member()).name != name:
            raise BackupError(f"this is not a backup by `odradek backup create`: it has no {name}")
        return b"".join(member.content)

    def _read_member(self) -> Member:
        position = self._input.tell()
        try:
            self._tar = self._tar or tarfile.TarFile(fileobj=cast(BinaryIO, self._input))
            header = self._tar.next()
            cast(Any, self._tar).members.clear()  # `tarfile` would keep all headers in memory
        except (tarfile.TarError, ValueError, LookupError, RecursionError):
            header = None
        if header is None:
            problem = "the backup is damaged" if position else "this is not a backup, or it must be decompressed first"
            raise BackupError(f"{problem}: there is no tar header at byte {position:,}")
        is_regular_file = header.type == tarfile.REGTYPE and not header.issparse() and header.size >= 0
        if position and not (is_regular_file and 0 <= header.mtime * 1000 < _MAX_TIME_MS):
            raise BackupError(f"the backup contains the unexpected file {header.name[:300]!r}")
        name = header.name if is_regular_file else ""
        return Member(name, header.size, int(header.mtime) if position else 0, self._read_content(name, header.size))

    def _read_content(self, name: str, size_bytes: int) -> Iterator[bytes]:
        for start in range(0, size_bytes, CHUNK_BYTES):
            yield self._input.read(min(CHUNK_BYTES, size_bytes - start))
        if any(self._input.read(len(_get_padding(size_bytes)))):
            raise BackupError(f"the backup is damaged: {name} is followed by other data")
        self._input.checksums.end_member(name)


def _check_batches(content: Iterable[bytes], checker: StreamChecker) -> Iterator[bytes]:
    for chunk in content:
        checker.update(chunk)
        yield chunk


def _decode_manifest(data: bytes) -> tuple[Manifest, list[PartitionEntry]]:
    try:
        first, *others = map(json.loads, data.splitlines())
        if (version := first["format_version"]) != FORMAT_VERSION:
            raise BackupError(f"the backup has format version {int(version)}; use the Odradek version that created it")
        [manifest] = _decode_rows(Manifest, [{"history": {}, "restored_ms": 0} | first])
        partitions = _decode_rows(PartitionEntry, [{"is_contiguous": False} | row for row in others])
        is_valid = all(isinstance(text, str) for text in manifest.log_dirs + manifest.groups) and all(
            is_valid_topic_name(each.topic)
            and min(each.partition, each.log_dir) >= 0
            and 0 <= each.start_offset <= each.local_start_offset <= each.end_offset < 1 << 63
            for each in partitions
        )
        is_valid = is_valid and all(isinstance(count, int) for count in manifest.history.values())
        if is_valid and 0 <= manifest.time_ms < _MAX_TIME_MS and manifest.cluster_id.isprintable():
            return manifest, partitions
    except (ValueError, TypeError, KeyError, OverflowError, RecursionError):
        pass
    raise BackupError(f"the backup is damaged: its {MANIFEST} is invalid")


def _decode_rows(row_type: type[T], rows: Sequence[Any]) -> list[T]:
    """Ignore unknown fields, and raise KeyError or TypeError for a missing or mistyped one."""
    types = {name: get_origin(hint) or hint for name, hint in get_type_hints(row_type).items()}
    if not all(type(row[name]) is kind for row in rows for name, kind in types.items()):
        raise TypeError
    return [row_type(*(row[name] for name in types)) for row in rows]
