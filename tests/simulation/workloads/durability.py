"""Checks in PostgreSQL that acknowledged records would survive a failover, without waiting for one."""

from __future__ import annotations

import struct

from tests.simulation.runtime.database import Database

_DIRECTORY_ENTRY = struct.Struct(">16siqq14x")  # topic id, partition, base offset and end offset
_QUERY = r"""
    SELECT p.checkpoint_offset, (
        SELECT encode(string_agg(substring(directory FROM 6), ''), 'hex') FROM odradek.wal
        WHERE writer_id = ANY (p.source_writers) AND position(p.topic_id || int4send(p.partition) IN directory) > 0
    ) FROM odradek.partitions p WHERE p.topic_id = '\x{}' AND p.partition = {}
"""


def find_durable_end_offset(database: Database, topic_id: bytes, index: int) -> int:
    """Return the offset up to which a partition's offloaded records and its WAL entries have no gap."""
    [(offloaded_offset, directories)] = database.query(_QUERY.format(topic_id.hex(), index))
    offset = int(offloaded_offset)
    for *partition, base_offset, end_offset in sorted(_DIRECTORY_ENTRY.iter_unpack(bytes.fromhex(directories or ""))):
        if partition == [topic_id, index] and base_offset <= offset:
            offset = max(offset, end_offset)
    return offset
