"""Keeps brokers that were started from copies of one data directory from changing the same prefix.

The owner of a prefix made the latest claim: an object that is named after its generation, is created only
if it does not exist, and holds a random token. A broker stores the token in its metadata directory first, so a
directory that lacks the latest token is outdated. The owner claims a new generation at startup and after changes.

A recent copy of a running broker's directory has the token, and looks like that broker after a crash. Unless it was
shut down cleanly, a broker therefore writes a challenge and waits. A running owner responds with a new generation.

Only a single broker uses this module. The store and `cluster.json` do not depend on it.
"""

from __future__ import annotations

import asyncio
import logging
import os.path
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

from odradek.broker.remote.stats import RemoteStats
from odradek.broker.remote.store import ObjectStore
from odradek.broker.runtime.batching import CoalescingJob
from odradek.broker.runtime.tasks import TaskOwner
from odradek.storage.checkpoints.checkpoint_file import replace_file
from odradek.storage.env.clock import Rng
from odradek.storage.env.fs import FileSystem
from odradek.storage.errors import CorruptRemoteObject, RemoteObjectMissing, RemoteStorageError, StorageError
from odradek.storage.remote.layout import CLAIMS_PREFIX, decode_document, encode_document

logger: Final = logging.getLogger(__name__)

TOKENS_FILE: Final = "object-store-claim"
RESTORED_TOKEN: Final = "restored"
CHALLENGE_KEY: Final = f"{CLAIMS_PREFIX}challenge"
MAX_CHECK_INTERVAL_MS: Final = 10_000
CHALLENGE_INTERVALS: Final = 3
"""How many of its check intervals the owner has to respond to a challenge."""
MAX_UNCONFIRMED_TOKENS: Final = 16
MAX_CLAIM_BYTES: Final = 4096


class Claims(NamedTuple):
    """The keys under CLAIMS_PREFIX, and the content of the latest claim. The generation is 0 if there is none."""

    keys: list[str]
    generation: int = 0
    token: str = ""
    check_interval_ms: int = 0


class StoreFence:
    """Claims the prefix for this data directory, in the background, and notices when another one has claimed it.

    Args:
        stats: Its `fencing_error` is set once this broker is fenced, which lasts until it restarts.
        directory: The metadata directory.
        run_io: Runs blocking I/O on that directory.
        task_interval_ms: The value of remote.log.manager.task.interval.ms.
    """

    def __init__(
        self,
        *,
        store: ObjectStore,
        stats: RemoteStats,
        fs: FileSystem,
        directory: str,
        run_io: Callable[[Callable[[], Any]], Awaitable[Any]],
        rng: Rng,
        task_interval_ms: int,
    ) -> None:
        self._store = store
        self._stats = stats
        self._read_tokens = partial(_read_tokens, fs, directory)
        self._write_tokens = partial(_write_tokens, fs, directory)
        self._run_io = run_io
        self._rng = rng
        self._interval_ms = min(task_interval_ms, MAX_CHECK_INTERVAL_MS)
        self._tokens: list[str] = []  # the last one that was seen in the store, then those that may still arrive there
        self._next_token: str | None = None
        self._is_owner = self._has_changes = self._is_periodic_check_due = False
        self._refresh = CoalescingJob(self._check_or_claim)
        self._tasks = TaskOwner("object store fence")

    async def fence_if_restored(self) -> bool:
        """Fence a directory that `mark_as_restored` has marked, without accessing the store. Return whether it was."""
        tokens, _ = await self._run_io(self._read_tokens)
        if is_restored := RESTORED_TOKEN in tokens:
            self._fence("this data directory was restored from a backup")
        return is_restored

    def start(self) -> None:
        """Start the periodic check."""
        self._tasks.spawn("check", self._check_periodically())

    async def close(self) -> None:
        """Record a clean shutdown, which saves the next startup the challenge. The store must not change afterwards."""
        await self._tasks.close()
        if self._is_owner and self._stats.fencing_error is None:
            with suppress(OSError, StorageError):
                await self._run_io(partial(self._write_tokens, self._tokens, is_released=True))

    async def check(self) -> None:
        """Confirm that this broker owns the prefix, immediately before it changes an object. May wait for a challenge.

        Raises:
            RemoteStorageError: The broker is fenced, or the store or the metadata directory is unavailable.
        """
        await self._refresh()
        self._has_changes = True

    async def _check_periodically(self) -> None:
        while self._stats.fencing_error is None:
            self._is_periodic_check_due = True
            with suppress(RemoteStorageError):  # reported by the store, and by the changes that it prevents
                await self._refresh()
            await asyncio.sleep(self._interval_ms / 1000)

    async def _check_or_claim(self) -> None:
        if self._stats.fencing_error is not None:
            raise RemoteStorageError(self._stats.fencing_error)
        self._store.check_claimed()
        is_periodic, self._is_periodic_check_due = self._is_periodic_check_due, False
        try:
            if not self._is_owner:
                await self._take_ownership()
            else:
                claims = await self._read_own_claims()
                if CHALLENGE_KEY in claims.keys or not claims.generation or (is_periodic and self._has_changes):
                    await self._claim_next_generation(claims)
        except RemoteStorageError:
            raise
        except (OSError, StorageError) as error:
            raise RemoteStorageError(f"cannot access {TOKENS_FILE} in the metadata directory: {error}") from error

    async def _take_ownership(self) -> None:
        self._tokens, is_released = await self._run_io(self._read_tokens)
        claims = await self._read_own_claims()
        if claims.generation and not is_released:
            logger.info("checking that no other broker uses the object store generation=%d", claims.generation)
            await self._store.put(CHALLENGE_KEY, b"?")
            for _ in range(CHALLENGE_INTERVALS):
                await asyncio.sleep(claims.check_interval_ms / 1000)
                claims = await self._read_own_claims()
        await self._claim_next_generation(claims)
        self._is_owner = True
        logger.info("object store claimed generation=%d", claims.generation + 1)

    async def _claim_next_generation(self, claims: Claims) -> None:
        # 1. Store the token locally, or a crash would fence this directory. A retry reuses it, unless it has arrived.
        if self._next_token in (None, claims.token):
            self._next_token = self._rng.random_bytes(16).hex()
        assert self._next_token is not None
        unconfirmed = self._tokens[self._tokens.index(claims.token) + 1 :] if claims.generation else self._tokens[1:]
        tokens = list(dict.fromkeys((claims.token, *unconfirmed[-MAX_UNCONFIRMED_TOKENS:], self._next_token)))
        await self._run_io(partial(self._write_tokens, tokens))
        self._tokens = tokens
        # 2. Create the claim and read it back, since another broker may have created this or a later generation.
        content = encode_document({"token": self._next_token, "check_interval_ms": self._interval_ms})
        await self._store.create(_claim_key(claims.generation + 1), content)
        claims = await self._read_own_claims()
        if claims.token != self._next_token:  # an earlier attempt has arrived, whose token a copy may have too
            raise RemoteStorageError(f"the claim of {self._store.url} must be repeated")
        self._has_changes = False
        # 3. Delete the earlier claims and the challenge.
        if obsolete := [key for key in claims.keys if key != _claim_key(claims.generation)]:
            await self._store.delete(obsolete)

    async def _read_own_claims(self) -> Claims:
        """Fence this broker unless the latest claim, if any, is its own."""
        claims = await read_claims(self._store)
        if claims.generation and claims.token not in self._tokens:
            owner = "another data directory of this cluster"
            self._fence(f"{owner} has claimed {self._store.url} (generation {claims.generation})")
            raise RemoteStorageError(self._stats.fencing_error)
        return claims

    def _fence(self, reason: str) -> None:
        self._stats.fencing_error = (
            f"{reason}, so this broker neither copies nor deletes remote segments; to replace the other broker, stop "
            "both and run `odradek restore --take-over`"
        )
        logger.error("broker is fenced from the object store reason=%s", self._stats.fencing_error)


