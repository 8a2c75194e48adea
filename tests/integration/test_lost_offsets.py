"""No reader passes lost offsets until an operator has accepted that loss."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

from odradek.protocol.errors import ErrorCode
from tests.support.brokers.process import BrokerProcess, is_reference_run
from tests.support.clients import cli
from tests.support.clients.offsets import commit
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.share_queue import ShareQueue, ShareSessionClient
from tests.support.faults.corruption import flip_bits
from tests.support.faults.disk import accept_loss, fetch_record_values, partition_dir, start
from tests.support.formats import batches
from tests.support.formats.batches import Record

pytestmark = pytest.mark.skipif(is_reference_run(), reason="Kafka does not record damage")

LOST = ErrorCode.CORRUPT_MESSAGE
PROPERTIES = {
    "log.retention.ms": "-1",
    "offsets.topic.num.partitions": "1",
    "share.coordinator.state.topic.num.partitions": "1",
}


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[BrokerProcess]:
    with closing(BrokerProcess(tmp_path, PROPERTIES | {"log.initial.task.delay.ms": "0"})) as process:
        yield process


def fill(client: RawClient, partition: int = 0) -> None:
    """Write five segments with two records each. The values are the offsets."""
    for offset in range(0, 10, 2):
        client.append("t", batches.from_values(str(offset), str(offset + 1), timestamp=1000 * offset + 1), partition)


def segment(broker: BrokerProcess, offset: int, partition: int = 0) -> Path:
    return partition_dir(broker, "t", partition) / f"{offset:020}.log"


def damage(broker: BrokerProcess, offset: int, partition: int = 0) -> None:
    flip_bits(segment(broker, offset, partition), batches.HEADER_SIZE)


def wait_for_error(client: RawClient, offset: int, partition: int = 0) -> None:
    eventually(lambda: client.fetch("t", offset, partition).error_code == LOST, what=f"the error at offset {offset}")


def test_acceptance_survives_a_restart_and_covers_no_later_damage(broker: BrokerProcess) -> None:
    with start(broker) as client:
        client.create_topic("t", 2, segment_ms="1")
        fill(client)
        fill(client, 1)
        for group, offset in (("behind", 0), ("waiting", 2), ("ahead", 4)):
            commit(client, group, "t", offset)
    broker.stop()
    damage(broker, 2)
    with start(broker, "t") as client:
        wait_for_error(client, 2)
        assert [client.fetch("t", offset).error_code for offset in range(5)] == [0, 0, LOST, LOST, 0]
        result = cli.run_unchecked("consume", "t", "--partition=0", "--from-beginning", bootstrap=broker.bootstrap)
        assert (result.code, result.out.split()) == (1, ["0", "1"]) and "t-0 cannot be read at offset 2" in result.err
        for start_at in ("newest", "oldest"):
            page = broker.http_get(f"/topics/t/records?partition=0&start={start_at}")
            assert "Offsets 2 to 3 cannot be read" in page
        problem = accept_loss(broker, "t")
        assert "t-0" in problem and "2-3" in problem and problem.endswith(": behind, waiting.")
        assert b"".join(fetch_record_values(client, "t")) == b"01456789"
    broker.stop()
    damage(broker, 4)
    damage(broker, 2, partition=1)
    with start(broker, "t") as client:
        wait_for_error(client, 4)
        wait_for_error(client, 2, partition=1)
        assert client.fetch("t", 2).error_code == LOST
        assert " 4-5." in accept_loss(broker, "t")
        assert b"".join(fetch_record_values(client, "t")) == b"016789"
        assert client.fetch("t", 2, 1).error_code == 0


@pytest.mark.parametrize("pattern", [".log", ".*"])
def test_a_missing_segment_is_found_by_the_first_fetch(broker: BrokerProcess, pattern: str) -> None:
    broker.properties["odradek.log.scrub.bytes.per.second"] = "0"
    with start(broker) as client:
        client.create_topic("t", segment_ms="1")
        fill(client)
    broker.stop()
    for path in partition_dir(broker, "t").glob(f"{4:020}{pattern}"):
        path.unlink()
    with start(broker, "t") as client:
        result = eventually(
            lambda: (result := client.fetch("t", 4)) and (result.records or result.error_code) and result
        )
        assert result.error_code == LOST
        assert " 4-5." in accept_loss(broker, "t")
        assert b"".join(fetch_record_values(client, "t")) == b"01236789"


def test_a_search_by_time_does_not_pass_lost_offsets(broker: BrokerProcess) -> None:
    with start(broker) as client:
        client.create_topic("t", segment_ms="1")
        fill(client)
    broker.stop()
    for offset in (2, 4, 8):
        damage(broker, offset)
    with start(broker, "t") as client:
        for offset in (2, 4, 8):
            wait_for_error(client, offset)
        times = (1, 2001, 4001, 8001)
        assert [client.list_offset("t", time).offset for time in times] == [0, 2, 2, 8]
        accept_loss(broker, "t")
        assert [client.list_offset("t", time).offset for time in times] == [0, 6, 6, -1]


def test_the_gaps_of_a_formerly_compacted_topic_are_no_loss(broker: BrokerProcess) -> None:
    broker.properties["log.cleaner.backoff.ms"] = "50"
    with start(broker) as client:
        client.create_topic("t", segment_ms="1", segment_index_bytes="24", min_cleanable_dirty_ratio="0")
        for offset, key in enumerate("abbbb"):
            client.append("t", batches.build([Record(b"%d" % offset, key=key.encode(), timestamp=1000 * offset + 1)]))
        alter = partial(cli.run, "configs", "alter", "--topic=t", "--add-config", bootstrap=broker.bootstrap)
        alter("cleanup.policy=compact")
        eventually(lambda: b"".join(fetch_record_values(client, "t")) == b"034")
        alter("cleanup.policy=delete")
    broker.stop()
    sizes = [path.stat().st_size for path in sorted(partition_dir(broker, "t").glob("*.log"))]
    assert len(sizes) > 2, "the gap must be between two segments"
    with start(broker, "t") as client:
        assert b"".join(fetch_record_values(client, "t")) == b"034"


@pytest.mark.parametrize("is_missing", [False, True], ids=["damaged", "missing"])
def test_an_offline_repair_also_accepts_the_loss(broker: BrokerProcess, is_missing: bool) -> None:
    with start(broker) as client:
        client.create_topic("t", segment_ms="1")
        fill(client)
    broker.stop()
    if is_missing:
        segment(broker, 2).unlink()
    else:
        damage(broker, 2)
    with start(broker, "t") as client:
        wait_for_error(client, 2)
    broker.stop()
    cli.run("repair", "--execute", "--jobs", "1", str(broker.data_directory))
    with start(broker, "t") as client:
        assert b"".join(fetch_record_values(client, "t")) == b"01456789"


def test_a_share_group_waits_at_lost_offsets(broker: BrokerProcess) -> None:
    broker.start()
    with ShareQueue(broker, "t", {"segment_ms": "1"}) as queue:
        fill(queue.client)
    broker.stop()
    damage(broker, 2)
    with start(broker, "t") as client, ShareSessionClient(broker, "t", "t") as consumer:
        wait_for_error(client, 2)
        assert eventually(lambda: consumer.poll().acquired) == [(0, 1, 1)]
        assert consumer.poll().error == LOST
        assert accept_loss(broker, "t").endswith(": t.")
        assert eventually(lambda: consumer.poll().acquired) == [(4, 5, 1)]


def test_malformed_acceptances_are_refused(broker: BrokerProcess) -> None:
    with start(broker) as client:
        client.create_topic("t")
    for value in ("true", "*", "0:5", "2-3", "0:2-"):
        arguments = ("alter", "--topic=t", f"--add-config=lost.offsets.accepted={value}")
        assert "partition:first-last" in cli.run_expecting_error("configs", *arguments, bootstrap=broker.bootstrap)
