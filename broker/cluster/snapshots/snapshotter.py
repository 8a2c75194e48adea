"""Takes snapshots and deletes expired ones. Whichever broker first finds that a snapshot is due takes it."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from functools import partial
from typing import Final

import asyncpg

from odradek.broker.cluster.connection import transaction
from odradek.broker.cluster.context import ClusterContext
from odradek.broker.cluster.errors import ClusterError, DatabaseUnavailable, PreconditionFailed
from odradek.broker.cluster.schema import list_tables, read_version
from odradek.broker.cluster.snapshots.format import END, FRAME_BYTES, HEADER, Frame, encode_frame, list_snapshots
from odradek.broker.cluster.snapshots.generations import check_generation
from odradek.broker.runtime.errors import BrokerStopping
from odradek.broker.runtime.executors import Pool
from odradek.broker.runtime.timeouts import loop_time_s, timeout
from odradek.storage.errors import RemoteStorageError
from odradek.storage.remote.layout import encode_document

logger: Final = logging.getLogger(__name__)

MAX_POLL_INTERVAL_S: Final = 10.0
MIN_POLL_INTERVAL_S: Final = 0.1
READ_TIMEOUT_S: Final = 1800.0
"""Limits the transaction that reads all tables, because VACUUM removes no newer row meanwhile."""
FRAME_TIMEOUT_S: Final = 30.0
MIN_RETAINED_SNAPSHOTS: Final = 2
"""Kept regardless of their age, in case the latest one is damaged."""

_BEGIN_READ: Final = """
    SET TRANSACTION ISOLATION LEVEL REPEATABLE READ, READ ONLY; SET LOCAL tcp_user_timeout = '60s';
    LOCK odradek.migrations IN ACCESS SHARE MODE
"""
"""The timeout ends the transaction if this broker is paused or cut off. The lock excludes schema migrations."""

SendFrame = Callable[[Frame], Awaitable[None]]


class Snapshotter:
    """Uploads a copy of all tables every odradek.cluster.snapshot.interval.ms, unless another broker does.

    Attributes:
        failure_count: This broker's failed attempts.
        uploaded_bytes: The compressed bytes that this broker has sent to the store.
    """

    def __init__(self, context: ClusterContext) -> None:
        self._context = context
        self._latest_s: float | None = None
        self.failure_count = 0
        self.uploaded_bytes = 0

    @property
    def age_s(self) -> float | None:
        """The age of the cluster's latest snapshot, or else the time since startup. None if snapshots are disabled."""
        return None if self._latest_s is None else loop_time_s() - self._latest_s

    @property
    def overdue_s(self) -> float:
        """The time for which the next snapshot has been due."""
        return max(0.0, (self.age_s or 0.0) - self._context.config.snapshot_interval_ms / 1000)

    async def run(self) -> None:
        """Take snapshots until the writer fails."""
        if not (interval_ms := self._context.config.snapshot_interval_ms):
            return
        self._latest_s = loop_time_s()
        while True:
            is_due, age_s = await self._context.database.read_snapshot_status(interval_ms)
            if age_s is not None:
                self._latest_s = loop_time_s() - age_s
            if is_due:
                await self._attempt()
            await asyncio.sleep(min(max(interval_ms / 1000 / 4, MIN_POLL_INTERVAL_S), MAX_POLL_INTERVAL_S))

    async def _attempt(self) -> None:
        context, key, started_s = self._context, None, loop_time_s()
        try:
            if row := await context.database.begin_snapshot(context.config.snapshot_interval_ms):
                async with aclosing(self._encode(row["logical_time"])) as chunks:
                    await context.store.put(row["key"], chunks, is_parallel=False)
                key, self._latest_s = row["key"], started_s
                logger.info("cluster snapshot done key=%s duration_ms=%d", key, (loop_time_s() - started_s) * 1000)
        except BrokerStopping:
            raise
        except (ClusterError, RemoteStorageError) as error:
            self.failure_count += 1
            logger.warning("cluster snapshot failed reason=%s", error)
        finally:
            context.database.snapshot_connection.close()
        await context.database.end_snapshot(key)

    async def _encode(self, logical_time: int) -> AsyncGenerator[bytes, None]:
        """Yield the object's content. The tables are read only as fast as the caller uploads them."""
        context, checksum = self._context, 0
        frames = asyncio.Queue[Frame | ClusterError](1)

        async def read() -> None:
            action = partial(_read_tables, logical_time, frames.put)
            try:
                connection = context.database.snapshot_connection
                await connection.run(action, timeout_s=READ_TIMEOUT_S, transfer_s=READ_TIMEOUT_S)
            except ClusterError as error:
                await frames.put(error)
            else:
                await frames.put(Frame(END, b""))

        reader, name = context.tasks.spawn("snapshot read", read()), ""
        try:
            while name != END:
                async with timeout(FRAME_TIMEOUT_S):
                    frame = await frames.get()
                if isinstance(frame, ClusterError):
                    raise frame
                name = frame.name
                chunk, checksum = await context.executors.run(Pool.CPU, partial(encode_frame, frame, checksum))
                self.uploaded_bytes += len(chunk)
                yield chunk
        except TimeoutError:
            raise DatabaseUnavailable("PostgreSQL is unavailable: no response") from None
        finally:
            reader.cancel()


