"""Record compression and decompression in the formats used by Kafka clients.

- gzip: RFC 1952. Concatenated members are accepted.
- snappy: written as a xerial stream of 32 KiB blocks. Raw snappy, which lacks the magic, is also accepted.
- lz4: one frame of independent blocks. Linked blocks are rejected because Java consumers cannot read them.
- zstd: one or more frames, with or without a content size. Skippable frames are ignored.

Every decoder enforces the caller's size limit to guard against decompression bombs. The compression libraries are
imported on first use, which saves about 10% of startup time.
"""

from __future__ import annotations

import threading
import time
import zlib
from collections.abc import Callable, Iterable, Iterator
from enum import IntEnum
from functools import cache
from importlib import import_module
from io import BytesIO
from struct import Struct
from typing import TYPE_CHECKING, Any, Final

from odradek._compiled import mypyc_attr
from odradek.protocol.records import Buffer
from odradek.protocol.records.errors import CorruptBatch, DecompressedTooLarge, InlineLimitExceeded, PoolLimitExceeded
from odradek.protocol.records.varint import read_byte

if TYPE_CHECKING:
    from mypy_extensions import i64

MAX_DECOMPRESSED_BYTES = 64 * 1024 * 1024
"""Default limit on a batch's decompressed size: well above real batches and well below host memory."""


class CompressionType(IntEnum):
    """Codec ids as stored in the attributes of a batch."""

    NONE = 0
    GZIP = 1
    SNAPPY = 2
    LZ4 = 3
    ZSTD = 4


_MAX_HIGH_LEVEL_BYTES: Final = 2 * 1024 * 1024
_MAX_LEVELS_FOR_LARGE_DATA: Final[dict[int, int]] = {
    CompressionType.GZIP: 6,
    CompressionType.LZ4: 9,
    CompressionType.ZSTD: 9,
}
"""Clients choose the level. For 64 MiB, the highest levels can take minutes, and zstd then allocates 640 MiB."""

XERIAL_MAGIC: Final = b"\x82SNAPPY\x00"
_XERIAL_HEADER: Final = XERIAL_MAGIC + b"\x00\x00\x00\x01\x00\x00\x00\x01"
_XERIAL_BLOCK_SIZE: Final = 32 * 1024

_LZ4_FAST_LEVEL: Final = 9
"""Kafka's default level, which selects the fast compressor in Java. Other levels select LZ4 HC."""
_LZ4_LOWEST_HC_LEVEL: Final = 3
_LZ4_MAGIC: Final = 0x184D2204
_LZ4_MAX_RATIO: Final = 255
_LZ4_MIN_HEADER_SIZE: Final = 7
_LZ4_FLAGS_MASK: Final = 0xE3  # version, block independence, reserved bit, dictionary
_LZ4_REQUIRED_FLAGS: Final = 0x60  # version 1, independent blocks
_LZ4_BLOCK_DESCRIPTOR_RESERVED_BITS: Final = 0x8F  # every bit but the block size id
_LZ4_HAS_CONTENT_SIZE: Final = 0x08
_LZ4_HAS_CONTENT_CHECKSUM: Final = 0x04
_LZ4_PLAIN_DESCRIPTORS: Final = frozenset(
    (0x604082, 0x6050FB, 0x606051, 0x607073, 0x6440A7, 0x645008, 0x646085, 0x6470B9)
)
"""The flags, block size id and checksum of each valid frame header without block checksums and a content size."""
_LZ4_WORD_SIZE: Final = 4  # of a block size, the end mark and a checksum
_LZ4_UNCOMPRESSED_BLOCK: Final = 1 << 31

_GZIP_INPUT_CHUNK_SIZE: Final = 64 * 1024
"""Input is fed in chunks because zlib copies all unused input at the end of every gzip member."""

_SNAPPY_MAX_RATIO: Final = 22
"""Upper bound on snappy's compression ratio: at best, a 3-byte copy instruction produces 64 bytes."""

