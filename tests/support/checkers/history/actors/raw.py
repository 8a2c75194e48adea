"""Raw-socket producers for the randomized workload: non-idempotent and transaction version 2."""

from __future__ import annotations

import time

from tests.support.checkers.history.actors.base import Actor, ActorOptions
from tests.support.checkers.history.clients.base import TRANSACTION_TIMEOUT_MS, FatalClientError
from tests.support.checkers.history.gate import Breakpoints
from tests.support.checkers.history.journal import offset_counter
from tests.support.checkers.history.model import Partition
from tests.support.checkers.history.txn_v2_producer import (
    NO_LEADER_ERRORS,
    REQUEST_TIMEOUT_S,
    RETRY_BACKOFF_S,
    TxnV2Producer,
)
from tests.support.clients.raw_client import ConnectionClosed, RawClient
from tests.support.formats import batches


class NonIdempotentProducer(Actor):
    """A producer that sends each value once, without retries.

    Each connection is recorded as a separate producer, because the broker may handle a request from the new connection
    before one that is still in flight on the old connection.
    """

    def __init__(self, options: ActorOptions, breakpoints: Breakpoints) -> None:
        super().__init__(options, breakpoints)
        self._client: RawClient | None = None
        self._connections = 0

    def step(self) -> None:
        partition, values = self.random_partition(), [self.next_value() for _ in range(self.rng.randint(1, 4))]
        try:
            if self._client is None:
                self._client = RawClient(self.options.address, timeout_s=REQUEST_TIMEOUT_S)
                self._connections += 1
                self.journal.record_producer(self._name)
        except OSError:
            self.stop_requested.wait(RETRY_BACKOFF_S)
            return
        for value in values:
            self.journal.record_send(self._name, partition, value)
        records = [batches.Record(value.encode(), self.padding()) for value in values]
        try:
            result = self._client.produce(
                partition[0], batches.build(records), partition[1], acks=self.rng.choice((1, -1))
            )
        except (ConnectionClosed, OSError):
            self.finish()
            return
        if result.error_code in NO_LEADER_ERRORS:
            for value in values:
                self.journal.record_rejection(value)
        elif result.error_code not in self.options.settings.get("disk_errors", ()):  # these leave the outcome unknown
            assert result.error_code == 0, result
            for index, value in enumerate(values):
                self.journal.record_ack(value, result.base_offset + index)
        self.sleep_random()

    @property
    def _name(self) -> str:
        return f"{self.options.incarnation}#{self._connections}"

    def finish(self) -> None:
        if self._client is not None:
            self._client.close()
        self._client = None


class TxnV2Actor(Actor):
    """A producer that uses transaction version 2.

    With the setting `offsets_topic`, each transaction also commits an offset, which must then match its outcome.
    """

    def __init__(self, options: ActorOptions, breakpoints: Breakpoints) -> None:
        super().__init__(options, breakpoints)
        self._producer = TxnV2Producer(options.bootstrap, options.name, self.options.settings.get("disk_errors", ()))
        self._transactions = 0
        self.journal.record_producer(options.incarnation)

    def step(self) -> None:
        if (topic := self.settings.get("offsets_topic")) is None:
            self._run_transaction({})
            return
        before = self._producer.fetch_offset(self.options.name, (topic, 0))
        is_commit = self._run_transaction({(topic, 0): before + 1})
        after = self._producer.fetch_offset(self.options.name, (topic, 0))
        assert after == before + is_commit, f"the offset went from {before} to {after}, {is_commit=}"
        self.journal.record_advance(offset_counter(self.options.name, topic, 0), after)

    def _run_transaction(self, offsets: dict[Partition, int]) -> bool:
        """Return whether the transaction has committed."""
        self._transactions += 1
        name, start_s = f"{self.options.incarnation}/{self._transactions}", time.monotonic()
        is_commit = self.rng.random() < 0.7
        self.journal.record_begin(name)
        try:
            for _ in range(self.rng.randint(1, 4)):
                self._write(name)
                self.sleep_random()
            if offsets:
                self._producer.commit_offsets(self.options.name, offsets)
            if is_commit:
                for partition, offset in offsets.items():
                    self.journal.record_advance_request(offset_counter(self.options.name, *partition), offset)
                self.journal.record_commit_request(name)
            self._producer.end(is_commit=is_commit)
        except AssertionError as failure:
            if time.monotonic() - start_s > TRANSACTION_TIMEOUT_MS / 1000:
                raise FatalClientError(f"the transaction has timed out: {failure}") from failure
            raise
        (self.journal.record_commit if is_commit else self.journal.record_abort)(name)
        return is_commit

    def _write(self, transaction: str) -> None:
        partition, values = self.random_partition(), [self.next_value() for _ in range(self.rng.randint(1, 3))]
        for value in values:
            self.journal.record_send(self.options.incarnation, partition, value, transaction)
        now_ms = int(time.time() * 1000)  # retention would delete older records
        records = [batches.Record(value.encode(), self.padding(), timestamp=now_ms) for value in values]
        base_offset = self._producer.write(partition, records)
        for index, value in enumerate(values):
            self.journal.record_ack(value, base_offset + index)

    def finish(self) -> None:
        self._producer.close()
