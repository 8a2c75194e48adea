"""Runs one backup at a time, and remembers how the backups have ended."""

from __future__ import annotations

import logging
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing, suppress
from functools import partial
from importlib import import_module
from typing import TYPE_CHECKING

from odradek.broker.background.backup.errors import BackupError
from odradek.broker.background.backup.source import BackupSource
from odradek.broker.coordinator.group.coordinator import GroupCoordinator
from odradek.broker.metadata.backup_state import count_backup, set_backup_state
from odradek.broker.metadata.controller.result import ControllerResult
from odradek.broker.metadata.errors import MetadataError
from odradek.broker.runtime.executors import Pool
from odradek.broker.runtime.timeouts import timeout

if TYPE_CHECKING:
    from odradek.broker.background.backup.stream import BackupStream

HISTORY_TIMEOUT_S = 5.0
MAX_FAILURE_CHARACTERS = 2000

logger = logging.getLogger(__name__)


class BackupManager:
    """Takes the backups of a single node.

    Attributes:
        failure: Why the latest backup has ended early, or an empty string.
    """

    def __init__(self, source: BackupSource) -> None:
        self._source = source
        self._running: BackupStream | None = None
        self._is_closed = False
        self._process_id = ""
        self._sent_ms = 0  # the time of the latest backup that was sent completely
        self.failure = ""

    async def create(self, groups: GroupCoordinator, principal: str, host: str) -> AsyncGenerator[bytes, None]:
        """Yield an archive in chunks. The cut is taken when the first one is requested.

        Raises:
            BackupError: The backup cannot begin, or has failed.
        """
        load = partial(import_module, "odradek.broker.background.backup.stream")
        create_stream: Callable[..., BackupStream] = (
            await self._source.executors.run(Pool.MONITORING, load)
        ).BackupStream
        if self._is_closed or self._running is not None:
            raise BackupError("the broker is stopping" if self._is_closed else "another backup is in progress")
        self._running = stream = create_stream(self._source, groups)
        self.failure, is_sent, size_bytes = "", False, 0
        logger.info("backup started principal=%r host=%s", principal, host)
        try:
            await self._extend_history()
            async with aclosing(stream.read()) as chunks:
                async for chunk in chunks:
                    yield chunk
                    size_bytes += len(chunk)
            is_sent, self._sent_ms = True, stream.time_ms
            logger.info("backup sent bytes=%d", size_bytes)
        finally:
            self._running = None
            if not is_sent:
                self.failure = stream.failure or "the client has disconnected or stopped reading"
                logger.warning("backup failed reason=%s", self.failure)

    async def _extend_history(self) -> None:
        """Count this backup in `BackupState.history`. The backup continues if the metadata write fails or times out."""
        self._process_id = self._process_id or self._source.rng.random_bytes(8).hex()
        with suppress(TimeoutError, MetadataError):
            async with timeout(HISTORY_TIMEOUT_S):
                await self._source.controller.execute(
                    lambda image: ControllerResult(count_backup(image, self._process_id), None)
                )

    async def record_success(self, time_ms: int, max_log_bytes: int) -> None:
        """Record that the client has stored the backup with this time. Only then does that backup count as complete.

        Raises:
            BackupError: This process has not sent such a backup.
            MetadataError: The metadata log cannot be written.
        """
        if not 0 < time_ms <= self._sent_ms:
            raise BackupError("the broker has not sent this backup since it started")
        await self._store(last_backup_ms=time_ms, max_log_bytes=max_log_bytes, failure="")
        logger.info("backup complete")

    async def record_failure(self, reason: str) -> None:
        """Record the client's error for `odradek status`, or raise MetadataError."""
        logger.warning("backup failed at the client reason=%r", reason[:MAX_FAILURE_CHARACTERS])
        await self._store(failure=reason[:MAX_FAILURE_CHARACTERS])

    async def _store(self, **fields: object) -> None:
        await self._source.controller.execute(lambda _: ControllerResult(set_backup_state(**fields), None))

    async def close(self) -> None:
        """End the running backup, and release its files."""
        self._is_closed = True
        if self._running is not None:
            await self._running.abort("the broker is stopping")
