"""Finds the PostgreSQL primary among the hosts of a URL, even if some of them are silent."""

from __future__ import annotations

import asyncio
import inspect
import itertools
from collections.abc import Callable
from typing import Any, Final

import asyncpg
from asyncpg import connect_utils

from odradek.broker.runtime.tasks import TaskOwner
from odradek.broker.runtime.timeouts import timeout

CONNECT_TIMEOUT_S: Final = 7.0
"""Longer than the five seconds after which a resolver asks its second name server."""
NEXT_HOST_DELAY_S: Final = 0.5
"""An attempt that takes longer continues, while the next host is tried as well."""


class Connector:
    """Opens the connections of one broker, and shares what they learn about the hosts.

    Args:
        url: A PostgreSQL connection URL, which may list several hosts. The PG* environment variables also apply.
        has_connected: Whether an earlier connector of this process has connected to the URL.

    Attributes:
        has_connected: Whether any connection has been established, which proves that the settings are usable.
        silence_listeners: Called when a connection has turned out to be silent.
    """

    def __init__(self, url: str, *, has_connected: bool = False) -> None:
        self._url = url
        self._first_index = 0
        self.has_connected = has_connected
        self.silence_listeners: list[Callable[[], None]] = []

    async def connect(self, name: str) -> tuple[asyncpg.Connection, int]:
        """Return a connection to the primary with an application name, and the index of its host.

        The latest primary is tried first. While one host is silent, the others are retried, in case one is promoted.
        Raises the errors of `asyncpg.connect`.
        """
        hosts, tasks = parse_hosts(self._url), TaskOwner("connect")
        attempts: dict[int, asyncio.Task[Any]] = {}
        errors: dict[int, Exception] = {}
        try:
            async with timeout(CONNECT_TIMEOUT_S):
                indexes = (number % len(hosts) for number in itertools.count(self._first_index))
                while len(errors) < len(hosts):
                    if (index := next(indexes)) not in attempts:
                        attempts[index] = tasks.spawn(name, self._attempt(hosts[index], name))
                    await asyncio.wait(
                        attempts.values(), timeout=NEXT_HOST_DELAY_S, return_when=asyncio.FIRST_COMPLETED
                    )
                    for index in [index for index, attempt in attempts.items() if attempt.done()]:
                        if not isinstance(result := attempts.pop(index).result(), Exception):
                            self._first_index, self.has_connected = index, True
                            return result, index
                        errors[index] = result
        except TimeoutError as error:
            errors[-1] = error
        finally:
            for attempt in attempts.values():
                if not attempt.cancel() and not isinstance(result := attempt.result(), Exception):
                    result.terminate()
        # That a host is a standby explains least.
        raise max(errors.values(), key=lambda e: (isinstance(e, asyncpg.PostgresError), isinstance(e, OSError)))

    def try_last(self, host_index: int) -> None:
        """Try the other hosts first, because a replaced primary may accept connections but complete no commit."""
        self._first_index = host_index + 1

    def report_silence(self) -> None:
        """Notify the listeners."""
        for listener in self.silence_listeners:
            listener()

    async def _attempt(self, host: dict[str, Any], name: str) -> asyncpg.Connection | Exception:
        try:
            return await asyncpg.connect(  # noqa: TID251
                self._url, **host, target_session_attrs="primary", server_settings={"application_name": name}
            )
        except Exception as error:  # `connect` raises it, unless another host succeeds
            return error


def parse_hosts(url: str) -> list[dict[str, Any]]:
    """Return, for each host of a URL or of the PG* variables, the arguments of `asyncpg.connect` that select it."""
    # asyncpg has no public parser. The parameters of this one depend on the version, and None leaves each to the URL.
    parse = connect_utils._parse_connect_dsn_and_args
    addresses, parameters = parse(**dict.fromkeys(inspect.signature(parse).parameters) | {"dsn": url})
    # The path of a socket includes its port. Without a dummy, asyncpg would match the URL's list of ports to one host.
    pairs = ((address, 1) if isinstance(address, str) else address for address in addresses)
    return [{"host": host, "port": port, "password": parameters.password} for host, port in pairs]
