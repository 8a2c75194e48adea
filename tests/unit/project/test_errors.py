"""Every exception that can reach a client maps to a Kafka error code."""

from __future__ import annotations

from types import ModuleType

import pytest

import odradek.broker.coordinator.errors
import odradek.broker.coordinator.transaction.errors
import odradek.broker.metadata.errors
import odradek.broker.partition.errors
import odradek.storage.errors
from odradek.broker.coordinator.errors import ApiError
from odradek.broker.coordinator.transaction.errors import ProducerIdNeeded
from odradek.protocol.errors import ErrorCode

ERROR_MODULES = (
    odradek.broker.coordinator.errors,
    odradek.broker.coordinator.transaction.errors,
    odradek.broker.metadata.errors,
    odradek.broker.partition.errors,
    odradek.storage.errors,
)
INTERNAL_ERRORS = {ProducerIdNeeded}
"""Caught internally to retry the operation, and never returned to clients."""


def leaf_exceptions(module: ModuleType) -> list[type[Exception]]:
    """Return the exception classes defined in a module that have no subclasses in it."""
    classes = [
        error_type
        for error_type in vars(module).values()
        if isinstance(error_type, type) and issubclass(error_type, Exception)
    ]
    return [
        error_type
        for error_type in classes
        if error_type.__module__ == module.__name__ and not any(error_type in other.__bases__ for other in classes)
    ]


@pytest.mark.parametrize("module", ERROR_MODULES, ids=lambda module: module.__name__)
def test_every_error_has_a_code(module: ModuleType) -> None:
    assert leaf_exceptions(module)
    missing = {
        error_type
        for error_type in leaf_exceptions(module)
        if not issubclass(error_type, ApiError)
        and ErrorCode.for_exception(error_type.__new__(error_type)) is ErrorCode.UNKNOWN_SERVER_ERROR
    }
    assert missing <= INTERNAL_ERRORS
