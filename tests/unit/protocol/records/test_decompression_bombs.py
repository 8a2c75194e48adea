"""The work that decoders do before they reject a decompression bomb."""

import gzip
import tracemalloc
import zlib

import cramjam
import lz4.frame
import pytest
import snappy
import zstandard
from zlib_ng import zlib_ng

from odradek.protocol.records import compression
from odradek.protocol.records.compression import XERIAL_MAGIC, CompressionType, decompress
from odradek.protocol.records.errors import CorruptBatch, DecompressedTooLarge

MIB = 1 << 20
MAX_SIZE = 8 * MIB
BOMB_MIB = 24
EMPTY_MEMBERS = 10_000
XERIAL = XERIAL_MAGIC + bytes((0, 0, 0, 1, 0, 0, 0, 1))


class DecoderCalls:
    """Records the input and output of the compression libraries, whose calls are visible even from compiled code."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.inputs: list[memoryview] = []
        self.output_bytes = 0
        for library, name in (
            (zlib_ng, "decompressobj"),
            (snappy, "uncompress"),
            (lz4.frame, "decompress_chunk"),
            (zstandard, "ZstdDecompressor"),
        ):
            monkeypatch.setattr(library, name, _RecordingProxy(getattr(library, name), self))
        monkeypatch.setattr(compression._contexts, "zstd", None, raising=False)


class _RecordingProxy:
    """Wraps a library function, the decoders that it returns, and their methods."""

    def __init__(self, target, calls: DecoderCalls) -> None:
        self._target, self._calls = target, calls

    def __getattr__(self, name):
        value = getattr(self._target, name)
        return _RecordingProxy(value, self._calls) if callable(value) else value

    def __call__(self, *arguments):
        self._calls.inputs += [memoryview(each) for each in arguments if isinstance(each, bytes | memoryview)]
        result = self._target(*arguments)
        output = result[0] if isinstance(result, tuple) else result
        if not isinstance(output, bytes):
            return _RecordingProxy(result, self._calls)
        self._calls.output_bytes += len(output)
        return result


def compress_zeros(encoder, mebibytes: int) -> bytes:
    chunk = bytes(MIB)
    return b"".join(encoder.compress(chunk) for _ in range(mebibytes)) + encoder.flush()


def lz4_zeros(mebibytes: int) -> bytes:
    encoder = lz4.frame.LZ4FrameCompressor(block_linked=False, block_size=lz4.frame.BLOCKSIZE_MAX4MB)
    chunk = bytes(4 * MIB)
    return encoder.begin() + b"".join(encoder.compress(chunk) for _ in range(mebibytes // 4)) + encoder.flush()


def xerial(*blocks: bytes) -> bytes:
    return XERIAL + b"".join(len(block).to_bytes(4, "big") + block for block in blocks)


def zstd_with_window(log: int, content: bytes, mebibytes: int) -> bytes:
    parameters = zstandard.ZstdCompressionParameters(window_log=log, enable_ldm=log > 27)
    encoder = zstandard.ZstdCompressor(compression_params=parameters).compressobj()
    return b"".join(encoder.compress(content) for _ in range(mebibytes)) + encoder.flush()


SNAPPY_ZEROS = bytes(cramjam.snappy.compress_raw(bytes(4 * MIB)))
BOMBS = {
    "gzip": (CompressionType.GZIP, lambda: compress_zeros(zlib.compressobj(9, zlib.DEFLATED, 31), BOMB_MIB)),
    "gzip members": (CompressionType.GZIP, lambda: gzip.compress(bytes(MIB)) * BOMB_MIB),
    "snappy": (CompressionType.SNAPPY, lambda: bytes(cramjam.snappy.compress_raw(bytes(BOMB_MIB * MIB)))),
    "snappy stream": (CompressionType.SNAPPY, lambda: xerial(*[SNAPPY_ZEROS] * (BOMB_MIB // 4))),
    "snappy claim": (CompressionType.SNAPPY, lambda: b"\xff\xff\xff\x03" + bytes(50)),
    "snappy claims": (CompressionType.SNAPPY, lambda: xerial(*[b"\xff\xff\xff\x03" + bytes(50)] * 1000)),
    "lz4": (CompressionType.LZ4, lambda: lz4_zeros(BOMB_MIB)),
    "zstd": (CompressionType.ZSTD, lambda: compress_zeros(zstandard.ZstdCompressor().compressobj(), BOMB_MIB)),
    "zstd frames": (
        CompressionType.ZSTD,
        lambda: compress_zeros(zstandard.ZstdCompressor().compressobj(), 1) * BOMB_MIB,
    ),
    "zstd with sizes": (CompressionType.ZSTD, lambda: zstandard.ZstdCompressor().compress(bytes(MIB)) * BOMB_MIB),
    "zstd of a wide window": (CompressionType.ZSTD, lambda: zstd_with_window(27, bytes(MIB), BOMB_MIB)),
}


@pytest.mark.parametrize("bomb", BOMBS)
@pytest.mark.slow
def test_decoding_stops_at_the_size_limit(bomb, monkeypatch):
    codec, build = BOMBS[bomb]
    payload, calls = build(), DecoderCalls(monkeypatch)
    with pytest.raises(CorruptBatch if "claim" in bomb else DecompressedTooLarge):
        decompress(codec, payload, max_size=MAX_SIZE)
    if bomb in ("snappy", "snappy claim", "snappy claims"):
        assert not calls.inputs, "the library would allocate the declared size"
    else:
        assert 0 < calls.output_bytes <= MAX_SIZE + MIB


@pytest.mark.parametrize("bomb", BOMBS)
@pytest.mark.slow
def test_python_allocations_are_bounded_and_released(bomb):
    codec, build = BOMBS[bomb]
    payload = build()
    tracemalloc.start()
    try:
        with pytest.raises((DecompressedTooLarge, CorruptBatch)):
            decompress(codec, payload, max_size=MIB)
        retained, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 5 * MIB
    assert retained < MIB // 4


@pytest.mark.parametrize("log", [28, 31])
def test_zstd_window_above_kafka_limit_is_rejected(log):
    header = bytearray(b"\x28\xb5\x2f\xfd\x00") + bytes(((log - 10) << 3,))
    with pytest.raises(CorruptBatch, match="zstd"):
        decompress(CompressionType.ZSTD, bytes(header) + b"\x01\x00\x00")
    accepted = bytearray(header)
    accepted[5] = (27 - 10) << 3
    assert decompress(CompressionType.ZSTD, bytes(accepted) + b"\x01\x00\x00") == b""


def test_large_zstd_window_within_limit_is_accepted():
    content = bytes(range(256)) * 4096
    assert decompress(CompressionType.ZSTD, zstd_with_window(27, content, 12)) == content * 12


@pytest.mark.slow
@pytest.mark.parametrize(
    ("codec", "payload"),
    [
        (CompressionType.GZIP, gzip.compress(b"") * EMPTY_MEMBERS),
        (CompressionType.ZSTD, zstandard.ZstdCompressor().compress(b"") * EMPTY_MEMBERS),
        (CompressionType.SNAPPY, xerial(*[b"\0"] * EMPTY_MEMBERS)),
    ],
    ids=["gzip", "zstd", "snappy"],
)
def test_many_empty_members_take_linear_work(codec, payload, monkeypatch):
    calls = DecoderCalls(monkeypatch)
    assert decompress(codec, payload) == b""
    assert len(calls.inputs) == EMPTY_MEMBERS
    assert all(view.obj is payload for view in calls.inputs), "the input was copied"
    assert max(map(len, calls.inputs)) <= 64 * 1024, "a decoder may copy its unused input after each member"


def test_snappy_block_at_max_ratio_is_accepted():
    block = bytes(cramjam.snappy.compress_raw(bytes(MIB)))
    assert decompress(CompressionType.SNAPPY, block) == bytes(MIB)
    assert MIB / len(block) > 21
