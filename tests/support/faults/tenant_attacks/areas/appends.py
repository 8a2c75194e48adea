"""Attacks with topic configs that make appends expensive."""

import random
from functools import partial

import pytest

from odradek._platform import get_direct_io_alignment
from odradek.broker.api.produce.validation import RECOMPRESSION_SLOTS
from tests.support.faults.tenant_attacks.deployment import REQUEST_MEMORY, Tenant
from tests.support.faults.tenant_attacks.neighbour import build_batch
from tests.support.faults.tenant_attacks.registry import Area, grows, is_served
from tests.support.formats import batches

BATCH_BYTES = 256 * 1024

AREA = Area({REQUEST_MEMORY: 64 * BATCH_BYTES})


@AREA.attack(REQUEST_MEMORY, grows("kafka_server_brokertopicmetrics_bytesin_total", BATCH_BYTES))
def fill_tail_caches(attacker: Tenant, maximum: int) -> None:
    with attacker.deployment.leader.properties_path.open() as file:
        if get_direct_io_alignment(file.fileno()) is None:
            pytest.skip("the file system of the test directory does not support O_DIRECT")
    count = maximum // 2 // BATCH_BYTES  # twice what the caches hold
    topic = attacker.create_topic(count, configs={"preallocate": "true", "segment.bytes": str(1 << 20)})
    client, batch = attacker.connect(), build_batch(bytes(BATCH_BYTES))
    for partition in range(count):
        client.append(topic, batch, partition)


@AREA.attack(RECOMPRESSION_SLOTS, is_served)
def recompress_at_the_highest_level(attacker: Tenant, maximum: int) -> None:
    topic = attacker.create_topic(1, configs={"compression.type": "gzip", "compression.gzip.level": "9"})
    part = random.Random(0).randbytes(20_000).hex().encode()  # gzip cannot refer back this far, so the batch grows
    batch = build_batch(30 * part, codec=batches.ZSTD)
    for _ in range(maximum + 1):
        attacker.repeat(partial(attacker.connect().append, topic, batch))
