"""Record compression and decompression in the formats used by Kafka clients.

- gzip: RFC 1952. Concatenated members are accepted.
- snappy: written as a xerial stream of 32 KiB blocks. Raw snappy, which lacks the magic, is also accepted.
- lz4: one frame of independent blocks. Linked blocks are rejected because Java consumers cannot read them.
- zstd: one or more frames, with or without a content size.

Every decoder enforces the caller's size limit to guard against decompression bombs. The compression libraries are
imported on first use, which saves about 10% of startup time.
"""

import zlib
from collections.abc import Callable, Iterator
from enum import IntEnum
from struct import Struct
from typing import Any

from odradek.protocol.records import Buffer
from odradek.protocol.records.errors import CorruptBatch, DecompressedTooLarge

MAX_DECOMPRESSED_BYTES = 64 * 1024 * 1024
"""Default limit on a batch's decompressed size: well above real batches and well below host memory."""

_BOUNDED_DECOMPRESSOR_MAX_BLOCKS = 64
"""FastPathDecompressor gives up after this many snappy or zstd blocks, because each block costs CPU time."""
_ZSTD_MIN_OUTPUT_SIZE = 1024
_LZ4_MAX_BLOCK_DESCRIPTOR = 0x5F
"""Largest block descriptor byte that FastPathDecompressor accepts, which means blocks of up to 256 KiB.

The block size must be limited because LZ4 decompresses a whole block regardless of the output limit.
"""


class CompressionType(IntEnum):
    """Codec ids as stored in the attributes of a batch."""

    NONE = 0
    GZIP = 1
    SNAPPY = 2
    LZ4 = 3
    ZSTD = 4


XERIAL_MAGIC = b"\x82SNAPPY\x00"
_XERIAL_HEADER = XERIAL_MAGIC + b"\x00\x00\x00\x01\x00\x00\x00\x01"
_XERIAL_BLOCK_SIZE = 32 * 1024

_LZ4_FAST_LEVEL = 9
"""Kafka's default level, which selects the fast compressor in Java. Other levels select LZ4 HC."""
_LZ4_LOWEST_HC_LEVEL = 3
_LZ4_MAGIC = b"\x04\x22\x4d\x18"
_LZ4_MIN_HEADER_SIZE = 7
_LZ4_FLAGS_MASK = 0xE3  # version, block independence, reserved bit, dictionary
_LZ4_REQUIRED_FLAGS = 0x60  # version 1, independent blocks
_LZ4_BLOCK_DESCRIPTOR_RESERVED_BITS = 0x8F  # every bit but the block size id
_LZ4_HAS_CONTENT_SIZE = 0x08

_GZIP_INPUT_CHUNK_SIZE = 64 * 1024
"""Input is fed in chunks because zlib copies all unused input at the end of every gzip member."""

_SNAPPY_MAX_RATIO = 22
"""Upper bound on snappy's compression ratio: at best, a 3-byte copy instruction produces 64 bytes."""

_ZSTD_MAX_HEADER_SIZE = 18
_ZSTD_BLOCK_HEADER_SIZE = 3
ZSTD_MAX_BLOCK_SIZE = 128 * 1024
_ZSTD_CHECKSUM_SIZE = 4
_ZSTD_RLE_BLOCK_TYPE = 1
_ZSTD_STREAMING_THRESHOLD = 8 * 1024 * 1024
"""Frames that could decompress to more than this many bytes are streamed."""

_NO_LIMIT = -1

_MIN_CHUNK_SIZE = 64 * 1024
_MAX_CHUNK_SIZE = 1024 * 1024

_INT32 = Struct(">i")
_MASK32 = 0xFFFFFFFF


def compress(codec: int, data: Buffer, level: int | None = None) -> bytes:
    """Compress a batch's records. CPU-bound.

    Args:
        codec: CompressionType ID.
        data: Encoded records.
        level: Compression level, or None for Kafka's default.

    Returns:
        The payload that follows the batch header.
    """
    return _ENCODERS[codec](data, level)


