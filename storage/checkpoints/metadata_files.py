"""Metadata files in log directories and partition directories.

`meta.properties` identifies a log directory, in Java properties format. Version 1 has `cluster.id`, `node.id` and
`directory.id`. Version 0 has `broker.id` instead of `node.id` and no directory ID. Both are read; version 1 is written.

`partition.metadata` holds a partition's topic ID in two lines, `version: 0` and `topic_id: <22 base64url characters>`,
without a trailing newline.

`.kafka_cleanshutdown` is present at startup only if every log in the directory was closed cleanly.
"""

from __future__ import annotations

import json
import os.path
from typing import NamedTuple

from odradek._properties import format_properties, parse_properties
from odradek.protocol.uuids import format_uuid, parse_uuid
from odradek.storage.checkpoints.checkpoint_file import TMP_SUFFIX, read_bounded, replace_file
from odradek.storage.env.fs import FileSystem
from odradek.storage.errors import CorruptCheckpoint
from odradek.storage.segment.names import CLEAN_SHUTDOWN_FILE, META_PROPERTIES, PARTITION_METADATA, parse_segment_file

CLEAN_SHUTDOWN_VERSION = 0


def write_clean_shutdown(fs: FileSystem, directory: str, broker_epoch: int) -> None:
    """Durably write the clean shutdown file. This must be the last write to the directory.

    Args:
        directory: Log directory path.
        broker_epoch: Epoch to record, or -1 if unknown.
    """
    content = json.dumps({"version": CLEAN_SHUTDOWN_VERSION, "brokerEpoch": broker_epoch}, separators=(",", ":"))
    replace_file(fs, os.path.join(directory, CLEAN_SHUTDOWN_FILE), content.encode())


def has_clean_shutdown(fs: FileSystem, directory: str) -> bool:
    """Return whether the log directory contains a clean shutdown file.

    Args:
        directory: Log directory path.
    """
    return fs.exists(os.path.join(directory, CLEAN_SHUTDOWN_FILE))


def remove_clean_shutdown(fs: FileSystem, directory: str) -> bool:
    """Durably remove the clean shutdown file, so that a crash during loading triggers recovery.

    Args:
        directory: Log directory path.

    Returns:
        Whether the file existed.
    """
    if not has_clean_shutdown(fs, directory):
        return False
    fs.unlink(os.path.join(directory, CLEAN_SHUTDOWN_FILE))
    fs.sync_dir(directory)
    return True


def holds_log(fs: FileSystem, path: str) -> bool:
    """Return whether a directory has files of a log. A name such as `backup-2024` does not prove that it is one."""
    return any(
        entry.name.startswith(PARTITION_METADATA) or parse_segment_file(entry.name) for entry in fs.list_dir(path)
    )


def is_same_topic_id(stored: bytes, expected: bytes) -> bool:
    """Return whether `stored` is `expected`, possibly damaged. IDs are random, so a similar one is no other topic's."""
    return sum(map(int.__ne__, stored, expected)) <= 4


def read_partition_metadata(fs: FileSystem, directory: str) -> bytes | None:
    """Read the `partition.metadata` file in `directory`.

    Args:
        directory: Partition directory path.

    Returns:
        The 16-byte topic ID, or None if the file is missing or empty.

    Raises:
        CorruptCheckpoint: The file is malformed or has an unknown version.
    """
    path = os.path.join(directory, PARTITION_METADATA)
    content = _read_if_exists(fs, path)
    if not content.strip():
        return None
    try:
        lines = (line for line in content.decode("ascii").splitlines() if line.strip())
        fields = {name.strip(): value.strip() for name, value in (line.split(":", 1) for line in lines)}
        if fields["version"] != "0":
            raise CorruptCheckpoint(path, f"unsupported version {fields['version']}")
        return parse_uuid(fields["topic_id"])
    except (ValueError, KeyError) as error:
        raise CorruptCheckpoint(path, "is malformed") from error


def format_partition_metadata(topic_id: bytes) -> bytes:
    """Return the contents of a `partition.metadata` file with this `topic_id`."""
    return f"version: 0\ntopic_id: {format_uuid(topic_id)}".encode("ascii")


def write_partition_metadata(fs: FileSystem, directory: str, topic_id: bytes) -> None:
    """Atomically write `partition.metadata` without an fsync.

    Creating a topic must not cost one fsync per partition. The log's first flush makes the file durable. If power fails
    before that flush, the topic ID is taken from `first-flushes` or from the metadata log.

    Args:
        directory: Partition directory path.
        topic_id: The 16-byte topic ID.
    """
    path = os.path.join(directory, PARTITION_METADATA)
    fs.write_file(path + TMP_SUFFIX, format_partition_metadata(topic_id), sync=False)
    fs.rename(path + TMP_SUFFIX, path)


class MetaProperties(NamedTuple):
    """The contents of `meta.properties`. `directory_id` is None in files written by older brokers."""

    cluster_id: str
    node_id: int
    directory_id: bytes | None


def read_meta_properties(fs: FileSystem, directory: str) -> MetaProperties | None:
    """Read the `meta.properties` file in `directory`.

    Args:
        directory: Log directory path.

    Returns:
        The properties, or None if the file is missing or empty.

    Raises:
        CorruptCheckpoint: The file is malformed or lacks a required key.
    """
    path = os.path.join(directory, META_PROPERTIES)
    content = _read_if_exists(fs, path)
    if not content.strip():
        return None
    try:
        fields = _parse_properties(content)
        node_id = fields.get("node.id", fields.get("broker.id"))
        if node_id is None:
            raise CorruptCheckpoint(path, "has no node.id")
        directory_id = fields.get("directory.id")
        return MetaProperties(fields["cluster.id"], int(node_id), parse_uuid(directory_id) if directory_id else None)
    except (ValueError, KeyError) as error:
        raise CorruptCheckpoint(path, "is malformed") from error


def has_zookeeper_format(fs: FileSystem, directory: str) -> bool:
    """Return whether `meta.properties` has version 0, which only ZooKeeper-based brokers create.

    Args:
        directory: A log directory that `read_meta_properties` has accepted.
    """
    return _parse_properties(_read_if_exists(fs, os.path.join(directory, META_PROPERTIES))).get("version") == "0"


def write_meta_properties(fs: FileSystem, directory: str, properties: MetaProperties) -> None:
    """Atomically write a version 1 `meta.properties` file to `directory`. Blocks on disk I/O.

    Args:
        directory: Log directory path.
        properties: The IDs to store. `directory.id` is omitted if it is None.

    Raises:
        OSError: The file could not be replaced.
    """
    fields = {"cluster.id": properties.cluster_id}
    if properties.directory_id is not None:
        fields["directory.id"] = format_uuid(properties.directory_id)
    fields |= {"node.id": str(properties.node_id), "version": "1"}
    replace_file(fs, os.path.join(directory, META_PROPERTIES), format_properties(fields))


def _read_if_exists(fs: FileSystem, path: str) -> bytes:
    try:
        return read_bounded(fs, path)
    except FileNotFoundError:
        return b""


def _parse_properties(content: bytes) -> dict[str, str]:
    return {entry.key: entry.value for entry in parse_properties(content.decode("latin-1"))}
