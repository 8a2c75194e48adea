"""Reads a broker's segment files with the tests' own batch parser."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from tests.support.formats import batches

CODECS = ("none", "gzip", "snappy", "lz4", "zstd")


def segment_paths(data_directory: Path, topic: str, partition: int = 0) -> Sequence[Path]:
    """Return the .log files of a partition in offset order."""
    return sorted((data_directory / f"{topic}-{partition}").glob("*.log"))


def stored_batches(data_directory: Path, topic: str, partition: int = 0) -> list[batches.Batch]:
    """Return all batches in a partition's segment files."""
    return [
        batch for path in segment_paths(data_directory, topic, partition) for batch in batches.parse(path.read_bytes())
    ]


def used_codecs(stored: Sequence[batches.Batch]) -> set[str]:
    """Return the names of the codecs used by batches.

    Clients skip compression when it would not shrink a batch, so "none" is reported only if no batch is compressed.
    """
    codecs = {CODECS[batch.codec] for batch in stored}
    return codecs - {"none"} or codecs