_ZSTD_MAGIC: Final = 0xFD2FB528
_ZSTD_SKIPPABLE_MAGIC: Final = 0x184D2A50  # the low four bits are arbitrary
_ZSTD_HAS_CHECKSUM: Final = 0x04
_ZSTD_CHECKSUM_SIZE: Final = 4
_ZSTD_BLOCK_HEADER_SIZE: Final = 3
_ZSTD_MAX_BLOCK_SIZE: Final = 128 * 1024
_ZSTD_RLE_BLOCK: Final = 1
_ZSTD_COMPRESSED_BLOCK: Final = 2
_ZSTD_STREAMING_THRESHOLD: Final = 2 * 1024 * 1024
"""Larger frames are streamed through a temporary context, because a reused one would retain their window."""

_CHUNK_SIZE: Final = 1024 * 1024
"""Maximum output of one call to a streaming decoder."""
_MAX_INLINE_BLOCKS: Final = 64
_BLOCKS_PER_GIL_RELEASE: Final = 1024
_MAX_POOLED_RATIO: Final = 16
_MAX_POOLED_BYTES: Final = 8 * 1024 * 1024
"""In a shared thread pool, a payload may expand to one chunk plus a multiple of its size, up to this limit."""

_INT32: Final = Struct(">i")

_contexts: Final = threading.local()
"""Each thread's reusable lz4 and zstd decompression contexts."""


@cache
def _library(name: str) -> Any:
    """Import a codec's library and prepare the allocator for its output buffers."""
    # Freeing a large block raises glibc's dynamic mmap and trim thresholds (see mallopt(3)). Otherwise, the buffers of
    # each large batch are returned to the kernel and faulted in again, which doubles the decompression time.
    bytes(2 * _CHUNK_SIZE)
    return import_module(name)


def compress(codec: int, data: Buffer, level: int | None = None) -> bytes:
    """Compress a batch's records. CPU-bound.

    Args:
        codec: CompressionType ID.
        data: Encoded records.
        level: Compression level, or None for Kafka's default. High levels are lowered for large data.

    Returns:
        The payload that follows the batch header.
    """
    if level is not None and len(data) > _MAX_HIGH_LEVEL_BYTES:
        level = min(level, _MAX_LEVELS_FOR_LARGE_DATA.get(codec, level))
    return _CODECS[codec].encode(data, level)


def decompress(
    codec: int, data: Buffer, *, max_size: int = MAX_DECOMPRESSED_BYTES, inline: bool = False, pooled: bool = False
) -> bytes:
    """Decompress a batch's records. CPU-bound.

    Args:
        codec: CompressionType ID.
        max_size: Limit on the decompressed size, in bytes.
        inline: Whether the caller is the event loop.
        pooled: Whether the caller runs in a shared thread pool.

    Returns:
        The encoded records, which have not been validated.

    Raises:
        DecompressedTooLarge: The output would exceed `max_size`.
        CorruptBatch: The codec is unknown, or the payload is corrupt, truncated or has trailing bytes.
        InlineLimitExceeded: `inline` is set and the payload is too large or has too many blocks.
        PoolLimitExceeded: The same for `pooled`, which has higher limits.
    """
    implementation = _CODECS.get(codec)
    if implementation is None:
        raise CorruptBatch(f"unknown compression codec {codec}")
    if inline:
        if len(data) > implementation.max_inline_input_bytes:
            raise InlineLimitExceeded
        max_size = min(max_size, implementation.max_inline_output_bytes)
    elif pooled:
        max_size = min(max_size, _CHUNK_SIZE + _MAX_POOLED_RATIO * len(data), _MAX_POOLED_BYTES)
    output = _Output(max_size, inline, pooled and not inline)
    try:
        implementation.decode(data, output)
        return output.getvalue()
    finally:
        output.clear()  # a traceback must not keep the data alive


