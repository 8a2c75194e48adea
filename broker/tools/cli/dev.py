"""`odradek dev`: run a throwaway broker that tests can control over HTTP. See `odradek.testing._dev`."""

from __future__ import annotations

import os
from collections.abc import Sequence

from odradek.broker.tools.cli.imports import fast_import
from odradek.broker.tools.cli.options import EXIT_SERVER_USAGE, CommandParser, parse_port

DEFAULT_PORT = 9092
DEFAULT_CONTROL_PORT = 9405


def build_parser() -> CommandParser:
    """Return the argument parser."""
    parser = CommandParser(
        "dev",
        "Run a throwaway broker with a console, a schema registry and an HTTP API that injects faults. "
        "Its data is deleted when it exits. Port 0 selects a free port.",
        usage_error_status=EXIT_SERVER_USAGE,
    )
    parser.add_argument("--demo", action="store_true", help="add a small live shop, with a group that is stuck")
    for option, default, description in (
        ("--port", DEFAULT_PORT, "Kafka port (default: %(default)s)"),
        ("--control-port", DEFAULT_CONTROL_PORT, "port of the control API (default: %(default)s)"),
        ("--console-port", None, "port of the console (default: 9404, or a free port for a second broker)"),
        ("--registry-port", None, "port of the schema registry (default: 8081, or a free port for a second broker)"),
    ):
        parser.add_argument(option, type=parse_port, default=default, metavar="N", help=description)
    parser.add_argument(
        "--host",
        choices=("127.0.0.1", "0.0.0.0"),
        default=os.environ.get("ODRADEK_DEV_HOST") or "127.0.0.1",
        help="address to listen on, without authentication (default: 127.0.0.1, and 0.0.0.0 in the image)",
    )
    parser.add_argument("--advertised-address", metavar="HOST:PORT", help="address at which clients reach --port")
    parser.add_argument(
        "--internal-address", metavar="HOST:PORT", help="add a listener for other containers, such as kafka:19092"
    )
    parser.add_argument(
        "--override", action="append", default=[], metavar="KEY=VALUE", help="set a broker config (repeatable)"
    )
    return parser


def run(arguments: Sequence[str]) -> int:
    """Run until SIGINT or SIGTERM, and return the exit status."""
    options = build_parser().parse_args(arguments)
    fast_import("odradek.testing._dev.main").run(options)
    return 0
