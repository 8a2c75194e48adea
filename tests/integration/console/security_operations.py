"""The cases of `test_operations.py` for users and ACLs."""

from __future__ import annotations

from tests.integration.console.operation_case import Case

CASES: list[Case] = []
