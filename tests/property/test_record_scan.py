"""The record scan, compiled or not, agrees with an independent decoder that uses unbounded integers."""

import io
import random

import pytest

from odradek.protocol.records.errors import InlineLimitExceeded, InvalidBatch
from odradek.protocol.records.scan import scan_records
from odradek.protocol.records.varint import read_varint, read_varlong


class Malformed(Exception):
    pass


def require(condition: bool) -> None:
    if not condition:
        raise Malformed


class Reader(io.BytesIO):
    def take(self, size: int) -> bytes:
        data = self.read(size)
        require(len(data) == size)
        return data

    def number(self, bits: int = 32) -> int:
        digits = self.take(1)
        while digits[-1] >= 128:
            digits += self.take(1)
        value = sum(digit % 128 * 128**place for place, digit in enumerate(digits))
        require(len(digits) <= bits // 7 + 1 and value < 2**bits)
        return -(value + 1) // 2 if value % 2 else value // 2

    def nullable(self) -> bytes | None:
        size = self.number()
        return None if size == -1 else self.take(size)


def decode(data: bytes, count: int) -> tuple[int, int, int]:
    batch, deltas, keys = Reader(data), [], []
    for index in range(count):
        record = Reader(batch.take(batch.number()))
        record.take(1)
        deltas.append(record.number(64))
        require(record.number() == index)
        keys.append(record.nullable())
        record.nullable()
        header_count = record.number()
        require(header_count >= 0)
        for _ in range(header_count):
            require(record.nullable() is not None)
            record.nullable()
        require(not record.read())
    require(not batch.read())
    return min(deltas), max(deltas), keys.index(None) if None in keys else -1


def outcome(function, *arguments):
    try:
        return function(*arguments)
    except (Malformed, InvalidBatch):
        return "rejected"
    except InlineLimitExceeded:
        return outcome(function, *arguments[:-1])


def assert_agreement(data: bytes, count: int) -> bool:
    """Return whether the records are valid."""
    expected = outcome(decode, data, count)
    assert outcome(scan_records, data, count) == expected, (data.hex(), count)
    # After a long prefix, the scan reads the view instead of copying it.
    view = memoryview(bytes(50_000) + data)
    assert outcome(scan_records, view, count, 50_000, True) == expected, (data.hex(), count)
    return expected != "rejected"


def varint(value: int, width: int = 1) -> bytes:
    """Encode an integer of any size, padded to `width` bytes."""
    value = 2 * value if value >= 0 else -2 * value - 1
    width = max(width, (value.bit_length() + 6) // 7)
    return bytes(value // 128**place % 128 + 128 * (place < width - 1) for place in range(width))


def encode(fields: list, target: int = -1, distort=varint) -> bytes:
    """Encode a record, using `distort` for the integer field `target`. Field 0 is the record length."""
    body = b"".join(
        field if isinstance(field, bytes) else (distort if index == target else varint)(field)
        for index, field in enumerate(fields, 1)
    )
    return (distort if target == 0 else varint)(len(body)) + body


# Adding 2^31, 2^32, 2^63 or 2^64 gives a value that looks correct after wrapping. mypyc signals errors with -113.
BOUNDARIES = [-113, *range(-9, 9)] + [
    sign * 2**bits + step for bits in (6, 13, 30, 31, 32, 34, 62, 63, 64, 69) for sign in (1, -1) for step in (-1, 0, 1)
]


@pytest.mark.parametrize(
    "fields",
    [
        [b"\0", 0, 0, -1, -1, 0],
        [b"\0", 0, 0, 0, 0, 1, 0, 0],
        [b"\0", 0, 0, 0, 0, 1, -1],  # a header key of length -1 would be read again as a null value
        [b"\0", 0, 0, 1, b"k", 1, b"v", 1, 1, b"h", 2, b"xy"],
    ],
)
def test_boundary_values_in_every_field_and_width(fields):
    for target in range(len(fields) + 1):
        for change in BOUNDARIES:
            for width in (1, 2, 5, 6, 10, 11):
                data = encode(fields, target, lambda value, change=change, width=width: varint(value + change, width))
                for variant in (data, data[:-1], data + b"\0"):
                    assert_agreement(variant, 1)


@pytest.mark.parametrize(("read", "bits"), [(read_varint, 32), (read_varlong, 64)])
def test_varint_range(read, bits):
    for value in BOUNDARIES:
        data = varint(value)
        fits = -(2 ** (bits - 1)) <= value < 2 ** (bits - 1)
        assert outcome(read, data, 0) == ((value, len(data)) if fits else "rejected")


def random_record(rng: random.Random, index: int) -> bytes:
    def content(*sizes: int) -> list:
        size = rng.choice(sizes)
        return [size, rng.randbytes(max(size, 0))]

    timestamp_delta = rng.getrandbits(rng.randrange(64)) * rng.choice((1, -1))
    header_count = rng.choice((0, 0, 1, 3))
    fields = [rng.randbytes(1), timestamp_delta, index, *content(-1, 0, 3), *content(-1, 0, 2, 64), header_count]
    for _ in range(header_count):
        fields += content(0, 2) + content(-1, 0, 2)
    change = rng.choice((0, rng.choice(BOUNDARIES)))
    return encode(fields, rng.randrange(60), lambda value: varint(value + change, rng.randrange(12)))


@pytest.mark.parametrize("seed", range(4))
def test_random_and_mutated_records(seed):
    rng = random.Random(seed)
    outcomes = set()
    for _ in range(500):
        count = rng.randint(1, 5)
        data = b"".join(random_record(rng, index) for index in range(count))
        outcomes.add(assert_agreement(data, count))
        assert_agreement(data, rng.choice((1, count + 1, 2**31 - 1)))
        for _ in range(8):
            position = rng.randrange(len(data))
            replacement = rng.choice((b"", rng.randbytes(1), rng.randbytes(1), varint(rng.choice(BOUNDARIES))))
            assert_agreement(data[:position] + replacement + data[position + 1 :], count)
    assert outcomes == {True, False}


def test_batch_that_is_copied_and_scanned_in_several_steps():
    data = b"".join(encode([b"\0", -index, index, 0, 100, bytes(100), 1, 0, 0]) for index in range(21_000))
    assert assert_agreement(data, 21_000)
