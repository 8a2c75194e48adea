"""Runs one backup at a time, and remembers how the backups have ended."""

from __future__ import annotations

import logging
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from functools import partial
from importlib import import_module
from typing import TYPE_CHECKING

from odradek.broker.background.backup.errors import BackupError
from odradek.broker.background.backup.source import BackupSource
from odradek.broker.coordinator.group.coordinator import GroupCoordinator
from odradek.broker.metadata.controller.result import ControllerResult
from odradek.broker.metadata.last_backup import get_last_backup_ms, set_last_backup_ms
from odradek.broker.runtime.executors import Pool

if TYPE_CHECKING:
    from odradek.broker.background.backup.stream import BackupStream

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

    async def confirm(self, time_ms: int) -> None:
        """Record that the client has stored the backup with this time. Only then does that backup count as complete.

        Raises:
            BackupError: This process has not sent such a backup.
            MetadataError: The metadata log cannot be written.
        """
        if not 0 < time_ms <= self._sent_ms:
            raise BackupError("the broker has not sent this backup since it started")
        if time_ms != get_last_backup_ms(self._source.controller.image):
            await self._source.controller.execute(lambda _: ControllerResult(set_last_backup_ms(time_ms), None))
            logger.info("backup complete")

    async def close(self) -> None:
        """End the running backup, and release its files."""
        self._is_closed = True
        if self._running is not None:
            await self._running.abort("the broker is stopping")
