"""The time of a single node's last complete backup. It is in the metadata, so that it survives a restart."""

from odradek.broker.metadata.image import BACKUP_RESOURCE, MetadataImage
from odradek.broker.metadata.snapshot import config_records

_RESOURCE, _KEY = (BACKUP_RESOURCE, ""), "last.backup.ms"


def get_last_backup_ms(image: MetadataImage) -> int:
    """Return the time of that backup's cut in epoch milliseconds, or 0 if there has been no backup."""
    return int(image.configs.get(_RESOURCE, {}).get(_KEY, 0))


def set_last_backup_ms(time_ms: int) -> list[object]:
    """Return the metadata records that store the time."""
    return [*config_records(_RESOURCE, [(_KEY, str(time_ms))])]