def decompress(codec: int, data: Buffer, *, max_size: int = MAX_DECOMPRESSED_BYTES) -> bytes | bytearray:
    """Decompress a batch's records. CPU-bound.

    Args:
        codec: CompressionType ID.
        data: Compressed payload.
        max_size: Limit on the decompressed size, in bytes.

    Returns:
        The encoded records, which have not been validated.

    Raises:
        DecompressedTooLarge: The output would exceed `max_size`.
        CorruptBatch: The codec is unknown, or the payload is corrupt, truncated or has trailing bytes.
    """
    decoder = _DECODERS.get(codec)
    if decoder is None:
        raise CorruptBatch(f"unknown compression codec {codec}")
    output: bytes | bytearray = b""
    for chunk in decoder(data, max_size):
        if len(output) + len(chunk) > max_size:
            output = chunk = b""  # otherwise the traceback would keep these buffers alive
            raise DecompressedTooLarge(max_size)
        if not output:
            output = chunk
        elif isinstance(output, bytearray):
            output += chunk
        else:
            output = bytearray(output)
            output += chunk
    return output


def _output_chunk_size(data: Buffer, max_size: int) -> int:
    """Choose a size that decompresses most batches in one call but stops a decompression bomb early."""
    return min(max_size + 1, _MAX_CHUNK_SIZE, max(_MIN_CHUNK_SIZE, 8 * len(data)))


def _compress_none(data: Buffer, level: int | None) -> bytes:
    return bytes(data)


def _decompress_none(data: Buffer, max_size: int) -> Iterator[bytes]:
    yield bytes(data)


def _compress_gzip(data: Buffer, level: int | None) -> bytes:
    encoder = zlib.compressobj(-1 if level is None else level, zlib.DEFLATED, 31)
    return encoder.compress(data) + encoder.flush()


def _decompress_gzip(data: Buffer, max_size: int) -> Iterator[bytes]:
    chunk_size = _output_chunk_size(data, max_size)
    view = memoryview(data)
    position, end = 0, len(view)
    remaining: Buffer = b""
    decoder = zlib.decompressobj(31)
    try:
        while True:
            if not remaining:
                remaining = view[position : position + _GZIP_INPUT_CHUNK_SIZE]
                position += len(remaining)
            chunk = decoder.decompress(remaining, chunk_size)
            remaining = decoder.unconsumed_tail
            yield chunk
            if decoder.eof:
                remaining = decoder.unused_data
                if not remaining and position == end:
                    return
                decoder = zlib.decompressobj(31)
            elif not chunk and not remaining and position == end:
                raise CorruptBatch("gzip payload is truncated")
    except zlib.error as error:
        raise CorruptBatch(f"gzip payload is corrupt: {error}") from error


def _compress_snappy(data: Buffer, level: int | None) -> bytes:
    import snappy

    view = memoryview(data)
    out = bytearray(_XERIAL_HEADER)
    for start in range(0, len(view), _XERIAL_BLOCK_SIZE):
        block = snappy.compress(bytes(view[start : start + _XERIAL_BLOCK_SIZE]))
        out += _INT32.pack(len(block))
        out += block
    return bytes(out)


def _decompress_snappy(data: Buffer, max_size: int) -> Iterator[bytes]:
    for block in _iter_snappy_blocks(memoryview(data)):
        yield _decompress_snappy_block(block, max_size)


def _iter_snappy_blocks(view: memoryview) -> Iterator[memoryview]:
    """Yield the raw blocks of a xerial stream, or the whole payload if it is raw snappy."""
    if view[: len(XERIAL_MAGIC)] != XERIAL_MAGIC:
        yield view
        return
    position, end = len(_XERIAL_HEADER), len(view)
    if end < position:
        raise CorruptBatch("snappy stream ends inside its header")
    while position < end:
        if end - position < 4:
            raise CorruptBatch("snappy stream ends inside a block length")
        (size,) = _INT32.unpack_from(view, position)
        position += 4
        if not 0 <= size <= end - position:
            raise CorruptBatch(f"invalid snappy block size {size} with {end - position} bytes remaining")
        yield view[position : position + size]
        position += size


