"""Small log directories written by a real broker, ways to damage them, and an oracle for what must survive.

The oracle parses files with `tests.support.formats.batches`, which shares no code with the broker.
"""

from __future__ import annotations

import json
import random
import re
import shutil
from collections.abc import Iterable, Iterator
from itertools import accumulate, pairwise
from pathlib import Path
from typing import Any, NamedTuple

from tests.support.brokers.process import BrokerProcess
from tests.support.brokers.sample_data import NOW, connect
from tests.support.clients import cli
from tests.support.clients.admin import delete_records
from tests.support.clients.offsets import commit
from tests.support.clients.raw_client import eventually
from tests.support.clients.transactional_producer import RawProducer, wait_for_markers
from tests.support.clients.transactions import is_abort
from tests.support.faults.corruption import batch_positions
from tests.support.formats import batches
from tests.support.formats.batches import Batch, Record

EVENTS, OFFSETS, METADATA = "events-0", "__consumer_offsets-0", "__cluster_metadata-0"
LOGS = (EVENTS, OFFSETS, "__transaction_state-0", METADATA)
LOG_START_OFFSET = 1
PROPERTIES = {
    "offsets.topic.num.partitions": "1",
    "transaction.state.log.num.partitions": "1",
    "log.cleaner.enable": "false",
    "log.flush.interval.messages": "1",
    "log.flush.offset.checkpoint.interval.ms": "50",
    "log.index.size.max.bytes": "1024",
    "replica.high.watermark.checkpoint.interval.ms": "3600000",  # it must also be written with the recovery points
    "log.initial.task.delay.ms": "0",
}
BATCH_FIELD_SIZES = (8, 4, 4, 1, 4, 2, 4, 8, 8, 8, 2, 4, 4)
ENTRY_FIELD_SIZES = {
    ".index": (4, 4),
    ".timeindex": (8, 4),
    ".txnindex": (2, 8, 8, 8, 8),
    ".snapshot": (2, 4, 4, 8, 2, 4, 8, 4, 8, 4, 8),
}

Image = dict[str, bytes]
"""The contents of a log directory by relative path."""


def read_image(root: Path) -> Image:
    return {str(path.relative_to(root)): path.read_bytes() for path in sorted(root.rglob("*")) if path.is_file()}


def write_image(root: Path, image: Image) -> Path:
    shutil.rmtree(root, ignore_errors=True)
    for name in LOGS:
        (root / name).mkdir(parents=True)
    for name, content in image.items():
        (root / name).write_bytes(content)
    return root


def create_images(directory: Path) -> dict[str, Image]:
    """Return fully flushed directories after a "clean" and an "unclean" shutdown."""
    broker = BrokerProcess(directory, {**PROPERTIES, "metadata.log.max.record.bytes.between.snapshots": "1"})
    root = broker.data_directory
    try:
        broker.start()
        with connect(broker) as client:
            commit(client, "first", "__consumer_offsets", 0)
        eventually(lambda: len(list(root.glob(f"{METADATA}/*.checkpoint"))) > 1, what="a metadata snapshot")
        del broker.properties["metadata.log.max.record.bytes.between.snapshots"]
        broker.restart()
        with connect(broker) as client:
            client.create_topic("events", internal_segment_bytes="1024", index_interval_bytes="150")
            _produce(broker)
            delete_records(client, "events", LOG_START_OFFSET)
        broker.restart()
        _produce(broker)

        def read_if_flushed() -> Image | None:
            broker.pause()  # the files are now as SIGKILL would leave them
            try:
                image = read_image(root)
            except FileNotFoundError:  # the signal had not arrived yet
                return None
            finally:
                broker.resume()
            lines = (
                (image["recovery-point-offset-checkpoint"] + image["replication-offset-checkpoint"])
                .decode()
                .splitlines()
            )
            is_flushed = all(
                lines.count(f"{log[:-2]} 0 {end_offset(log_batches(image, log))}") == 2 for log in LOGS[:-1]
            )
            return image if is_flushed and not any(name.endswith(".journal") for name in image) else None

        unclean = eventually(read_if_flushed, what="the recovery points")
    finally:
        broker.close()
    images = {"clean": read_image(root), "unclean": unclean}
    old_snapshots = [name for name in unclean if name.startswith(METADATA) and name.endswith(".checkpoint")][1:-1]
    return {
        shutdown: {
            name: content[:1200] if name.endswith("index") else content  # less preallocated space to copy
            for name, content in image.items()
            if name not in old_snapshots and not name.endswith(".tmp")
        }
        for shutdown, image in images.items()
    }


