"""The interface through which monitoring reads the coordinators."""

from __future__ import annotations

from typing import Any, Protocol

from odradek.broker.coordinator.group.coordinator import GroupCoordinator
from odradek.broker.coordinator.runtime.base import Coordinator
from odradek.broker.coordinator.share.coordinator import ShareCoordinator
from odradek.broker.coordinator.transaction.coordinator import TransactionCoordinator
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.partition.transactions import TransactionVerifier


class Coordinators(Protocol):
    """The running coordinators and the metadata they have applied."""

    groups: GroupCoordinator
    transactions: TransactionCoordinator
    share_state: ShareCoordinator
    all: tuple[Coordinator[Any], ...]
    verifier: TransactionVerifier

    @property
    def image(self) -> MetadataImage:
        """The committed metadata image."""
