"""Leaders and directory assignments when log directories fail, are missing at startup or recover."""

from __future__ import annotations

from collections.abc import Sequence

from odradek.broker.metadata.builder import MetadataImageBuilder
from odradek.broker.metadata.controller.brokers import BrokerRegistration, new_broker_image
from odradek.broker.metadata.controller.directories import (
    plan_assign_directories,
    plan_cordon_directories,
    plan_dirs_offline,
    plan_startup_elections,
)
from odradek.broker.metadata.image import LOST_DIR, MetadataImage, PartitionImage
from odradek.broker.metadata.snapshot import broker_record, partition_record
from odradek.protocol.stored.cluster import (
    BrokerRegistrationChangeRecord,
    FeatureLevelRecord,
    PartitionChangeRecord,
    TopicRecord,
)
from odradek.storage.types import TopicPartition

NODE = 1
A, B, C, UNASSIGNED = (bytes([number]) * 16 for number in (0xA, 0xB, 0xC, 0))
TOPIC_ID = bytes([7]) * 16


def make_partition(directory: bytes, *, leader: int = NODE, isr: tuple[int, ...] = (NODE,)) -> PartitionImage:
    return PartitionImage(leader, 3, 5, isr if len(isr) > 1 else (NODE,), isr, (directory,) * max(1, len(isr)))


def image_with(*partitions: PartitionImage, log_dirs: tuple[bytes, ...] = (A, B)) -> MetadataImage:
    registered = new_broker_image(BrokerRegistration(NODE, bytes(16), (), None, log_dirs), 0)._replace(fenced=False)
    records = [TopicRecord(name="t", topic_id=TOPIC_ID)]
    records += [partition_record(TOPIC_ID, number, partition) for number, partition in enumerate(partitions)]
    return replay(MetadataImage("cluster"), [broker_record(registered), *records])


def replay(image: MetadataImage, records: Sequence[object]) -> MetadataImage:
    builder = MetadataImageBuilder(image)
    for offset, record in enumerate(records, image.end_offset):
        builder.replay(record, offset)
    return builder.build(end_offset=image.end_offset + len(records), epoch=1, timestamp_ms=0)[0]


def assignments(**directories: bytes) -> dict[TopicPartition, bytes]:
    return {TopicPartition("t", int(name[1:])): directory for name, directory in directories.items()}


def partitions(image: MetadataImage) -> tuple[PartitionImage, ...]:
    return image.topics_by_name["t"].partitions


def test_directory_failure_clears_leader_and_keeps_isr() -> None:
    image = image_with(make_partition(A), make_partition(B))
    failed = replay(image, plan_dirs_offline(image, NODE, {B}, assignments(t0=A, t1=B)).records)
    assert partitions(failed)[0] == partitions(image)[0]
    lost = partitions(failed)[1]
    assert (lost.leader, lost.leader_epoch, lost.partition_epoch, lost.isr, lost.directories) == (-1, 4, 6, (1,), (B,))
    assert failed.brokers[NODE].log_dirs == (A,)
    assert [failed.offline_replicas(partition) for partition in partitions(failed)] == [[], [NODE]]


def test_registration_change_is_last_record() -> None:
    image = image_with(make_partition(B), make_partition(B))
    kinds = [type(record) for record in plan_dirs_offline(image, NODE, {B}, {}).records]
    assert kinds == [PartitionChangeRecord, PartitionChangeRecord, BrokerRegistrationChangeRecord]


def test_repeated_failure_writes_no_record() -> None:
    image = image_with(make_partition(B))
    failed = replay(image, plan_dirs_offline(image, NODE, {B}, {}).records)
    assert plan_dirs_offline(failed, NODE, {B}, assignments(t0=B)).records == []


def test_failed_replica_leaves_isr_when_others_remain() -> None:
    image = image_with(make_partition(B, isr=(1, 2)))
    failed = replay(image, plan_dirs_offline(image, NODE, {B}, {}).records)
    assert partitions(failed)[0].isr == (2,)