@mypyc_attr(acyclic=True, free_list_len=1)
class _Output:
    """Collects a decoder's output and enforces its limits. A single chunk is not copied."""

    def __init__(self, max_size: int, inline: bool, pooled: bool) -> None:
        self.inline = inline
        self._pooled = pooled
        self._max_size = max_size
        self._size = 0
        self._declared_size = 0
        self._block_count = 0
        self._first_chunk = b""
        self._stream: BytesIO | None = None

    def declare(self, size: int) -> None:
        """Account for output that the payload announces, before it is decompressed."""
        self._declared_size += size
        self._check_size(self._declared_size)

    def _check_size(self, size: int) -> None:
        if size > self._max_size:
            if self._pooled:
                raise PoolLimitExceeded
            raise InlineLimitExceeded if self.inline else DecompressedTooLarge(self._max_size)

    def count_block(self) -> None:
        """Account for a block or gzip member, which costs CPU time even if it is empty."""
        self._block_count += 1
        if self.inline and self._block_count > _MAX_INLINE_BLOCKS:
            raise InlineLimitExceeded
        if self._block_count % _BLOCKS_PER_GIL_RELEASE == 0:
            if self._pooled:
                raise PoolLimitExceeded
            time.sleep(0)  # noqa: TID251 - only releases the GIL

    def next_chunk_size(self) -> int:
        """Return how much to request from a streaming decoder. One extra byte reveals that the limit is exceeded."""
        return min(self._max_size - self._size + 1, _CHUNK_SIZE)

    def write(self, chunk: bytes) -> None:
        self._size += len(chunk)
        self._check_size(self._size)
        if self._stream is not None:
            self._stream.write(chunk)
        elif not self._first_chunk:
            self._first_chunk = chunk
        elif chunk:
            self._stream = BytesIO()  # unlike a list or bytearray, converts to bytes without a second copy
            self._stream.writelines((self._first_chunk, chunk))
            self._first_chunk = b""

    def getvalue(self) -> bytes:
        return self._first_chunk if self._stream is None else self._stream.getvalue()

    def clear(self) -> None:
        self._first_chunk, self._stream = b"", None


def _compress_none(data: Buffer, level: int | None) -> bytes:
    return bytes(data)


def _decompress_none(data: Buffer, output: _Output) -> None:
    output.write(bytes(data))


def _compress_gzip(data: Buffer, level: int | None) -> bytes:
    encoder = zlib.compressobj(-1 if level is None else level, zlib.DEFLATED, 31)
    return encoder.compress(data) + encoder.flush()


def _decompress_gzip(payload: Buffer, output: _Output) -> None:
    data, zlib_ng = memoryview(payload), _library("zlib_ng.zlib_ng")
    if output.inline:
        output.declare(int.from_bytes(data[-4:], "little"))  # the last member's declared size
    position, end = 0, len(data)
    decoder = zlib_ng.decompressobj(31)
    try:
        while True:
            piece = data[position : position + _GZIP_INPUT_CHUNK_SIZE]
            chunk: bytes = decoder.decompress(piece, output.next_chunk_size())
            output.write(chunk)
            if decoder.eof:
                position += len(piece) - len(decoder.unused_data)
                if position == end:
                    return
                output.count_block()
                decoder = zlib_ng.decompressobj(31)
            else:
                position += len(piece) - len(decoder.unconsumed_tail)
                if not chunk and position == end:
                    raise CorruptBatch("gzip payload is truncated")
    except zlib_ng.error as error:
        raise CorruptBatch(f"gzip payload is corrupt: {error}") from error


def _compress_snappy(data: Buffer, level: int | None) -> bytes:
    view = memoryview(data)
    out = bytearray(_XERIAL_HEADER)
    for start in range(0, len(view), _XERIAL_BLOCK_SIZE):
        block = _library("snappy").compress(bytes(view[start : start + _XERIAL_BLOCK_SIZE]))
        out += _INT32.pack(len(block))
        out += block
    return bytes(out)


