"""Stores the tenants of a partition's producers, for which Kafka's producer snapshot has no place.

Without them, a tenant would get a new share of the producer id limit after each restart. The data is a JSON object with
the log end offset and a list of `[tenant, sender, producer ids]`. It affects only accounting and the retention of
tenants, so the file is not fsynced, and a damaged one is ignored.
"""

from __future__ import annotations

import json
import logging
import os.path
from collections.abc import Iterable, Mapping

from odradek.storage.env.fs import FileSystem
from odradek.storage.errors import DiskFull
from odradek.storage.limits import ResourceLimit
from odradek.storage.producers.state import ProducerStateEntry, ProducerStateManager
from odradek.storage.segment.names import PRODUCER_TENANTS_FILE

logger = logging.getLogger(__name__)

MAX_TENANTS_FILE_BYTES = 64 * 1024 * 1024


def encode_tenants(entries: Iterable[ProducerStateEntry], end_offset: int) -> bytes:
    """Encode the tenants of the producers of a log that ends at `end_offset`. The result is empty if none is known."""
    groups: dict[tuple[str, str], list[int]] = {}
    for entry in entries:
        if entry.tenant:
            groups.setdefault((entry.tenant, entry.sender), []).append(entry.producer_id)
    rows = [[*tenants, producer_ids] for tenants, producer_ids in groups.items()]
    return json.dumps({"end_offset": end_offset, "producers": rows}, separators=(",", ":")).encode() if rows else b""


def restore_tenants(entries: Mapping[int, ProducerStateEntry], data: bytes) -> None:
    """Apply a result of `encode_tenants`, which may be older than the entries.

    Args:
        entries: The loaded producers by id.
        data: The encoded tenants.
    """
    if not data:
        return
    try:
        content = json.loads(data)
        for tenant, sender, producer_ids in content["producers"]:
            for entry in filter(None, map(entries.get, producer_ids)):
                entry.tenant = str(tenant)
                if entry.last_offset < content["end_offset"]:  # otherwise another tenant may have written since
                    entry.sender = str(sender)
    except (ValueError, TypeError, KeyError, RecursionError) as error:
        logger.warning("ignoring damaged tenants of producers reason=%r", error)


def should_save_tenants(limit: ResourceLimit) -> bool:
    """Return whether over a tenth of the producer id limit is in use. Ordinary brokers never write the files."""
    return limit.used > limit.maximum // 10


def save_tenants(fs: FileSystem, directory: str, manager: ProducerStateManager) -> None:
    """Write the file if a producer has been added, unless the broker has few producers.

    Args:
        directory: The partition directory.
    """
    if manager.has_unsaved_tenants and should_save_tenants(manager.limit):
        data = encode_tenants(manager.producers.values(), manager.map_end_offset)
        path = os.path.join(directory, PRODUCER_TENANTS_FILE)
        try:
            fs.write_file(path, data, sync=False)
        except DiskFull:
            fs.unlink(path)
        else:
            manager.has_unsaved_tenants = False
