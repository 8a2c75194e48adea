"""Configs with units on the command line."""

from __future__ import annotations

from collections.abc import Mapping

from odradek.broker.tools.cli.errors import CommandError
from odradek.config import units


def convert_units(configs: Mapping[str, str]) -> dict[str, str]:
    """Apply `convert_unit` to each config."""
    return {key: convert_unit(key, value) for key, value in configs.items()}


def convert_unit(key: str, value: str) -> str:
    """Convert a duration or size to the unit that the key's name implies, or raise CommandError."""
    try:
        return units.convert_unit(key, value)
    except ValueError as error:
        raise CommandError(str(error)) from None