async def read_claims(store: ObjectStore, *, retries: int = 2) -> Claims:
    """Return the latest claim, or raise RemoteStorageError. A damaged claim gets a token that no broker has."""
    keys = [info.key async for info in store.list(CLAIMS_PREFIX.rstrip("/"))]
    names = (key.removeprefix(CLAIMS_PREFIX) for key in keys)
    generation = max((int(name) for name in names if len(name) == 20 and name.isdecimal()), default=0)
    if not generation:
        return Claims(keys)
    try:
        with decode_document(await store.get(_claim_key(generation), max_bytes=MAX_CLAIM_BYTES)) as document:
            interval_ms = min(int(document["check_interval_ms"]), MAX_CHECK_INTERVAL_MS)
            return Claims(keys, generation, str(document["token"]), interval_ms)
    except RemoteObjectMissing:  # its owner has just replaced it
        if not retries:
            raise
        return await read_claims(store, retries=retries - 1)
    except CorruptRemoteObject:
        return Claims(keys, generation, f"damaged-{generation}")


async def adopt_claim(fs: FileSystem, directory: str, store: ObjectStore) -> None:
    """Make a stopped broker the successor of the store's owner. It is still fenced if the owner is running.

    Args:
        fs: File system, which is accessed on the calling thread.
        directory: The broker's metadata directory.
        store: The object store, which is only read.

    Raises:
        RemoteStorageError: The store cannot be read.
    """
    _write_tokens(fs, directory, [(await read_claims(store)).token])


def mark_as_restored(fs: FileSystem, directory: str) -> None:
    """Keep the broker with this metadata directory from changing the store until `adopt_claim` is called."""
    _write_tokens(fs, directory, [RESTORED_TOKEN])


async def revoke_claim(store: ObjectStore) -> None:
    """Fence every single broker that has used the prefix, with a claim whose token no directory has."""
    if generation := (await read_claims(store)).generation:
        content = encode_document({"token": f"revoked-{generation}", "check_interval_ms": 0})
        await store.create(_claim_key(generation + 1), content)


def _claim_key(generation: int) -> str:
    return f"{CLAIMS_PREFIX}{generation:020d}"


def _write_tokens(fs: FileSystem, directory: str, tokens: list[str], *, is_released: bool = False) -> None:
    content = encode_document({"tokens": tokens, "is_released": is_released})
    replace_file(fs, os.path.join(directory, TOKENS_FILE), content)


def _read_tokens(fs: FileSystem, directory: str) -> tuple[list[str], bool]:
    """Return the tokens, and whether their broker shut down cleanly. A missing or damaged file has none."""
    path = os.path.join(directory, TOKENS_FILE)
    if fs.exists(path):
        with suppress(CorruptRemoteObject), decode_document(fs.read_file(path)) as document:
            return list(document["tokens"]), bool(document["is_released"])
    return [], False
