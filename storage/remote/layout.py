"""Object names and the JSON documents from which the catalog can be rebuilt.

Under the prefix of `odradek.object.store.url`:

    cluster.json                                  the id of the cluster that owns the prefix
    claims/                                       which data directory of a single broker may change the prefix
    <topic>-<topic id>/topic.json                 a TopicDescriptor; the only object that is overwritten
    <topic>-<topic id>/<partition>/<20-digit base offset>-<segment id>.log            the batches, verbatim
                                                  (same stem).indexes        the sections of INDEX_SECTIONS
                                                  (same stem).rsm-manifest   a SegmentManifest

A segment's manifest is written last and deleted first, so a segment with a manifest is complete.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final, NamedTuple

from odradek.protocol.records.crc import crc32c
from odradek.protocol.uuids import format_uuid, parse_uuid
from odradek.storage.errors import CorruptRemoteObject
from odradek.storage.remote.metadata import ObjectRange, RemoteSegment, TopicIdPartition
from odradek.storage.segment.names import is_valid_topic_name

CLUSTER_KEY: Final = "cluster.json"
SNAPSHOTS_PREFIX: Final = "snapshots"
CLAIMS_PREFIX: Final = "claims/"
PROBES_PREFIX: Final = "probes/"
TOPIC_DESCRIPTOR_NAME: Final = "topic.json"
LOG_SUFFIX: Final = ".log"
INDEXES_SUFFIX: Final = ".indexes"
MANIFEST_SUFFIX: Final = ".rsm-manifest"

INDEX_SECTIONS: Final = ("offset", "timestamp", "producer_snapshot", "leader_epoch", "transaction", "read")
"""The sections of an `.indexes` object, in order: Kafka's auxiliary files, then the read index. The producer snapshot
is that of the segment's end offset. A section may be empty."""

_VERSION: Final = 1
_INT32_END: Final = 1 << 31
_INT64_END: Final = 1 << 63
_SEGMENT_KEY: Final = re.compile(
    r"(.+)-([\w-]{22})/(\d{1,10})/(\d{20})-([\w-]{22})(\.log|\.indexes|\.rsm-manifest)", re.ASCII
)


def make_segment_id(writer_id: int, number: int) -> bytes:
    """Return the id of a writer's `number`th upload. A writer is one run of a broker, with a random 64-bit id."""
    return writer_id.to_bytes(8, "big") + number.to_bytes(8, "big")


def split_segment_id(segment_id: bytes) -> tuple[int, int]:
    """Return the writer id and the number in a segment id."""
    return int.from_bytes(segment_id[:8], "big"), int.from_bytes(segment_id[8:], "big")


def topic_prefix(topic: str, topic_id: bytes) -> str:
    """Return the prefix of a topic's objects, without a trailing slash."""
    return f"{topic}-{format_uuid(topic_id)}"


def topic_descriptor_key(topic: str, topic_id: bytes) -> str:
    """Return the key of a topic's descriptor."""
    return f"{topic_prefix(topic, topic_id)}/{TOPIC_DESCRIPTOR_NAME}"


def segment_key(segment: RemoteSegment, suffix: str) -> str:
    """Return the key of the object of `segment` that ends in `suffix`."""
    topic_id, topic, partition = segment.partition
    stem = f"{segment.base_offset:020d}-{format_uuid(segment.segment_id)}"
    return f"{topic_prefix(topic, topic_id)}/{partition}/{stem}{suffix}"


def data_range(segment: RemoteSegment) -> ObjectRange:
    """Return the location of a segment's batches."""
    return ObjectRange(segment.pack_key or segment_key(segment, LOG_SUFFIX), segment.data_position, segment.size)


def read_index_range(segment: RemoteSegment) -> ObjectRange:
    """Return the location of a segment's read index."""
    key = segment.pack_key or segment_key(segment, INDEXES_SUFFIX)
    return ObjectRange(key, segment.read_index_position, segment.read_index_size)


def find_packed_range(segment: RemoteSegment) -> ObjectRange | None:
    """Return the location of a segment's batches and read index, or None unless they are adjacent in a pack."""
    if segment.pack_key is None or segment.data_position + segment.size != segment.read_index_position:
        return None
    return ObjectRange(segment.pack_key, segment.data_position, segment.size + segment.read_index_size)


class SegmentKey(NamedTuple):
    """The parts of a segment object's key."""

    partition: TopicIdPartition
    base_offset: int
    segment_id: bytes
    suffix: str


def parse_segment_key(key: str) -> SegmentKey | None:
    """Return the parts of `key`, or None if it does not name a segment object."""
    match = _SEGMENT_KEY.fullmatch(key)
    if match is None:
        return None
    topic, topic_id, partition, base_offset, segment_id, suffix = match.groups()
    try:
        topic_partition = TopicIdPartition(parse_uuid(topic_id), topic, int(partition))
        return SegmentKey(topic_partition, int(base_offset), parse_uuid(segment_id), suffix)
    except ValueError:
        return None


class IndexSection(NamedTuple):
    """The location and CRC-32C of one section of an `.indexes` object."""

    position: int
    size: int
    crc: int


class SegmentManifest(NamedTuple):
    """A segment's catalog entry, and its index sections by name."""

    cluster_id: str
    segment: RemoteSegment
    sections: Mapping[str, IndexSection]


