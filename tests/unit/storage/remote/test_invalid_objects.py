"""Objects that match their checksums but hold impossible values are corrupt."""

from __future__ import annotations

from typing import Any

import pytest

from odradek.protocol.records.crc import crc32c
from odradek.storage.errors import CorruptRemoteObject
from odradek.storage.remote import layout
from odradek.storage.remote.chunks import BatchTable, SegmentIndex
from odradek.storage.remote.read_index import Chunk, ChunkLocation, ReadIndex, encode_read_index
from tests.fuzz.remote import DESCRIPTOR, MANIFEST, SEGMENT
from tests.support.formats import batches


def replace_field(document: bytes, path: str, value: object) -> bytes:
    with layout.decode_document(document) as fields:
        *parents, name = path.split(".")
        parent: Any = fields
        for key in parents:
            parent = parent[key]
        parent[name] = value
        return layout.encode_document(fields)


def build_index(chunks: list[Chunk], size: int) -> SegmentIndex:
    stored = encode_read_index(SEGMENT.segment_id, ReadIndex(tuple(chunks), b""))
    return SegmentIndex(SEGMENT._replace(size=size), memoryview(stored))


@pytest.mark.parametrize(
    ("path", "value"),
    [
        ("segment.end_offset", 0),
        ("segment.end_offset", 1 << 63),
        ("segment.base_offset", "0"),
        ("segment.partition", 1 << 31),
        ("segment.topic", "../t"),
        ("segment.max_timestamp", 0.5),
        ("segment.size", -1),
        ("segment.read_index_size", 1 << 31),
        ("segment.leader_epochs", [[None, 0]]),
        ("segment.pack_key", 1),
        ("sections", {}),
        ("sections.read.position", -1),
    ],
)
def test_invalid_manifest(path: str, value: object) -> None:
    layout.decode_manifest(MANIFEST)
    with pytest.raises(CorruptRemoteObject):
        layout.decode_manifest(replace_field(MANIFEST, path, value))


@pytest.mark.parametrize(
    ("path", "value"),
    [("cluster_id", []), ("configs", []), ("retention_configs.a", 1), ("log_start_offsets", [-1])],
)
def test_invalid_topic_descriptor(path: str, value: object) -> None:
    layout.decode_topic_descriptor(DESCRIPTOR)
    with pytest.raises(CorruptRemoteObject):
        layout.decode_topic_descriptor(replace_field(DESCRIPTOR, path, value))


@pytest.mark.parametrize(
    "chunks",
    [
        [(2, 0, 100), (1, 100, 100)],
        [(0, 0, 200)],
        [(3, 0, 200)],
        [(1, 0, 300), (2, 300, -100)],
        [(2, (1 << 63) - 1, 200)],
    ],
)
def test_invalid_read_index(chunks: list[tuple[int, int, int]]) -> None:
    with pytest.raises(CorruptRemoteObject):
        build_index([Chunk(end_offset, 5, position, size, 0) for end_offset, position, size in chunks], 200)


@pytest.mark.parametrize("first_offset", [-5, 1, 7, (1 << 63) - 1])
def test_chunk_with_unordered_offsets(first_offset: int) -> None:
    data = b"".join(batches.from_values("v", base_offset=offset) for offset in (first_offset, 1))
    index = build_index([Chunk(2, 5, 0, len(data), crc32c(data))], len(data))
    with pytest.raises(CorruptRemoteObject):
        BatchTable(index, 0, memoryview(data))


@pytest.mark.parametrize("keys", [["wal/1/2"], ["wal/1/2", "wal/../../other"]])
def test_invalid_chunk_locations(keys: list[str]) -> None:
    chunks = (Chunk(1, 5, 0, 100, 0), Chunk(2, 5, 100, 100, 0))
    index = ReadIndex(chunks, b"", tuple(ChunkLocation(key, 0) for key in keys))
    with pytest.raises(CorruptRemoteObject):
        SegmentIndex(SEGMENT._replace(size=200), memoryview(encode_read_index(SEGMENT.segment_id, index)))
