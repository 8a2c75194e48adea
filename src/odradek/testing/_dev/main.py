"""The process of `odradek dev`: ports, config, signals and startup output.

Import little here. The broker's process is created first, and the HTTP server is imported while that process loads.
"""

from __future__ import annotations

import os
import signal
import socket
import sys
from argparse import Namespace
from contextlib import ExitStack, closing, suppress

from odradek._extras import MissingExtra, require_extras
from odradek._platform import CAN_REBIND_PORT
from odradek.broker.runtime.signals import IGNORED_SIGNALS, list_stop_signals
from odradek.broker.tools.cli.dev import DEFAULT_PORT
from odradek.broker.tools.cli.errors import CommandError
from odradek.broker.tools.cli.imports import fast_import
from odradek.broker.tools.cli.options import parse_key_values
from odradek.broker.tools.cli.units import convert_units
from odradek.testing._dev.broker import DATA_ACCESS_KEY, DevBroker, parse_address
from odradek.testing._messages import BrokerFailed
from odradek.testing._process import HOST, ReservedPort
from odradek.testing.base import (
    HTTP_LISTENER_KEY,
    LISTENER_KEYS,
    LOG_DIR_KEYS,
    POSTGRES_URL_KEY,
    REGISTRY_LISTENER_KEY,
    REGISTRY_URL_KEY,
    STORE_URL_KEY,
)

CONSOLE_PORT = 9404
REGISTRY_PORT = 8081
STORAGE_KEYS = (*LOG_DIR_KEYS, "metadata.log.dir", STORE_URL_KEY, POSTGRES_URL_KEY)
ADDRESS_KEYS = (*LISTENER_KEYS, HTTP_LISTENER_KEY, REGISTRY_LISTENER_KEY)
DEMO_HINT = """

The demo shop is taking orders, but its group billing is stuck on one whose amount is not a number.
The consumer has logged the partition and offset above. It need not be stopped for a skip.
Open {url} to skip that order and send a corrected one."""


def run(options: Namespace) -> None:
    """Run the broker and the control API until a signal arrives, or raise CommandError."""
    stop_signals = list_stop_signals()
    for signum in IGNORED_SIGNALS:
        signal.signal(signum, lambda number, _: _warn(f"ignored {signal.Signals(number).name}"))
    for signum in stop_signals:  # as PID 1, the process would ignore a signal that has no handler
        signal.signal(signum, signal.default_int_handler)
    with ExitStack() as resources:
        try:
            # Requests wait in this socket's backlog until the broker is ready.
            listener = resources.enter_context(_listen(options.host, options.control_port, "--control-port"))
            broker = resources.enter_context(closing(_create_broker(options, resources)))
            broker.spawn()
            server = fast_import("odradek.testing._dev.server")
            broker.start()
            for warning in broker.warnings:
                _warn(warning)
            banner = _format_banner(broker, f"http://{HOST}:{listener.getsockname()[1]}")
            if options.demo:
                banner += DEMO_HINT.format(url=broker.http_url)
            server.serve(broker, listener, stop_signals, lambda: print(banner, flush=True))
        except (BrokerFailed, ValueError) as error:
            raise CommandError(str(error)) from None
        finally:
            for signum in stop_signals:  # a second Ctrl-C must not interrupt the cleanup
                signal.signal(signum, signal.SIG_IGN)


def _create_broker(options: Namespace, resources: ExitStack) -> DevBroker:
    host, config = options.host, _parse_overrides(options.override)

    def reserve(option: str, port: int | None, usual_port: int = 0) -> int:
        # Brokers that are started side by side with --port would race for the usual ports.
        if port is None and (options.port == DEFAULT_PORT or host != HOST):
            with suppress(CommandError):
                return reserve(option, usual_port)
        if port:
            _listen(host, port, option).close()
        reserved = resources.enter_context(closing(ReservedPort(port or 0)))
        if not CAN_REBIND_PORT:
            reserved.close()
        return reserved.number

    port = reserve("--port", options.port)
    addresses = {"PLAINTEXT": options.advertised_address or f"{HOST}:{port}"}
    parse_address(addresses["PLAINTEXT"])
    config["listeners"] = f"PLAINTEXT://{host}:{port}"
    if options.internal_address:
        addresses["INTERNAL"] = options.internal_address
        internal_port = reserve("--internal-address", parse_address(options.internal_address)[1])
        config["listeners"] += f",INTERNAL://{host}:{internal_port}"
        config["listener.security.protocol.map"] = "PLAINTEXT:PLAINTEXT,INTERNAL:PLAINTEXT"
    config[HTTP_LISTENER_KEY] = f"{host}:{reserve('--console-port', options.console_port, CONSOLE_PORT)}"
    if host != HOST:
        config.setdefault(DATA_ACCESS_KEY, "open")  # the control API offers the same without a login
    if REGISTRY_URL_KEY not in config:
        try:
            require_extras(schemas="the schema registry")
            config[REGISTRY_LISTENER_KEY] = f"{host}:{reserve('--registry-port', options.registry_port, REGISTRY_PORT)}"
        except MissingExtra as error:
            _warn(str(error))
    if options.demo:
        from odradek.testing._dev.demo import DemoBroker

        return DemoBroker(config, addresses)
    return DevBroker(config, addresses)


def _parse_overrides(entries: list[str]) -> dict[str, str]:
    if names := sorted(name for name in os.environ if name.startswith("KAFKA_")):
        _warn(f"dev ignores {', '.join(names)}; set broker configs with --override")
    config = convert_units(parse_key_values("--override", entries))
    for name in config:
        if name in STORAGE_KEYS:
            raise CommandError(f"{name} cannot be set, because dev deletes its data; use `odradek serve` to keep data")
        if name in ADDRESS_KEYS:
            raise CommandError(f"{name} cannot be set; see the port and address options in `odradek dev --help`")
    return config


def _listen(host: str, port: int, option: str) -> socket.socket:
    try:
        if host != HOST and socket.has_dualstack_ipv6():
            return socket.create_server(("::", port), family=socket.AF_INET6, dualstack_ipv6=True)
        return socket.create_server((host, port))
    except OSError as error:
        reason = os.strerror(error.errno or 0)
        raise CommandError(f"cannot listen on {host}:{port}: {reason}; choose another port with {option}") from None


def _format_banner(broker: DevBroker, control_url: str) -> str:
    rows = {
        "Bootstrap server": broker.advertised_address,
        "Console": broker.http_url,
        "Schema registry": broker.schema_registry_url,
        "Control API": control_url,
    }
    return (
        "Odradek is ready. Press Ctrl-C to stop it and delete its data.\n"
        + "".join(f"  {name:<18}{value}\n" for name, value in rows.items() if value)
        + "\nSend a record:\n"
        f"""  curl {control_url}/topics/hello/records -d '{{"records": [{{"value": "hi"}}]}}'\n"""
        "Drop the next response to your producer:\n"
        f"""  curl {control_url}/faults -d '{{"type": "drop_response", "api": "Produce", "times": 1}}'\n"""
        "List all controls:\n"
        f"  curl {control_url}/openapi.yaml"
    )


def _warn(message: str) -> None:
    print(f"odradek: warning: {message}", file=sys.stderr)