def _decompress_snappy(data: Buffer, output: _Output) -> None:
    blocks: Iterable[memoryview] = _iter_snappy_blocks(memoryview(data), output)
    if output.inline:
        blocks = list(blocks)  # check all declared sizes before doing any work
    snappy = _library("snappy")
    try:
        for block in blocks:
            output.write(snappy.uncompress(block))
    except snappy.UncompressError as error:
        raise CorruptBatch("snappy block is corrupt") from error


def _iter_snappy_blocks(data: memoryview, output: _Output) -> Iterator[memoryview]:
    """Yield the blocks of a xerial stream, or a whole raw payload, while their declared sizes fit the output."""
    if data[: len(XERIAL_MAGIC)].tobytes() != XERIAL_MAGIC:
        _check_snappy_size(data, output)
        yield data
        return
    position, end = len(_XERIAL_HEADER), len(data)
    if end < position:
        raise CorruptBatch("snappy stream ends inside its header")
    while position < end:
        if end - position < 4:
            raise CorruptBatch("snappy stream ends inside a block length")
        size: int = _INT32.unpack_from(data, position)[0]
        if size < 0 and data[position : position + len(_XERIAL_HEADER)].tobytes() == _XERIAL_HEADER:
            output.count_block()
            position += len(_XERIAL_HEADER)  # a concatenated stream
            continue
        position += 4
        if not 0 <= size <= end - position:
            raise CorruptBatch(f"invalid snappy block size {size} with {end - position} bytes remaining")
        block = data[position : position + size]
        output.count_block()
        _check_snappy_size(block, output)
        yield block
        position += size


def _check_snappy_size(block: memoryview, output: _Output) -> None:
    """Check the size that a raw block declares, which the library allocates up front."""
    size = 0
    for index in range(min(len(block), 5)):
        byte = block[index]
        size |= (byte & 0x7F) << 7 * index
        if byte < 0x80:
            break
    else:
        raise CorruptBatch("snappy block has no valid length")
    output.declare(size)
    if size > _SNAPPY_MAX_RATIO * len(block):
        raise CorruptBatch(
            f"snappy block of {len(block)} bytes declares an impossible decompressed size of {size} bytes"
        )


def _compress_lz4(data: Buffer, level: int | None) -> bytes:
    lz4 = _library("lz4.frame")
    compression_level = 0 if level is None or level == _LZ4_FAST_LEVEL else max(level, _LZ4_LOWEST_HC_LEVEL)
    frame: bytes = lz4.compress(
        data,
        compression_level=compression_level,
        block_size=lz4.BLOCKSIZE_MAX64KB,
        block_linked=False,
        store_size=False,
    )
    return frame


def _decompress_lz4(data: Buffer, output: _Output) -> None:
    if len(data) < _LZ4_MIN_HEADER_SIZE or _read_uint32_le(data, 0) != _LZ4_MAGIC:
        raise CorruptBatch("lz4 payload does not begin with a frame")
    flags, block_descriptor = read_byte(data, 4), read_byte(data, 5)
    if flags & _LZ4_FLAGS_MASK != _LZ4_REQUIRED_FLAGS or block_descriptor & _LZ4_BLOCK_DESCRIPTOR_RESERVED_BITS:
        raise CorruptBatch("lz4 frame needs version 1, independent blocks, no dictionary and clear reserved bits")
    content = None
    if flags << 16 | block_descriptor << 8 | read_byte(data, 6) in _LZ4_PLAIN_DESCRIPTORS:
        max_block_size = 256 << 2 * (block_descriptor >> 4)
        has_checksum = flags & _LZ4_HAS_CONTENT_CHECKSUM != 0
        content = _try_decompress_lz4_block(data, min(output.next_chunk_size(), int(max_block_size)), has_checksum)
    if content is None:
        _decompress_lz4_frame(memoryview(data), output)
    else:
        output.write(content)


