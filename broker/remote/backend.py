"""The interface between `ObjectStore` and a kind of storage, and the errors that retrying does not fix."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from typing import NamedTuple, Protocol

from odradek.storage.errors import RemoteStorageError


class StoreRejected(RemoteStorageError):
    """The store is misconfigured: for example, the bucket does not exist or the prefix belongs to another cluster."""


class StoreAccessDenied(StoreRejected):
    """The credentials are missing, wrong or expired, or lack a permission, or the server is not trusted."""


class StoreUnsupported(StoreRejected):
    """The server does not implement an operation or one of its headers."""


class ObjectInfo(NamedTuple):
    """An entry of a listing."""

    key: str
    size: int
    modified_ms: int


class ObjectUpload(Protocol):
    """An object that is being written. It is invisible until it is committed. Calls must not overlap."""

    async def write(self, data: bytes) -> None:
        """Append data, waiting while too much is in flight."""

    async def commit(self) -> None:
        """Make the object visible and durable."""

    async def abort(self) -> None:
        """Discard the data, unless it has been committed."""


class Backend(Protocol):
    """The storage behind a URL. Every method has a deadline and raises only RemoteStorageError.

    RemoteObjectMissing means only that the object was not found; `ObjectStore` checks that the store itself is there.
    """

    async def create(self, key: str, data: bytes) -> None:
        """Write a small object, unless it exists."""

    async def probe(self, key: str, *, is_shared: bool) -> None:
        """Try the operations that a server may lack or deny, on temporary objects whose keys start with `key`."""

    async def remove_abandoned_writes(self, min_age_s: float) -> None:
        """Delete the partial objects that have not been written for `min_age_s`, if possible."""

    def open_upload(self, key: str, *, is_parallel: bool) -> ObjectUpload:
        """Begin to write an object, which replaces any object with that key. See `ObjectStore.put`."""

    async def get(self, key: str, max_bytes: int) -> bytes | None:
        """Return an object, or None if it is larger than `max_bytes`."""

    async def get_range(self, key: str, position: int, size: int) -> memoryview:
        """Return the part of a byte range that the object contains, which may be empty.

        Args:
            key: The object's key, relative to the prefix.
            position: Start of the range in the object.
            size: Length of the range in bytes. It must not be 0.
        """

    async def delete(self, keys: Sequence[str]) -> None:
        """Delete the objects that exist. After RemoteObjectMissing, only some of them may have been deleted."""

    def list(self, prefix: str) -> AsyncIterator[ObjectInfo]:
        """Yield the objects under a prefix of whole path components."""
