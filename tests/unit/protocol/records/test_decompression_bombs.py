"""Memory and CPU use when rejecting decompression bombs."""

import gzip
import subprocess
import sys
import time
import tracemalloc
import zlib
from pathlib import Path

import cramjam
import lz4.frame
import pytest
import zstandard

from odradek.protocol.records.compression import XERIAL_MAGIC, CompressionType, decompress
from odradek.protocol.records.errors import CorruptBatch, DecompressedTooLarge

MIB = 1 << 20
MAX_SIZE = 8 * MIB
ROOT = Path(__file__).resolve().parents[4]
XERIAL = XERIAL_MAGIC + bytes((0, 0, 0, 1, 0, 0, 0, 1))

MEASUREMENT_SCRIPT = """
import resource, sys
from odradek.protocol.records.compression import compress, decompress
from odradek.protocol.records.errors import CorruptBatch, DecompressedTooLarge
codec, bound, path = int(sys.argv[1]), int(sys.argv[2]), sys.argv[3]
decompress(codec, compress(codec, b"loads the module" * 5000))
payload = open(path, "rb").read()
before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
try:
    decompress(codec, payload, max_size=bound)
    outcome = "accepted"
except (CorruptBatch, DecompressedTooLarge) as error:
    outcome = type(error).__name__
print(outcome, (resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before) * 1024)
"""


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
    "gzip": (CompressionType.GZIP, lambda: compress_zeros(zlib.compressobj(9, zlib.DEFLATED, 31), 400)),
    "gzip members": (CompressionType.GZIP, lambda: gzip.compress(bytes(MIB)) * 400),
    "snappy": (CompressionType.SNAPPY, lambda: bytes(cramjam.snappy.compress_raw(bytes(100 * MIB)))),
    "snappy stream": (CompressionType.SNAPPY, lambda: xerial(*[SNAPPY_ZEROS] * 25)),
    "snappy claim": (CompressionType.SNAPPY, lambda: b"\xff\xff\xff\x03" + bytes(50)),
    "snappy claims": (CompressionType.SNAPPY, lambda: xerial(*[b"\xff\xff\xff\x03" + bytes(50)] * 1000)),
    "lz4": (CompressionType.LZ4, lambda: lz4_zeros(400)),
    "zstd": (CompressionType.ZSTD, lambda: compress_zeros(zstandard.ZstdCompressor().compressobj(), 400)),
    "zstd frames": (CompressionType.ZSTD, lambda: compress_zeros(zstandard.ZstdCompressor().compressobj(), 1) * 400),
    "zstd with sizes": (CompressionType.ZSTD, lambda: zstandard.ZstdCompressor().compress(bytes(MIB)) * 400),
    "zstd of a wide window": (CompressionType.ZSTD, lambda: zstd_with_window(27, bytes(MIB), 400)),
}


@pytest.mark.parametrize("bomb", BOMBS)
@pytest.mark.slow
def test_rejecting_bomb_has_bounded_rss(bomb, tmp_path):
    codec, build = BOMBS[bomb]
    path = tmp_path / "payload"
    path.write_bytes(build())
    arguments = [sys.executable, "-c", MEASUREMENT_SCRIPT, str(int(codec)), str(MAX_SIZE), str(path)]
    result = subprocess.run(arguments, cwd=ROOT, capture_output=True, text=True, check=True)
    outcome, grown_bytes = result.stdout.split()
    assert outcome in ("DecompressedTooLarge", "CorruptBatch")
    assert outcome == "DecompressedTooLarge" or "claim" in bomb
    # Allow for one copy of the growing output, plus one chunk and the decoder's buffers.
    assert int(grown_bytes) < 2 * MAX_SIZE + 6 * MIB, f"{int(grown_bytes) / MIB:.0f} MiB"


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
        (CompressionType.GZIP, gzip.compress(b"") * 50_000),
        (CompressionType.ZSTD, zstandard.ZstdCompressor().compress(b"") * 100_000),
        (CompressionType.SNAPPY, xerial(*[b"\0"] * 200_000)),
    ],
)
def test_many_empty_members_decompress_quickly(codec, payload):
    started = time.thread_time()
    assert decompress(codec, payload) == b""
    assert time.thread_time() - started < 3


def test_snappy_block_at_max_ratio_is_accepted():
    block = bytes(cramjam.snappy.compress_raw(bytes(MIB)))
    assert decompress(CompressionType.SNAPPY, block) == bytes(MIB)
    assert MIB / len(block) > 21
