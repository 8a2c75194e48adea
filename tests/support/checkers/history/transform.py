"""Consume-transform-produce process: ``transform.py CLIENT JSON``, where JSON is `TransformOptions`.

Reads numbers from the source topic and writes ``NUMBER>ATTEMPT`` to the same partition of the target topic, committing
offsets in the same transaction. Prints ``committed`` after each transaction and ``error TEXT`` on a fatal client error.
All events go to the journal, and SIGUSR1 dumps thread stacks. Breakpoints: begun, produced, offsets, committing,
committed.
"""

from __future__ import annotations

import faulthandler
import json
import os
import random
import signal
import sys
from pathlib import Path

from kafka.errors import KafkaError

from tests.support.checkers.history.clients import CLIENTS
from tests.support.checkers.history.clients.base import (
    AbortableError,
    FatalClientError,
    TransformClient,
    TransformOptions,
)
from tests.support.checkers.history.gate import Breakpoints, emit
from tests.support.checkers.history.journal import Journal
from tests.support.checkers.history.model import Partition
from tests.support.clients.stock.base import ConsumerRecord

MAX_TRANSACTION_RECORDS = 6
# Simulates an application that aborts because of invalid input.
ABORT_PROBABILITY = 0.1


class Transformer:
    """The consume-transform-produce loop of one process."""

    def __init__(self, client: TransformClient, options: TransformOptions, breakpoints: Breakpoints) -> None:
        self._client = client
        self._options = options
        self._breakpoints = breakpoints
        self._journal = Journal(Path(options.journal), options.incarnation)
        self._journal.record_producer(options.incarnation)
        self._rng = random.Random(options.incarnation)
        self._count = 0
        # Current read session per partition. A rebalance or rewind ends it.
        self._sessions: dict[Partition, str] = {}
        client.on_position_reset = self._end_sessions

    def _end_sessions(self, partitions: list[Partition]) -> None:
        for partition in partitions:
            self._sessions.pop(partition, None)

    def run(self) -> None:
        """Transform records until a stop is requested."""
        while not self._breakpoints.stop_requested.is_set():
            self.step(MAX_TRANSACTION_RECORDS)

    def step(self, max_records: int) -> None:
        """Poll once, and transform the records in one transaction."""
        records = self._client.poll(self._rng.randint(1, max_records))
        for record in records:
            partition = (self._options.source, record.partition)
            if partition not in self._sessions:
                self._sessions[partition] = self._journal.start_session(partition, is_committed=True)
            self._journal.record_read(self._sessions[partition], record.offset, record.value.decode())
        if records:
            self._transform(records)

    def _transform(self, records: list[ConsumerRecord]) -> None:
        self._count += 1
        name = f"{self._options.incarnation}/{self._count}"
        self._journal.record_begin(name)
        try:
            self._client.begin()
            self._breakpoints.reach("begun")
            self._send(name, records)
            self._breakpoints.reach("produced")
            self._client.send_offsets({record.partition: record.offset + 1 for record in records})
            self._breakpoints.reach("offsets")
            if self._rng.random() < ABORT_PROBABILITY:
                raise AbortableError("random abort")
            self._journal.record_commit_request(name)
            self._breakpoints.reach("committing")
            self._client.commit()
            self._journal.record_commit(name)
            emit("committed")
            self._breakpoints.reach("committed")
        except AbortableError:
            self._client.abort()
            self._journal.record_abort(name)
            self._client.rewind()
            self._sessions.clear()

    def _send(self, transaction: str, records: list[ConsumerRecord]) -> None:
        for index, record in enumerate(records):
            value = f"{record.value.decode()}>{transaction}.{index}"
            self._journal.record_send(
                self._options.incarnation, (self._options.target, record.partition), value, transaction
            )
            self._client.send(
                record.partition, value, lambda offset, value=value: self._journal.record_ack(value, offset)
            )
        if self._rng.random() < 0.5:
            self._client.flush()


def main() -> None:
    """Run the loop until it is stopped or fails."""
    options = TransformOptions(**json.loads(sys.argv[2]))
    faulthandler.register(signal.SIGUSR1)
    breakpoints = Breakpoints()
    try:
        client = CLIENTS[sys.argv[1]](options)
        Transformer(client, options, breakpoints).run()
        client.close()
    # kafka-python raises KafkaError if it is constructed while the broker is down.
    except (FatalClientError, KafkaError) as failure:
        emit("error", repr(failure))
        os._exit(3)  # Exit even if a client thread hangs.


if __name__ == "__main__":
    main()
