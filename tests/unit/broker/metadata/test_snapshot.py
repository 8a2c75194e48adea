from dataclasses import replace
from pathlib import Path

import pytest

from odradek.broker.metadata.access import AccessImage
from odradek.broker.metadata.errors import CorruptMetadata
from odradek.broker.metadata.features import feature_levels
from odradek.broker.metadata.image import (
    BrokerImage,
    EndpointImage,
    FeatureRange,
    MetadataImage,
    PartitionImage,
    TopicImage,
)
from odradek.broker.metadata.log import MAX_BATCH_BYTES
from odradek.broker.metadata.serde import iter_metadata_batches
from odradek.broker.metadata.snapshot import (
    QuorumRecords,
    SnapshotId,
    decode_snapshot,
    encode_snapshot,
    image_records,
    parse_snapshot_name,
    read_bootstrap_records,
)
from odradek.broker.security.acl import Acl
from odradek.broker.security.scram import ScramCredential
from odradek.broker.tools.restore.directories import TargetDirs
from odradek.broker.tools.restore.restorer import write_metadata_log
from odradek.config.views import BrokerConfig
from odradek.protocol.records.batch import iter_batches
from odradek.protocol.stored.cluster import ConfigRecord, DelegationTokenRecord, FeatureLevelRecord
from odradek.protocol.stored.raft import VotersRecord, VotersVoter
from odradek.storage.env.posix import PosixFileSystem

A, DIR = bytes([1]) * 16, bytes([9]) * 16


def populated_image(level: int = 29, cordoned: tuple[bytes, ...] | None = None) -> MetadataImage:
    partition = PartitionImage(1, 4, 7, (1,), (1,), (DIR,), eligible_leader_replicas=(1,), last_known_elr=(1,))
    topic = TopicImage("t", A, (partition, partition._replace(leader=-1, isr=(), eligible_leader_replicas=())))
    broker = BrokerImage(
        1,
        12,
        bytes([3]) * 16,
        (EndpointImage("P", "h", 65_535, 0),),
        (FeatureRange("f", 0, 1),),
        "r",
        False,
        False,
        (DIR,),
        cordoned,
    )
    return MetadataImage(
        "cluster",
        topics_by_name={"t": topic},
        topics_by_id={A: topic},
        brokers={1: broker},
        features={"metadata.version": level, "a.version": 1},
        configs={(2, "t"): {"retention.ms": "1"}, (4, ""): {"k": "v"}},
        next_producer_id=3000,
        access=AccessImage(
            {(("client-id", None), ("user", "x")): {"consumer_byte_rate": 1.5, "producer_byte_rate": 2.0}},
            {("u", 2): ScramCredential(b"salt", b"stored", b"server", 8192)},
            {A: Acl(2, "t", 3, "User:x", "*", 3, 3)},
        ),
        uninterpreted_records={("token", "t"): DelegationTokenRecord(token_id="t", owner="User:x")},
        end_offset=77,
        epoch=5,
        last_timestamp_ms=123,
    )


def encode_image(image: MetadataImage, quorum: QuorumRecords | None = None) -> bytes:
    return encode_snapshot(
        image_records(image),
        metadata_version=image.features["metadata.version"],
        epoch=image.epoch,
        last_timestamp_ms=image.last_timestamp_ms,
        now_ms=9,
        quorum=quorum,
    )


def test_image_round_trips() -> None:
    image = populated_image()
    voters = VotersRecord(voters=[VotersVoter(voter_id=1, voter_directory_id=DIR)])
    loaded, quorum = decode_snapshot(encode_image(image, QuorumRecords(1, voters)), SnapshotId(77, 5), "cluster")
    assert replace(loaded, features_epoch=0) == image
    assert loaded.features_epoch == 76, "must not be below the epoch that clients saw before the snapshot"
    assert quorum == QuorumRecords(1, voters)


def image_with_long_group_ids() -> MetadataImage:
    configs = {(32, f"{index:32000}"): {"consumer.session.timeout.ms": "50000"} for index in range(300)}
    return replace(populated_image(), configs=configs)


def test_batches_of_large_records_fit_kafkas_maximum_size() -> None:
    image = image_with_long_group_ids()
    data = encode_image(image)
    assert max(header.size_bytes for _, header in iter_batches(data)) <= MAX_BATCH_BYTES < len(data)
    assert decode_snapshot(data, SnapshotId(77, 5), "cluster")[0].configs == image.configs


def test_image_with_large_records_can_be_written_as_a_log(tmp_path: Path) -> None:
    fs, config = PosixFileSystem(), BrokerConfig(node_id=1, log_dirs=(str(tmp_path),), metadata_log_dir=str(tmp_path))
    directories, image = TargetDirs(fs, config), image_with_long_group_ids()
    directories.begin("cluster")
    write_metadata_log(fs, directories.metadata_dir, "cluster", config, list(image_records(image)))
    (segment,) = tmp_path.glob("*/*.log")
    records = [record for _, batch in iter_metadata_batches(segment.read_bytes()) for _, record in batch]
    assert [(32, each.resource_name) for each in records if isinstance(each, ConfigRecord)] == list(image.configs)
    assert feature_levels(read_bootstrap_records(fs, str(segment.parent))) == image.features


@pytest.mark.parametrize(("level", "expected"), [(29, None), (30, (DIR,))])
def test_cordoned_directories_are_stored_from_level_30(level: int, expected: tuple[bytes, ...] | None) -> None:
    loaded, _ = decode_snapshot(encode_image(populated_image(level, (DIR,))), SnapshotId(77, 5), "cluster")
    assert loaded.brokers == populated_image(level, expected).brokers


def test_the_metadata_version_is_the_first_record() -> None:
    first = next(image_records(populated_image()))
    assert first == FeatureLevelRecord(name="metadata.version", feature_level=29)


def test_batches_are_control_data_control_with_offsets_from_zero() -> None:
    headers = [header for _, header in iter_batches(encode_image(populated_image()))]
    assert [header.is_control for header in headers] == [True, False, True]
    assert [header.base_offset for header in headers] == [0, 1, headers[1].next_offset]
    assert {header.partition_leader_epoch for header in headers} == {5}


def test_truncated_or_corrupt_snapshot_is_rejected() -> None:
    content = encode_image(populated_image())
    *_, (footer_position, _) = iter_batches(content)
    damaged = bytearray(content)
    damaged[100] ^= 1
    for broken in (content[:footer_position], content[:-1], bytes(damaged), b""):
        with pytest.raises(CorruptMetadata):
            decode_snapshot(broken, SnapshotId(77, 5), "cluster")


def test_snapshot_file_names() -> None:
    assert SnapshotId(12, 3).file_name == "00000000000000000012-0000000003.checkpoint"
    assert parse_snapshot_name("00000000000000000012-0000000003.checkpoint") == SnapshotId(12, 3)
    assert parse_snapshot_name("00000000000000000012-0000000003.checkpoint.part") is None
    assert parse_snapshot_name("bootstrap.checkpoint") is None
