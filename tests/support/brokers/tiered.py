"""Tiered storage on a `file://` store: broker properties, topics and waits."""

from __future__ import annotations

from collections.abc import Container
from pathlib import Path

from tests.support.brokers.process import BrokerProcess
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.formats import batches

SEGMENT_BYTES = 1024 * 1024
"""The smallest segment.bytes."""
BATCH_BYTES = 400_000
"""Two such batches fit into a segment."""
TIERED_TOPIC = {"remote_storage_enable": "true", "segment_bytes": str(SEGMENT_BYTES), "local_retention_bytes": "1"}
"""Configs of a topic whose sealed segments are deleted locally as soon as they are copied."""


def tiered_properties(store: Path | str) -> dict[str, str]:
    """Return broker properties with short intervals for a store, given as a URL or as a directory to create."""
    if isinstance(store, Path):
        store.mkdir(parents=True, exist_ok=True)
        store = store.as_uri()
    return {
        "remote.log.storage.system.enable": "true",
        "odradek.object.store.url": store,
        "remote.log.manager.task.interval.ms": "100",
        "remote.log.manager.task.retry.backoff.ms": "20",
        "remote.log.manager.task.retry.backoff.max.ms": "200",
        "log.initial.task.delay.ms": "0",
        "log.retention.check.interval.ms": "100",
        "log.segment.delete.delay.ms": "0",
        "log.retention.ms": "-1",  # most tests use record timestamps in the past
    }


def store_directory(broker: BrokerProcess) -> Path:
    """Return the directory of a broker's `file://` store."""
    return Path(broker.properties["odradek.object.store.url"].removeprefix("file://"))


def create_tiered_topic(client: RawClient, name: str, partitions: int = 1, **configs: str) -> bytes:
    """Create a topic with TIERED_TOPIC and further configs (dots written as underscores), and return its id."""
    return client.create_topic(name, partitions, **TIERED_TOPIC | configs)


def fill_segments(client: RawClient, topic: str, count: int, partition: int = 0) -> int:
    """Append enough one-record batches to seal `count` segments of a new partition, two per segment, and one more.

    Returns:
        The offset of the last batch, which is the base offset of the active segment if the partition was empty.
    """
    batch = batches.of_size(BATCH_BYTES)
    return [client.append(topic, batch, partition) for _ in range(2 * count + 1)][-1]


def local_base_offsets(broker: BrokerProcess, topic: str, partition: int = 0) -> list[int]:
    """Return the base offsets of a partition's local segment files, in any log directory."""
    paths = (path for root in broker.log_directories for path in root.glob(f"{topic}-{partition}/*.log"))
    return sorted(int(path.stem) for path in paths)


def remote_objects(broker: BrokerProcess, topic: str, pattern: str = "**/*") -> list[Path]:
    """Return the objects of all incarnations of a topic, optionally only those that match, such as `0/*.log`."""
    paths = store_directory(broker).glob(f"{topic}-{'?' * 22}/{pattern}")
    return sorted(path for path in paths if path.is_file())


def remote_base_offsets(broker: BrokerProcess, topic: str, partition: int = 0) -> list[int]:
    """Return the base offsets of a partition's segments that have a manifest in the store."""
    return sorted(int(path.name[:20]) for path in remote_objects(broker, topic, f"{partition}/*.rsm-manifest"))


def wait_until_remote_only(broker: BrokerProcess, topic: str, offset: int, partition: int = 0) -> None:
    """Wait until no local segment holds an offset below `offset`, and the files of the deleted ones are unlinked."""
    name = f"{topic}-{partition}"
    eventually(
        lambda: min(local_base_offsets(broker, topic, partition), default=-1) >= offset,
        what=f"local deletion of {name} below offset {offset}",
    )
    # A shutdown leaves renamed files for the next startup, and `odradek verify` reports them.
    eventually(
        lambda: not any(any(root.glob(f"{name}/*.deleted")) for root in broker.log_directories),
        what=f"removal of the .deleted files of {name}",
    )


def append_numbered(client: RawClient, topic: str, count: int, partition: int = 0) -> int:
    """Append records whose values are their offsets, and return the last offset. With segment.ms=1, each one rolls."""
    start = client.end_offset(topic, partition)
    for offset in range(start, start + count):
        batch = batches.from_values(str(offset), timestamp=1_700_000_000_000 + 1000 * offset)
        assert client.append(topic, batch, partition) == offset
    return start + count - 1


def read_numbered(client: RawClient, topic: str, partition: int = 0, *, lost: Container[int] = ()) -> range:
    """Check every record of a partition that `append_numbered` has filled, and return the offsets.

    Only the offsets in `lost` may be missing.
    """
    offsets = range(client.start_offset(topic, partition), client.end_offset(topic, partition))
    fetched: list[batches.Batch] = []
    next_offset = offsets.start
    while next_offset < offsets.stop:
        result = client.fetch_across_tiers(topic, next_offset, partition)
        assert result.error_code == 0 and result.records, result
        fetched += batches.parse(result.records)
        next_offset = fetched[-1].next_offset
    fetched_offsets = [batch.base_offset for batch in fetched]
    expected = [offset for offset in offsets if offset not in lost or offset in fetched_offsets]
    assert fetched_offsets == expected, (fetched_offsets, offsets)
    for batch in fetched:
        assert batch.attributes & batches.CONTROL or batch.records()[0].value == b"%d" % batch.base_offset
    return offsets