def test_replica_with_stale_assignment_goes_offline_with_its_actual_directory() -> None:
    image = image_with(make_partition(UNASSIGNED), make_partition(A))
    failed = replay(image, plan_dirs_offline(image, NODE, {B}, assignments(t0=B, t1=B)).records)
    assert [(partition.leader, partition.directories) for partition in partitions(failed)] == [(-1, (B,)), (-1, (B,))]


def test_replica_in_healthy_directory_keeps_leader_and_is_reassigned() -> None:
    """A log directory move was recorded, but its destination failed before the future log became current."""
    image = image_with(make_partition(B))
    failed = replay(image, plan_dirs_offline(image, NODE, {B}, assignments(t0=A)).records)
    served = partitions(failed)[0]
    assert (served.leader, served.leader_epoch, served.directories) == (NODE, 3, (A,))


def test_assignment_to_failed_directory_clears_leader() -> None:
    image = image_with(make_partition(UNASSIGNED), log_dirs=(A,))
    [record] = plan_assign_directories(image, NODE, assignments(t0=B)).records
    reported = partitions(replay(image, [record]))[0]
    assert (reported.leader, reported.directories) == (-1, (B,))


def test_startup_elects_only_replicas_in_online_directories() -> None:
    image = image_with(
        make_partition(A), make_partition(B), make_partition(LOST_DIR), make_partition(UNASSIGNED), log_dirs=(A,)
    )
    started = replay(image, plan_startup_elections(image, NODE, assignments(t0=A)))
    assert [partition.leader for partition in partitions(started)] == [1, -1, -1, 1]
    assert [partition.leader_epoch for partition in partitions(started)] == [4, 4, 4, 4]
    restarted = replay(started, plan_startup_elections(started, NODE, assignments(t0=A)))
    assert [partition.leader_epoch for partition in partitions(restarted)] == [5, 4, 4, 5]


def test_partition_regains_leader_when_directory_recovers() -> None:
    image = image_with(make_partition(B, leader=-1), log_dirs=(A, B))
    recovered = partitions(replay(image, plan_startup_elections(image, NODE, assignments(t0=B))))[0]
    assert (recovered.leader, recovered.leader_epoch, recovered.isr) == (NODE, 4, (NODE,))


def test_startup_corrects_stale_directory_assignments() -> None:
    image = image_with(make_partition(C), make_partition(UNASSIGNED))
    started = partitions(replay(image, plan_startup_elections(image, NODE, assignments(t0=A, t1=B))))
    assert [(partition.leader, partition.directories) for partition in started] == [(NODE, (A,)), (NODE, (B,))]


def test_registration_without_directories_treats_all_as_online() -> None:
    image = image_with(make_partition(C), log_dirs=())
    assert partitions(replay(image, plan_startup_elections(image, NODE, {})))[0].leader == NODE
    assert image.offline_replicas(partitions(image)[0]) == []


def with_metadata_version(image: MetadataImage, level: int) -> MetadataImage:
    return replay(image, [FeatureLevelRecord(name="metadata.version", feature_level=level)])


def test_cordoned_directories_are_recorded_initially_and_on_change() -> None:
    image = with_metadata_version(image_with(), 30)
    for cordoned in ([], [A], [A, B], [B]):
        [record] = plan_cordon_directories(image, NODE, cordoned).records
        assert isinstance(record, BrokerRegistrationChangeRecord)
        assert (record.fenced, record.log_dirs, record.cordoned_log_dirs) == (0, [], cordoned)
        image = replay(image, [record])
        assert plan_cordon_directories(image, NODE, cordoned[::-1]).records == []
    assert image.brokers[NODE].log_dirs == (A, B)


def test_cordoned_directories_are_not_recorded_below_level_30() -> None:
    assert plan_cordon_directories(with_metadata_version(image_with(), 29), NODE, [A]).records == []
