"""The broker of `odradek dev`: an `EmbeddedBroker` that can be reset and can change its advertised address."""

from __future__ import annotations

import re
import secrets
import shutil
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Self, cast

from odradek.testing._messages import BrokerFailed, StartupInfo
from odradek.testing._process import HOST, ProcessRunner
from odradek.testing.embedded import EmbeddedBroker
from odradek.testing.records import Record

ALLOWED_HOSTS_KEY = "odradek.http.allowed.hosts"
DATA_ACCESS_KEY = "odradek.http.data.access"
PRODUCER_IDS_PER_RESET = 10_000_000
DEFAULTS = {"group.initial.rebalance.delay.ms": "0", "group.streams.initial.rebalance.delay.ms": "0"}


def parse_address(address: str) -> tuple[str, int]:
    """Split an address that clients can connect to, or raise ValueError."""
    match = re.fullmatch(r"([\w.-]+|\[[\da-fA-F:.]+\]):(\d{1,5})", address, re.ASCII)
    if match is None or not 0 < int(match[2]) <= 65535 or match[1] in ("0.0.0.0", "[::]"):
        raise ValueError(f"invalid address {address!r}; expected HOST:PORT, such as localhost:32768")
    return match[1], int(match[2])


class DevBroker(EmbeddedBroker):
    """A broker in a child process, all of whose data is in its temporary directory.

    Args:
        config: Broker configs, including the listeners.
        addresses: The advertised address of each listener. The main listener is named PLAINTEXT.

    Attributes:
        warnings: The config warnings of the latest startup.
        is_open: Whether proxies and other users may use the control API.
    """

    def __init__(self, config: Mapping[str, str], addresses: Mapping[str, str]) -> None:
        # Clients that outlive a reset would complain about another cluster id.
        super().__init__({**DEFAULTS, "odradek.cluster.id": f"dev{secrets.token_hex(9)}A", **config})
        self.warnings: list[str] = []
        self._addresses = dict(addresses)
        self._reset_count = 0
        self.is_open = config.get(DATA_ACCESS_KEY) == "open" or f"//{HOST}:" not in config["listeners"]

    @property
    def advertised_address(self) -> str:
        """The address at which clients reach the main listener."""
        return self._addresses["PLAINTEXT"]

    @property
    def allowed_hosts(self) -> list[str]:
        """The names that the Host header may contain, besides localhost."""
        configured = self._config.get(ALLOWED_HOSTS_KEY, "").replace(",", " ").split()
        return [*configured, *(parse_address(address)[0] for address in self._addresses.values())]

    def spawn(self) -> None:
        """Create the broker's process unless it exists. It imports its modules while the caller does other work."""
        self._ensure_initialized()
        runner = cast(ProcessRunner, self._nodes[0].runner)
        if not runner.is_running:
            self._nodes[0].kill()  # it may have exited unexpectedly
            runner.spawn()

    def start(self) -> Self:
        """Start the broker. A running broker is replaced within its process, which saves the time for imports."""
        self.faults.clear()
        self._close_schema_helper()
        self.spawn()
        self._nodes[0].startup_info = None
        self._properties["log.dirs"] = str(self._get_temp_dir() / f"data-{self._reset_count}")
        self._properties["advertised.listeners"] = ",".join(map("://".join, self._addresses.items()))
        return super().start()

    def reset(self) -> None:
        """Continue with an empty log directory, no faults and the real time. Starts a stopped broker."""
        old_directory = self._get_temp_dir() / f"data-{self._reset_count}"
        self._reset_count += 1
        self._clock_offset_ms = 0
        # If a new producer got the id of one that is still running, records would be discarded as duplicates.
        self._min_producer_id += PRODUCER_IDS_PER_RESET
        self.start()
        shutil.rmtree(old_directory, ignore_errors=True)

    def set_advertised_address(self, address: str) -> None:
        """Change the address, or raise ValueError. Like a restart, a change ends all connections and faults."""
        parse_address(address)
        previous, self._addresses["PLAINTEXT"] = self.advertised_address, address
        if address != previous and self.is_running:
            try:
                self.start()
            except BrokerFailed:
                self._addresses["PLAINTEXT"] = previous
                with suppress(BrokerFailed):
                    self.start()
                raise

    def decode_values(self, records: list[Record]) -> list[Any]:
        """Decode values as `read_values` does, with the schema id in their prefix or in a header."""
        values: list[Any] = self._get_schema_helper().decode(records)
        return values

    def close(self) -> None:
        """Kill the broker, whose data need not be flushed, and delete the temporary directory."""
        for node in self._nodes:
            node.kill()
        super().close()

    def _warn(self, info: StartupInfo) -> None:
        self.warnings = info.warnings
