"""The backup state of a single node.

It is stored as config records in the metadata log. It therefore persists across restarts, and a copy of the log
directories contains the state at the time of that copy.
"""

import json
from typing import NamedTuple

from odradek.broker.metadata.image import BACKUP_RESOURCE, MetadataImage
from odradek.broker.metadata.snapshot import config_records

MAX_HISTORY_LENGTH = 100
_RESOURCE = (BACKUP_RESOURCE, "")


class BackupState(NamedTuple):
    """Each field is stored as a JSON value, under its name with dots. Times are epoch milliseconds, or 0 for never.

    Attributes:
        last_backup_ms: The time of the cut of the last successful backup.
        failure: Why the latest backup has failed, according to its client, or an empty string.
        max_log_bytes: The total size of the logs up to which the last destination has space, or 0 if it is unknown.
        history: A version vector: the number of backups that each broker process has started, by a random process id,
            oldest first. Log directories whose count is lower than a backup's were copied before that backup.
        restored_ms: The time of the last restore or metadata reconstruction.
    """

    last_backup_ms: int = 0
    failure: str = ""
    max_log_bytes: int = 0
    history: dict[str, int] = {}
    restored_ms: int = 0


def get_backup_state(image: MetadataImage) -> BackupState:
    """Return the stored state."""
    stored = {key.replace(".", "_"): value for key, value in image.configs.get(_RESOURCE, {}).items()}
    return BackupState(**{name: json.loads(stored[name]) for name in BackupState._fields if name in stored})


def get_restored_ms(image: MetadataImage) -> int:
    """Return `BackupState.restored_ms`, fast enough for every offset commit."""
    stored = image.configs.get(_RESOURCE)
    return int(stored.get("restored.ms", 0)) if stored else 0


def set_backup_state(**fields: object) -> list[object]:
    """Return the metadata records that change some fields of `BackupState`."""
    return [*config_records(_RESOURCE, [(name.replace("_", "."), json.dumps(value)) for name, value in fields.items()])]


def count_backup(image: MetadataImage, process_id: str) -> list[object]:
    """Return the metadata records that add a backup to `BackupState.history`."""
    history = dict(list(get_backup_state(image).history.items())[1 - MAX_HISTORY_LENGTH :])
    return set_backup_state(history=history | {process_id: history.get(process_id, 0) + 1})


def mark_rollback(now_ms: int) -> list[object]:
    """Return the metadata records that let the next backup replace those that were taken before `now_ms`."""
    return set_backup_state(restored_ms=now_ms, failure="")
