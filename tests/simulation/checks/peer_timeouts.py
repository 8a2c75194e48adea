"""Checks that requests to other brokers have a timeout.

Clients rarely notice a missing timeout, because a restart, a failover or a repair soon ends the request.
"""

from __future__ import annotations

import asyncio

from odradek.protocol.api_keys import ApiKey
from tests.simulation.faults.services import Route, find_sockets
from tests.simulation.plugins import Check, Service
from tests.simulation.runtime.kernel import Violation
from tests.simulation.runtime.network import Socket

MAX_SILENCE_S = 10.0
"""Twice the timeout of a request."""
MAX_RESERVED_SILENCES_S = {ApiKey.ENVELOPE: 20.0, ApiKey.RUN_MIRROR_STEP: 40.0, ApiKey.PRODUCE: 40.0}
"""The schema registry's timeout is 15 s, and that of mirrors and dead letters is 35 s. They include the handshake."""


def _may_carry(sock: Socket, api_key: ApiKey) -> bool:
    """These requests have their own connections, so the first request after the handshake decides."""
    return all(int.from_bytes(packet[4:6]) in (ApiKey.API_VERSIONS, api_key) for packet in sock.first_packets)


class PeerTimeouts(Check):
    name = "peer-timeouts"

    def is_applicable(self) -> bool:
        return self.scenario.topology.cluster_size > 1

    async def run(self) -> None:
        used_keys = [ApiKey.ENVELOPE] if "odradek.schema.registry.listener" in self.scenario.properties else []
        used_keys += [ApiKey.RUN_MIRROR_STEP] if self.scenario.has_mirror else []
        silent_since_s: dict[Socket, float] = {}
        while not self.scenario.is_ending or silent_since_s:
            await (asyncio.sleep(1) if silent_since_s else self.think(1))
            now_s = self.simulation.now_s
            silent_since_s = {sock: silent_since_s.get(sock, now_s) for sock in self._find_silent_sockets()}
            for sock, since_s in silent_since_s.items():
                if since_s == now_s:
                    self.count("peer-timeouts: silent connection")
                # Most scenarios have dead letters, so a connection that is still in its handshake gets no allowance.
                keys = [*used_keys, ApiKey.PRODUCE] if len(sock.first_packets) > 1 else used_keys
                limits_s = (MAX_RESERVED_SILENCES_S[key] for key in keys if _may_carry(sock, key))
                if now_s - since_s > max(limits_s, default=MAX_SILENCE_S):
                    raise Violation(f"{sock.address[0]} has waited for {sock.peer.address[0]} since {since_s:.0f} s")

    def _find_silent_sockets(self) -> list[Socket]:
        """Only a healthy broker is sure to run its timers."""
        callers = self.scenario.liveness.find_healthy_nodes(Service.REQUESTS)
        routes = [Route(caller.host, server.host) for caller in callers for server in self.simulation.nodes]
        sockets = find_sockets(self.simulation.network, routes)
        return [sock for sock in sockets if sock.is_retransmitting or sock.peer.is_retransmitting]
