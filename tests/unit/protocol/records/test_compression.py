"""Compression codecs: interoperability, corrupt payloads and size limits."""

import gzip
import random
import zlib

import cramjam
import lz4.frame
import pytest
import xxhash
import zstandard

from odradek.protocol.records.compression import XERIAL_MAGIC, CompressionType, compress, decompress
from odradek.protocol.records.errors import CorruptBatch, DecompressedTooLarge

TEXT = b"".join(b'{"id":%d,"name":"a name that repeats"}' % number for number in range(4000))
NOISE = bytes((number * number * 31 + (number >> 3)) & 0xFF for number in range(70_000))
PAYLOADS = [b"x", TEXT, NOISE, bytes(200_000)]
CODECS = [CompressionType.GZIP, CompressionType.SNAPPY, CompressionType.LZ4, CompressionType.ZSTD]


def xerial(data: bytes, block: int = 32 * 1024) -> bytes:
    out = XERIAL_MAGIC + bytes((0, 0, 0, 1, 0, 0, 0, 1))
    for start in range(0, len(data), block):
        chunk = bytes(cramjam.snappy.compress_raw(data[start : start + block]))
        out += len(chunk).to_bytes(4, "big") + chunk
    return out


def lz4_frame(data: bytes, **options) -> bytes:
    options = {"block_linked": False, "block_size": lz4.frame.BLOCKSIZE_MAX64KB, "store_size": False} | options
    return lz4.frame.compress(data, **options)


def zstd_stream(data: bytes) -> bytes:
    encoder = zstandard.ZstdCompressor().compressobj()
    return encoder.compress(data) + encoder.flush()


@pytest.mark.parametrize("codec", CompressionType)
@pytest.mark.parametrize("data", PAYLOADS)
def test_round_trip_of_bytes_and_views(codec, data):
    compressed = compress(codec, memoryview(data))
    assert decompress(codec, compressed) == data
    assert decompress(codec, memoryview(bytearray(compressed))) == data


def test_our_output_is_read_by_other_implementations():
    assert gzip.decompress(compress(CompressionType.GZIP, TEXT)) == TEXT
    assert bytes(cramjam.lz4.decompress(compress(CompressionType.LZ4, TEXT))) == TEXT
    assert bytes(cramjam.zstd.decompress(compress(CompressionType.ZSTD, TEXT))) == TEXT
    assert compress(CompressionType.SNAPPY, NOISE) == xerial(NOISE)


def test_lz4_output_has_the_frame_that_java_requires():
    frame = compress(CompressionType.LZ4, TEXT)
    assert frame[:6] == bytes.fromhex("04224d186040")


@pytest.mark.parametrize(
    ("codec", "compressed"),
    [
        (CompressionType.GZIP, gzip.compress(TEXT[:7]) + gzip.compress(b"") + gzip.compress(TEXT[7:])),
        (CompressionType.SNAPPY, bytes(cramjam.snappy.compress_raw(TEXT))),
        (CompressionType.SNAPPY, xerial(TEXT, 1000)),
        (CompressionType.SNAPPY, xerial(TEXT, 64 * 1024)),
        (CompressionType.LZ4, lz4_frame(TEXT, store_size=True, content_checksum=True, block_checksum=True)),
        (CompressionType.LZ4, lz4_frame(TEXT, block_size=lz4.frame.BLOCKSIZE_MAX4MB)),
        (CompressionType.ZSTD, zstd_stream(TEXT)),
        (CompressionType.ZSTD, zstd_stream(TEXT[:9]) + zstandard.compress(TEXT[9:500]) + zstd_stream(TEXT[500:])),
        (CompressionType.ZSTD, zstandard.compress(TEXT[:500]) + zstandard.compress(TEXT[500:])),
    ],
)
def test_all_client_framings_are_supported(codec, compressed):
    assert decompress(codec, compressed) == TEXT


def test_snappy_in_one_byte_chunks():
    assert decompress(CompressionType.SNAPPY, xerial(TEXT[:500], 1)) == TEXT[:500]


