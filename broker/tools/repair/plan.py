"""The changes that a repair makes, as reported to the operator and as applied to small files."""

from __future__ import annotations

import os
from collections.abc import Iterable
from typing import TYPE_CHECKING, NamedTuple

from odradek.broker.tools.verify.startup import replay_journal
from odradek.storage.checkpoints.checkpoint_file import replace_file
from odradek.storage.env.fs import FileSystem
from odradek.storage.journal.files import list_journal_files
from odradek.storage.segment.names import META_PROPERTIES
from odradek.storage.segment.quarantine import quarantine

if TYPE_CHECKING:
    from odradek.broker.tools.inventory import Progress


class RepairError(Exception):
    """A directory or log cannot be repaired. The message includes the remedy."""


class Change(NamedTuple):
    """One line of the report."""

    kind: str
    """`lost`, `aborted`, `restored`, `rebuilt`, `removed` or `unrepaired`."""
    path: str
    description: str
    position: int | None = None
    offsets: range | None = None


def replay_journals(fs: FileSystem, log_dirs: Iterable[str], progress: Progress) -> list[Change]:
    """Replay and remove the journals before a tool rewrites logs, because their entries refer to byte positions.

    As at startup, the unflushed data of every log is first written again, without any change.
    The journals are saved, because damage to other files can keep an entry from being replayed.

    Raises:
        OSError, StorageFailure: A journal is still needed, so no log may be changed.
    """
    changes = []
    for log_dir in log_dirs:
        for path in list_journal_files(fs, log_dir):
            save_original(fs, path)
        with progress("syncing", len(fs.list_dir(log_dir))) as counter:
            restored_bytes = replay_journal(fs, log_dir, rewrites_logs=True, on_rewrite=counter.advance).restored_bytes
        if restored_bytes:
            changes.append(Change("restored", log_dir, f"{restored_bytes} bytes that only the journal holds"))
    return changes


def replace_saving_original(fs: FileSystem, path: str, content: bytes | None) -> None:
    """Save a file if it exists, then atomically replace it, or remove it if `content` is None."""
    save_original(fs, path)
    if content is None:
        fs.unlink(path)
        fs.sync_dir(os.path.dirname(path))
    else:
        replace_file(fs, path, content)


def save_original(fs: FileSystem, path: str) -> None:
    """Durably copy a file, if it exists, to a place that Odradek and Kafka ignore."""
    if not fs.exists(path):
        return
    if not fs.exists(os.path.join(os.path.dirname(path), META_PROPERTIES)):
        quarantine(fs, path, link=os.link)
        return
    # Kafka does not start if a log directory contains a subdirectory that is not a partition.
    number = 1
    while fs.exists(target := f"{path}.{number}.original"):
        number += 1
    replace_file(fs, target, fs.read_file(path))
