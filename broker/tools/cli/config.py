"""`odradek config`: print the effective broker configuration and the source of each value."""

from __future__ import annotations

import sys
from collections.abc import Sequence

from odradek.broker.tools.cli.broker_options import load_broker_config
from odradek.config.docs import render_effective


def run(arguments: Sequence[str]) -> int:
    """Print every key with its value and its source."""
    description = "Print the effective broker configuration and the source of each value."
    sys.stdout.write(render_effective(load_broker_config("config", description, arguments)))
    return 0
