"""The broker side of embedding: config loading, startup reporting and parent process monitoring.

A child process reports its startup result on a socket, and then receives commands on it. End of file
means that the parent has exited, so the broker shuts down and deletes its temporary directory. SIGTERM shuts it down
and keeps the data. A further start request replaces the broker within the same process.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import shutil
import signal
import socket
from collections.abc import Mapping
from functools import partial

from odradek.broker.network.transport import ReadPoller
from odradek.broker.runtime.tasks import TaskOwner
from odradek.broker.server.broker import Broker
from odradek.broker.server.main import run as serve
from odradek.config.errors import InvalidConfig
from odradek.config.listeners import format_local_address
from odradek.config.loader import LoadedConfig, validate_static_config
from odradek.config.sources import SourcedValue
from odradek.testing._control import BrokerControl
from odradek.testing._messages import (
    MAX_LINE_BYTES,
    Command,
    Message,
    StartRequest,
    StartupFailure,
    StartupInfo,
    decode_message,
    encode_message,
)

SEND_TIMEOUT_S = 10.0
CONFIG_ORIGIN = "given to EmbeddedBroker"


def load_embedded_config(properties: Mapping[str, str]) -> LoadedConfig:
    """Validate the properties, ignoring files and the environment, or raise InvalidConfig."""
    config = validate_static_config({name: SourcedValue(text, CONFIG_ORIGIN) for name, text in properties.items()})
    # Unlike `odradek serve`, an embedded broker accepts any replication factor.
    return config._replace(warnings=tuple(w for w in config.warnings if not w.startswith("default.replication.factor")))


def build_startup_info(broker: Broker, warnings: tuple[str, ...]) -> StartupInfo:
    """Return the addresses and config warnings of a started broker."""
    listener = broker.listeners[0]
    address = format_local_address(listener.host, listener.port)
    return StartupInfo(address, broker.http_port, list(warnings), broker.schema_registry_port)


class ParentChannel:
    """A StartupListener that reports the startup result to the parent, executes its commands and detects its exit."""

    _poller: ReadPoller  # created on the event loop

    def __init__(self, channel: socket.socket, control: BrokerControl) -> None:
        self._channel = channel
        self._received = b""
        self._control = control
        self._tasks = TaskOwner("commands")  # they end with the event loop
        self.warnings: tuple[str, ...] = ()
        self.is_disconnected = False
        self.next_request: StartRequest | None = None

    def on_starting(self, broker: Broker) -> None:
        """Start reading from the parent."""
        self._poller = ReadPoller(self._channel)
        self._poller.set_reader(partial(self._on_readable, broker))

    def on_ready(self, broker: Broker) -> None:
        """Send the broker's addresses to the parent."""
        self._send(build_startup_info(broker, self.warnings))

    def on_failure(self, reason: str) -> None:
        """Send the startup error to the parent."""
        self._send(StartupFailure(reason))

    def _on_readable(self, broker: Broker) -> None:
        try:
            data = self._channel.recv(MAX_LINE_BYTES)
        except OSError:
            data = b""
        if not data:
            self._on_disconnect(broker)
            return
        *lines, self._received = (self._received + data).split(b"\n")
        for message in map(decode_message, lines):
            if isinstance(message, StartRequest):
                self._replace_broker(message)
            else:
                self._tasks.spawn("command", self._execute(message))

    def _replace_broker(self, request: StartRequest) -> None:
        self.next_request = request
        self._poller.set_reader(None)
        for signum in (signal.SIGINT, signal.SIGTERM):  # Tornado keeps the loop, whose handlers would keep the broker
            asyncio.get_running_loop().remove_signal_handler(signum)
        self._control.broker.waits_for_clients = False
        self._control.broker.request_shutdown("replaced by a new broker")

    async def _execute(self, command: Command) -> None:
        self._send(await self._control.execute(command))

    def _on_disconnect(self, broker: Broker) -> None:
        self._control.injector.clear()
        self._poller.set_reader(None)
        self.is_disconnected = True
        broker.request_shutdown("parent process exited")

    def _send(self, message: Message) -> None:
        try:
            # The message may exceed the socket buffer (8 KiB on macOS), but the parent is already reading.
            self._channel.settimeout(SEND_TIMEOUT_S)
            self._channel.sendall(encode_message(message))
        except OSError:
            self.is_disconnected = True


def run(request: StartRequest, channel: socket.socket) -> int:
    """Run a broker until shutdown is requested or the parent exits, and return the exit status."""
    while True:
        control = BrokerControl(request.clock_offset_ms, request.faults, request.min_producer_id)
        parent = ParentChannel(channel, control)
        try:
            resolver, parent.warnings = load_embedded_config(request.properties)
        except InvalidConfig as error:
            parent.on_failure(error.message)
            return 1
        status = serve(resolver, parent, control.create_broker)
        if parent.next_request is None:
            break
        request = parent.next_request
        logging.root.handlers.clear()  # `serve` adds its handler again
        gc.unfreeze()  # the next startup collects the stopped broker, which has reference cycles
    if parent.is_disconnected:
        shutil.rmtree(request.temp_dir, ignore_errors=True)
    return status
