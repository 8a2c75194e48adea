"""Reads the final contents of partitions with a standard consumer after a workload."""

from __future__ import annotations

from tests.support.checkers.history.model import FinalLog, Partition
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.stock.librdkafka import read_partitions


def wait_for_transactions(client: RawClient, partitions: list[Partition]) -> None:
    """Wait until the last stable offset of each partition reaches its end offset."""

    def end_offsets(isolation: int) -> list[int]:
        return [
            client.list_offset(topic, -1, partition_id, isolation=isolation).offset
            for topic, partition_id in partitions
        ]

    eventually(lambda: end_offsets(1) == end_offsets(0), what="every transaction has ended")


def read_final_logs(bootstrap: str, partitions: list[Partition]) -> list[FinalLog]:
    """Read each partition to its end at both isolation levels."""
    return [
        log
        for is_committed in (False, True)
        for log in read_to_the_end(bootstrap, partitions, is_committed=is_committed)
    ]


def read_to_the_end(bootstrap: str, partitions: list[Partition], *, is_committed: bool) -> list[FinalLog]:
    """Read each partition to its end at one isolation level."""
    isolation = "read_committed" if is_committed else "read_uncommitted"
    records: dict[Partition, list[tuple[int, str]]] = {tp: [] for tp in partitions}
    for record in read_partitions(bootstrap, partitions, isolation_level=isolation, on_error=lambda _: None)[0]:
        records[record.topic, record.partition].append((record.offset, record.value.decode()))
    return [FinalLog(tp, is_committed, tuple(partition_records)) for tp, partition_records in records.items()]
