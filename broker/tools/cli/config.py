"""`odradek config`: validate the broker configuration, and print the changed values with their sources."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Sequence

from odradek.broker.metadata.bootstrap import build_bootstrap_records
from odradek.broker.security.keystores import InvalidSslConfig
from odradek.broker.security.sasl_config import SaslListeners
from odradek.broker.tools.cli.broker_options import build_server_parser, resolve_broker_config
from odradek.broker.tools.cli.errors import CommandError
from odradek.config.builders import build_network_config, list_tls_listeners
from odradek.config.docs import render_effective
from odradek.config.errors import InvalidConfig
from odradek.config.extras import require_configured_extras
from odradek.config.loader import validate_static_config
from odradek.config.resolver import ConfigResolver


def run(arguments: Sequence[str]) -> int:
    """Print the values and their sources. Then check the extras and the security settings."""
    description = "Check the broker configuration. Print each value that differs from its default, and its source."
    parser = build_server_parser("config", description)
    parser.add_argument("--all", action="store_true", help="also print the default values")
    options = parser.parse_args(arguments)
    resolver = resolve_broker_config(options)
    defaults = None if options.all else validate_static_config({}).resolver
    source = options.properties or "No properties file was given, and the environment"
    sys.stdout.write(render_effective(resolver, defaults) or f"# {source} changes no default; --all prints them.\n")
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
