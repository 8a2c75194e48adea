"""Builds transactional logs and reads them as a read_committed consumer would."""

from __future__ import annotations

import struct
from collections import defaultdict
from pathlib import Path

from confluent_kafka import Producer

from tests.support.clients.raw_client import RawClient
from tests.support.formats import batches
from tests.support.formats.batches import Batch, Record

ABORT, COMMIT = 0, 1


def marker(*, producer_id: int, is_commit: bool, offset: int, timestamp: int, producer_epoch: int = 0) -> bytes:
    """Write the control batch that ends a transaction."""
    key = struct.pack(">hh", 0, COMMIT if is_commit else ABORT)
    return batches.build(
        [Record(struct.pack(">hi", 0, 0), key, timestamp=timestamp)],
        attributes=batches.TRANSACTIONAL | batches.CONTROL,
        base_offset=offset,
        partition_leader_epoch=0,
        producer_id=producer_id,
        producer_epoch=producer_epoch,
    )


class TransactionalLog:
    """Builds a partition's segments from transactions and tracks their outcomes."""

    def __init__(self, first_timestamp: int):
        self.segments: dict[int, bytes] = {}
        self.next_offset = 0
        # Committed and non-transactional records in offset order.
        self.committed: list[Record] = []
        # (producer id, first offset, offset of the marker)
        self.aborted: list[tuple[int, int, int]] = []
        self._timestamp = first_timestamp
        self._open: dict[int, list[Record]] = {}
        self._sequences: dict[int, int] = defaultdict(int)
        self._segment = 0

    def roll(self) -> None:
        """Start a new segment with the next batch."""
        self._segment = self.next_offset

    def write(self, producer_id: int, *pairs: tuple[bytes, bytes | None], codec: int = batches.NONE) -> None:
        """Append (key, value) records to a producer's transaction, beginning one if necessary."""
        records = [Record(value, key, timestamp=self._timestamp + delta) for delta, (key, value) in enumerate(pairs)]
        data = batches.build(
            records,
            codec=codec,
            attributes=batches.TRANSACTIONAL,
            base_offset=self.next_offset,
            partition_leader_epoch=0,
            producer_id=producer_id,
            producer_epoch=0,
            base_sequence=self._sequences[producer_id],
        )
        for delta, record in enumerate(records):
            record.offset = self.next_offset + delta
        self._sequences[producer_id] += len(records)
        self._open.setdefault(producer_id, []).extend(records)
        self._append(data, len(records))

    def end(self, producer_id: int, *, is_commit: bool) -> None:
        """Append the marker that ends the transaction of a producer."""
        records = self._open.pop(producer_id)
        if is_commit:
            self.committed = sorted([*self.committed, *records], key=lambda record: record.offset)
        else:
            self.aborted.append((producer_id, records[0].offset, self.next_offset))
        data = marker(producer_id=producer_id, is_commit=is_commit, offset=self.next_offset, timestamp=self._timestamp)
        self._append(data, 1)

    def _append(self, data: bytes, count: int) -> None:
        self.segments[self._segment] = self.segments.get(self._segment, b"") + data
        self.next_offset += count
        self._timestamp += count


def read_committed(client: RawClient, topic: str, offset: int = 0, *, partition: int = 0) -> list[Record]:
    """Fetch from an offset to the last stable offset, skipping aborted records."""
    records: list[Record] = []
    while True:
        result = client.fetch_across_tiers(topic, offset, partition, isolation=1)
        assert result.error_code == 0, result
        fetched = batches.parse(result.records)
        if not fetched:
            assert offset >= result.last_stable_offset, (offset, result.last_stable_offset)
            return records
        aborted = [(row.first_offset, row.producer_id) for row in result.aborted_transactions or ()]
        records += [record for record in without_aborted(fetched, aborted) if record.offset >= offset]
        offset = fetched[-1].next_offset


def without_aborted(fetched: list[Batch], aborted: list[tuple[int, int]]) -> list[Record]:
    pending, aborted_producer_ids, records = sorted(aborted), set(), []
    for batch in fetched:
        while pending and pending[0][0] <= batch.last_offset:
            aborted_producer_ids.add(pending.pop(0)[1])
        if batch.attributes & batches.CONTROL:
            if is_abort(batch):
                aborted_producer_ids.discard(batch.producer_id)
        elif not (batch.attributes & batches.TRANSACTIONAL and batch.producer_id in aborted_producer_ids):
            records += batch.records()
    return records


def is_abort(control: Batch) -> bool:
    """Return whether a control batch is an abort marker. A batch emptied by the cleaner is not."""
    return any(record.key == struct.pack(">hh", 0, ABORT) for record in control.records())


def write_transactions(bootstrap: str, topic: str, *, count: int, first_timestamp: int, producers: int = 3) -> None:
    """Write transactions with librdkafka: two open at a time, every third aborted, shared keys, mixed codecs."""
    codecs = ("none", "gzip", "snappy", "lz4", "zstd")
    clients = [
        Producer(
            {
                "bootstrap.servers": bootstrap,
                "transactional.id": f"{topic}-{number}",
                "compression.type": codecs[number % len(codecs)],
                "linger.ms": 0,
            }
        )
        for number in range(producers)
    ]
    for producer in clients:
        producer.init_transactions(30)
    pending: list[tuple[int, Producer]] = []
    for number in range(count):
        producer = clients[number % producers]
        producer.begin_transaction()
        for part in range(4):
            producer.produce(
                topic,
                key=b"key-%d" % ((number + part) % 6),
                value=None if (number + part) % 7 == 0 else b"%d-%d " % (number, part) + b"v" * 60,
                headers={"transaction": str(number)},
                timestamp=first_timestamp + number * 10 + part,
            )
            producer.flush(10)
        pending.append((number, producer))
        while len(pending) > (1 if number < count - 1 else 0):
            ended, owner = pending.pop(0)
            (owner.abort_transaction if ended % 3 == 1 else owner.commit_transaction)(30)


_ABORTED = struct.Struct(">hqqqq")


def aborted_entries(path: Path) -> list[tuple[int, int, int]]:
    """Read a .txnindex: producer id, first offset and offset of the abort marker of each entry."""
    data = path.read_bytes() if path.exists() else b""
    assert len(data) % _ABORTED.size == 0
    return [(row[1], row[2], row[3]) for row in _ABORTED.iter_unpack(data)]
