"""Dead letters go to the brokers that lead their topic, and survive a silent one and the loss of their own."""

from __future__ import annotations

import pytest

from tests.support.brokers.cluster import ClusterFactory
from tests.support.checkers.history.share_checker import REJECT
from tests.support.checkers.history.share_client import (
    GROUP_RESOURCE,
    PartitionConsumer,
    join_share_group,
    read_share_offsets,
)
from tests.support.clients.admin import SET, incremental_alter_configs
from tests.support.clients.raw_client import eventually
from tests.support.clients.share_queue import DEAD_LETTER_TOPIC, source_offset
from tests.support.formats import batches

pytestmark = pytest.mark.external

GROUP, TOPIC, DEAD_LETTERS = "workers", "jobs", "dlq.jobs"
PARTITIONS = range(6)


def test_dead_letters_cross_brokers_and_survive_failovers(cluster_factory: ClusterFactory) -> None:
    cluster = cluster_factory({"share.coordinator.state.topic.num.partitions": "1"})
    topic_id = cluster.create_topic(TOPIC, len(PARTITIONS))
    cluster.create_topic(DEAD_LETTERS, 2, **DEAD_LETTER_TOPIC)
    with cluster.connect() as client:
        configs = {"topic.name": DEAD_LETTERS, "copy.record.enable": "true"}
        changes = [(f"errors.deadletterqueue.{key}", SET, value) for key, value in configs.items()]
        assert incremental_alter_configs(client, GROUP, changes, resource_type=GROUP_RESOURCE).error_code == 0
        join_share_group(client, GROUP, TOPIC, len(PARTITIONS))
    cluster.wait_until_balanced()

    def reject(partition: int, offset: int) -> None:
        with cluster.connect_to_leader(TOPIC, partition) as client:
            client.append(TOPIC, batches.from_values(f"{partition}/{offset}"), partition)
            consumer = PartitionConsumer(client, GROUP, f"member-{partition}", topic_id, partition)
            assert eventually(consumer.fetch) == {offset: 1}
            consumer.send_acknowledgements({offset: REJECT})
            assert consumer.receive_acknowledgement() == 0

    def is_archived(partition: int, count: int) -> bool:
        with cluster.connect_to_leader(TOPIC, partition) as client:
            assert not PartitionConsumer(client, GROUP, "loader", topic_id, partition).fetch()
            return read_share_offsets(client, GROUP, TOPIC)[partition] == (count, 0)

    def read_letters(partition: int) -> set[tuple[bytes | None, int]]:
        return {(letter.value, source_offset(letter)) for letter in cluster.read_records(DEAD_LETTERS, partition)}

    for partition in PARTITIONS:
        reject(partition, 0)
    eventually(lambda: all(is_archived(partition, 1) for partition in PARTITIONS))
    for index in range(2):
        assert read_letters(index) == {(b"%d/0" % partition, 0) for partition in PARTITIONS[index::2]}

    sources, destinations = cluster.leaders(TOPIC), cluster.leaders(DEAD_LETTERS)
    [coordinator] = cluster.leaders("__share_group_state")
    partition = next(p for p in PARTITIONS if destinations[p % 2] not in (sources[p], coordinator))
    source, destination = sources[partition], destinations[partition % 2]
    with cluster.connect_to_leader(TOPIC, partition) as client:
        client.append(TOPIC, batches.from_values("late"), partition)
        consumer = PartitionConsumer(client, GROUP, "member", topic_id, partition)
        assert eventually(consumer.fetch) == {1: 1}
        cluster[destination].pause()
        consumer.send_acknowledgements({1: REJECT})
        assert consumer.receive_acknowledgement() == 0  # without waiting for the dead letter
    cluster.kill(source, destination)
    cluster.start()
    eventually(lambda: is_archived(partition, 2), timeout_s=60)
    assert (b"late", 1) in read_letters(partition % 2)
