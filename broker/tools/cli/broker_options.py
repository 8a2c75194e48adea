"""Broker configuration options shared by `serve`, `config` and the offline commands."""

from __future__ import annotations

import os
import sys
from argparse import Namespace

from odradek.broker.tools.cli.errors import CommandError
from odradek.broker.tools.cli.options import EXIT_SERVER_USAGE, CommandParser, parse_port
from odradek.broker.tools.cli.units import convert_unit
from odradek.config.errors import InvalidConfig
from odradek.config.listeners import parse_listeners
from odradek.config.loader import load_config
from odradek.config.resolver import ConfigResolver


def build_server_parser(command_name: str, description: str) -> CommandParser:
    """Return a parser with the options of `serve`, for `resolve_broker_config`."""
    parser = CommandParser(command_name, description, usage_error_status=EXIT_SERVER_USAGE)
    add_broker_options(parser)
    parser.add_argument("--port", type=parse_port, metavar="N", help="replace the port of the first client listener")
    parser.add_argument(
        "--schema-registry",
        dest="override",
        action="append_const",
        const="odradek.schema.registry.listener=127.0.0.1:8081",
        help="enable the schema registry on 127.0.0.1:8081; odradek.schema.registry.listener sets another address",
    )
    return parser


def add_broker_options(parser: CommandParser) -> None:
    """Add the arguments that `resolve_broker_config` reads."""
    parser.add_argument("properties", nargs="?", metavar="server.properties", help="broker properties file")
    parser.add_argument(
        "--override",
        action="append",
        type=_convert_override,
        default=[],
        metavar="KEY=VALUE",
        help="override a property from the file or environment (repeatable)",
    )
    parser.add_argument("--defaults", metavar="FILE", help="properties file with default values (lowest precedence)")


def resolve_broker_config(options: Namespace, *, error_status: int = 1, print_warnings: bool = True) -> ConfigResolver:
    """Load the config from file, environment and overrides, and print warnings. Raise CommandError if it is invalid."""
    try:
        loaded = load_config(options.properties, os.environ, options.override, defaults_path=options.defaults)
        if getattr(options, "port", None) is not None:
            overrides = _add_port_overrides(options.override, loaded.resolver, options.port)
            loaded = load_config(options.properties, os.environ, overrides, defaults_path=options.defaults)
    except InvalidConfig as error:
        raise CommandError(error.message, status=error_status) from error
    for warning in loaded.warnings if print_warnings else ():
        print(f"odradek: warning: {warning}", file=sys.stderr)
    return loaded.resolver


def _convert_override(text: str) -> str:
    key, equals, value = text.partition("=")
    return key + equals + convert_unit(key.strip(), value)


def _add_port_overrides(overrides: list[str], resolver: ConfigResolver, port: int) -> list[str]:
    """Move the first client listener. An advertised port that differs from its port is a mapping, and is kept."""
    listener = parse_listeners(resolver).broker[0]

    def move(endpoint: str) -> str:
        address, _, old_port = endpoint.rpartition(":")
        is_moved = address.upper().startswith(f"{listener.name}://") and int(old_port) == listener.port
        return f"{address}:{port}" if is_moved else endpoint

    if advertised := resolver.get("advertised.listeners"):  # the user's own --override takes precedence
        overrides = [f"advertised.listeners={','.join(map(move, advertised))}", *overrides]
    return [*overrides, f"listeners={','.join(map(move, resolver.get('listeners')))}"]
