"""The object store client: ownership of the prefix, bounded uploads and error reporting, for every kind of URL."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from contextlib import asynccontextmanager
from pathlib import Path  # noqa: TID251 - the path of a FileBackend
from typing import Any, Final
from urllib.parse import unquote

from odradek import _platform
from odradek._extras import require_extras
from odradek.broker.remote.backend import Backend, ObjectInfo, ObjectUpload, StoreRejected, StoreUnsupported
from odradek.broker.remote.file_backend import FileBackend
from odradek.broker.remote.stats import RemoteStats
from odradek.broker.runtime.tasks import TaskOwner
from odradek.broker.runtime.threads import current_threads
from odradek.broker.runtime.timeouts import timeout
from odradek.config.object_store import check_object_store_url
from odradek.storage.errors import CorruptRemoteObject, RemoteObjectMissing, RemoteStorageError
from odradek.storage.remote.layout import CLUSTER_KEY, PROBES_PREFIX, decode_document, encode_owner
from odradek.storage.remote.metadata import ObjectRange

logger: Final = logging.getLogger(__name__)

MAX_GET_BYTES: Final = 16 << 20
MAX_OWNER_BYTES: Final = 64 << 10
"""Limits cluster.json, which is parsed on the event loop."""
SMALL_UPLOAD_BYTES: Final = 2 << 20
ABANDONED_WRITE_AGE_S: Final = 3600.0
MAX_LARGE_UPLOADS: Final = 2
"""Further streams wait once they exceed SMALL_UPLOAD_BYTES. This bounds the memory of all uploads together."""
TRIM_INTERVAL_BYTES: Final = 64 << 20
"""Transfer buffers of mixed sizes fragment the heap, so its free pages are released after this much traffic."""
MIN_TRIM_RESIDENT_BYTES: Final = 128 << 20
"""A smaller process keeps its free pages, because releasing them delays requests and they are soon needed again."""
PROBE_TIMEOUT_S: Final = 10.0
ABORT_WAIT_S: Final = 2.0
"""How long a failed or cancelled `put` waits for its partial object to be discarded. The abort continues afterwards."""


class ObjectStore:
    """The objects under one prefix. No method blocks the event loop, and every request has a deadline.

    Every method raises RemoteStorageError if the store cannot be reached or rejects the request. Its message is one
    line without credentials. RemoteObjectMissing is raised only while the prefix has its cluster.json, so a missing
    bucket or an unmounted file system never looks like lost data. A write or deletion that fails or is cancelled may
    still be applied, even later.

    Args:
        url: The value of odradek.object.store.url, or the name of a store that has no URL. It appears in messages.
        stats: Its `store_error` is kept up to date.
        has_remote_segments: Returns whether the store may hold records of this cluster. If so, a prefix without an
            owner is the wrong place, or a file system that is not mounted, and `claim` does not take it.
        create_backend: Replaces `open_backend`.

    Raises:
        InvalidConfig: The URL or an environment variable is invalid.
    """

    def __init__(
        self,
        url: str,
        stats: RemoteStats | None = None,
        *,
        has_remote_segments: Callable[[], bool] = lambda: False,
        create_backend: Callable[[str], Backend] | None = None,
    ) -> None:
        self.url = url
        self.has_remote_segments = has_remote_segments
        self._stats = stats or RemoteStats()
        self._backend = (create_backend or open_backend)(url)
        self._cluster_id: str | None = None
        self._is_claimed = False
        self._claim_error: str | None = None
        self._errors: dict[str, str] = {}  # by kind of request
        self._probed_kinds: tuple[str, ...] = ()
        self._claim_lock = asyncio.Lock()
        self._large_uploads = asyncio.Semaphore(MAX_LARGE_UPLOADS)
        self._untrimmed_bytes = 0
        self._tasks = TaskOwner("object store")

    async def claim(
        self, cluster_id: str, *, is_shared: bool = False, before_taking: Callable[[], Awaitable[None]] | None = None
    ) -> None:
        """Check that the prefix belongs to a cluster, or take it. Until this has succeeded, `put` and `delete` fail.

        Args:
            is_shared: Whether other brokers may be uploading, so that only old partial objects count as abandoned.
                A failed read or write then stays in `store_error` until a request of the same kind succeeds, which
                the probes of a cluster member ensure.
            before_taking: Called if the prefix has no owner. If it raises an error, the prefix stays unclaimed.

        Raises:
            StoreRejected: The prefix has another owner, the bucket does not exist, or access is denied.
            RemoteStorageError: The store is unavailable. The call may be repeated.
        """
        if self._claim_lock.locked():
            async with self._claim_lock:  # share the outcome of the attempt in progress
                return self.check_claimed()
        if self._is_claimed and cluster_id == self._cluster_id:
            return
        self._cluster_id, self._is_claimed = cluster_id, False
        self._probed_kinds = ("read", "write") if is_shared else ()
        self._claim_error = self._stats.store_error = self._claim_error or f"{self.url} has not responded yet"
        try:
            async with self._claim_lock, self._request("use"):
                if not self.has_remote_segments() and await self._read_owner() is None:
                    if before_taking is not None:
                        await before_taking()
                    await self._create_owner(cluster_id, is_shared=is_shared)
                await self._check_owner()  # another cluster may have won the race
                await self._backend.remove_abandoned_writes(ABANDONED_WRITE_AGE_S if is_shared else 0)
                self._is_claimed, self._claim_error = True, None
        except RemoteStorageError as error:
            self._claim_error = self._stats.store_error = str(error)
            raise

    async def probe(self, node_id: int | None = None, *, is_strict: bool = False) -> None:
        """Try every operation that is needed, and log a failure. Check the prefix's owner first.

        Args:
            node_id: The caller's id in a cluster. Only a single broker, which passes None, needs conditional writes.
            is_strict: Whether a denied or unsupported operation raises StoreRejected. An outage never raises.
        """
        try:
            async with timeout(PROBE_TIMEOUT_S):
                await self._backend.probe(f"{PROBES_PREFIX}startup-{node_id or 0}", is_shared=node_id is not None)
        except StoreRejected as error:
            if is_strict:
                raise StoreRejected(f"cannot use {self.url}: {error}") from None
            logger.error("object store rejects a required operation url=%s reason=%s", self.url, error)
        except (RemoteStorageError, TimeoutError) as error:
            logger.warning("object store check incomplete url=%s reason=%s", self.url, str(error) or "no response")

    def check_claimed(self) -> None:
        """Raise RemoteStorageError unless `claim` has succeeded."""
        if not self._is_claimed:
            raise RemoteStorageError(self._claim_error or f"the owner of {self.url} has not been checked yet")

    async def get_owner(self) -> str | None:
        """Return the id of the cluster that owns the prefix, or None if there is no cluster.json."""
        async with self._request("use"):
            return await self._read_owner()

    async def create(self, key: str, data: bytes) -> None:
        """Write a small object unless it exists. Read it back to learn the outcome; some servers replace it anyway."""
        self.check_claimed()
        async with self._request(f"write {key} to"):
            await self._backend.create(key, data)

    async def put(self, key: str, data: bytes | AsyncIterable[bytes], *, is_parallel: bool = True) -> None:
        """Write an object atomically; it is durable on return.

        Args:
            key: The object's key, relative to the prefix.
            data: The content. Its exceptions propagate. Chunks are not copied, so they must not be modified afterwards.
            is_parallel: Whether to send several parts at a time. That is faster, but can occupy several cores.
        """
        self.check_claimed()
        upload = self._backend.open_upload(key, is_parallel=is_parallel)
        step: asyncio.Task[BaseException | None] | None = None
        size = 0

        async def run_step(call: Coroutine[Any, Any, None]) -> None:
            # In its own task: a request that is cancelled halfway could leave an upload that cannot be aborted.
            nonlocal step
            step = self._tasks.spawn("write", _capture_error(call))
            if error := await asyncio.shield(step):
                async with self._request(f"write {key} to"):
                    raise error

        is_large = False
        try:
            if isinstance(data, AsyncIterable):
                async for chunk in data:
                    size += len(chunk)
                    self._count_transfer(len(chunk))
                    if size > SMALL_UPLOAD_BYTES and not is_large:
                        is_large = await self._large_uploads.acquire()
                    await run_step(upload.write(chunk))
            else:
                await run_step(upload.write(data))
            await run_step(upload.commit())
            self._record_outcome("write", None)
        except BaseException:
            abort = self._tasks.spawn("abort", self._abort(key, upload, step))
            if is_large:
                is_large = False
                abort.add_done_callback(lambda _: self._large_uploads.release())
            await asyncio.wait([abort], timeout=ABORT_WAIT_S)
            raise
        finally:
            if is_large:
                self._large_uploads.release()

    async def get(self, key: str, *, max_bytes: int = MAX_GET_BYTES) -> bytes:
        """Return a whole small object.

        Args:
            key: The object's key, relative to the prefix.

        Raises:
            RemoteObjectMissing: The object does not exist.
            CorruptRemoteObject: It is larger than `max_bytes`.
        """
        async with self._request(f"read {key} from", can_be_missing=True):
            data = await self._backend.get(key, max_bytes)
        if data is None:
            raise CorruptRemoteObject(f"object {key} is larger than {max_bytes} bytes")
        return data

    async def get_range(self, location: ObjectRange) -> memoryview:
        """Return exactly the bytes at `location`. An empty range needs no request.

        Raises:
            RemoteObjectMissing: The object does not exist.
            CorruptRemoteObject: It ends before the range does.
        """
        data = await self.get_partial_range(location)
        if len(data) != location.size:
            raise CorruptRemoteObject(
                f"object {location.key} is shorter than {location.position + location.size} bytes"
            )
        return data

    async def get_partial_range(self, location: ObjectRange) -> memoryview:
        """Return the bytes at `location`, or fewer if the object ends before the range does.

        Raises:
            RemoteObjectMissing: The object does not exist.
        """
        key, position, size = location
        if size == 0:
            return memoryview(b"")
        async with self._request(f"read {key} from", can_be_missing=True):
            data = await self._backend.get_range(key, position, size)
        self._count_transfer(len(data))
        return data

    async def delete(self, keys: Sequence[str]) -> None:
        """Delete objects in any order, with as few requests as possible. Missing objects are ignored."""
        if not keys:
            return
        self.check_claimed()
        try:
            async with self._request(f"delete {keys[0]} from", can_be_missing=True):
                await self._backend.delete(keys)
        except RemoteObjectMissing:
            if len(keys) > 1:
                for key in keys:
                    await self.delete([key])

    async def list(self, prefix: str = "") -> AsyncIterator[ObjectInfo]:
        """Yield, in any order, the objects under `prefix`, which consists of whole path components."""
        async with self._request("list"):
            async for info in self._backend.list(prefix):
                yield info

    async def remove_abandoned_writes(self) -> None:
        """Delete the partial objects that no broker has written to for an hour, if the backend can find them."""
        self.check_claimed()
        async with self._request("delete partial objects from"):
            await self._backend.remove_abandoned_writes(ABANDONED_WRITE_AGE_S)

    async def close(self) -> None:
        """Stop discarding partial objects. Call it after the last request, and before the event loop closes."""
        await self._tasks.close()

    def _count_transfer(self, size: int) -> None:
        self._untrimmed_bytes += size
        if self._untrimmed_bytes >= TRIM_INTERVAL_BYTES:
            self._untrimmed_bytes = 0
            current_threads.get().start("trim", lambda: _platform.release_free_memory(MIN_TRIM_RESIDENT_BYTES))

    async def _create_owner(self, cluster_id: str, *, is_shared: bool) -> None:
        try:
            if await self._read_owner() is None:  # a probe takes time, and the server may ignore the condition
                await self._backend.create(CLUSTER_KEY, encode_owner(cluster_id))
        except StoreUnsupported:
            if not is_shared:  # a single broker is fenced by conditional writes, but a cluster by its database
                raise
            if await self._read_owner() is None:
                upload = self._backend.open_upload(CLUSTER_KEY, is_parallel=False)
                await upload.write(encode_owner(cluster_id))
                await upload.commit()

    async def _read_owner(self) -> str | None:
        try:
            data = await self._backend.get(CLUSTER_KEY, MAX_OWNER_BYTES)
        except RemoteObjectMissing:
            return None
        try:
            with decode_document(data or b"") as document:
                return str(document["cluster_id"])
        except CorruptRemoteObject:
            raise StoreRejected(f"its {CLUSTER_KEY} is damaged or was written by another program") from None

    async def _check_owner(self) -> None:
        owner = await self._read_owner()
        if owner is None:
            reason = f"{CLUSTER_KEY} is missing; check the URL, and that a file:// store is mounted"
            if self._cluster_id is not None:
                content = encode_owner(self._cluster_id).decode()
                reason += f". If the store is lost for good, create that object with the content {content}"
            raise RemoteStorageError(reason)
        if self._cluster_id not in (None, owner):
            raise StoreRejected(
                f"it belongs to cluster {owner!r}, not {self._cluster_id!r}; recover that cluster's topics into "
                "empty log directories with `odradek restore`, or use another prefix"
            )

    @asynccontextmanager
    async def _request(self, action: str, *, can_be_missing: bool = False) -> AsyncIterator[None]:
        """Record the outcome of a request, and add the action and the URL to its error."""
        kind = action.partition(" ")[0]
        try:
            try:
                yield
            except RemoteObjectMissing as error:
                if not can_be_missing:
                    raise RemoteStorageError(f"the server responded with {error}") from None
                await self._check_owner()
                raise RemoteObjectMissing("the object does not exist") from None
        except RemoteStorageError as error:
            context = f"cannot {action} {self.url}: "
            error.args = (context + str(error).removeprefix(context),)  # a probe during a claim has added it already
            self._record_outcome(kind, None if isinstance(error, RemoteObjectMissing) else str(error))
            raise
        self._record_outcome(kind, None)

    def _record_outcome(self, kind: str, error: str | None) -> None:
        self._errors = {key: text for key, text in self._errors.items() if key != kind and key in self._probed_kinds}
        if error is not None:
            self._errors[kind] = error
        self._stats.store_error = error or self._claim_error or next(iter(self._errors.values()), None)

    async def _abort(self, key: str, upload: ObjectUpload, step: Awaitable[object] | None) -> None:
        if step is not None:
            await step
        try:
            await upload.abort()
        except RemoteStorageError as error:
            logger.warning("incomplete upload not discarded key=%s reason=%s", key, error)


async def _capture_error(call: Awaitable[None]) -> RemoteStorageError | None:
    try:
        await call
    except RemoteStorageError as error:
        return error
    return None


def open_backend(url: str) -> Backend:
    """Return the backend for the scheme of a URL, or raise InvalidConfig."""
    check_object_store_url(url)
    if url.startswith("file://"):
        return FileBackend(Path(unquote(url.removeprefix("file://"))))
    require_extras(tiered=f"{url.partition(':')[0]}:// object stores")
    from odradek.broker.remote.cloud_backend import CloudBackend  # imported lazily: obstore takes 5 MB

    return CloudBackend(url)
