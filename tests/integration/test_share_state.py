"""Share state on a running broker: pruning, recovery and topic deletion."""

from __future__ import annotations

import os
import shutil

from tests.support.brokers.process import BrokerFactory
from tests.support.clients import cli
from tests.support.clients.raw_client import eventually
from tests.support.clients.share_queue import ACCEPT, ShareQueue, ShareSessionClient
from tests.support.clients.share_state import STATE_TOPIC, call_state_api, state_batches
from tests.support.faults.disk import delete_journal, newest_file, partition_dir
from tests.support.formats import batches

PROPERTIES = {
    "odradek.deleted.topic.retention.ms": "0",
    "share.coordinator.state.topic.num.partitions": "1",
    "share.coordinator.snapshot.update.records.per.snapshot": "3",
    "share.coordinator.state.topic.prune.interval.ms": "50",
}


def test_pruned_state_survives_restarts_until_its_topic_is_deleted(broker_factory: BrokerFactory) -> None:
    broker = broker_factory(PROPERTIES)
    with broker.connect() as client:
        topic_id = client.create_topic("t")
        client.append("t", batches.from_values(*"abcdefgh"))
        assert call_state_api(client, "initialize", "g", topic_id, state_epoch=1, start_offset=0).error_code == 0
        for offset in range(1, 8):
            fields = {"state_epoch": 1, "state_batches": state_batches((offset, offset, 2, 1))}
            assert call_state_api(client, "write", "g", topic_id, **fields).error_code == 0
        eventually(lambda: client.start_offset(STATE_TOPIC) == 8, what="pruning up to the second periodic snapshot")
    for stop in (broker.kill, broker.stop):
        stop()
        cli.run("verify", "--jobs", "1", str(broker.data_directory))
        broker.start()
        with broker.connect() as client:
            state = call_state_api(client, "read", "g", topic_id)
        assert [(row.first_offset, row.last_offset) for row in state.state_batches] == [(1, 7)]
    with broker.connect() as client:
        client.delete_topic("t")
        eventually(lambda: client.start_offset(STATE_TOPIC) == client.end_offset(STATE_TOPIC))
        assert call_state_api(client, "read", "g", topic_id).error_code == 42


def test_records_that_reuse_the_offsets_of_lost_ones_are_delivered(broker_factory: BrokerFactory) -> None:
    broker = broker_factory({"share.coordinator.state.topic.num.partitions": "1"})

    def lose_records(topic: str, kept_batch_count: int) -> None:
        path = newest_file(partition_dir(broker, topic), ".log")
        os.truncate(path, kept_batch_count * len(batches.from_values("value", "value")))

    def consume(topic: str, acknowledged: tuple[int, int]) -> None:
        with ShareQueue(broker, topic) as queue:
            queue.append(2, 2, 2)
            consumer = queue.consumer()
            assert consumer.fetch().acquired == [(0, 5, 1)]
            assert consumer.acknowledge((*acknowledged, ACCEPT)) == 0
            queue.client.request("share_group_heartbeat", 1, group_id=topic, member_id="joiner", member_epoch=-1)

    def reset_offset(topic: str, offset: int) -> None:
        topics = [{"topic_name": topic, "partitions": [{"partition_index": 0, "start_offset": offset}]}]

        def alter() -> bool:
            response = client.request("alter_share_group_offsets", 0, group_id=topic, topics=topics)
            return not response.error_code and not response.responses[0].partitions[0].error_code

        with broker.connect() as client:
            eventually(alter)

    consume("rewound", (0, 5))
    broker.restart()
    with broker.connect() as client:
        client.append("rewound", batches.from_values("value", "value"))
    reset_offset("rewound", 8)  # in leader epoch 1, whereas the other states are from epoch 0
    for topic, acknowledged in {"start": (0, 5), "batches": (1, 5), "reset": (0, 5)}.items():
        consume(topic, acknowledged)
    broker.kill()
    delete_journal(broker)
    lose_records("start", 1)
    lose_records("batches", 2)
    lose_records("rewound", 3)
    state_dir, saved_dir = partition_dir(broker, STATE_TOPIC), broker.directory / "saved"
    shutil.copytree(state_dir, saved_dir)
    broker.start()
    with broker.connect() as client:
        for topic in ("start", "batches", "reset", "rewound"):
            client.append(topic, batches.from_values(*"abcdef"))
    broker.kill()  # a second power failure keeps the new records, and loses the repairs of the state
    delete_journal(broker)
    shutil.rmtree(state_dir)
    saved_dir.rename(state_dir)
    broker.start()
    with ShareSessionClient(broker, "reset", "reset") as consumer:
        assert consumer.fetch().acquired == [(6, 11, 1)]
        assert consumer.acknowledge(share_session_epoch=-1) == 0
    reset_offset("reset", 10)  # beyond the end of leader epoch 0, but not lost
    broker.restart()
    expected = {"start": [*range(2, 8)], "batches": [0, *range(4, 10)], "reset": [10, 11], "rewound": [*range(6, 12)]}
    for topic, offsets in expected.items():
        with ShareSessionClient(broker, topic, topic) as consumer:
            consumer.fetch()
            assert consumer.received_offsets() == offsets, topic
