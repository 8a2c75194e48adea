"""Uses `__transaction_state` to decide transactions whose markers are lost, and to find hanging transactions."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import suppress

from odradek.broker.cluster.catalog.offloaded_state import read_state
from odradek.broker.cluster.context import ClusterContext
from odradek.broker.cluster.database import StoredPartition
from odradek.broker.cluster.wal.reader import CorruptWal
from odradek.broker.coordinator.transaction.records import parse_value
from odradek.broker.tools.cluster.lost_markers import TransactionOutcomes
from odradek.broker.tools.cluster.salvage import read_index, scan_wal, split_batches
from odradek.broker.tools.cluster.verifier import PARTITIONS_PER_STEP, check_rows, select_partitions
from odradek.broker.tools.inventory import DAMAGE, Progress, fetch_chunk
from odradek.broker.tools.repair.plan import Change
from odradek.protocol.records.compression import MAX_DECOMPRESSED_BYTES
from odradek.storage.errors import CorruptSnapshot
from odradek.storage.remote.metadata import TopicIdPartition
from odradek.storage.segment.log_file import BatchView
from odradek.storage.segment.names import TRANSACTION_STATE_TOPIC


class TransactionLogReader:
    """Reads the transaction log while brokers may be offloading it. A damaged partition proves nothing.

    Attributes:
        repaired: Rows to use instead of those in the database, because an export does not commit its repairs.
    """

    def __init__(self, context: ClusterContext, progress: Progress) -> None:
        self._context = context
        self._progress = progress
        self._partitions = select_partitions(context.image(), ())
        self._log_partitions = [key for key in self._partitions if key.topic == TRANSACTION_STATE_TOPIC]
        self._outcomes: TransactionOutcomes | None = None
        self.repaired: dict[TopicIdPartition, StoredPartition] = {}

    async def get_outcomes(self) -> TransactionOutcomes:
        """Return the outcomes as of the first call."""
        if self._outcomes is None:
            self._outcomes = await self._read_log(self._log_partitions)
        if self._outcomes is None:
            intact = [key for key in self._log_partitions if await self._read_log([key])]
            self._outcomes = await self._read_log(intact) or TransactionOutcomes()
        return self._outcomes

    async def find_hanging(self) -> list[Change]:
        """Return the open transactions whose producer ids a repair, which may be an earlier one, has removed."""
        if not any(rows.log_start_offset for rows in (await self._read_rows(self._log_partitions)).values()):
            return []
        found: list[tuple[TopicIdPartition, int, int]] = []
        with self._progress("listing open transactions", len(self._partitions)) as counter:
            for start in range(0, len(self._partitions), PARTITIONS_PER_STEP):
                found += await self._list_open(keys := self._partitions[start : start + PARTITIONS_PER_STEP])
                counter.advance(len(keys))
        # The log is read last, because a producer id is logged before it is used.
        if not found:
            return []
        if (outcomes := await self._read_log(self._log_partitions)) is None:
            return [Change("unrepaired", TRANSACTION_STATE_TOPIC, "its damage prevents listing hanging transactions")]
        return [
            Change(
                "unrepaired",
                str(key),
                f"the transaction of producer {producer_id} hangs; run `kafka-transactions.sh --bootstrap-server "
                f"$BOOTSTRAP_SERVER abort --topic {key.topic} --partition {key.partition} --start-offset {offset}`",
            )
            for key, producer_id, offset in found
            if producer_id not in outcomes.producer_ids and not self._context.image().is_mirror_topic(key.topic)
        ]

    async def _list_open(self, keys: Sequence[TopicIdPartition]) -> list[tuple[TopicIdPartition, int, int]]:
        """Return the partition, the producer id and the first offset of each open transaction."""
        stored = await self._read_rows(keys)
        first_offsets = {key: _find_first_offsets(rows) for key, rows in stored.items()}
        async for key, data in self._scan_wals(stored):
            for header, _ in split_batches(data or b""):
                if header.is_transactional and header.base_offset >= stored[key].offloaded_offset:
                    first_offsets[key].setdefault(header.producer_id, header.base_offset)
                    if header.is_control:
                        del first_offsets[key][header.producer_id]
        for key, rows in (await self._read_rows(list(stored))).items():
            if rows.offloaded_offset != stored[key].offloaded_offset:  # the scan may have missed entries
                first_offsets[key] = _find_first_offsets(rows)
        return [(key, *item) for key in keys for item in first_offsets.get(key, {}).items()]

    async def _read_log(self, keys: Sequence[TopicIdPartition]) -> TransactionOutcomes | None:
        """Return None if a partition is damaged. Segments are listed last, so that an offload hides no record."""
        store, outcomes = self._context.store, TransactionOutcomes()

        def add(data: memoryview, log_start_offset: int) -> None:
            for batch in split_batches(data):
                if batch.header.base_offset >= log_start_offset:
                    for record in BatchView(batch.data, 0).records(MAX_DECOMPRESSED_BYTES):
                        if (value := record.value()) and (transaction := parse_value(value)):
                            outcomes.add(transaction)

        stored = await self._read_rows(keys)
        async for key, data in self._scan_wals(stored):
            if data is None:
                return None
            add(data, stored[key].log_start_offset)
        stored = await self._read_rows(keys)
        if any(any(check_rows(key, rows)) for key, rows in stored.items()):
            return None
        segments = [segment for rows in stored.values() for segment in rows.segments]
        with suppress(*DAMAGE), self._progress(f"reading {TRANSACTION_STATE_TOPIC}", len(segments)) as counter:
            for segment in segments:
                index = await read_index(store, segment)
                for number in range(index.chunk_count):
                    add(await fetch_chunk(store, index, number), stored[segment.partition].log_start_offset)
                counter.advance()
            return outcomes
        return None

    async def _read_rows(self, keys: Sequence[TopicIdPartition]) -> dict[TopicIdPartition, StoredPartition]:
        stored = await self._context.database.read_partitions(keys)
        return {key: self.repaired.get(key, rows) for key, rows in stored.items()}

    async def _scan_wals(
        self, stored: Mapping[TopicIdPartition, StoredPartition]
    ) -> AsyncIterator[tuple[TopicIdPartition, memoryview | None]]:
        """Yield the entries of each partition in order, with None for damaged data."""
        ids, scans = {(key.topic_id, key.partition): key for key in stored}, defaultdict(list)
        for key, rows in stored.items():
            for position, writer_id in enumerate(rows.source_writers):
                scans[position, writer_id].append(key)
        for (_, writer_id), keys in sorted(scans.items()):
            wanted = {(key.topic_id, key.partition): stored[key].offloaded_offset for key in keys}
            try:
                async for entry, _, data, damage in scan_wal(self._context, writer_id, wanted):
                    yield ids[entry.topic_id, entry.partition], None if damage else data
            except CorruptWal:
                for key in keys:
                    yield key, None


def _find_first_offsets(rows: StoredPartition) -> dict[int, int]:
    """Return the start of each producer's open transaction at the offloaded offset."""
    try:
        producers = read_state(rows).producers
    except CorruptSnapshot:  # the verifier reports it
        return {}
    return {each.producer_id: each.current_txn_first_offset for each in producers if each.has_ongoing_transaction}
