"""Handlers for describing log directories and moving partitions between them.

DescribeLogDirs (key 35), versions 1 to 5:

- v2 is flexible. v3 adds a top-level error, v4 total and usable bytes, and v5 the cordoned flag. Unlike in Kafka, that
  flag is reported at every metadata.version.
- Every configured directory has a result, even if it is empty. An offline or inaccessible directory reports only
  KAFKA_STORAGE_ERROR. Unknown partitions are ignored.
- A partition that is being moved is listed twice: its current log with a lag of 0, and its future log (the copy in the
  destination directory) with its lag behind the current log. That lag is -1 if the current log is offline.

AlterReplicaLogDirs (key 34), versions 1 to 2:

- v2 is flexible.
- Success means that the move was accepted. DescribeLogDirs shows its progress.
- A partition listed under several paths moves to the last one and gets one result.
- Each partition succeeds or fails independently.

See KIP-113, KIP-827, KIP-1066 and Kafka's KafkaApis, ReplicaManager.describeLogDirs and alterReplicaLogDirs.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import islice
from operator import attrgetter
from typing import NamedTuple

from odradek.broker.api.errors import to_error_code
from odradek.broker.network.route import RequestContext
from odradek.broker.runtime.executors import Executors, Pool
from odradek.broker.runtime.slicing import sliced
from odradek.broker.runtime.stalls import unless_stalled
from odradek.broker.runtime.tasks import TaskOwner
from odradek.broker.security.acl import CLUSTER_ALTER, CLUSTER_DESCRIBE
from odradek.config.constants import LONG_MAX
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.alter_replica_log_dirs import (
    AlterReplicaLogDir,
    AlterReplicaLogDirPartitionResult,
    AlterReplicaLogDirsRequest,
    AlterReplicaLogDirsResponse,
    AlterReplicaLogDirTopicResult,
)
from odradek.protocol.messages.describe_log_dirs import (
    DescribableLogDirTopic,
    DescribeLogDirsPartition,
    DescribeLogDirsRequest,
    DescribeLogDirsResponse,
    DescribeLogDirsResult,
    DescribeLogDirsTopic,
)
from odradek.storage.dirs.log_dir import LogDir
from odradek.storage.dirs.manager import LogManager
from odradek.storage.env.fs import DiskSpace
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.types import TopicPartition

MOVE_BATCH_SIZE = 64
"""Number of log directory moves to start concurrently.

The moves in a batch share their directory fsyncs, and other tasks can run between batches.
"""

AlterLogDir = Callable[[TopicPartition, str], Awaitable[None]]
"""Starts moving a partition to the log directory at a path, and raises if the move is rejected.