def _try_decompress_lz4_block(frame: Buffer, max_size: int, has_checksum: bool) -> bytes | None:
    """Return the content of a valid frame that has one block, otherwise None.

    The block decoder is much faster for small batches than the frame decoder, which also reports all errors.
    """
    start = _LZ4_MIN_HEADER_SIZE + _LZ4_WORD_SIZE
    end = len(frame) - _LZ4_WORD_SIZE * (2 if has_checksum else 1)
    size = end - start
    if not 0 < size <= max_size or _read_uint32_le(frame, end):
        return None
    block_header: int = _read_uint32_le(frame, _LZ4_MIN_HEADER_SIZE)
    block = frame[start:end] if isinstance(frame, bytes) else memoryview(frame)[start:end]
    if block_header == size | _LZ4_UNCOMPRESSED_BLOCK:
        content = bytes(block)
    elif block_header == size:
        lz4 = _library("lz4.block")
        try:
            content = lz4.decompress(block, min(max_size, _LZ4_MAX_RATIO * size))
        except lz4.LZ4BlockError:  # corrupt, or larger than max_size
            return None
    else:
        return None
    if has_checksum and _library("xxhash").xxh32_intdigest(content) != _read_uint32_le(frame, end + _LZ4_WORD_SIZE):
        return None
    return content


def _read_uint32_le(data: Buffer, position: i64) -> i64:
    low = read_byte(data, position) | read_byte(data, position + 1) << 8
    return low | read_byte(data, position + 2) << 16 | read_byte(data, position + 3) << 24


def _decompress_lz4_frame(data: memoryview, output: _Output) -> None:
    lz4 = _library("lz4.frame")
    context = getattr(_contexts, "lz4", None) or lz4.create_decompression_context()
    _contexts.lz4 = None  # a context is reusable only after a complete frame
    max_size = _LZ4_MAX_RATIO * len(data)
    while True:
        try:
            chunk, read_bytes, is_complete = lz4.decompress_chunk(
                context, data, min(output.next_chunk_size(), max_size)
            )
        except RuntimeError as error:
            raise CorruptBatch(f"lz4 payload is corrupt: {error}") from error
        output.write(chunk)
        if is_complete:
            break
        if not chunk:
            raise CorruptBatch("lz4 payload is truncated")
        data = data[read_bytes:]
    _contexts.lz4 = context
    if read_bytes != len(data):
        raise CorruptBatch("lz4 frame is followed by other bytes")


def fix_lz4_header_checksum(data: Buffer) -> bytes:
    """Recompute the header checksum of an LZ4 frame from a magic 0 message.

    Old Kafka versions wrongly included the frame magic in this checksum, so standard decoders reject it and Kafka
    ignores it. See KIP-57 and KafkaLZ4BlockInputStream.

    Returns:
        A corrected copy, or an unchanged copy if `data` is not an LZ4 frame.
    """
    frame = bytearray(data)
    if len(frame) >= _LZ4_MIN_HEADER_SIZE and _read_uint32_le(frame, 0) == _LZ4_MAGIC:
        checksum_position = 6 + (8 if frame[4] & _LZ4_HAS_CONTENT_SIZE else 0)
        if checksum_position < len(frame):
            frame[checksum_position] = _library("xxhash").xxh32_intdigest(frame[4:checksum_position]) >> 8 & 0xFF
    return bytes(frame)


def _compress_zstd(data: Buffer, level: int | None) -> bytes:
    frame: bytes = _library("zstandard").ZstdCompressor(level=3 if level is None else level).compress(data)
    return frame


