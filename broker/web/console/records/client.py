"""The Kafka requests with which the record browser reads a topic as the console's user."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from typing import Any

from odradek.broker.client.cluster import TopicPartition
from odradek.broker.client.requests import (
    MAX_FETCH_VERSION,
    build_fetch,
    build_list_offsets,
    parse_fetch,
    parse_list_offsets,
)
from odradek.broker.runtime.slicing import sliced
from odradek.broker.web.console.client import ConsoleClient, QuotaExceeded
from odradek.broker.web.server import HttpError
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.describe_producers import DescribeProducersRequest, TopicRequest
from odradek.protocol.messages.fetch import DEBUGGING_REPLICA_ID, FetchRequest, PartitionData

LIST_OFFSETS_TIMEOUT_MS = 5_000


class PartitionUnavailable(Exception):
    """A partition cannot be read. The message is a Kafka error name or an explanation."""


class TopicClient:
    """Reads one topic from the leaders of its partitions.

    Its methods raise QuotaExceeded while the user is throttled.
    """

    def __init__(self, client: ConsoleClient, topic: str) -> None:
        self._client = client
        self._topic = topic
        self._prefetched: dict[tuple[int, int], PartitionData] = {}  # by partition and offset

    async def list_offsets(
        self, partitions: Iterable[int], timestamp: int, errors: dict[int, str], *, replica_id: int = -1
    ) -> dict[int, int]:
        """Look up an offset in each partition.

        Args:
            partitions: Partition indexes. Those that are already in `errors` are skipped.
            timestamp: Epoch milliseconds, or a special value such as LATEST.
            errors: Receives the reason for each partition that is missing from the result.
            replica_id: DEBUGGING_REPLICA_ID includes the records that consumers cannot see yet.

        Returns:
            The offset by partition, which is -1 if no record is as late as the timestamp.
        """
        offsets = {}
        for leader, indexes in (await self._group_by_leader(partitions, errors)).items():
            keys = ((self._topic, index) for index in indexes)
            request = build_list_offsets(keys, timestamp, timeout_ms=LIST_OFFSETS_TIMEOUT_MS, replica_id=replica_id)
            try:
                response = await self._client.request(request, node_id=leader)
            except QuotaExceeded:
                raise
            except HttpError as error:
                errors.update(dict.fromkeys(indexes, str(error)))
                continue
            for (_, index), code, offset in parse_list_offsets(response):
                if code:
                    errors[index] = ErrorCode.for_code(code).name
                else:
                    offsets[index] = offset
        return offsets

    async def get_offset(self, partition: int, timestamp: int) -> int:
        """Look up one offset like `list_offsets`, or raise PartitionUnavailable."""
        errors: dict[int, str] = {}
        offsets = await self.list_offsets([partition], timestamp, errors)
        if errors:
            raise PartitionUnavailable(errors[partition])
        return offsets[partition]

    async def fetch(self, partition: int, offset: int, max_bytes: int) -> PartitionData | None:
        """Fetch up to the high watermark, with the list of aborted transactions.

        Returns:
            The partition's result, or None if the user's fetch quota is exceeded. The next request then waits.

        Raises:
            PartitionUnavailable: The leader is unknown or unreachable.
        """
        if (partition, offset) in self._prefetched:
            return self._prefetched.pop((partition, offset))
        response = await self._request(partition, self._build_fetch({partition: offset}, max_bytes), MAX_FETCH_VERSION)
        if response.error_code:
            raise PartitionUnavailable(ErrorCode.for_code(response.error_code).name)
        return parse_fetch(response).get(TopicPartition(self._topic, partition))

    async def prefetch(self, offsets: dict[int, int], max_bytes: int) -> None:
        """Fetch several partitions together, and keep the results for `fetch`, which reports any errors."""
        self._prefetched.clear()
        for index, result in (await self.fetch_many(offsets, max_bytes)).items():
            self._prefetched[index, offsets[index]] = result

    async def fetch_many(self, offsets: dict[int, int], max_bytes: int) -> dict[int, PartitionData]:
        """Fetch with one request per leader, and return the results that have records. Errors are ignored."""
        results: dict[int, PartitionData] = {}
        for leader, indexes in (await self._group_by_leader(offsets, {})).items():
            request = self._build_fetch({index: offsets[index] for index in indexes}, max_bytes)
            with suppress(HttpError):
                response = await self._client.request(request, node_id=leader, version=MAX_FETCH_VERSION)
                results |= {index: result for (_, index), result in parse_fetch(response).items() if result.records}
        return results

    def _build_fetch(self, offsets: dict[int, int], max_bytes: int) -> FetchRequest:
        positions = {TopicPartition(self._topic, index): offset for index, offset in offsets.items()}
        return build_fetch(positions, partition_max_bytes=max_bytes, replica_id=DEBUGGING_REPLICA_ID)

    async def _group_by_leader(self, partitions: Iterable[int], errors: dict[int, str]) -> dict[int, list[int]]:
        by_leader: defaultdict[int, list[int]] = defaultdict(list)
        async for index in sliced(index for index in partitions if index not in errors):
            try:
                by_leader[self._client.find_leader(self._topic, index)].append(index)
            except HttpError as error:
                errors[index] = str(error)
        return by_leader

    async def find_open_transactions(self, partitions: Iterable[int]) -> dict[int, dict[int, int]]:
        """Return the first offset of each open transaction by partition and producer id. Errors are ignored."""
        first_offsets = {}
        for leader, indexes in (await self._group_by_leader(partitions, {})).items():
            request = DescribeProducersRequest(topics=[TopicRequest(name=self._topic, partition_indexes=indexes)])
            with suppress(HttpError):
                async for result in sliced((await self._client.request(request, node_id=leader)).topics[0].partitions):
                    if not result.error_code:
                        first_offsets[result.partition_index] = {
                            producer.producer_id: producer.current_txn_start_offset
                            for producer in result.active_producers
                            if producer.current_txn_start_offset >= 0
                        }
        return first_offsets

    async def _request(self, partition: int, message: Any, version: int | None = None) -> Any:
        try:
            leader = self._client.find_leader(self._topic, partition)
            return await self._client.request(message, node_id=leader, version=version)
        except QuotaExceeded:
            raise
        except HttpError as error:
            raise PartitionUnavailable(str(error)) from error