If the partition is already being moved, passing its current directory cancels the move. Any other path becomes the
move's destination.
"""

ReadForecasts = Callable[[], Awaitable[Mapping[str, str]]]
"""Returns the values of `DescribeLogDirsResult.forecast` by path."""

UNKNOWN_LAG = -1


class AlterLogDirsApi:
    """Handles AlterReplicaLogDirs.

    Args:
        alter_log_dir: Starts moving one partition to the log directory at the given path. See `AlterLogDir`.
    """

    def __init__(self, alter_log_dir: AlterLogDir) -> None:
        self._alter_log_dir = alter_log_dir
        self._tasks = TaskOwner("alter log dirs")

    async def alter_replica_log_dirs(
        self, request: AlterReplicaLogDirsRequest, context: RequestContext
    ) -> AlterReplicaLogDirsResponse:
        """Start moving each partition to its requested log directory, in batches."""
        if not context.is_authorized(CLUSTER_ALTER):
            return _build_unauthorized_response(request)
        context.continues_after_disconnect = True
        topics: dict[str, AlterReplicaLogDirTopicResult] = {}
        destinations = iter(_collect_destinations(request.dirs).items())
        while batch := list(islice(destinations, MOVE_BATCH_SIZE)):
            results = [AlterReplicaLogDirPartitionResult(partition_index=tp.partition) for tp, _ in batch]
            tasks = [
                self._tasks.spawn(str(tp), self._start_move(tp, path, result, context))
                for (tp, path), result in zip(batch, results, strict=True)
            ]
            await asyncio.wait(tasks)
            for (tp, _), result in zip(batch, results, strict=True):
                topic = topics.setdefault(tp.topic, AlterReplicaLogDirTopicResult(topic_name=tp.topic))
                topic.partitions.append(result)
        return AlterReplicaLogDirsResponse(results=list(topics.values()))

    async def _start_move(
        self, tp: TopicPartition, path: str, result: AlterReplicaLogDirPartitionResult, context: RequestContext
    ) -> None:
        try:
            await self._alter_log_dir(tp, path)
        except Exception as failure:
            result.error_code = to_error_code(failure, context)


def _build_unauthorized_response(request: AlterReplicaLogDirsRequest) -> AlterReplicaLogDirsResponse:
    def build_result(partition_index: int) -> AlterReplicaLogDirPartitionResult:
        return AlterReplicaLogDirPartitionResult(
            partition_index=partition_index, error_code=ErrorCode.CLUSTER_AUTHORIZATION_FAILED
        )

    return AlterReplicaLogDirsResponse(
        results=[
            AlterReplicaLogDirTopicResult(topic_name=topic.name, partitions=list(map(build_result, topic.partitions)))
            for entry in request.dirs
            for topic in entry.topics
        ]
    )


def _collect_destinations(dirs: Iterable[AlterReplicaLogDir]) -> dict[TopicPartition, str]:
    return {
        TopicPartition(topic.name, partition_index): entry.path
        for entry in dirs
        for topic in entry.topics
        for partition_index in topic.partitions
    }


class _ReplicaLog(NamedTuple):
    """A current or future log in a log directory."""

    tp: TopicPartition
    log: PartitionLog
    is_future: bool


class DescribeLogDirsApi:
    """Handles DescribeLogDirs."""

    def __init__(
        self, log_manager: LogManager, executors: Executors, read_forecasts: ReadForecasts | None = None
    ) -> None:
        self._read_forecasts = read_forecasts
        self._log_manager = log_manager
        self._executors = executors

    async def describe_log_dirs(
        self, request: DescribeLogDirsRequest, context: RequestContext
    ) -> DescribeLogDirsResponse:
        """Describe every log directory and the requested partitions in it."""
        if not context.is_authorized(CLUSTER_DESCRIBE):
            return DescribeLogDirsResponse(error_code=ErrorCode.CLUSTER_AUTHORIZATION_FAILED)
        requested = None if request.topics is None else self._filter_existing(request.topics)
        forecasts = await self._read_forecasts() if request.include_forecast and self._read_forecasts else {}
        disk_spaces = await asyncio.gather(*map(self._get_disk_space, self._log_manager.dirs), return_exceptions=True)
        # Build `results` last. Otherwise a directory that failed in between would be reported as healthy but empty.
        logs_by_dir = await self._group_logs_by_dir(requested)
        results = [
            self._describe_dir(log_dir, space, context)
            for log_dir, space in zip(self._log_manager.dirs, disk_spaces, strict=True)
        ]
        for result in results:
            if result.error_code == ErrorCode.NONE:
                result.forecast = forecasts.get(result.log_dir, "")
                result.topics = await self._describe_topics(logs_by_dir[result.log_dir])
        return DescribeLogDirsResponse(results=results)

    def _filter_existing(self, topics: Iterable[DescribableLogDirTopic]) -> Iterable[TopicPartition]:
        """Return the distinct requested partitions that have a local log.

        The result is bounded by the number of local logs, however many partitions the request lists.
        """
        logs, future_logs = self._log_manager.logs, self._log_manager.future_logs
        requested = (TopicPartition(topic.topic, index) for topic in topics for index in topic.partitions)
        return dict.fromkeys(tp for tp in requested if tp in logs or tp in future_logs)

    async def _get_disk_space(self, log_dir: LogDir) -> DiskSpace:
        if log_dir.failure is not None:
            raise log_dir.failure
        measure = partial(self._executors.run, Pool.READ, log_dir.disk_space, disk=log_dir.disk)
        return await unless_stalled(measure, log_dir.disk)

    def _describe_dir(
        self, log_dir: LogDir, space_or_error: DiskSpace | BaseException, context: RequestContext
    ) -> DescribeLogDirsResult:
        """Build a directory's result without its topics."""
        result = DescribeLogDirsResult(
            log_dir=log_dir.path, is_cordoned=log_dir.path in self._log_manager.cordoned_paths
        )
        if log_dir.failure is not None:
            space_or_error = log_dir.failure
        if isinstance(space_or_error, BaseException):
            result.error_code = to_error_code(space_or_error, context)
            result.is_cordoned = False
        else:
            result.total_bytes = min(space_or_error.total_bytes, LONG_MAX)
            result.usable_bytes = min(space_or_error.usable_bytes, LONG_MAX)
        return result

    async def _group_logs_by_dir(
        self, requested: Iterable[TopicPartition] | None
    ) -> Mapping[str, Sequence[_ReplicaLog]]:
        """Return the requested logs (all if None) by log directory path."""
        log_manager = self._log_manager
        logs_by_dir: dict[str, list[_ReplicaLog]] = {log_dir.path: [] for log_dir in log_manager.dirs}
        async for tp in sliced(
            list({**log_manager.logs, **log_manager.future_logs}) if requested is None else requested
        ):
            log, log_dir = log_manager.logs.get(tp), log_manager.dir_for_partition(tp)
            if log is not None and log_dir is not None:
                logs_by_dir[log_dir.path].append(_ReplicaLog(tp, log, is_future=False))
            future_replica = log_manager.future_logs.get(tp)
            if future_replica is not None:
                logs_by_dir[future_replica.log_dir.path].append(_ReplicaLog(tp, future_replica.log, is_future=True))
        return {path: sorted(logs, key=attrgetter("is_future")) for path, logs in logs_by_dir.items()}

    async def _describe_topics(self, logs: Sequence[_ReplicaLog]) -> list[DescribeLogDirsTopic]:
        topics: dict[str, DescribeLogDirsTopic] = {}
        async for tp, log, is_future in sliced(logs):
            topic = topics.setdefault(tp.topic, DescribeLogDirsTopic(name=tp.topic))
            topic.partitions.append(
                DescribeLogDirsPartition(
                    partition_index=tp.partition,
                    partition_size=log.size_bytes,
                    offset_lag=self._compute_offset_lag(tp, log) if is_future else 0,
                    is_future_key=is_future,
                )
            )
        return list(topics.values())

    def _compute_offset_lag(self, tp: TopicPartition, future_log: PartitionLog) -> int:
        current_log = self._log_manager.logs.get(tp)
        return UNKNOWN_LAG if current_log is None else max(current_log.log_end_offset - future_log.log_end_offset, 0)
