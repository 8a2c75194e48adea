"""CIDR blocks in the host of an ACL, such as `10.0.0.0/8` or `2001:db8::/32`.

The syntax is as lenient as Kafka's, because a DENY rule that Kafka has stored must not be ignored: numbers may have
leading zeros, the address may have host bits, and an IPv6 address may have brackets and a zone, which is ignored.

Addresses are numbered so that the two families do not overlap. An IPv6 block, even `::/0`, contains no IPv4 client.
"""

from __future__ import annotations

import re
from functools import lru_cache
from socket import AF_INET6, inet_pton

_FIRST_IPV6_NUMBER = 1 << 128
_IPV4_MAPPED_PREFIX = 0xFFFF
_IPV4_ADDRESS = re.compile(r"(?:[0-9]{1,3}\.){3}[0-9]{1,3}")
_IPV4_PREFIX_LENGTH = re.compile(r"[0-9]{1,2}")
_IPV6_PREFIX_LENGTH = re.compile(r"[+-]?\d+")
_NUMERIC_ZONE = re.compile(r"[0-9]{1,9}\]?/.*")
_LEADING_ZEROS = re.compile(r"\b0+\B")


def validate_cidr(text: str) -> None:
    """Raise ValueError unless Kafka accepts a block on every machine, which excludes the name of an interface."""
    parse_cidr(text)
    if "%" in text and not _NUMERIC_ZONE.fullmatch(text.partition("%")[2]):
        raise ValueError("The zone must be a number. Omit it, because a rule applies to all interfaces.")


def parse_cidr(text: str) -> range:
    """Return the numbers of the addresses in a CIDR block, or raise ValueError."""
    address, _, length = text.partition("/")
    bits, length_pattern = (128, _IPV6_PREFIX_LENGTH) if ":" in address else (32, _IPV4_PREFIX_LENGTH)
    number = _parse_address(address)
    if number < 0 or not length_pattern.fullmatch(length) or not 0 <= int(length) <= bits:
        raise ValueError(f"Could not parse [{text}]")
    if bits == 128 and number < _FIRST_IPV6_NUMBER:
        raise ValueError(f"Could not parse [{address}] - not an IPv6 address")
    size = 1 << (bits - int(length))
    return range(number - number % size, number - number % size + size)


@lru_cache(maxsize=1024)
def to_address_number(host: str) -> int:
    """Return the number of a client's address, or -1 if `host` is not an IP address."""
    return _parse_address(host)


def _parse_address(text: str) -> int:
    try:
        if _IPV4_ADDRESS.fullmatch(text):
            return int.from_bytes(bytes(map(int, text.split("."))))
        text = text[1:-1] if text.startswith("[") and text.endswith("]") else text
        number = int.from_bytes(inet_pton(AF_INET6, _LEADING_ZEROS.sub("", text.partition("%")[0])))
    except (ValueError, OSError):
        return -1
    return number & 0xFFFFFFFF if number >> 32 == _IPV4_MAPPED_PREFIX else _FIRST_IPV6_NUMBER + number
