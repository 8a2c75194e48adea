"""`odradek config`: print the effective broker configuration and the source of each value, and validate it."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Sequence

from odradek.broker.metadata.bootstrap import build_bootstrap_records
from odradek.broker.security.keystores import InvalidSslConfig
from odradek.broker.security.sasl_config import SaslListeners
from odradek.broker.tools.cli.broker_options import load_broker_config
from odradek.broker.tools.cli.errors import CommandError
from odradek.config.builders import build_network_config, list_tls_listeners
from odradek.config.docs import render_effective
from odradek.config.errors import InvalidConfig
from odradek.config.extras import require_configured_extras
from odradek.config.resolver import ConfigResolver


def run(arguments: Sequence[str]) -> int:
    """Print every key with its value and its source. Then check the extras and the security settings."""
    description = "Print the effective broker configuration and the source of each value."
    resolver = load_broker_config("config", description, arguments)
    sys.stdout.write(render_effective(resolver))
    sys.stdout.flush()  # so that an error is the last line
    try:
        require_configured_extras(resolver)
        _check_security_settings(resolver)
    except (InvalidConfig, InvalidSslConfig) as error:
        raise CommandError(str(error)) from error
    return 0


def _check_security_settings(resolver: ConfigResolver) -> None:
    """Build the security components as startup does, which reads the JAAS file, JWKS files and stores."""
    build_bootstrap_records(resolver)
    network = build_network_config(resolver, lambda: "localhost")  # no DNS lookup; the name is not used
    listeners = network.listeners + network.controller_listeners
    SaslListeners(resolver, listeners, get_scram_credentials=dict, run_in_executor=asyncio.to_thread)
    if tls_listeners := list_tls_listeners(resolver, network):
        from odradek.broker.security.tls_listeners import TlsListeners  # imported lazily: it loads cryptography

        asyncio.run(TlsListeners(tls_listeners, lambda: resolver, asyncio.to_thread).load())
