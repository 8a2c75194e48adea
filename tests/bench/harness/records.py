"""Generates varied records from a seed. When run as a module, it writes the load generators' record file."""

import json
import random
import sys
from collections.abc import Iterator
from pathlib import Path

from tests.support.formats.batches import Record

SEED = 17
FILE_RECORDS = 1 << 17
"""More than either client buffers, so that no batch contains a record twice."""
_EVENTS = ("view", "click", "search", "add_to_cart", "checkout", "refund")
_SERVICES = ("web", "ios-app", "android-app", "partner-gateway", "batch-import")


def generate(count: int) -> Iterator[Record]:
    """Yield records with a unique key, a JSON value of 100 to 300 bytes and three headers, all of varied length."""
    rng = random.Random(SEED)
    words = ["".join(rng.choices("etaoinshrdlucmfwypvbgk", k=rng.randint(3, 9))) for _ in range(500)]
    for number in range(count):
        event = {"id": rng.getrandbits(40), "type": rng.choice(_EVENTS), "price": rng.randrange(10**5) / 100}
        text = json.dumps({**event, "text": " ".join(rng.choices(words, k=64))}, separators=(",", ":"))
        yield Record(
            text[: rng.randint(100, 300) - 2].encode() + b'"}',
            key=f"{rng.choice(words)}-{number}".encode(),
            headers=(
                (b"trace-id", rng.randbytes(rng.choice((8, 16))).hex().encode()),
                (b"source", rng.choice(_SERVICES).encode()),
                (b"schema", b"v%d" % rng.randint(1, 20)),
            ),
        )


def generate_tuples(count: int) -> list[tuple[bytes, bytes, list[tuple[str, bytes]]]]:
    """Return the same records for `odradek.protocol.records.builder`, which is faster than the tests' encoder."""
    return [
        (each.key, each.value, [(name.decode(), value) for name, value in each.headers]) for each in generate(count)
    ]


def write(path: Path) -> None:
    """Write one line per record: key, value, and header names and values, separated by tabs."""
    lines = (
        b"\t".join([record.key, record.value, *(part for header in record.headers for part in header)]) + b"\n"
        for record in generate(FILE_RECORDS)
    )
    path.write_bytes(b"".join(lines))


if __name__ == "__main__":
    write(Path(sys.argv[1]))
