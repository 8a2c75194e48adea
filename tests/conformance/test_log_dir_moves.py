"""Log directory moves under client load, including the offsets topic and interrupted moves."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from odradek.protocol.records.batch import iter_batches
from odradek.protocol.records.record import iter_records
from tests.support.brokers.log_dirs import (
    checkpointed_offsets,
    future_dir_names,
    future_log_in,
    log_dirs,
    move,
    new_directories,
    partition_dir_names,
    replica_locations,
    set_move_throttle,
    wait_until_only_in,
)
from tests.support.brokers.process import BrokerFactory, BrokerProcess
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.traffic import traffic

pytestmark = pytest.mark.single_node("moves partitions between the log directories of one node")

OFFSETS = "__consumer_offsets"


@pytest.fixture
def directories(tmp_path: Path) -> list[Path]:
    return new_directories(tmp_path, 2)


@pytest.fixture
def broker(broker_factory: BrokerFactory, directories: list[Path]) -> BrokerProcess:
    return broker_factory({**log_dirs(*directories), "offsets.topic.num.partitions": "1"})


def test_offsets_topic_can_move_while_group_is_active(broker: BrokerProcess, directories: list[Path]) -> None:
    with RawClient((broker.host, broker.port)) as client:
        client.create_topic("t", 1)
        with traffic(broker, "t", group="g") as workload:
            workload.wait_for_more()
            [source] = replica_locations(client, OFFSETS)
            others = [path for path in map(str, directories) if path != source]
            for path in (*others, source, *others):
                assert move(client, path, OFFSETS) == 0
                wait_until_only_in(client, path, OFFSETS)
                workload.wait_for_more()
    before = committed_offset(broker)
    assert before == len(workload.acknowledged[0])
    broker.stop()
    broker.start()
    assert committed_offset(broker) == before


def committed_offset(broker: BrokerProcess) -> int:
    with RawClient((broker.host, broker.port)) as client:
        client.wait_for_topic("t", 1)

        def fetch_offset() -> int | None:
            topics = [{"name": "t", "partition_indexes": [0]}]
            [group] = client.request("offset_fetch", 8, groups=[{"group_id": "g", "topics": topics}]).groups
            return group.topics[0].partitions[0].committed_offset if not group.error_code else None

        eventually(lambda: fetch_offset() is not None, what="the group coordinator to load")
        offset = fetch_offset()
        assert offset is not None
        return offset


@pytest.mark.parametrize("end", [BrokerProcess.kill, BrokerProcess.stop])
@pytest.mark.slow
def test_interrupted_move_resumes_after_restart(
    broker: BrokerProcess, directories: list[Path], end: Callable[[BrokerProcess], None]
) -> None:
    with RawClient((broker.host, broker.port)) as client:
        client.create_topic("t", 1)
        set_move_throttle(client, 20_000)
        with traffic(broker, "t") as workload:
            workload.wait_for_more(1_000)
        [source] = replica_locations(client, "t")
        target = next(path for path in directories if str(path) != source)
        assert move(client, target, "t") == 0
        eventually(
            lambda: (replica := future_log_in(client, target, "t")) and replica.size, what="a non-empty future log"
        )
    end(broker)
    assert len(future_dir_names(target, "t")) == 1
    broker.start()
    with RawClient((broker.host, broker.port)) as client:
        client.wait_for_topic("t", 1)
        assert future_log_in(client, target, "t") is not None
        set_move_throttle(client, None)
        with traffic(broker, "t") as second_workload:
            second_workload.wait_for_more()
            wait_until_only_in(client, target, "t")
            second_workload.wait_for_more()
        sent = workload.acknowledged[0] + second_workload.acknowledged[0]
        stored = client.fetch_all("t")
        records = [record for position, _ in iter_batches(stored) for record in iter_records(stored, position)]
        assert sent == [(record.offset, record.value) for record in records]
    broker.stop()
    assert partition_dir_names(target, "t") == ["t-0"]
    assert "t-0" not in partition_dir_names(Path(source), "t")
    assert not checkpointed_offsets(Path(source), "t")
    assert checkpointed_offsets(target, "t")["recovery-point-offset-checkpoint"] == len(sent)
