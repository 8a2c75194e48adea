"""A fuzz target for the objects and catalog records of tiered storage. It recomputes their checksums."""

import json
from collections.abc import Iterator
from contextlib import suppress

from odradek.broker.tools.inventory import StoredSegment
from odradek.broker.tools.restore.plan import plan_partition
from odradek.protocol.records.batch import patch_offset_and_epoch
from odradek.protocol.records.crc import crc32c
from odradek.storage.errors import CorruptCatalog, CorruptRemoteObject, ForeignCatalog
from odradek.storage.remote import layout
from odradek.storage.remote.catalog_log import COPY_FINISHED, COPY_STARTED, CatalogEncoder, CatalogReplay
from odradek.storage.remote.chunks import BatchTable, SegmentIndex
from odradek.storage.remote.metadata import RemoteSegment, TopicIdPartition
from odradek.storage.remote.read_index import Chunk, ChunkLocation, ReadIndex, encode_read_index
from odradek.storage.segment.txn_index import AbortedTxn, encode_aborted_txns
from tests.support.formats import batches

PARTITION = TopicIdPartition(b"t" * 16, "t", 0)
SEGMENT = RemoteSegment(PARTITION, layout.make_segment_id(1, 1), 0, 2, 5, ((0, 0),), 200, 0, 100)
MANIFEST = layout.encode_manifest(
    layout.SegmentManifest("c", SEGMENT, dict.fromkeys(layout.INDEX_SECTIONS, layout.IndexSection(0, 1, 2)))
)
DESCRIPTOR = layout.encode_topic_descriptor(
    layout.TopicDescriptor("c", "t", PARTITION.topic_id, {"a": "b"}, {"retention.ms": "1"}, (0, 1))
)
_ENCODER = CatalogEncoder(1, 5)
_ABORTED = encode_aborted_txns([AbortedTxn(1, 0, 1, 2)])


def _get_fields(document: bytes) -> dict[str, object]:
    with layout.decode_document(document) as fields:
        return fields


def _override(document: bytes, data: bytes) -> bytes:
    """Replace fields of a document with those of the JSON object in `data`, if it is one."""
    try:
        return layout.encode_document(_get_fields(document) | json.loads(data))
    except (ValueError, TypeError, RecursionError):
        return data


def _fuzz_read_index(data: bytes) -> None:
    index = SegmentIndex(SEGMENT, memoryview(crc32c(data).to_bytes(4) + data))
    for number in range(index.chunk_count):
        assert 0 < index.chunk_range(number).size <= SEGMENT.size
        assert index.find_chunk(index.chunk_start_offset(number)) == number
        assert index.end_offsets[number] <= SEGMENT.end_offset


def _fuzz_chunk(data: bytes) -> None:
    stored = encode_read_index(SEGMENT.segment_id, ReadIndex((Chunk(2, 5, 0, len(data), crc32c(data)),), _ABORTED))
    table = BatchTable(SegmentIndex(SEGMENT._replace(size=len(data)), memoryview(stored)), 0, memoryview(data))
    for offset in range(2):
        selected = table.select(offset, max_bytes=100, max_offset=2, min_one_batch=True, max_timestamp=None)
        assert offset < table.end_offsets[selected[-1]] <= 2
        table.collect_aborted(offset, 2)


def _fuzz_manifest(data: bytes) -> None:
    """Restore must be able to plan an accepted manifest, and to store it in the catalog."""
    manifest = layout.decode_manifest(_override(MANIFEST, data))
    segment, stem = manifest.segment, layout.segment_key(manifest.segment, "")
    key = layout.SegmentKey(segment.partition, segment.base_offset, segment.segment_id, layout.MANIFEST_SUFFIX)
    plan_partition(segment.partition, 0, [StoredSegment(key, stem, manifest=manifest)] * 2, [])
    _replay([_ENCODER.encode_segment(segment, COPY_FINISHED)])
    assert set(layout.INDEX_SECTIONS) <= manifest.sections.keys()


def _fuzz_descriptor(data: bytes) -> None:
    descriptor = layout.decode_topic_descriptor(_override(DESCRIPTOR, data))
    assert all(0 <= offset < 1 << 63 for offset in descriptor.log_start_offsets)
    assert all(isinstance(value, str) for value in {**descriptor.configs, **descriptor.retention_configs}.values())


def _replay(values: list[bytes]) -> None:
    batch, replay = _ENCODER.build_batch(values), CatalogReplay(0)
    patch_offset_and_epoch(batch, 0, 0, 0)
    list(replay.replay(bytes(batch)))
    list(replay.finish(len(values)))


def _fuzz_catalog(data: bytes) -> None:
    with suppress(CorruptCatalog, ForeignCatalog):
        _replay([_ENCODER.encode_segment(SEGMENT, COPY_STARTED), data])


_TARGETS = (_fuzz_read_index, _fuzz_chunk, _fuzz_manifest, _fuzz_descriptor, _fuzz_catalog)


def fuzz_remote(data: bytes) -> None:
    """Decode and use a read index, chunk, manifest, topic descriptor or catalog record, as the first byte selects."""
    with suppress(CorruptRemoteObject):
        _TARGETS[sum(data[:1]) % len(_TARGETS)](data[1:])


def remote_seeds() -> Iterator[bytes]:
    chunks = (Chunk(1, 5, 0, 100, 0), Chunk(2, 5, 100, 100, 0))
    yield b"\0" + encode_read_index(SEGMENT.segment_id, ReadIndex(chunks, _ABORTED))[4:]
    yield b"\0" + encode_read_index(SEGMENT.segment_id, ReadIndex(chunks, b"", (ChunkLocation("wal/1/2", 3),) * 2))[4:]
    yield b"\1" + batches.legacy_message(b"v", magic=1) + batches.from_values("v", base_offset=1)
    for selector, document in ((b"\2", MANIFEST), (b"\3", DESCRIPTOR)):
        for field in _get_fields(document).items():
            yield selector + json.dumps(dict([field]), separators=(",", ":")).encode()
    yield b"\4" + _ENCODER.encode_segment(SEGMENT, COPY_FINISHED)
    yield b"\4" + _ENCODER.encode_update(SEGMENT._replace(pack_key="k"), COPY_FINISHED)
    marker = bytes(next(_ENCODER.build_snapshot([], {1: 1}, 0)))
    yield b"\4" + (batches.parse(marker)[0].records()[0].value or b"")
