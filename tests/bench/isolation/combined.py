"""Several attacks at the same time: a full state budget, floods of requests and responses, and compaction."""

import time
from functools import partial

from odradek.protocol.records.builder import encode_record
from tests.bench.harness.requests import MIB, now_ms
from tests.bench.isolation.case import Case
from tests.bench.isolation.tenants import deploy
from tests.support.clients.raw_client import RawClient
from tests.support.faults.bombs import build_bomb
from tests.support.faults.tenant_attacks.areas import network, queues, state
from tests.support.faults.tenant_attacks.deployment import REQUEST_MEMORY, STATE_MEMORY
from tests.support.faults.tenant_attacks.registry import Area
from tests.support.formats import batches

KEY_COUNT = 1_500_000
"""More than the dedupe buffer of a 512 MB container holds."""
KEYS_PER_BATCH = 30_000
BOMB_SIZES = (103_000_000, 63_000_000, 31_900_000, 15_900_000, 4_000_000)
COMPACTED = {"cleanup.policy": "compact", "segment.ms": "600000"}
FLOOD_S = 5
COMPACTION_TIMEOUT_S = 120
AREA = Area(configure=lambda node: node.properties.update({"log.cleaner.backoff.ms": "200"}))


def _write_distinct_keys(client: RawClient, topic: str, timestamp: int) -> None:
    section = b"".join(encode_record(index, 0, b"####%08d" % index, b"v") for index in range(KEYS_PER_BATCH))
    header = {"count": KEYS_PER_BATCH, "last_offset_delta": KEYS_PER_BATCH - 1}
    header |= {"base_timestamp": timestamp, "max_timestamp": timestamp}
    for number in range(KEY_COUNT // KEYS_PER_BATCH):
        client.append(topic, batches.build([], section=section.replace(b"####", b"%04d" % number), **header))


def _produce_largest_bomb(client: RawClient, topic: str) -> tuple[bytes, int]:
    """Produce the largest bomb that the topic accepts. Return the batch and its decompressed size in bytes."""
    for size in BOMB_SIZES:
        bomb = build_bomb("value", batches.ZSTD, size)
        if client.produce(topic, bomb).error_code == 0:
            return bomb, size
    raise AssertionError("the topic rejected every bomb")


def _compact_bomb(client: RawClient, topic: str) -> None:
    client.append(topic, batches.build([batches.Record(key=b"roll", timestamp=now_ms() + 700_000)]))
    time.sleep(FLOOD_S)
    deadline = time.monotonic() + COMPACTION_TIMEOUT_S
    while batches.parse(client.fetch(topic, 0, max_bytes=1).records)[0].count > 2:
        assert time.monotonic() < deadline, "the bomb was not compacted"
        time.sleep(0.5)


def attack_together(case: Case) -> None:
    """The broker and the cleaner also decompress the largest batch that a default topic accepts."""
    with deploy(case, AREA) as run, run.attacker as attacker:
        deployment, client = run.deployment, run.connect()
        compacted = attacker.create_topic(1, configs=COMPACTED)
        plain = attacker.create_topic(1)
        bomb, _ = _produce_largest_bomb(client, compacted)
        _write_distinct_keys(client, compacted, now_ms())
        describe = network.build_describe_request(attacker, 2 * MIB)
        request_bytes = deployment.read_maximum(REQUEST_MEMORY)
        with run.measure("filling the state budget"):
            state.commit_long_metadata(attacker, deployment.read_maximum(STATE_MEMORY))
        with run.measure("full state budget, request floods and compaction"):
            network.open_large_fetch_sessions(attacker, request_bytes)
            attacker.flood([queues.build_large_request(attacker)], 6)
            for _ in range(request_bytes // 2 // MIB):
                attacker.send_unread(describe * 4)
            network.send_partial_frames(attacker, request_bytes)
            for _ in range(4):
                attacker.repeat(partial(run.connect().append, plain, bomb), pause_s=0.1)
            _compact_bomb(client, compacted)
        run.check_neighbour()


def send_large_batches(case: Case) -> None:
    """With a full state budget, write and compact the largest batches that any topic config allows."""
    configs = {"max.message.bytes": str(1 << 30)}
    with deploy(case, AREA) as run, run.attacker as attacker:
        client = run.connect()
        compacted = attacker.create_topic(1, configs=configs | COMPACTED)
        uncompressed = attacker.create_topic(1, configs=configs | {"compression.type": "uncompressed"})
        bomb, size = _produce_largest_bomb(client, compacted)
        large_batch = batches.from_values(bytes(size), timestamp=now_ms())
        with run.measure("filling the state budget"):
            state.commit_long_metadata(attacker, run.deployment.read_maximum(STATE_MEMORY))
        with run.measure(f"full state budget, batches of {size / 1e6:.0f} MB and compaction"):
            for batch in (large_batch, *[bomb] * 4):
                attacker.repeat(partial(run.connect().append, uncompressed, batch), pause_s=1)
            _compact_bomb(client, compacted)
        run.check_neighbour()