def _decompress_zstd(data: Buffer, output: _Output) -> None:
    zstandard = _library("zstandard")
    context = getattr(_contexts, "zstd", None)
    if context is None:
        context = _contexts.zstd = zstandard.ZstdDecompressor()
    try:
        while True:
            skippable_size = _zstd_skippable_frame_size(data)
            if skippable_size:
                output.count_block()
                data = memoryview(data)[skippable_size:]
                if not data:
                    return
                continue
            end, max_size = _scan_zstd_frame(data, zstandard.frame_header_size(data), output)
            frame = data if end == len(data) else memoryview(data)[:end]
            content_size: int = zstandard.frame_content_size(frame)
            if content_size >= 0:
                max_size = content_size
            if content_size >= 0 or output.inline:
                output.declare(max_size)
            # decompress() would skip a frame that declares no content, without validating it.
            if 0 < max_size <= _ZSTD_STREAMING_THRESHOLD:
                output.write(context.decompress(frame, max_size))
            else:
                reader = (zstandard.ZstdDecompressor() if max_size else context).stream_reader(frame)
                while chunk := reader.read(min(output.next_chunk_size(), max_size + 1)):
                    output.write(chunk)
            if end == len(data):
                return
            data = memoryview(data)[end:]
    except zstandard.ZstdError as error:
        raise CorruptBatch(f"zstd payload is corrupt: {error}") from error


def _zstd_skippable_frame_size(data: Buffer) -> int:
    """Return the size of the first frame if it is a complete skippable frame (RFC 8878, 3.1.2), otherwise 0."""
    if len(data) < 8 or _read_uint32_le(data, 0) & ~0xF != _ZSTD_SKIPPABLE_MAGIC:
        return 0
    size: int = 8 + _read_uint32_le(data, 4)
    return size if size <= len(data) else 0


def _scan_zstd_frame(data: Buffer, header_size: int, output: _Output) -> tuple[int, int]:
    """Return the size of the first frame and a bound on its output, from its block headers (RFC 8878, 3.1.1).

    This also detects truncation, which the streaming decoder does not report.
    """
    if _read_uint32_le(data, 0) != _ZSTD_MAGIC:
        raise CorruptBatch("zstd payload does not begin with a frame")
    position, end = header_size, len(data)
    max_size, is_last = 0, False
    while not is_last and position + _ZSTD_BLOCK_HEADER_SIZE <= end:
        output.count_block()
        block_header: int = _read_uint32_le(data, position - 1) >> 8  # three bytes, which may end the data
        is_last, block_type, size = bool(block_header & 1), block_header >> 1 & 3, block_header >> 3
        position += _ZSTD_BLOCK_HEADER_SIZE + (1 if block_type == _ZSTD_RLE_BLOCK else size)
        max_size += _ZSTD_MAX_BLOCK_SIZE if block_type == _ZSTD_COMPRESSED_BLOCK else size
    position += _ZSTD_CHECKSUM_SIZE if read_byte(data, 4) & _ZSTD_HAS_CHECKSUM else 0
    if not is_last or position > end:
        raise CorruptBatch("zstd payload is truncated")
    return position, max_size


class _Codec:
    """A codec's functions, and the largest payload that it decompresses on the event loop."""

    def __init__(
        self,
        encode: Callable[[Buffer, int | None], bytes],
        decode: Callable[[Buffer, _Output], None],
        *,
        inline_input_kib: int,
        inline_output_kib: int,
    ) -> None:
        self.encode = encode
        self.decode = decode
        self.max_inline_input_bytes = inline_input_kib * 1024
        self.max_inline_output_bytes = inline_output_kib * 1024


# The output limits allow about 0.5 ms for JSON records. The input limits bound the blocks that a library iterates over
# internally, which are most expensive in gzip. For lz4, which rarely declares a size, the input limit usually decides.
_CODECS: Final[dict[int, _Codec]] = {
    CompressionType.NONE: _Codec(_compress_none, _decompress_none, inline_input_kib=1024, inline_output_kib=1024),
    CompressionType.GZIP: _Codec(_compress_gzip, _decompress_gzip, inline_input_kib=32, inline_output_kib=256),
    CompressionType.SNAPPY: _Codec(_compress_snappy, _decompress_snappy, inline_input_kib=512, inline_output_kib=512),
    CompressionType.LZ4: _Codec(_compress_lz4, _decompress_lz4, inline_input_kib=256, inline_output_kib=1024),
    CompressionType.ZSTD: _Codec(_compress_zstd, _decompress_zstd, inline_input_kib=512, inline_output_kib=512),
}