def _decompress_snappy_block(block: memoryview, max_size: int) -> bytes:
    """Decompress a raw snappy block, checking its declared size before allocating."""
    import snappy

    size = shift = 0
    for byte in block[:5]:
        size |= (byte & 0x7F) << shift
        if byte < 0x80:
            break
        shift += 7
    else:
        raise CorruptBatch("snappy block has no valid length")
    if size > max_size:
        raise DecompressedTooLarge(max_size)
    if size > _SNAPPY_MAX_RATIO * len(block):
        raise CorruptBatch(
            f"snappy block of {len(block)} bytes declares an impossible decompressed size of {size} bytes"
        )
    try:
        decompressed: bytes = snappy.uncompress(bytes(block))
    except snappy.UncompressError as error:
        raise CorruptBatch("snappy block is corrupt") from error
    return decompressed


def _compress_lz4(data: Buffer, level: int | None) -> bytes:
    import lz4.frame

    compression_level = 0 if level is None or level == _LZ4_FAST_LEVEL else max(level, _LZ4_LOWEST_HC_LEVEL)
    frame: bytes = lz4.frame.compress(
        data,
        compression_level=compression_level,
        block_size=lz4.frame.BLOCKSIZE_MAX64KB,
        block_linked=False,
        store_size=False,
    )
    return frame


def _decompress_lz4(data: Buffer, max_size: int) -> Iterator[bytes]:
    import lz4.frame

    view = memoryview(data)
    if len(view) < _LZ4_MIN_HEADER_SIZE or view[:4] != _LZ4_MAGIC:
        raise CorruptBatch("lz4 payload does not begin with a frame")
    if not _is_supported_lz4_frame(view):
        raise CorruptBatch("lz4 frame needs version 1, independent blocks, no dictionary and clear reserved bits")
    chunk_size = _output_chunk_size(data, max_size)
    decoder = lz4.frame.LZ4FrameDecompressor()
    remaining: Buffer = data
    try:
        while not decoder.eof:
            chunk = decoder.decompress(remaining, chunk_size)
            remaining = b""
            yield chunk
            if not chunk and decoder.needs_input and not decoder.eof:
                raise CorruptBatch("lz4 payload is truncated")
    except (RuntimeError, EOFError) as error:
        raise CorruptBatch(f"lz4 payload is corrupt: {error}") from error
    if decoder.unused_data:
        raise CorruptBatch("lz4 frame is followed by other bytes")


def _is_supported_lz4_frame(view: bytes | memoryview) -> bool:
    """Return whether the payload starts with an LZ4 frame header that Java consumers accept."""
    return (
        len(view) >= _LZ4_MIN_HEADER_SIZE
        and view[:4] == _LZ4_MAGIC
        and view[4] & _LZ4_FLAGS_MASK == _LZ4_REQUIRED_FLAGS
        and not view[5] & _LZ4_BLOCK_DESCRIPTOR_RESERVED_BITS
    )


def fix_lz4_header_checksum(data: Buffer) -> bytes:
    """Recompute the header checksum of an LZ4 frame from a magic 0 message.

    Old Kafka versions wrongly included the frame magic in this checksum, so standard decoders reject it and Kafka
    ignores it. See KIP-57 and KafkaLZ4BlockInputStream.

    Args:
        data: Compressed payload.

    Returns:
        A corrected copy, or an unchanged copy if `data` is not an LZ4 frame.
    """
    frame = bytearray(data)
    if len(frame) >= _LZ4_MIN_HEADER_SIZE and frame[:4] == _LZ4_MAGIC:
        checksum_position = 6 + (8 if frame[4] & _LZ4_HAS_CONTENT_SIZE else 0)
        if checksum_position < len(frame):
            frame[checksum_position] = _xxh32_short(bytes(frame[4:checksum_position])) >> 8 & 0xFF
    return bytes(frame)


def _xxh32_short(data: bytes) -> int:
    """Compute XXH32 with seed 0 for input under 16 bytes, such as a frame descriptor."""
    value = 0x165667B1 + len(data)
    aligned_size = len(data) - len(data) % 4
    for position in range(0, aligned_size, 4):
        value += int.from_bytes(data[position : position + 4], "little") * 0xC2B2AE3D
        value = _rotate_left(value & _MASK32, 17) * 0x27D4EB2F & _MASK32
    for byte in data[aligned_size:]:
        value = _rotate_left(value + byte * 0x165667B1 & _MASK32, 11) * 0x9E3779B1 & _MASK32
    value = (value ^ value >> 15) * 0x85EBCA77 & _MASK32
    value = (value ^ value >> 13) * 0xC2B2AE3D & _MASK32
    return value ^ value >> 16


