"""Valid batches that are small when compressed but expensive to decode."""

import time

import zstandard

from odradek.protocol.records.builder import encode_record
from odradek.protocol.records.compression import compress
from tests.support.formats import batches

SHAPES = ("value", "headers", "records")


def build_bomb(shape: str, codec: int, size_bytes: int) -> bytes:
    """Build a batch that expands to about `size_bytes`.

    Its first record is replaced by the last, so compaction rebuilds it. The last record has the largest timestamp.
    """
    section = bytearray(encode_record(0, 0, b"last", b""))
    count = size_bytes // 10 if shape == "records" else 2
    if shape == "headers":
        body = b"\0\0\2\0\0" + batches.varint(size_bytes // 2) + bytes(size_bytes // 2 * 2)
        section += batches.varint(len(body)) + body
    else:
        value = bytes(size_bytes if shape == "value" else 0)
        for index in range(1, count):
            section += encode_record(index, 0, b"", value)
    section += encode_record(count, 1, b"last", b"")
    if codec == batches.ZSTD:  # the largest window and no content size need the most memory
        parameters = zstandard.ZstdCompressionParameters(window_log=27)
        encoder = zstandard.ZstdCompressor(compression_params=parameters).compressobj()
        payload = encoder.compress(section) + encoder.flush()
    else:
        payload = compress(codec, section)
    now_ms = int(time.time() * 1000)
    return batches.build(
        [],
        codec=codec,
        section=payload,
        count=count + 1,
        last_offset_delta=count,
        base_timestamp=now_ms,
        max_timestamp=now_ms + 1,
    )
