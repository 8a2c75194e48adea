"""Kafka UUIDs: 16 bytes on the wire, displayed as 22 characters of URL-safe base64.

The zero UUID means "no ID". Values below 100 are reserved, for example for the metadata topic and special log directory
IDs. Random IDs are never reserved values and never start with "-", which tools would parse as an option. Mirrors
org.apache.kafka.common.Uuid.
"""

from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Callable

UUID_SIZE = 16
ZERO_UUID = bytes(UUID_SIZE)
RESERVED_UUID_COUNT = 100


def format_uuid(uuid: bytes) -> str:
    """Format a 16-byte UUID as the base64 string used by tools and `meta.properties`.

    Args:
        uuid: The 16 raw bytes.

    Returns:
        22 characters of URL-safe base64, without padding.
    """
    assert len(uuid) == UUID_SIZE
    return urlsafe_b64encode(uuid)[:22].decode("ascii")


def parse_uuid(text: str) -> bytes:
    """Parse a base64 UUID.

    Args:
        text: 22 characters of URL-safe base64, with optional padding.

    Returns:
        The 16 raw bytes.

    Raises:
        ValueError: The text is not a valid UUID.
    """
    text = text.removesuffix("==")
    if len(text) != 22 or not text.isascii() or not all(c.isalnum() or c in "-_" for c in text):
        raise ValueError(f"not a uuid: {text[:40]!r} (22 characters of URL-safe base64 expected)")
    return urlsafe_b64decode(text + "==")


def random_uuid(rng_bytes: Callable[[int], bytes]) -> bytes:
    """Generate a version 4 UUID whose string form does not start with "-".

    Args:
        rng_bytes: Returns the requested number of random bytes.

    Returns:
        The 16 raw bytes.
    """
    while True:
        raw = bytearray(rng_bytes(UUID_SIZE))
        raw[6] = raw[6] & 0x0F | 0x40
        raw[8] = raw[8] & 0x3F | 0x80
        if raw[0] >> 2 != 62:  # the first 6 bits are the first base64 character, and 62 encodes '-'
            return bytes(raw)
