"""Raw-socket adapter that uses transaction version 2 and manual partition assignment."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping

from tests.support.checkers.history.clients.base import TransformClient, TransformOptions
from tests.support.checkers.history.model import Partition
from tests.support.checkers.history.txn_v2_producer import NO_LEADER_ERRORS, RetryingClient, TxnV2Producer
from tests.support.clients.raw_client import RawClient
from tests.support.clients.stock.base import ConsumerRecord
from tests.support.formats import batches
from tests.support.harnesses.clocks import now_ms

READ_COMMITTED = 1
WAIT_MS = 20


class RawTransformClient(TransformClient):
    """A consume-transform-produce client that sends raw protocol requests.

    It does not filter aborted records, because the source topic is written without transactions.
    """

    def __init__(self, options: TransformOptions) -> None:
        super().__init__(options)
        self._producer = TxnV2Producer(options.bootstrap, options.worker)
        self._consumer = RetryingClient(options.bootstrap)
        self._unsent: dict[Partition, list[tuple[str, Callable[[int], None]]]] = defaultdict(list)
        self._positions: dict[int, int] = {}
        self._current_partition = 0
        self.rewind()

    def poll(self, limit: int) -> list[ConsumerRecord]:
        self._current_partition = (self._current_partition + 1) % self.options.partitions
        partition_id, position = self._current_partition, self._positions[self._current_partition]

        def fetch(client: RawClient) -> bytes | None:
            result = client.fetch(
                self.options.source, position, partition_id, isolation=READ_COMMITTED, max_wait_ms=WAIT_MS
            )
            if result.error_code in NO_LEADER_ERRORS:
                return None
            assert result.error_code == 0, result
            return bytes(result.records or b"")

        fetched = [
            ConsumerRecord(partition_id, batch.base_offset + index, record.value or b"", now_ms())
            for batch in batches.parse(self._consumer.retry(fetch))
            for index, record in enumerate(batch.records())
        ]
        records = [item for item in fetched if item.offset >= position][:limit]
        if records:
            self._positions[partition_id] = records[-1].offset + 1
        return records

    def begin(self) -> None:
        self._unsent.clear()

    def send(self, partition: int, value: str, on_ack: Callable[[int], None]) -> None:
        self._unsent[self.options.target, partition].append((value, on_ack))

    def flush(self) -> None:
        for partition, sent in self._unsent.items():
            base_offset = self._producer.write(partition, [batches.Record(value.encode()) for value, _ in sent])
            for index, (_, on_ack) in enumerate(sent):
                on_ack(base_offset + index)
        self._unsent.clear()

    def send_offsets(self, offsets: Mapping[int, int]) -> None:
        positions = {(self.options.source, partition_id): offset for partition_id, offset in offsets.items()}
        self._producer.commit_offsets(self.options.group, positions)

    def commit(self) -> None:
        self.flush()
        self._producer.end(is_commit=True)

    def abort(self) -> None:
        self.flush()
        self._producer.end(is_commit=False)

    def rewind(self) -> None:
        for partition_id in range(self.options.partitions):
            committed = self._producer.fetch_offset(self.options.group, (self.options.source, partition_id))
            self._positions[partition_id] = max(0, committed)
        self.on_position_reset([(self.options.source, partition_id) for partition_id in range(self.options.partitions)])

    def close(self) -> None:
        self._producer.close()
        self._consumer.close()
