"""The batches of a source log that has everything that a local log never has."""

import random

from tests.support.clients.transactions import marker
from tests.support.formats import batches
from tests.support.sim.logs import NOW

TRANSACTIONAL, CONTROL = 0x10, 0x20
PRODUCER_ID = 7
GAPS = (0, 0, 0, 0, 0, 0, 1, 1000, 2**30, 2**31 - 2, 2**31, 2**40)


def data_batch(offset: int, epoch: int = 0, *, size: int = 200, timestamp: int = NOW, **fields: int) -> bytes:
    """Return a batch of one record."""
    record = batches.Record(key=b"k", value=b"v" * size, timestamp=timestamp)
    return batches.build([record], base_offset=offset, partition_leader_epoch=epoch, **fields)


def producer_batch(offset: int, epoch: int = 0, *, attributes: int = 0, producer_epoch: int = 3) -> bytes:
    """Return the batch of PRODUCER_ID that has sequence number 0."""
    return data_batch(
        offset, epoch, attributes=attributes, producer_id=PRODUCER_ID, producer_epoch=producer_epoch, base_sequence=0
    )


def marker_batch(offset: int, epoch: int = 0, *, is_commit: bool = False) -> bytes:
    """Return a marker of PRODUCER_ID."""
    data = marker(producer_id=PRODUCER_ID, is_commit=is_commit, offset=offset, timestamp=NOW, producer_epoch=3)
    return data[:12] + epoch.to_bytes(4) + data[16:]


def sparse_log(seed: int) -> list[bytes]:
    """Return batches in epochs below 5 with gaps, some of them empty or large, that end in an open transaction."""
    rng, result = random.Random(seed), []
    offset = (2**40, 5, 0)[seed % 3]
    for index in range(40):
        epoch = index // 10
        choices = (
            data_batch(offset, epoch),
            data_batch(offset, epoch, size=3000),
            data_batch(offset, epoch, section=b"", count=0, last_offset_delta=rng.choice((0, 9, 2**31 - 1))),
            producer_batch(offset, epoch, attributes=TRANSACTIONAL),
            marker_batch(offset, epoch, is_commit=rng.random() < 0.5),
        )
        result.append(rng.choice(choices))
        offset = batches.parse(result[-1])[0].next_offset + rng.choice(GAPS)
    return [*result, producer_batch(offset, 4, attributes=TRANSACTIONAL)]
