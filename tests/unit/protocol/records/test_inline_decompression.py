"""Inline decompression either matches unrestricted decompression or stops, at a bounded cost."""

import gzip

import lz4.frame
import pytest
import zstandard
from hypothesis import given, settings
from hypothesis import strategies as st

from odradek.protocol.records.compression import CompressionType, compress, decompress
from odradek.protocol.records.errors import CorruptBatch, InlineLimitExceeded
from tests.unit.protocol.records.test_decompression_bombs import BOMBS, DecoderCalls, xerial

KIB = 1024
MAX_SIZE = 256 * KIB
CODECS = [CompressionType.GZIP, CompressionType.SNAPPY, CompressionType.LZ4, CompressionType.ZSTD]


def try_decompress(codec: int, payload: memoryview, max_size: int) -> bytes | None:
    try:
        return decompress(codec, payload, max_size=max_size, inline=True)
    except InlineLimitExceeded:
        return None


@pytest.mark.slow
@given(
    st.sampled_from(CODECS),
    st.binary(max_size=300),
    st.integers(0, 400),
    st.sampled_from([0, 100, 4 * KIB, MAX_SIZE]),
)
@settings(max_examples=150, deadline=None)
def test_round_trip_within_limit_else_none(codec: CompressionType, piece: bytes, count: int, max_size: int) -> None:
    data = piece * count
    payload = compress(codec, data)
    section = try_decompress(codec, memoryview(payload), max_size)
    assert section == (data if len(data) <= max_size else None)


@pytest.mark.slow
@given(st.sampled_from(CODECS), st.binary(min_size=1, max_size=300), st.data())
@settings(max_examples=200, deadline=None)
def test_corrupt_payload_matches_decompress_or_returns_none(
    codec: CompressionType, data: bytes, draw: st.DataObject
) -> None:
    payload = bytearray(compress(codec, data * 9))
    change = draw.draw(st.sampled_from(["byte", "cut", "append"]))
    position = draw.draw(st.integers(0, len(payload) - 1))
    if change == "byte":
        payload[position] = draw.draw(st.integers(0, 255))
    elif change == "cut":
        del payload[position:]
    else:
        payload += draw.draw(st.one_of(st.binary(min_size=1, max_size=9), st.just(bytes(payload))))
    try:
        section = try_decompress(codec, memoryview(payload), MAX_SIZE)
    except CorruptBatch:
        with pytest.raises(CorruptBatch):
            decompress(codec, payload)
    else:
        assert section is None or section == decompress(codec, payload)
    whole = compress(codec, b"after")
    assert try_decompress(codec, memoryview(whole), MAX_SIZE) == b"after", "decoder state leaked into the next payload"


@pytest.mark.parametrize("codec", CODECS)
def test_size_limit_is_exact(codec: CompressionType) -> None:
    data = bytes(range(256)) * 1024
    payload = memoryview(compress(codec, data))
    assert try_decompress(codec, payload, len(data)) == data
    assert try_decompress(codec, payload, len(data) - 1) is None


def test_small_lz4_frame_that_declares_large_blocks_is_inline() -> None:
    encoder = lz4.frame.LZ4FrameCompressor(lz4.frame.BLOCKSIZE_MAX4MB, block_linked=False, content_checksum=True)
    payload = encoder.begin() + encoder.compress(b"text" * 100) + encoder.flush()
    assert payload[5] == 0x70
    assert decompress(CompressionType.LZ4, payload, inline=True) == b"text" * 100


EXPENSIVE_PAYLOADS = {
    "gzip members": (CompressionType.GZIP, gzip.compress(b"") * 5000),
    "snappy blocks": (CompressionType.SNAPPY, xerial(*[b"\x01\x00a"] * 30_000)),
    "zstd frames": (CompressionType.ZSTD, zstandard.ZstdCompressor().compress(b"") * 10_000),
    "zstd blocks": (CompressionType.ZSTD, b"\x28\xb5\x2f\xfd\x00\x58" + b"\x00\x00\x00" * 60_000 + b"\x01\x00\x00"),
    "lz4 blocks of 4 MiB": (
        CompressionType.LZ4,
        lz4.frame.compress(bytes(4 << 20), block_linked=False, block_size=lz4.frame.BLOCKSIZE_MAX4MB),
    ),
}


@pytest.mark.parametrize("bomb", EXPENSIVE_PAYLOADS)
def test_expensive_payload_returns_none(bomb: str) -> None:
    codec, payload = EXPENSIVE_PAYLOADS[bomb]
    assert try_decompress(codec, memoryview(payload), MAX_SIZE) is None


@pytest.mark.parametrize("bomb", [*BOMBS, *EXPENSIVE_PAYLOADS])
@pytest.mark.slow
def test_bomb_takes_bounded_work(bomb: str, monkeypatch: pytest.MonkeyPatch) -> None:
    codec, payload = EXPENSIVE_PAYLOADS[bomb] if bomb in EXPENSIVE_PAYLOADS else (BOMBS[bomb][0], BOMBS[bomb][1]())
    calls = DecoderCalls(monkeypatch)
    assert try_decompress(codec, memoryview(payload), MAX_SIZE) is None
    assert len(calls.inputs) < 100 and calls.output_bytes <= MAX_SIZE + 1
