"""Attacks with topic configs that make appends expensive."""

import random
from functools import partial

import pytest

from odradek._platform import get_direct_io_alignment
from tests.support.faults.tenant_attacks.deployment import Tenant
from tests.support.faults.tenant_attacks.neighbour import build_batch
from tests.support.faults.tenant_attacks.registry import Area, Evidence
from tests.support.formats import batches

BATCH_BYTES = 256 * 1024

AREA = Area({"odradek.log.tail.caches.max.bytes": 16 * BATCH_BYTES})


@AREA.attack("odradek.log.tail.caches.max.bytes", evidence=Evidence.SLOTS, needs_single_node=True)
def fill_tail_caches(attacker: Tenant, maximum: int) -> None:
    with attacker.deployment.leader.properties_path.open() as file:
        if get_direct_io_alignment(file.fileno()) is None:
            pytest.skip("the file system of the test directory does not support O_DIRECT")
    count = 2 * maximum // BATCH_BYTES
    topic = attacker.create_topic(count, configs={"preallocate": "true", "segment.bytes": str(1 << 20)})
    client, batch = attacker.connect(), build_batch(bytes(BATCH_BYTES))
    for partition in range(count):
        client.append(topic, batch, partition)


@AREA.attack("recompressed.requests", evidence=Evidence.SLOTS)
def recompress_at_the_highest_level(attacker: Tenant, maximum: int) -> None:
    topic = attacker.create_topic(1, configs={"compression.type": "gzip", "compression.gzip.level": "9"})
    part = random.Random(0).randbytes(20_000).hex().encode()  # gzip cannot refer back this far, so the batch grows
    batch = build_batch(30 * part, codec=batches.ZSTD)
    for _ in range(maximum + 1):
        attacker.repeat(partial(attacker.connect().append, topic, batch))
