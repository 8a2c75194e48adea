"""Decodes any record of `__consumer_offsets`, `__transaction_state` or `__share_group_state`."""

from functools import cache
from typing import Any

from odradek.protocol.errors import ProtocolError
from odradek.protocol.records.record import Record
from odradek.protocol.stored import consumer_group, group, transaction
from odradek.protocol.stored.framing import decode_key, decode_versioned


def collect_record_types(*modules: Any) -> dict[int, tuple[type, type]]:
    """Map coordinator record type ids to their key and value classes."""
    types: dict[int, tuple[type, type]] = {}
    for module in modules:
        for name, key_type in vars(module).items():
            if name.endswith("Key") and hasattr(key_type, "RECORD_TYPE"):
                types[key_type.RECORD_TYPE] = (key_type, getattr(module, f"{name.removesuffix('Key')}Value"))
    return types


@cache
def group_record_types() -> dict[int, tuple[type, type]]:
    """Return the key and value classes of `__consumer_offsets` by record type."""
    from odradek.protocol.stored import retained_offset, share_group, streams_group

    return collect_record_types(group, consumer_group, share_group, streams_group, retained_offset)


@cache
def transaction_record_types() -> dict[int, tuple[type, type]]:
    """Return the key and value classes of `__transaction_state` by record type."""
    return collect_record_types(transaction)


@cache
def share_state_record_types() -> dict[int, tuple[type, type]]:
    """Return the key and value classes of `__share_group_state` by record type."""
    from odradek.protocol.stored import share_state

    return collect_record_types(share_state)


def decode_coordinator_record(record: Record, types: dict[int, tuple[type, type]]) -> tuple[Any, Any, int]:
    """Decode a coordinator record.

    Args:
        types: Key and value classes by record type.

    Returns:
        (key, value, value version). The value is None for a tombstone.

    Raises:
        UnknownRecord: The record type or version is unknown.
        ProtocolError: The record is malformed.
    """
    if record.key is None:
        raise ProtocolError("the record has no key")
    key = decode_key(record.key, (key_type for key_type, _ in types.values()))
    if record.value is None:
        return key, None, 0
    value_type: Any = types[key.RECORD_TYPE][1]
    value, version = decode_versioned(value_type, record.value)
    return key, value, version
