"""Construction and lifecycle of the background log maintenance services."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from odradek.broker.background.checkpoints import CheckpointScheduler
from odradek.broker.background.cleaner.child import CleanerProcess
from odradek.broker.background.cleaner.log_cleaner import LogCleaner
from odradek.broker.background.durability import DurabilityManager
from odradek.broker.background.moves.manager import AlterLogDirsManager
from odradek.broker.background.moves.swap import AssignDirectories
from odradek.broker.background.retention import RetentionManager
from odradek.broker.metadata.dynamic_config import DynamicBrokerConfig
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.partition.manager import PartitionManager
from odradek.broker.runtime.executors import Executors
from odradek.broker.runtime.scheduler import Scheduler
from odradek.config.builders import build_alter_log_dirs_config, build_cleaner_config, build_log_manager_config
from odradek.config.resolver import ConfigResolver
from odradek.storage.dirs.manager import LogManager
from odradek.storage.env.clock import Clock, Rng

CLEANER_EXECUTOR = "cleaner"
"""Executor that waits for cleaner processes to exit."""


class LogMaintenance:
    """Runs checkpointing, retention, compaction and log directory moves.

    Args:
        resolver: Static broker config.
        dynamic_config: Source of the current cleaner config.
        logs: The local logs and log directories.
        partitions: The hosted partitions.
        background_io: Performs flushes and writeback.
        executors: Thread pools for blocking I/O.
        clock: Wall and monotonic time.
        rng: Randomness for the log cleaner.
        image: Returns the committed metadata image.
        assign_directories: Records a replica's new log directory with the controller.
    """

    def __init__(
        self,
        resolver: ConfigResolver,
        dynamic_config: DynamicBrokerConfig,
        logs: LogManager,
        partitions: PartitionManager,
        background_io: DurabilityManager,
        executors: Executors,
        clock: Clock,
        rng: Rng,
        image: Callable[[], MetadataImage],
        assign_directories: AssignDirectories,
    ) -> None:
        log_config = build_log_manager_config(resolver)
        self._is_cleaner_enabled = build_cleaner_config(resolver).enable
        self.checkpoints = CheckpointScheduler(logs, partitions, background_io.flusher, executors, clock, log_config)
        self.retention = RetentionManager(
            partitions,
            executors,
            clock,
            log_config,
            self.checkpoints,
            is_cleaning=lambda tp: self.cleaner.is_cleaning(tp),
        )
        self.cleaner = LogCleaner(
            logs,
            partitions,
            executors,
            clock,
            rng,
            lambda: build_cleaner_config(dynamic_config.resolver(image())),
            partial(CleanerProcess.start, partial(executors.run_io, CLEANER_EXECUTOR)),
            self.retention.delete_old_segments,
        )
        self.moves = AlterLogDirsManager(
            logs,
            partitions,
            self.cleaner,
            background_io,
            self.checkpoints,
            executors,
            clock.monotonic_ns,
            build_alter_log_dirs_config(resolver),
            assign_directories,
        )

    async def start(self, scheduler: Scheduler) -> None:
        """Start the services.

        Args:
            scheduler: Runs the periodic checkpoint and retention jobs.
        """
        self.checkpoints.start(scheduler)
        self.retention.start(scheduler)
        await self.moves.start()
        if self._is_cleaner_enabled:
            self.cleaner.start()

    async def close(self) -> None:
        """Stop log directory moves and the cleaner. Periodic jobs stop with the scheduler."""
        await self.moves.close()
        await self.cleaner.close()
