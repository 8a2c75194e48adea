"""Runs the container entrypoint script in its own session, configured only by KAFKA_* variables."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from pathlib import Path

from tests.support.brokers.process import ROOT, BrokerProcess

SCRIPT = ROOT / "docker" / "entrypoint"
HEALTHCHECK = ROOT / "docker" / "healthcheck"
WITHOUT_PRIVILEGES = () if os.geteuid() else ("setpriv", "--bounding-set=-dac_override,-dac_read_search,-fowner")
"""Command prefix that subjects root to normal file permission checks."""


def env_var_name(key: str) -> str:
    """Return the environment variable name for a config key."""
    return "KAFKA_" + key.replace("_", "__").replace("-", "___").replace(".", "_").upper()


def to_env_vars(properties: Mapping[str, str]) -> dict[str, str]:
    """Convert broker properties to environment variables."""
    return {env_var_name(key): value for key, value in properties.items()}


class EntryPointBroker(BrokerProcess):
    """A broker started by the entrypoint script."""

    wrapper: tuple[str, ...] = ()
    """Command prefix for running the script."""

    def __init__(
        self,
        directory: Path,
        properties: Mapping[str, str] | None = None,
        *,
        variables: Mapping[str, str] | None = None,
    ) -> None:
        super().__init__(directory, properties)
        self.extra_variables = dict(variables or {})

    def command(self) -> list[str]:
        """Return the script with its arguments."""
        return [*self.wrapper, str(SCRIPT), *self.arguments]

    def prepare(self) -> None:
        """Put `odradek` on the PATH and pass the config as environment variables."""
        programs = self.directory / "bin"
        programs.mkdir(exist_ok=True)
        program = programs / "odradek"
        program.write_text(f'#!/bin/sh\nexec {sys.executable} -m odradek "$@"\n', encoding="utf-8")
        program.chmod(0o755)
        path = os.pathsep.join([str(programs), os.path.dirname(sys.executable), os.environ["PATH"]])
        self.environment = {"PATH": path, **to_env_vars(self.properties), **self.extra_variables}

    def set_variables(self, **overrides: str) -> None:
        """Set additional environment variables for subsequent starts."""
        self.extra_variables.update(overrides)
