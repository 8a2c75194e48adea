"""The forced promotion of a standby, after its source has been killed under transactional load."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.brokers.process import BrokerFactory, BrokerProcess
from tests.support.clients.feeder import Feeder
from tests.support.clients.mirror_workload import (
    PARTITIONS,
    TIMEOUT_S,
    TransactionWriter,
    create_mirror,
    promote,
    read_values,
)
from tests.support.clients.raw_client import eventually
from tests.support.clients.transactional_producer import committed_records, is_abort
from tests.support.formats import batches
from tests.support.runner.sweeps import sized

TOPIC = "payments"


def read_logs(broker: BrokerProcess) -> list[list[batches.Batch]]:
    with broker.connect() as client:
        return [batches.parse(client.fetch_all(TOPIC, index)) for index in range(PARTITIONS)]


@pytest.mark.parametrize("batches_before_kill", sized([100], full=[30, 100, 300, 1000]))
def test_promoted_standby_has_a_prefix_without_aborted_records(
    broker_factory: BrokerFactory, tmp_path: Path, batches_before_kill: int
) -> None:
    primary, standby = broker_factory(), broker_factory()
    with primary.connect() as client:
        client.create_topic(TOPIC, PARTITIONS)
    create_mirror(tmp_path, primary.bootstrap, standby.bootstrap, TOPIC)
    first, second, unfinished = (TransactionWriter(primary.bootstrap, TOPIC, name, "primary") for name in "abc")
    first.write(-1)
    stable = sorted(first.committed)
    unfinished.begin(0)

    with Feeder(first.write), Feeder(second.write):
        eventually(lambda: min(map(len, read_logs(standby))) >= batches_before_kill, timeout_s=TIMEOUT_S)
        assert sorted(read_values(standby.bootstrap, TOPIC).values()) == stable
        primary.kill()
        try:
            promote(standby.bootstrap, "--force")
        finally:
            primary.start()  # to read its logs, and to let the producers learn their outcomes

    copies = read_logs(standby)
    for original, copy in zip(read_logs(primary), copies, strict=True):
        shared = sum(ours == theirs for ours, theirs in zip(copy, original, strict=False))
        assert shared >= batches_before_kill and copy[:shared] == original[:shared]
        assert copy[shared:] and all(batch.attributes & batches.CONTROL and is_abort(batch) for batch in copy[shared:])
    visible = sorted(read_values(standby.bootstrap, TOPIC).values())
    assert set(stable) < set(visible) <= {*first.committed, *second.committed}
    with standby.connect() as client:
        records = [record for index in range(PARTITIONS) for record in committed_records(client, TOPIC, index)]
    assert visible == sorted(record.value for record in records)

    # A commit with the same transactional id must not expose the unfinished transaction, even after a crash.
    successor = TransactionWriter(standby.bootstrap, TOPIC, "c", "standby")
    successor.write(0)
    standby.kill()
    standby.start()
    for number in (1, 2):
        successor.write(number)
    expected = sorted(visible + successor.committed)
    assert successor.committed
    eventually(lambda: sorted(read_values(standby.bootstrap, TOPIC).values()) == expected)
    for copy, log in zip(copies, read_logs(standby), strict=True):
        assert log[: len(copy)] == copy
        assert log[-1].producer_id not in {batch.producer_id for batch in copy}
        assert log[-1].partition_leader_epoch > copy[0].partition_leader_epoch
