"""Converts between ShareState and the messages of the five state APIs, which differ only in their partition fields."""

from __future__ import annotations

from importlib import import_module
from typing import Any

from odradek.broker.coordinator.share.state import ShareState, StateBatch
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.lazy import lazy_map

_SCALAR_FIELDS = ("state_epoch", "leader_epoch", "start_offset", "delivery_complete_count", "client_principal")


def load_messages(api_key: ApiKey) -> Any:
    """Return the module of a state API, which has TopicData, PartitionData, TopicResult and PartitionResult."""
    return import_module(f"odradek.protocol.messages.{api_key.name.lower()}")


def fill_row(messages: Any, row: Any, state: ShareState) -> Any:
    """Copy the fields that a PartitionData or PartitionResult of the module `messages` has from a state. Return it."""
    for name in _SCALAR_FIELDS:
        if hasattr(row, name):
            setattr(row, name, getattr(state, name))
    if hasattr(row, "state_batches"):
        row.state_batches = lazy_map(lambda batch: messages.StateBatch(*batch), state.batches)
    return row


def parse_row(row: Any, first_batch: int = 0, end_batch: int | None = None) -> ShareState:
    """Return the fields of a PartitionData or PartitionResult, with defaults for those that it lacks.

    Args:
        row: The message.
        first_batch: The index of the first state batch to include.
        end_batch: The index after the last one, or None for all.
    """
    return ShareState(
        **{name: getattr(row, name) for name in _SCALAR_FIELDS if hasattr(row, name)},
        batches=[
            StateBatch(batch.first_offset, batch.last_offset, batch.delivery_state, batch.delivery_count)
            for batch in getattr(row, "state_batches", ())[first_batch:end_batch]
        ],
    )
