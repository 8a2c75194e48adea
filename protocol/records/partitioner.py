"""The default mapping of record keys to partitions."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from mypy_extensions import i64

MURMUR2_SEED: Final = 0x9747B28C
MURMUR2_MULTIPLIER: Final = 0x5BD1E995
"""It has 31 bits, so its product with a 32-bit value fits an `i64`."""
UINT32_MASK: Final = 0xFFFFFFFF
POSITIVE_MASK: Final = 0x7FFFFFFF


def partition_for_key(key: bytes, partition_count: int) -> int:
    """Return the same partition for a key as Kafka's BuiltInPartitioner."""
    return (murmur2(key) & POSITIVE_MASK) % partition_count if partition_count > 1 else 0


def murmur2(data: bytes) -> int:
    """Return the unsigned 32-bit MurmurHash2 of the data. Mirrors Kafka's Utils.murmur2."""
    size: i64 = len(data)
    value: i64 = MURMUR2_SEED ^ size
    index: i64 = 0
    while index + 4 <= size:
        block: i64 = data[index] | data[index + 1] << 8 | data[index + 2] << 16 | data[index + 3] << 24
        block = block * MURMUR2_MULTIPLIER & UINT32_MASK
        value = value * MURMUR2_MULTIPLIER & UINT32_MASK ^ (block ^ block >> 24) * MURMUR2_MULTIPLIER & UINT32_MASK
        index += 4
    if index < size:
        while index < size:
            value ^= data[index] << 8 * (index & 3)
            index += 1
        value = value * MURMUR2_MULTIPLIER & UINT32_MASK
    value = (value ^ value >> 13) * MURMUR2_MULTIPLIER & UINT32_MASK
    return value ^ value >> 15
