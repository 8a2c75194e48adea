"""Broker configuration options shared by `serve`, `config` and the offline commands."""

from __future__ import annotations

import os
import sys
from argparse import Namespace

from odradek.broker.tools.cli.errors import CommandError
from odradek.broker.tools.cli.options import EXIT_SERVER_USAGE, CommandParser
from odradek.config.errors import InvalidConfig
from odradek.config.loader import load_config
from odradek.config.resolver import ConfigResolver


def build_server_parser(command_name: str, description: str) -> CommandParser:
    """Return a parser with the options of `serve`, for `resolve_broker_config`."""
    parser = CommandParser(command_name, description, usage_error_status=EXIT_SERVER_USAGE)
    add_broker_options(parser)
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
        default=[],
        metavar="KEY=VALUE",
        help="override a property from the file or environment (repeatable)",
    )
    parser.add_argument("--defaults", metavar="FILE", help="properties file with default values (lowest precedence)")


def resolve_broker_config(options: Namespace, *, error_status: int = 1, print_warnings: bool = True) -> ConfigResolver:
    """Load the config from file, environment and overrides, and print warnings. Raise CommandError if it is invalid."""
    try:
        loaded = load_config(options.properties, os.environ, options.override, defaults_path=options.defaults)
    except InvalidConfig as error:
        raise CommandError(error.message, status=error_status) from error
    for warning in loaded.warnings if print_warnings else ():
        print(f"odradek: warning: {warning}", file=sys.stderr)
    return loaded.resolver
