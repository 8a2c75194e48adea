"""The object store in the cluster's own database, which a cluster uses unless odradek.object.store.url is set.

An object is a sequence of parts. Each part is written by one statement, so no upload keeps a transaction or a
connection between two writes. The statement for the last part also makes the object visible.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Final

from odradek.broker.cluster.connection import DEFAULT_TIMEOUT_S, DatabaseConnection, Row
from odradek.broker.cluster.database import OPERATION_TIMEOUT_S, ClusterDatabase
from odradek.broker.cluster.errors import ClusterError, DatabaseUnavailable, PreconditionFailed
from odradek.broker.remote.backend import ObjectInfo, StoreRejected
from odradek.broker.runtime.timeouts import timeout
from odradek.storage.env.fs import Buffer
from odradek.storage.errors import RemoteObjectMissing, RemoteStorageError

PART_BYTES: Final = 1 << 20
"""The largest part. A commit of the WAL may have to wait until PostgreSQL has flushed the parts in flight."""
PIECE_BYTES: Final = 64 << 10
"""Limits a row of a read. PostgreSQL gets the memory for larger values from the kernel each time, which is slow."""
MAX_DELETED_BYTES: Final = 16 << 20
"""Limits one deletion, unless it is of a single object. PostgreSQL may log every page that a deletion changes."""
KEYS_PER_PAGE = 1_000
QUEUE_TIMEOUT_S: Final = 30.0
MIN_BYTES_PER_SECOND: Final = 250_000
"""A slower transfer counts as a silent connection."""

_READ: Final = f"""
    SELECT size, piece.* FROM odradek.stored_objects o LEFT JOIN LATERAL (
        SELECT at - $2,
            substring(data FROM (at - start_position + 1)::integer FOR least($3 - at, {PIECE_BYTES})::integer)
        FROM odradek.object_parts p, generate_series(
            greatest($2, start_position), least($3, start_position + octet_length(data)) - 1, {PIECE_BYTES}) at
        WHERE p.upload_id = o.upload_id AND start_position > $2::bigint - {PART_BYTES} AND start_position < $3::bigint
    ) piece ON true WHERE key = $1
"""
"""Returns an object's size with each piece from position $2 up to position $3, and its position in that range."""
_LIST: Final = """
    SELECT key, size, (extract(epoch FROM modified_at) * 1000)::bigint FROM odradek.stored_objects
    WHERE key > $1 AND key < $2 ORDER BY key LIMIT $3
"""


class DatabaseBackend:
    """Implements `Backend`. Reads and writes have separate connections, so that cold reads do not delay offloads."""

    def __init__(self, database: ClusterDatabase) -> None:
        self._readers = _Pool(database.store_read_connections)
        self._writers = _Pool(database.store_write_connections)
        self._next_upload_id: Callable[[], bytes] = database.writer.next_segment_id

    async def create(self, key: str, data: bytes) -> None:
        """Write a small object, unless it exists."""
        upload = _Upload(self._writers, self._next_upload_id(), key, replaces=False)
        await upload.write(data)
        await upload.commit()

    async def probe(self, key: str, *, is_shared: bool) -> None:
        """Do nothing: PostgreSQL supports every operation, and a starting broker checks its privileges."""

    async def remove_abandoned_writes(self, min_age_s: float) -> None:
        """Delete the incomplete uploads that have not been written for `min_age_s`. Their next write fails."""
        await self._delete_where("key IS NULL AND modified_at <= now() - make_interval(secs => $1)", min_age_s)

    def open_upload(self, key: str, *, is_parallel: bool) -> _Upload:
        """Begin an upload, whose parts are always sent one at a time."""
        return _Upload(self._writers, self._next_upload_id(), key, replaces=True)

    async def get(self, key: str, max_bytes: int) -> bytes | None:
        """Return an object, or None if it is larger than `max_bytes`."""
        size, data = await self._read(key, 0, max_bytes, expected_bytes=0)
        return None if size > max_bytes else data

    async def get_range(self, key: str, position: int, size: int) -> memoryview:
        """Return the part of a byte range that the object contains."""
        _, data = await self._read(key, position, position + size, expected_bytes=size)
        return memoryview(data)

    async def delete(self, keys: Sequence[str]) -> None:
        """Delete the objects that exist."""
        await self._delete_where("key = ANY ($1)", keys)

    async def list(self, prefix: str) -> AsyncIterator[ObjectInfo]:
        """Yield the objects under a prefix, in the order of their keys."""
        after_key = prefix and f"{prefix}/"
        end_key = f"{after_key}\x7f"  # keys consist of printable ASCII characters
        while True:
            rows = await self._readers.fetch(_LIST, after_key, end_key, KEYS_PER_PAGE)
            for row in rows:
                yield ObjectInfo(*row)
            if len(rows) < KEYS_PER_PAGE:
                return
            after_key = rows[-1]["key"]

    async def _read(self, key: str, start: int, end: int, *, expected_bytes: int) -> tuple[int, bytes]:
        """Return an object's size, and its bytes in the range [start, end)."""
        if not (rows := await self._readers.fetch(_READ, key, start, end, transfer_bytes=expected_bytes)):
            raise RemoteObjectMissing("no such row")
        size, pieces, length = rows[0]["size"], list[bytes](), 0
        for position, piece in sorted((position, piece) for _, position, piece in rows if piece):
            # A lost part reads as zeros, which checksums reject. A repair can then still find the later parts.
            pieces += bytes(position - length), piece
            length = position + len(piece)
        return size, b"".join(filter(None, pieces))

    async def _delete_where(self, condition: str, argument: object) -> None:
        """Delete the uploads that meet a condition with the parameter $1, in transactions of limited size."""
        list_groups = f"""
            SELECT array_agg(upload_id) FROM (
                SELECT upload_id, div(sum(size) OVER (ORDER BY upload_id) - size, {MAX_DELETED_BYTES}) AS number
                FROM odradek.stored_objects WHERE {condition}
            ) uploads GROUP BY number
        """
        delete = f"DELETE FROM odradek.stored_objects WHERE {condition} AND upload_id = ANY ($2)"
        for [upload_ids] in await self._writers.fetch(list_groups, argument):
            await self._writers.fetch(delete, argument, upload_ids, timeout_s=OPERATION_TIMEOUT_S)


