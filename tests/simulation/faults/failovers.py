"""Failovers that leave the deposed leader running. Most other faults end before a session expires."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import AbstractContextManager

from tests.simulation.faults.services import Route, add_reverse_links, raise_links
from tests.simulation.plugins import Fault
from tests.simulation.runtime.database import Relay
from tests.simulation.runtime.network import Socket
from tests.simulation.runtime.store import STORE_HOST
from tests.simulation.simulation import CLIENTS_HOST

DATABASE_DELAYS_S = (0.005, 0.02)
STORE_DELAYS_S = (0, 0.1, 0.5)
RESPONSE_TIMEOUT_S = 5.0


class Failover(Fault):
    """Cuts a broker off from PostgreSQL until it has been replaced, while its clients can still reach it.

    PostgreSQL and the object store are slow beforehand, so that appends, commits and offloads overlap.
    """

    name = "failover"
    probability = 0.7
    weight = 6.0
    _is_active = False

    def is_applicable(self) -> bool:
        return self.scenario.topology.cluster_size > 1

    async def inject(self) -> bool:
        if self._is_active:
            return False
        self._is_active = True
        simulation, rng = self.simulation, self.rng
        hosts = [node.host for node in simulation.nodes]
        with self._delay(simulation.database.hosts, DATABASE_DELAYS_S), self._delay([STORE_HOST], STORE_DELAYS_S):
            await asyncio.sleep(rng.uniform(0, 2))
            host = await self._wait_for_response_during_commit() or rng.choice(hosts)
        isolate = rng.choice((self._silence, self._block_heartbeats))
        self.scenario.liveness.allow_recovery(self)
        with self.impair([host]), isolate(host, [Route(host, server) for server in simulation.database.hosts]):
            await asyncio.sleep(self.scenario.session_timeout_s + rng.uniform(1, 7))
        self.record(f"{host} repaired")
        self._is_active = False
        return True

    def _delay(self, servers: Sequence[str], delays_s: Sequence[float]) -> AbstractContextManager[None]:
        routes = [Route(node.host, server) for node in self.simulation.nodes for server in servers]
        return raise_links(self.simulation.network, add_reverse_links(routes), "delay_s", self.rng.choice(delays_s))

    def _find_relays(self, host: str, purpose: str) -> list[Relay]:
        relays = self.simulation.database.relays
        return [each for each in relays if each.socket.peer.address[0] == host and each.name.endswith(purpose)]

    async def _wait_for_response_during_commit(self) -> str | None:
        """Return the host of a broker whose response has overtaken a WAL commit, or None after a timeout."""
        loop, callbacks = asyncio.get_running_loop(), self.simulation.network.on_delivery
        hosts: asyncio.Queue[str] = asyncio.Queue()

        def on_delivery(sock: Socket) -> None:
            host = sock.peer.address[0]
            if sock.address[0] == CLIENTS_HOST and any(
                r.socket.peer.is_sending for r in self._find_relays(host, "wal")
            ):
                loop.call_soon_threadsafe(hosts.put_nowait, host)

        callbacks.append(on_delivery)
        try:
            host = await asyncio.wait_for(hosts.get(), RESPONSE_TIMEOUT_S)
        except TimeoutError:
            return None
        finally:
            callbacks.remove(on_delivery)
        self.count("failover: during a commit")
        return host

    def _silence(self, host: str, routes: Sequence[Route]) -> AbstractContextManager[None]:
        self.record(f"silence {host}")
        return raise_links(self.simulation.network, add_reverse_links(routes), "silence_count")

    def _block_heartbeats(self, host: str, routes: Sequence[Route]) -> AbstractContextManager[None]:
        """Keep the other connections, so that only the fencing in the database stops the broker's changes."""
        self.record(f"block the heartbeats of {host}")
        for relay in self._find_relays(host, "heartbeat"):
            relay.socket.reset()
        return raise_links(self.simulation.network, routes, "refusal_count")