def _rotate_left(value: int, count: int) -> int:
    return (value << count | value >> 32 - count) & _MASK32


def _compress_zstd(data: Buffer, level: int | None) -> bytes:
    import zstandard

    return zstandard.ZstdCompressor(level=3 if level is None else level).compress(data)


def _decompress_zstd(data: Buffer, max_size: int) -> Iterator[bytes]:
    import zstandard

    decoder = zstandard.ZstdDecompressor()
    try:
        for frame, block_count in _iter_zstd_frames(memoryview(data)):
            if zstandard.frame_content_size(frame) > max_size:
                raise DecompressedTooLarge(max_size)
            max_output_size = block_count * ZSTD_MAX_BLOCK_SIZE
            if max_output_size <= _ZSTD_STREAMING_THRESHOLD:
                yield decoder.decompress(frame, max_output_size=max_output_size, allow_extra_data=False)
                continue
            with decoder.stream_reader(frame) as reader:
                while chunk := reader.read(_MAX_CHUNK_SIZE):
                    yield chunk
    except zstandard.ZstdError as error:
        raise CorruptBatch(f"zstd payload is corrupt: {error}") from error


def _iter_zstd_frames(view: memoryview) -> Iterator[tuple[memoryview, int]]:
    """Yield (frame, block count) for each frame in the payload."""
    position = 0
    while True:
        end, block_count = _scan_zstd_frame(view, position)
        yield view[position:end], block_count
        if end == len(view):
            return
        position = end


def _scan_zstd_frame(view: memoryview, start: int, max_blocks: int = _NO_LIMIT) -> tuple[int, int]:
    """Find the end of a zstd frame by scanning its block headers (RFC 8878, section 3.1.1).

    This detects truncation, which the streaming decoder does not report. It also bounds the output size in advance,
    because a block decompresses to at most 128 KiB.

    Returns:
        (end position, block count). The end is -1 if the frame has more than `max_blocks` blocks.

    Raises:
        CorruptBatch: The frame is truncated.
        zstandard.ZstdError: The frame header is invalid.
    """
    import zstandard

    end = len(view)
    if end - start < _ZSTD_MAX_HEADER_SIZE:
        # pad so that header parsing stays in bounds
        remaining: Buffer = bytes(view[start:]) + bytes(_ZSTD_MAX_HEADER_SIZE)
    else:
        remaining = view[start:]
    has_checksum = zstandard.get_frame_parameters(remaining).has_checksum
    position = start + zstandard.frame_header_size(remaining)
    block_count, is_last = 0, False
    while not is_last:
        if position + _ZSTD_BLOCK_HEADER_SIZE > end:
            raise CorruptBatch("zstd payload is truncated")
        if block_count == max_blocks:
            return -1, block_count
        block_header = view[position] | view[position + 1] << 8 | view[position + 2] << 16
        is_last = bool(block_header & 1)
        position += _ZSTD_BLOCK_HEADER_SIZE + (
            1 if block_header >> 1 & 3 == _ZSTD_RLE_BLOCK_TYPE else block_header >> 3
        )
        block_count += 1
    position += _ZSTD_CHECKSUM_SIZE if has_checksum else 0
    if position > end:
        raise CorruptBatch("zstd payload is truncated")
    return position, block_count


_ENCODERS: dict[int, Callable[[Buffer, int | None], bytes]] = {
    CompressionType.NONE: _compress_none,
    CompressionType.GZIP: _compress_gzip,
    CompressionType.SNAPPY: _compress_snappy,
    CompressionType.LZ4: _compress_lz4,
    CompressionType.ZSTD: _compress_zstd,
}

_DECODERS: dict[int, Callable[[Buffer, int], Iterator[bytes]]] = {
    CompressionType.NONE: _decompress_none,
    CompressionType.GZIP: _decompress_gzip,
    CompressionType.SNAPPY: _decompress_snappy,
    CompressionType.LZ4: _decompress_lz4,
    CompressionType.ZSTD: _decompress_zstd,
}