class _Pool:
    """Runs statements on several connections in turn, so that none keeps an outdated `last_error` for long."""

    def __init__(self, connections: Sequence[DatabaseConnection]) -> None:
        self._idle = list(connections)
        self._idle_count = asyncio.Semaphore(len(connections))

    async def fetch(
        self, query: str, *arguments: object, transfer_bytes: int = 0, timeout_s: float = DEFAULT_TIMEOUT_S
    ) -> list[Row]:
        """Return the rows of one attempt at `query`, or raise RemoteStorageError."""
        try:
            async with timeout(QUEUE_TIMEOUT_S):
                await self._idle_count.acquire()
        except TimeoutError:
            raise RemoteStorageError("PostgreSQL has not completed the earlier requests in time") from None
        connection, transfer_s = self._idle.pop(0), transfer_bytes / MIN_BYTES_PER_SECOND
        try:
            return await connection.fetch_once(
                query, *arguments, timeout_s=timeout_s + transfer_s, transfer_s=transfer_s
            )
        except (DatabaseUnavailable, PreconditionFailed) as error:
            raise RemoteStorageError(str(error)) from None
        except ClusterError as error:
            raise StoreRejected(str(error)) from None
        finally:
            self._idle.append(connection)
            self._idle_count.release()


class _Upload:
    """Implements `ObjectUpload`."""

    def __init__(self, pool: _Pool, upload_id: bytes, key: str, *, replaces: bool) -> None:
        self._pool = pool
        self._id = upload_id
        self._key = key
        self._replaces = replaces
        self._position = 0
        self._part: Buffer = b""  # held back until it is known whether another one follows

    async def write(self, data: bytes) -> None:
        view = memoryview(data)
        part_count = -(-len(view) // PART_BYTES)
        for index in range(part_count):
            if self._part:
                await self._send_part(None)
            self._part = view[index * len(view) // part_count : (index + 1) * len(view) // part_count]

    async def commit(self) -> None:
        await self._send_part(self._key)

    async def abort(self) -> None:
        query = "DELETE FROM odradek.stored_objects WHERE upload_id = $1 AND key IS NULL"
        await self._pool.fetch(query, self._id, timeout_s=OPERATION_TIMEOUT_S)

    async def _send_part(self, key: str | None) -> None:
        query, size = "SELECT odradek.write_object_part($1, $2, $3, $4, $5)", len(self._part)
        await self._pool.fetch(query, self._id, self._position, self._part, key, self._replaces, transfer_bytes=size)
        self._position += size
