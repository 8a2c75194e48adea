"""The default mapping of record keys to partitions."""

from struct import unpack_from

MURMUR2_SEED = 0x9747B28C
MURMUR2_MULTIPLIER = 0x5BD1E995
UINT32_MASK = 0xFFFFFFFF
POSITIVE_MASK = 0x7FFFFFFF


def partition_for_key(key: bytes, partition_count: int) -> int:
    """Return the same partition for a key as Kafka's BuiltInPartitioner."""
    return (murmur2(key) & POSITIVE_MASK) % partition_count if partition_count > 1 else 0


def murmur2(data: bytes) -> int:
    """Return the unsigned 32-bit MurmurHash2 of the data. Mirrors Kafka's Utils.murmur2."""
    size = len(data)
    aligned_size = size & ~3
    value = MURMUR2_SEED ^ size
    for block in unpack_from(f"<{size >> 2}I", data):
        block = block * MURMUR2_MULTIPLIER & UINT32_MASK
        value = value * MURMUR2_MULTIPLIER & UINT32_MASK ^ (block ^ block >> 24) * MURMUR2_MULTIPLIER & UINT32_MASK
    if size > aligned_size:
        value = (value ^ int.from_bytes(data[aligned_size:], "little")) * MURMUR2_MULTIPLIER & UINT32_MASK
    value = (value ^ value >> 13) * MURMUR2_MULTIPLIER & UINT32_MASK
    return value ^ value >> 15