class FastPathDecompressor:
    """Decompresses small payloads at a CPU cost low enough for the event loop thread.

    Decoder contexts are reused between batches, so instances are not thread-safe.
    """

    __slots__ = ("_lz4", "_lz4_context", "_methods", "_zstd", "_zstd_decoder")

    def __init__(self) -> None:
        # Each library is imported when its codec is first used.
        self._lz4: Any = None
        self._lz4_context: Any = None
        self._zstd: Any = None
        self._zstd_decoder: Any = None
        self._methods: dict[int, Callable[[memoryview, int], bytes | None]] = {
            int(CompressionType.GZIP): self._try_gzip,
            int(CompressionType.SNAPPY): self._try_snappy,
            int(CompressionType.LZ4): self._try_lz4,
            int(CompressionType.ZSTD): self._try_zstd,
        }

    def try_decompress(self, codec: int, data: memoryview, max_size: int) -> bytes | None:
        """Decompress a payload if it is cheap to do so.

        Args:
            codec: CompressionType ID.
            data: Compressed payload.
            max_size: Limit in bytes on both the input and the output.

        Returns:
            The records, or None if the payload is too large, is corrupt, has too many blocks, or consists of several
            gzip members or several frames. After None, the caller should use `decompress`, which handles every valid
            payload and raises for an invalid one.
        """
        method = self._methods.get(codec)
        if method is None or len(data) > max_size:
            return None
        decompressed = method(data, max_size)
        return decompressed if decompressed is not None and len(decompressed) <= max_size else None

    def _try_gzip(self, data: memoryview, max_size: int) -> bytes | None:
        decoder = zlib.decompressobj(31)
        try:
            decompressed = decoder.decompress(data, max_size + 1)
        except zlib.error:
            return None
        return decompressed if decoder.eof and not decoder.unused_data else None

    def _try_snappy(self, data: memoryview, max_size: int) -> bytes | None:
        chunks: list[bytes] = []
        remaining_bytes = max_size
        try:
            for block in _iter_snappy_blocks(data):
                if len(chunks) == _BOUNDED_DECOMPRESSOR_MAX_BLOCKS:
                    return None
                chunk = _decompress_snappy_block(block, remaining_bytes)
                remaining_bytes -= len(chunk)
                chunks.append(chunk)
        except (CorruptBatch, DecompressedTooLarge):
            return None
        return chunks[0] if len(chunks) == 1 else b"".join(chunks)

    def _try_lz4(self, data: memoryview, max_size: int) -> bytes | None:
        header = data[:_LZ4_MIN_HEADER_SIZE].tobytes()
        if not _is_supported_lz4_frame(header) or header[5] > _LZ4_MAX_BLOCK_DESCRIPTOR:
            return None
        if self._lz4 is None:
            import lz4.frame

            self._lz4 = lz4.frame
        context = self._lz4_context or self._lz4.create_decompression_context()
        self._lz4_context = None  # the context is reusable only after a complete frame
        try:
            decompressed, consumed_bytes, is_complete = self._lz4.decompress_chunk(context, data, max_size + 1)
        except RuntimeError:
            return None
        if not is_complete:
            return None
        self._lz4_context = context
        return decompressed if consumed_bytes == len(data) else None

    def _try_zstd(self, data: memoryview, max_size: int) -> bytes | None:
        if self._zstd is None:
            import zstandard

            self._zstd = zstandard
            self._zstd_decoder = zstandard.ZstdDecompressor()
        try:
            end, block_count = _scan_zstd_frame(data, 0, _BOUNDED_DECOMPRESSOR_MAX_BLOCKS)
            if end != len(data) or self._zstd.frame_content_size(data) > max_size:
                return None
            max_output_size = max(min(block_count * ZSTD_MAX_BLOCK_SIZE, max_size), _ZSTD_MIN_OUTPUT_SIZE)
            decompressed: bytes = self._zstd_decoder.decompress(
                data, max_output_size=max_output_size, allow_extra_data=False
            )
        except (self._zstd.ZstdError, CorruptBatch):
            return None
        return decompressed
