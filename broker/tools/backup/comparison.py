"""Decides whether a new backup may replace the previous one, and describes the damage in a backup."""

from __future__ import annotations

from odradek.broker.background.backup.archive import ArchiveReader, Manifest
from odradek.broker.background.backup.errors import BackupError
from odradek.broker.tools.backup.destination import Destination
from odradek.broker.tools.backup.download import verify_archive
from odradek.broker.tools.inventory import Progress

MAX_LISTED_RANGES = 5


def find_reason_to_keep(new: ArchiveReader, destination: Destination, progress: Progress) -> str:
    """Return the sentences that explain why the previous backup must be kept, or an empty string.

    Args:
        new: Has been read completely.
    """
    advice = f"If the broker has the intended data, {destination.acceptance_advice}."
    try:
        with destination.open_previous() as file:
            if file is None:
                return ""
            try:
                previous = ArchiveReader(file)
                if difference := _compare_origins(new.manifest, previous.manifest):
                    return f"{difference} Check that the data volume is mounted. {advice}"
                if new.damage:
                    verify_archive(previous, progress, "verifying the previous backup")
            except BackupError:  # it cannot be restored
                return ""
    except OSError as error:
        return f"The previous backup cannot be read: {error.strerror or error}. {advice}"
    return "The damage is newer than the previous backup." if set(new.damage) - set(previous.damage) else ""


def _compare_origins(new: Manifest, previous: Manifest) -> str:
    if previous.time_ms < new.restored_ms or new.descends_from(previous):
        return ""
    if new.cluster_id != previous.cluster_id:
        return f"The broker has the cluster id {new.cluster_id}, but the previous backup has {previous.cluster_id}."
    return f"The broker runs on a copy of {', '.join(new.log_dirs)} that was made before the previous backup."


def describe_damage(reader: ArchiveReader) -> str:
    """Return a sentence that names the damaged partitions and offsets, or an empty string."""
    names = [
        f"{tp} at offsets {offsets[0]}-{offsets[-1]}" if offsets else str(tp)
        for tp, offsets in reader.damage[:MAX_LISTED_RANGES]
    ]
    if len(reader.damage) > len(names):
        names.append(f"and {len(reader.damage) - len(names):,} more that `odradek backup verify --json` lists")
    return f"Records are damaged in {', '.join(names)}." if names else ""
