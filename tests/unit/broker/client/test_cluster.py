"""Lookups in the client's cluster metadata."""

from types import SimpleNamespace

from odradek.broker.client.cluster import ClusterMetadata, TopicPartition


def test_grouping_partitions_by_leader_visits_each_once() -> None:
    visits = []

    class Partitions(list):
        def __iter__(self):
            for partition in super().__iter__():
                visits.append(partition)
                yield partition

    partitions = Partitions(SimpleNamespace(partition_index=n, leader_id=n % 2) for n in reversed(range(100)))
    topic = SimpleNamespace(name="t", partitions=partitions)
    metadata = ClusterMetadata(SimpleNamespace(cluster_id="c", controller_id=0, brokers=[], topics=[topic]))
    wanted = [TopicPartition("t", index) for index in range(100)]
    assert metadata.group_by_leader(wanted) == ({0: wanted[::2], 1: wanted[1::2]}, {})
    assert len(visits) == len(wanted)