async def _read_tables(logical_time: int, send: SendFrame, session: asyncpg.Connection) -> None:
    async with transaction(session):
        await session.execute(_BEGIN_READ)
        cluster = await session.fetchrow("SELECT cluster_id, logical_time FROM odradek.cluster")
        if cluster["logical_time"] != logical_time:  # objects that were registered since then would not be kept
            raise PreconditionFailed("it has coincided with garbage collection, and will be repeated")
        header = {"cluster_id": cluster["cluster_id"], "schema_version": await read_version(session)}
        await send(Frame(HEADER, encode_document(header)))
        for table in await list_tables(session):
            await _read_table(session, table, send)
    # Later objects need not be kept for this snapshot. The commit also waits until a standby has all that was read.
    await session.execute("SELECT odradek.advance_logical_time()")


async def _read_table(session: asyncpg.Connection, table: str, send: SendFrame) -> None:
    buffer = bytearray()

    async def receive(data: bytes) -> None:
        buffer.extend(data)
        while len(buffer) >= FRAME_BYTES:
            await send(Frame(table, bytes(buffer[:FRAME_BYTES])))
            del buffer[:FRAME_BYTES]

    await session.copy_from_table(table, schema_name="odradek", output=receive, format="binary")
    await send(Frame(table, bytes(buffer)))


async def delete_expired_snapshots(context: ClusterContext, now_ms: int) -> None:
    """Delete the snapshots that are older than odradek.cluster.snapshot.retention.ms, which releases their objects.

    A snapshot's row must be old by PostgreSQL's clock, and its object by `now_ms`. One clock that is wrong, or was
    wrong when the row was written, therefore expires nothing.

    Raises:
        DatabaseReplaced: A restore has begun a new generation.
        RemoteStorageError: The store is unavailable.
    """
    config, store = context.config, context.store
    min_count = MIN_RETAINED_SNAPSHOTS if config.snapshot_interval_ms else 0
    rows = await context.database.read_snapshots(config.snapshot_retention_ms, min_count)
    if not (expired := [row["key"] for row in rows if row["is_expired"]]):
        return
    await check_generation(store, rows[0]["generation"])
    stored = await list_snapshots(store)
    recent = {s.key for s in stored if max(0, now_ms - s.modified_ms) < config.snapshot_retention_ms}
    if not (expired := [key for key in expired if key not in recent]):
        return
    # An upload can complete after its row has expired.
    known, oldest_time = {row["key"] for row in rows}, min(row["logical_time"] for row in rows)
    late = [s.key for s in stored if s.key not in known and s.logical_time < oldest_time]
    # A restore publishes its generation and then checks that its snapshot exists. The opposite order here ensures that
    # either the restore fails, or this database keeps the snapshot's objects.
    await store.delete([*expired, *late])
    await check_generation(store, rows[0]["generation"])
    await context.database.forget_snapshots(expired)