class TopicDescriptor(NamedTuple):
    """The content of `topic.json`, from which `odradek restore` recreates a topic."""

    cluster_id: str
    topic: str
    topic_id: bytes
    configs: Mapping[str, str]
    """The topic's own configs."""
    retention_configs: Mapping[str, str]
    """The effective retention.ms, retention.bytes and cleanup.policy, which may come from broker defaults."""
    log_start_offsets: tuple[int, ...]
    """One per partition."""


def encode_manifest(manifest: SegmentManifest) -> bytes:
    """Return the stored form of a segment manifest."""
    segment = manifest.segment
    fields = segment._asdict() | segment.partition._asdict()
    fields |= {"topic_id": format_uuid(segment.partition.topic_id), "segment_id": format_uuid(segment.segment_id)}
    del fields["spanning_aborts"]  # a segment with a manifest has only decided transactions
    sections = {name: section._asdict() for name, section in manifest.sections.items()}
    return encode_document({"cluster_id": manifest.cluster_id, "segment": fields, "sections": sections})


def decode_manifest(data: bytes) -> SegmentManifest:
    """Verify and decode a segment manifest, or raise CorruptRemoteObject."""
    with decode_document(data) as document:
        fields = document["segment"]
        topic_id = parse_uuid(fields.pop("topic_id"))
        fields["partition"] = TopicIdPartition(topic_id, fields.pop("topic"), fields["partition"])
        fields["segment_id"] = parse_uuid(fields["segment_id"])
        fields["leader_epochs"] = tuple((epoch, offset) for epoch, offset in fields["leader_epochs"])
        sections = {name: IndexSection(**section) for name, section in document["sections"].items()}
        manifest = SegmentManifest(document["cluster_id"], RemoteSegment(**fields), sections)
        _check_manifest(manifest)
        return manifest


def _check_manifest(manifest: SegmentManifest) -> None:
    """Reject the values that a catalog record or a range request cannot hold."""
    segment = manifest.segment
    _check_strings(manifest.cluster_id, segment.partition.topic, "" if segment.pack_key is None else segment.pack_key)
    if not is_valid_topic_name(segment.partition.topic):
        raise ValueError("invalid topic name")
    _check_integers(0, _INT32_END, segment.partition.partition, segment.size, segment.read_index_size)
    _check_integers(0, _INT64_END, segment.base_offset, segment.read_index_position, segment.data_position)
    _check_integers(segment.base_offset + 1, _INT64_END, segment.end_offset)
    _check_integers(-_INT64_END, _INT64_END, segment.max_timestamp)
    for epoch, offset in segment.leader_epochs:
        _check_integers(-1, _INT32_END, epoch)
        _check_integers(0, _INT64_END, offset)
    for section in (*manifest.sections.values(), *(manifest.sections[name] for name in INDEX_SECTIONS)):
        _check_integers(0, _INT64_END, *section)


def _check_integers(start: int, end: int, *values: object) -> None:
    if not all(type(value) is int and start <= value < end for value in values):
        raise ValueError(f"expected an integer in [{start}, {end})")


def _check_strings(*values: object) -> None:
    for value in values:
        str.encode(value)  # type: ignore[arg-type]  # also fails for a lone surrogate, which JSON allows


def encode_topic_descriptor(descriptor: TopicDescriptor) -> bytes:
    """Return the stored form of a topic descriptor."""
    return encode_document(descriptor._asdict() | {"topic_id": format_uuid(descriptor.topic_id)})


def decode_topic_descriptor(data: bytes) -> TopicDescriptor:
    """Verify and decode a topic descriptor, or raise CorruptRemoteObject."""
    with decode_document(data) as document:
        document["topic_id"] = parse_uuid(document["topic_id"])
        document["log_start_offsets"] = tuple(document["log_start_offsets"])
        descriptor = TopicDescriptor(**document)
        _check_integers(0, _INT64_END, *descriptor.log_start_offsets)
        _check_strings(descriptor.cluster_id, descriptor.topic)
        for configs in (descriptor.configs, descriptor.retention_configs):
            _check_strings(*configs, *configs.values())
        return descriptor


def encode_document(fields: Mapping[str, Any]) -> bytes:
    """Return `fields` as a JSON object with a version and a checksum."""
    document = {**fields, "version": _VERSION}
    return _to_json(document | {"crc32c": crc32c(_to_json(document))})


@contextmanager
def decode_document(data: bytes) -> Iterator[dict[str, Any]]:
    """Yield the fields that were passed to `encode_document`.

    Raises:
        CorruptRemoteObject: The document is damaged or has another version, or the block failed on a missing or invalid
            field.
    """
    try:
        document = json.loads(data)
        if document.pop("crc32c") != crc32c(_to_json(document)):
            raise CorruptRemoteObject("the document does not match its checksum")
        if (version := document.pop("version")) != _VERSION:
            raise CorruptRemoteObject(f"the document has the unknown version {version}")
        yield document
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
        raise CorruptRemoteObject(f"the document is invalid: {error!r}") from error


def _to_json(document: Mapping[str, Any]) -> bytes:
    return json.dumps(document, sort_keys=True, separators=(",", ":")).encode()


def encode_owner(cluster_id: str) -> bytes:
    """Return the content of the object at CLUSTER_KEY."""
    return encode_document({"cluster_id": cluster_id})
