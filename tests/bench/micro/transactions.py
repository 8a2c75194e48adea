"""Measures single-record transactions per second with one and with many producers."""

import itertools
import struct
import time

import crc32c

from tests.bench.harness.bench import Bench
from tests.bench.harness.connection_pool import ConnectionPool, open_pool
from tests.bench.harness.process import CpuMeter
from tests.bench.harness.requests import decode_response, frame, now_ms
from tests.support.clients.raw_client import RawClient, produce_values
from tests.support.clients.transactional_producer import (
    CONCURRENT_TRANSACTIONS,
    find_transaction_coordinator,
    init_producer_id,
)
from tests.support.formats import batches

PRODUCE_VERSION, END_TXN_VERSION = 12, 5
"""KIP-890 versions: partitions are added implicitly, and every transaction bumps the epoch."""

SECONDS = 5.0


def run(bench: Bench) -> None:
    """Measure with one producer and with twenty."""
    with bench.run_broker() as (broker, client):
        client.create_topic("transactions", 20)
        find_transaction_coordinator(client, "any")
        for count, number in itertools.product((1, 20), range(bench.rounds)):
            with open_pool(client.address, count) as pool:
                producers = [_Producer(client, pool, index, f"id-{number}-{index}") for index in range(count)]
                meter = CpuMeter(broker.pid)
                committed, retries, elapsed_s = _run(pool, producers, SECONDS * bench.scale)
                bench.add(f"{count} producers: broker CPU", "%", meter.read().percent)
            bench.add(f"{count} producers: transactions", "/s", committed / elapsed_s)
            bench.add(f"{count} producers: CONCURRENT_TRANSACTIONS retries", "%", 100 * retries / committed)


class _Producer:
    """Repeatedly produces a record and commits, patching the epoch into pre-encoded frames."""

    def __init__(self, client: RawClient, pool: ConnectionPool, index: int, transactional_id: str) -> None:
        self._pool = pool
        self._index = index
        response = init_producer_id(client, transactional_id)
        assert response.error_code == 0, response
        self._producer_id, self._epoch = response.producer_id, response.producer_epoch
        batch = batches.from_values(
            "x" * 100,
            producer_id=self._producer_id,
            producer_epoch=0,
            base_sequence=0,
            attributes=batches.TRANSACTIONAL,
            timestamp=now_ms(),
        )
        self._produce_frame = bytearray(
            frame("produce", PRODUCE_VERSION, **produce_values("transactions", {index: batch}, -1, transactional_id))
        )
        self._batch_at = self._produce_frame.index(batch)
        self._batch_end = self._batch_at + len(batch)
        self._end_txn_frame = bytearray(
            frame(
                "end_txn",
                END_TXN_VERSION,
                transactional_id=transactional_id,
                producer_id=self._producer_id,
                producer_epoch=0x7ABC,
                committed=True,
            )
        )
        self._end_epoch_at = self._end_txn_frame.index(struct.pack(">qh", self._producer_id, 0x7ABC)) + 8
        self._is_ending = False
        self._patch_epoch()

    def _patch_epoch(self) -> None:
        at = self._batch_at
        struct.pack_into(">h", self._produce_frame, at + 51, self._epoch)
        crc = crc32c.crc32c(bytes(self._produce_frame[at + 21 : self._batch_end]))
        struct.pack_into(">I", self._produce_frame, at + 17, crc)
        struct.pack_into(">h", self._end_txn_frame, self._end_epoch_at, self._epoch)

    def send(self) -> None:
        """Send the next Produce or EndTxn request."""
        self._pool.send(self._index, self._end_txn_frame if self._is_ending else self._produce_frame)

    def handle_response(self, response: bytes) -> tuple[bool, bool]:
        """Return (whether a transaction committed, whether the request must be retried).

        The run is too short to exhaust the epoch, so the producer id never changes.
        """
        if not self._is_ending:
            [row] = decode_response("produce", PRODUCE_VERSION, response).responses[0].partition_responses
            assert row.error_code in (0, CONCURRENT_TRANSACTIONS), row
            self._is_ending = row.error_code == 0
            return False, row.error_code == CONCURRENT_TRANSACTIONS
        end_response = decode_response("end_txn", END_TXN_VERSION, response)
        if end_response.error_code == CONCURRENT_TRANSACTIONS:
            return False, True
        assert end_response.error_code == 0 and end_response.producer_id == self._producer_id, end_response
        self._epoch = end_response.producer_epoch
        self._patch_epoch()
        self._is_ending = False
        return True, False


def _run(pool: ConnectionPool, producers: list[_Producer], seconds: float) -> tuple[int, int, float]:
    committed = retries = 0
    for producer in producers:
        producer.send()
    started = time.perf_counter()
    while (elapsed_s := time.perf_counter() - started) < seconds:
        for index, response in pool.poll_responses():
            has_committed, must_retry = producers[index].handle_response(response)
            committed += has_committed
            retries += must_retry
            producers[index].send()
    return committed, retries, elapsed_s