def _produce(broker: BrokerProcess) -> None:
    """Write overlapping transactions with alternating outcomes, between plain and compressed batches."""
    records = [Record(b"plain-%d" % number, timestamp=NOW) for number in range(3)]
    with connect(broker) as client:
        client.append("events", batches.build(records))
        one, two = RawProducer(client, "one").init(), RawProducer(client, "two").init()
        for is_commit in (False, True):
            outcomes = ((one, is_commit), (two, not is_commit))
            for producer, outcome in outcomes:
                producer.add_partitions("events", 0)
                producer.send("events", *["committed" if outcome else "aborted"] * 2)
            client.append("events", batches.build(records, codec=batches.GZIP))
            for producer, outcome in outcomes:
                assert producer.finish(commit=outcome) == 0
            commit(client, "readers", "events", wait_for_markers(client, "events"))
        client.append("events", batches.build(records))


# --- damage


class Damage(NamedTuple):
    """Replaces the bytes from `start` to `end` of a file with `data`."""

    name: str
    start: int
    end: int
    data: bytes

    def apply(self, image: Image) -> Image:
        content = image[self.name]
        return {**image, self.name: content[: self.start] + self.data + content[self.end :]}


def locate_batches(image: Image, log: str) -> list[tuple[str, int, Batch]]:
    """Return the file, position and contents of each batch of a log."""
    located = []
    for name in sorted(image):
        if re.fullmatch(rf"{log}/\d+\.log", name):
            parsed = batches.parse(image[name])
            positions = accumulate((len(batch.raw) for batch in parsed), initial=0)
            located += [(name, position, batch) for position, batch in zip(positions, parsed, strict=False)]
    return located


def generate_damage(image: Image, rng: random.Random) -> Iterator[Damage]:
    """Flip a bit in each header field and in sampled payload bytes of each file type, and destroy longer ranges."""

    def flip(name: str, start: int, sizes: Iterable[int]) -> Iterator[Damage]:
        for first, end in pairwise(accumulate(sizes, initial=start)):
            position = rng.choice((end - 1, rng.randrange(first, end)))  # favours plausible values
            yield Damage(name, position, position + 1, bytes([image[name][position] ^ 1 << rng.randrange(8)]))

    for log in LOGS:
        located = locate_batches(image, log)
        targets = [rng.choice(located[:-1]), located[-1]]
        if log == EVENTS:
            markers = [entry for entry in located if entry[2].attributes & batches.CONTROL]
            targets += [
                rng.choice([entry for entry in markers if is_abort(entry[2]) == kind]) for kind in (True, False)
            ]
        for name, start, batch in targets:
            payload_size, end = len(batch.raw) - batches.HEADER_SIZE, start + len(batch.raw)
            yield from flip(name, start, (*BATCH_FIELD_SIZES, 9, payload_size - 9))
            yield Damage(name, start, end, rng.randbytes(end - start))
            end = min(end + 30, len(image[name]))
            yield Damage(name, start, end, bytes(end - start))
            yield Damage(name, start + rng.choice((0, 30)), len(image[name]), b"")
    for suffix, sizes in ENTRY_FIELD_SIZES.items():
        names = [name for name in image if name.startswith(EVENTS) and name.endswith(suffix)]
        yield from flip(rng.choice([name for name in names if len(image[name]) >= sum(sizes)]), 0, sizes)
    snapshots = [name for name in image if name.endswith(".checkpoint")]
    for name in snapshots:
        yield from flip(name, 0, [len(image[name])])
    name = max(name for name in snapshots if name.startswith(METADATA))
    yield from flip(name, rng.choice(batch_positions(image[name])), BATCH_FIELD_SIZES)
    for name, content in image.items():
        is_text = name.endswith(("-checkpoint", ".metadata", ".properties", "quorum-state", "cleanshutdown"))
        if is_text and not name.startswith(LOGS[1:3]):
            for field in re.finditer(rb"[\w.-]+", content):
                yield from flip(name, field.start(), [len(field[0])])
        elif name.endswith("flushed-offset"):
            yield from flip(name, 0, (8, 1, 4))


# --- the oracle


def log_batches(image: Image, log: str) -> list[Batch]:
    return [batch for _, _, batch in locate_batches(image, log)]


def offsets_of(batch: Batch) -> range:
    return range(batch.base_offset, batch.base_offset + batch.last_offset_delta + 1)


def end_offset(stored: list[Batch]) -> int:
    return offsets_of(stored[-1]).stop


def intact_batches(original: Image, damaged: Image, log: str) -> list[Batch]:
    """Return the batches of which no byte has changed."""
    return [
        batch
        for name, position, batch in locate_batches(original, log)
        if damaged.get(name, b"").startswith(batch.raw, position)
    ]


def repair(*arguments: str | Path) -> tuple[int, list[dict[str, Any]]]:
    """Run `odradek repair`, and return its exit status and the changes."""
    result = cli.run_unchecked("repair", "--json", "--jobs", "1", *map(str, arguments))
    return result.code, [json.loads(line) for line in result.out.splitlines()[:-1]]


def reported_offsets(changes: list[dict[str, Any]], kind: str, log: str) -> set[int]:
    rows = [row for row in changes if row["type"] == kind and f"/{log}/" in row["path"]]
    return {offset for row in rows for offset in range(row["firstOffset"], row["lastOffset"] + 1)}