@pytest.mark.parametrize("codec", CODECS)
def test_truncated_payloads_are_corrupt(codec):
    compressed = compress(codec, NOISE)
    for size in (0, 1, 3, 4, 5, 10, 17, len(compressed) // 2, len(compressed) - 5, len(compressed) - 1):
        for payload in (compressed[:size], memoryview(compressed)[:size]):
            with pytest.raises(CorruptBatch):
                decompress(codec, payload)


def test_a_truncated_zstd_stream_without_size_is_corrupt():
    compressed = zstd_stream(NOISE)
    for size in (5, len(compressed) // 2, len(compressed) - 1):
        with pytest.raises(CorruptBatch):
            decompress(CompressionType.ZSTD, compressed[:size])


@pytest.mark.parametrize("codec", CODECS)
def test_bytes_after_the_payload_are_corrupt(codec):
    with pytest.raises(CorruptBatch):
        decompress(codec, compress(codec, NOISE) + b"\x00\x07")


@pytest.mark.parametrize("codec", CODECS)
def test_arbitrary_bytes_are_corrupt(codec):
    with pytest.raises((CorruptBatch, DecompressedTooLarge)):
        decompress(codec, b"\xf0" + NOISE[:400])


def test_unknown_codecs_are_corrupt():
    with pytest.raises(CorruptBatch):
        decompress(5, b"anything")


def test_lz4_linked_blocks_and_legacy_checksum_are_rejected():
    with pytest.raises(CorruptBatch):
        decompress(CompressionType.LZ4, lz4.frame.compress(TEXT))
    old = bytearray(lz4_frame(TEXT))
    old[6] = (xxhash.xxh32(bytes(old[:6]), seed=0).intdigest() >> 8) & 0xFF
    with pytest.raises(CorruptBatch):
        decompress(CompressionType.LZ4, bytes(old))


@pytest.mark.parametrize("codec", CompressionType)
def test_size_limit_is_exact(codec):
    compressed = compress(codec, TEXT)
    assert decompress(codec, compressed, max_size=len(TEXT)) == TEXT
    with pytest.raises(DecompressedTooLarge):
        decompress(codec, compressed, max_size=len(TEXT) - 1)


def bomb(codec: CompressionType, mebibytes: int) -> bytes:
    chunk = bytes(1 << 20)
    if codec is CompressionType.GZIP:
        encoder = zlib.compressobj(9, zlib.DEFLATED, 31)
    else:
        encoder = zstandard.ZstdCompressor().compressobj()
    return b"".join(encoder.compress(chunk) for _ in range(mebibytes)) + encoder.flush()


@pytest.mark.slow
@pytest.mark.parametrize("codec", [CompressionType.GZIP, CompressionType.ZSTD])
def test_bomb_is_rejected_at_size_limit(codec):
    with pytest.raises(DecompressedTooLarge):
        decompress(codec, bomb(codec, 64), max_size=1 << 20)


def test_oversized_declared_size_is_rejected():
    with pytest.raises(DecompressedTooLarge):
        decompress(CompressionType.SNAPPY, b"\xff\xff\xff\xff\x07" + bytes(50))
    frame = zstandard.ZstdCompressor().compress(bytes(100_000_000))
    with pytest.raises(DecompressedTooLarge):
        decompress(CompressionType.ZSTD, frame)


def test_zstd_frames_with_checksums_are_read_and_checked():
    encoder = zstandard.ZstdCompressor(write_checksum=True)
    compressed = encoder.compress(TEXT) + encoder.compress(NOISE)
    assert decompress(CompressionType.ZSTD, compressed) == TEXT + NOISE
    with pytest.raises(CorruptBatch):
        decompress(CompressionType.ZSTD, compressed[:-1] + bytes((compressed[-1] ^ 1,)))


def test_large_zstd_frame_is_streamed():
    data = NOISE * 200
    assert decompress(CompressionType.ZSTD, zstd_stream(data)) == data


@pytest.mark.sampled(one_in=3)
@pytest.mark.parametrize(
    ("codec", "levels"),
    [(CompressionType.GZIP, (1, 9, -1)), (CompressionType.LZ4, (1, 9, 17)), (CompressionType.ZSTD, (-5, 1, 22))],
)
def test_compression_levels_round_trip(codec, levels):
    for level in levels:
        assert decompress(codec, compress(codec, TEXT, level)) == TEXT


def test_a_high_zstd_level_compresses_better():
    words = b" ".join(b"word%d" % (number * number % 9973) for number in range(20_000))
    assert len(compress(CompressionType.ZSTD, words, 22)) < len(compress(CompressionType.ZSTD, words, 1))


def test_zstd_frame_with_content_that_it_declares_empty_is_corrupt():
    with pytest.raises(CorruptBatch):
        decompress(CompressionType.ZSTD, b"\x28\xb5\x2f\xfd\x20\x00" + b"\x09\x00\x00x")


@pytest.mark.slow
def test_gzip_agrees_with_zlib_on_damaged_payloads():
    """Java consumers use zlib."""
    valid = gzip.compress(TEXT[:600], mtime=0)
    for position in range(min(len(valid), 60)):
        for byte in range(256):
            payload = valid[:position] + bytes((byte,)) + valid[position + 1 :]
            try:
                expected = zlib.decompress(payload, 31)
            except zlib.error:
                with pytest.raises(CorruptBatch):
                    decompress(CompressionType.GZIP, payload)
            else:
                assert decompress(CompressionType.GZIP, payload) == expected


@pytest.mark.parametrize("size", [100, 100_000, 1_500_000])
def test_lz4_content_checksum_is_verified_at_every_frame_size(size: int) -> None:
    content = random.Random(size).randbytes(size)
    frame = lz4.frame.compress(content, block_linked=False, store_size=False, content_checksum=True)
    assert decompress(CompressionType.LZ4, frame) == content
    damaged = [frame[:at] + bytes([frame[at] ^ 1]) + frame[at + 1 :] for at in (6, 50, len(frame) - 1)]
    for payload in (*damaged, frame[:-4], frame + frame[-4:]):
        with pytest.raises(CorruptBatch):
            decompress(CompressionType.LZ4, payload)


LZ4_HEADERS = pytest.mark.parametrize(
    ("block_size", "has_checksum"),
    [
        pytest.param(lz4.frame.BLOCKSIZE_MAX4MB, True, id="franz-go and sarama"),
        pytest.param(lz4.frame.BLOCKSIZE_MAX64KB, True, id="kafka-go"),
        pytest.param(lz4.frame.BLOCKSIZE_MAX64KB, False, id="Java and librdkafka"),
        pytest.param(lz4.frame.BLOCKSIZE_MAX256KB, False, id="256 KiB"),
    ],
)


def streamed_lz4_frame(content: bytes, block_size: int, has_checksum: bool) -> bytes:
    """Compress as clients do, which declare the same block size even for small batches."""
    encoder = lz4.frame.LZ4FrameCompressor(block_size, block_linked=False, content_checksum=has_checksum)
    return encoder.begin() + encoder.compress(content) + encoder.flush()


@LZ4_HEADERS
@pytest.mark.parametrize("content", [b"", *PAYLOADS, TEXT * 8, TEXT * 30], ids=len)
def test_lz4_frame_of_a_client_is_decompressed_up_to_the_size_limit(content: bytes, block_size, has_checksum) -> None:
    frame = streamed_lz4_frame(content, block_size, has_checksum)
    for payload in (frame, memoryview(frame), bytearray(frame)):
        assert decompress(CompressionType.LZ4, payload, max_size=len(content)) == content
    for max_size in (len(content) // 2, len(content) - 1) if content else ():
        with pytest.raises(DecompressedTooLarge):
            decompress(CompressionType.LZ4, frame, max_size=max_size)


def test_lz4_block_above_the_declared_block_size_is_rejected() -> None:
    frame = streamed_lz4_frame(bytes(65_537), lz4.frame.BLOCKSIZE_MAX256KB, False)
    with pytest.raises(CorruptBatch):
        decompress(CompressionType.LZ4, streamed_lz4_frame(b"", lz4.frame.BLOCKSIZE_MAX64KB, False)[:7] + frame[7:])


@LZ4_HEADERS
@pytest.mark.parametrize("content", [TEXT[:1000], bytes(range(100))], ids=["compressed", "stored"])
def test_damaged_lz4_frame_is_accepted_only_if_the_frame_decoder_accepts_it(content, block_size, has_checksum) -> None:
    frame = streamed_lz4_frame(content, block_size, has_checksum)
    flipped = [frame[:at] + bytes([frame[at] ^ bit]) + frame[at + 1 :] for at in range(len(frame)) for bit in (1, 0x80)]
    for payload in (*flipped, *(frame[:size] for size in range(len(frame)))):
        try:
            expected = lz4.frame.decompress(payload)
        except RuntimeError:
            with pytest.raises(CorruptBatch):
                decompress(CompressionType.LZ4, payload)
        else:
            assert decompress(CompressionType.LZ4, payload) == expected


@pytest.mark.parametrize(
    ("codec", "highest", "lowered"),
    [(CompressionType.GZIP, 9, 6), (CompressionType.LZ4, 17, 9), (CompressionType.ZSTD, 22, 9)],
)
def test_high_level_is_lowered_only_for_large_data(codec, highest, lowered):
    small = bytes(random.Random(0).choices(b"abcd", k=10_000))
    large = small + bytes(2 << 20)
    assert compress(codec, small, highest) != compress(codec, small, lowered)
    assert compress(codec, large, highest) == compress(codec, large, lowered)
