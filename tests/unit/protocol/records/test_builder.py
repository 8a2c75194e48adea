"""The encoder of whole batches agrees with that of single records."""

import random

import pytest

from odradek.protocol.records.builder import encode_record, encode_records


@pytest.mark.parametrize("count", [1, 64, 65, 66, 256, 8191, 8192, 8193])
@pytest.mark.parametrize("extra", [None, "key", "null", "header", "timestamp"])
def test_columns_are_encoded_like_single_records(count, extra):
    rng = random.Random(count)
    sizes = [*range(54, 66), *range(8180, 8194)] if count < 1000 else [0, 58]
    values = [rng.randbytes(rng.choice(sizes)) for _ in range(count)]
    keys, headers, timestamps = [None] * count, [None] * count, [5] * count
    changes = {
        "key": (keys, b""),
        "null": (values, None),
        "header": (headers, [("é", None)]),
        "timestamp": (timestamps, -1),
    }
    if extra:
        column, item = changes[extra]
        column[-1] = item
    expected = [
        encode_record(index, timestamps[index] - timestamps[0], keys[index], values[index], headers[index])
        for index in range(count)
    ]
    assert encode_records(keys, values, headers, timestamps) == b"".join(expected)
