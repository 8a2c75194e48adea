"""A raw-socket producer for transaction version 2, which only the Java client otherwise supports.

Partitions are added implicitly and each EndTxn bumps the epoch. A request whose response is lost is retried on a new
connection. In a cluster it ignores the metadata and tries the brokers in turn, so it also reaches outdated leaders.
"""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Callable, Hashable, Mapping, Sequence
from typing import TypeVar

from tests.support.checkers.history.clients.base import TRANSACTION_TIMEOUT_MS
from tests.support.checkers.history.model import Partition
from tests.support.clients.raw_client import ConnectionClosed, RawClient
from tests.support.clients.transactional_producer import RETRIABLE_TXN_ERRORS, RawProducer
from tests.support.formats import batches
from tests.support.formats.batches import Record

# UNKNOWN_TOPIC_OR_PARTITION and NOT_LEADER_OR_FOLLOWER occur briefly after startup. Nothing was stored.
NO_LEADER_ERRORS = (3, 6)
# Returned to producers when verification fails because the coordinator is still loading.
NOT_ENOUGH_REPLICAS = 19
REQUEST_TIMED_OUT = 7
RETRIABLE_PRODUCE_ERRORS = (*RETRIABLE_TXN_ERRORS, *NO_LEADER_ERRORS, NOT_ENOUGH_REPLICAS, REQUEST_TIMED_OUT)
# OffsetFetch errors for pending transactional offsets or an unavailable coordinator.
RETRIABLE_OFFSET_ERRORS = (88, 14, 15, 16)
REQUEST_TIMEOUT_S = 4.0
RETRY_BACKOFF_S = 0.05
_T = TypeVar("_T")


class RetryingClient:
    """A client that reconnects and retries until it gets a result. Each retry goes to the next bootstrap server."""

    def __init__(self, bootstrap: str) -> None:
        self._addresses = [(host, int(port)) for host, port in (server.split(":") for server in bootstrap.split(","))]
        self._client: RawClient | None = None

    def retry(self, attempt: Callable[[RawClient], _T | None]) -> _T:
        """Call `attempt` with backoff until it returns something other than None."""
        while True:
            try:
                if self._client is None:
                    self._client = RawClient(self._addresses[0], timeout_s=REQUEST_TIMEOUT_S)
                result = attempt(self._client)
                if result is not None:
                    return result
            except (ConnectionClosed, OSError):
                self.close()
            if len(self._addresses) > 1:
                self.close()
                self._addresses.append(self._addresses.pop(0))
            threading.Event().wait(RETRY_BACKOFF_S)

    def close(self) -> None:
        """Close the connection. The next request reconnects."""
        if self._client is not None:
            self._client.close()
        self._client = None


class TxnV2Producer:
    """A transactional producer. Its methods raise AssertionError after an error that is not retriable."""

    def __init__(self, bootstrap: str, transactional_id: str, disk_errors: Sequence[int] = ()) -> None:
        self._disk_errors = disk_errors  # additional Produce errors to retry
        self._id = transactional_id
        # By partition or group id, and None for the transaction coordinator.
        self._clients: dict[Hashable, RetryingClient] = defaultdict(lambda: RetryingClient(bootstrap))
        self._producer_id, self._epoch = self._clients[None].retry(self._init)
        # The next sequence of each partition in this epoch.
        self._sequences: dict[Partition, int] = {}

    def _init(self, client: RawClient) -> tuple[int, int] | None:
        """Send FindCoordinator, which creates the transaction topic, then InitProducerId."""
        if client.request("find_coordinator", 1, key=self._id, key_type=1).error_code != 0:
            return None
        producer_fields = {"transactional_id": self._id, "producer_id": -1, "producer_epoch": -1}
        response = client.request(
            "init_producer_id", 5, transaction_timeout_ms=TRANSACTION_TIMEOUT_MS, **producer_fields
        )
        assert response.error_code in (0, *RETRIABLE_TXN_ERRORS), response
        return (response.producer_id, response.producer_epoch) if response.error_code == 0 else None

    def write(self, partition: Partition, records: Sequence[Record]) -> int:
        """Append a batch; return its base offset."""
        topic, partition_id = partition
        base_sequence = self._sequences.get(partition, 0)
        batch = batches.build(
            records,
            attributes=batches.TRANSACTIONAL,
            producer_id=self._producer_id,
            producer_epoch=self._epoch,
            base_sequence=base_sequence,
        )

        def send(client: RawClient) -> int | None:
            result = client.produce(topic, batch, partition_id, version=12, transactional_id=self._id)
            if result.error_code in (*RETRIABLE_PRODUCE_ERRORS, *self._disk_errors):
                return None
            assert result.error_code == 0, result
            return int(result.base_offset)

        base_offset = self._clients[partition].retry(send)
        self._sequences[partition] = base_sequence + len(records)
        return base_offset

    def commit_offsets(self, group: str, offsets: Mapping[Partition, int]) -> None:
        """Commit offsets in the transaction without a member id."""
        rows = [(topic, partition_id, offset) for (topic, partition_id), offset in offsets.items()]

        def send(client: RawClient) -> bool | None:
            codes = set(self._raw(client).commit_offsets(group, rows, version=5))
            assert codes <= {0, *RETRIABLE_TXN_ERRORS, *NO_LEADER_ERRORS}, codes
            return True if codes == {0} else None

        self._clients[group].retry(send)

    def fetch_offset(self, group: str, partition: Partition) -> int:
        """Return a group's committed offset, or -1, once no transaction can change it."""

        def send(client: RawClient) -> int | None:
            if client.request("find_coordinator", 1, key=group, key_type=0).error_code != 0:
                return None
            topics = [{"name": partition[0], "partition_indexes": [partition[1]]}]
            response = client.request("offset_fetch", 7, group_id=group, topics=topics, require_stable=True)
            if response.error_code in RETRIABLE_OFFSET_ERRORS:
                return None
            assert response.error_code == 0, response
            [row] = response.topics[0].partitions
            return None if row.error_code in RETRIABLE_OFFSET_ERRORS else int(row.committed_offset)

        return self._clients[group].retry(send)

    def end(self, *, is_commit: bool) -> None:
        """End the transaction and adopt the bumped epoch."""

        def send(client: RawClient) -> RawProducer | None:
            producer = self._raw(client)
            code = producer.end(commit=is_commit, version=5)
            assert code in (0, *RETRIABLE_TXN_ERRORS), code
            return producer if code == 0 else None

        ended = self._clients[None].retry(send)
        self._producer_id, self._epoch = ended.producer_id, ended.epoch
        self._sequences.clear()

    def _raw(self, client: RawClient) -> RawProducer:
        producer = RawProducer(client, self._id)
        producer.producer_id, producer.epoch = self._producer_id, self._epoch
        return producer

    def close(self) -> None:
        """Close the connections."""
        for client in self._clients.values():
            client.close()
