"""The startup check of the object store, and its retries."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from odradek.broker.remote.backend import StoreAccessDenied, StoreRejected, StoreUnsupported
from odradek.broker.remote.store import PROBE_TIMEOUT_S, ObjectStore
from odradek.broker.runtime.tasks import TaskOwner
from odradek.storage.errors import RemoteStorageError

logger: Final = logging.getLogger(__name__)

STARTUP_WAIT_S = 2.0


class StoreClaimer:
    """Repeats `ObjectStore.claim` until it succeeds.

    Args:
        backoff_s: Returns the delay after a number of consecutive failures.
    """

    def __init__(self, store: ObjectStore, backoff_s: Callable[[int], float]) -> None:
        self._store = store
        self._backoff_s = backoff_s
        self._is_prefix_new = False
        self._tasks = TaskOwner("object store claim")

    async def start(self, cluster_id: str) -> None:
        """Wait briefly for the first attempt, and continue in the background if the store is unavailable.

        Raises:
            StoreRejected: The store is misconfigured. Denied or unsupported requests do not count once there are remote
                segments: they are an outage, and must not keep an established broker from serving its local data.
        """
        first_attempt = self._tasks.spawn("attempt", self._try_claim(cluster_id))
        await asyncio.wait([first_attempt], timeout=STARTUP_WAIT_S)
        if self._is_prefix_new:  # a distant store needs longer for all requests of the probe
            await asyncio.wait([first_attempt], timeout=PROBE_TIMEOUT_S)
        if not first_attempt.done():
            logger.warning("object store is not responding; starting without it url=%s", self._store.url)
        elif isinstance(error := first_attempt.result(), StoreRejected) and not (
            isinstance(error, (StoreAccessDenied, StoreUnsupported)) and self._store.has_remote_segments()
        ):
            raise error
        self._tasks.spawn("retry", self._retry(cluster_id, first_attempt))

    async def close(self) -> None:
        """Stop retrying."""
        await self._tasks.close()

    async def _try_claim(self, cluster_id: str) -> RemoteStorageError | None:
        try:
            await self._store.claim(cluster_id, before_taking=self._probe_new_prefix)
        except RemoteStorageError as error:
            return error
        if not self._is_prefix_new:  # the probe must neither delay nor prevent a restart
            self._tasks.spawn("probe", self._store.probe())
        return None

    async def _probe_new_prefix(self) -> None:
        self._is_prefix_new = True
        await self._store.probe(is_strict=True)

    async def _retry(self, cluster_id: str, first_attempt: asyncio.Task[RemoteStorageError | None]) -> None:
        error, logged_reason, failure_count = await first_attempt, None, 0
        while error is not None:
            if str(error) != logged_reason:
                logged_reason = str(error)
                level = logging.ERROR if isinstance(error, StoreRejected) else logging.WARNING
                logger.log(level, "object store unavailable; retrying reason=%s", error)
            failure_count += 1
            await asyncio.sleep(self._backoff_s(failure_count))
            error = await self._try_claim(cluster_id)
        logger.info("object store ready url=%s", self._store.url)
