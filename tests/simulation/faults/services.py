"""Faults between the brokers and what they talk to. Each has a kind, a target and a scope: one broker or all."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from typing import ClassVar, NamedTuple

from tests.simulation.plugins import Fault, Service
from tests.simulation.runtime.network import Network, Socket
from tests.simulation.runtime.store import REQUEST_TIMEOUT_S, STORE_HOST
from tests.simulation.simulation import CLIENTS_HOST, SOURCE_HOST

WATCHDOG_S = 40.0
"""The watchdog checks every 5 s, and a broker leaves once another has used the failing service for 35 s."""


class Route(NamedTuple):
    """The connections that one host opens to another."""

    caller: str
    server: str


def find_sockets(network: Network, routes: Sequence[Route]) -> list[Socket]:
    """Return the caller's end of each established connection."""
    return [each for each in network.sockets if not each.is_accepted and _get_route(each) in routes]


def _get_route(sock: Socket) -> Route:
    return Route(sock.address[0], sock.peer.address[0])


@contextmanager
def raise_links(network: Network, links: Sequence[tuple[str, str]], field: str, amount: float = 1) -> Iterator[None]:
    """Add to a field of each `Link` for the duration of the block."""

    def add(amount: float) -> None:
        for link in map(network.links.__getitem__, links):
            setattr(link, field, round(getattr(link, field) + amount, 6))

    add(amount)
    yield
    add(-amount)


def add_reverse_links(routes: Sequence[Route]) -> list[tuple[str, str]]:
    return [*routes, *(route[::-1] for route in routes)]


class ServiceFault(Fault):
    """The faults of one target. Each kind is a method that applies it to some routes and repairs it.

    Attributes:
        kinds: The names of those methods.
    """

    kinds: ClassVar[Sequence[str]] = (
        *("refuse", "reset", "silence", "silence_one_direction", "delay"),
        *("forget_connections", "stall_connections", "lose_replies"),
    )
    weight = 2.0

    def list_routes(self, host: str) -> list[Route]:
        """Return the routes between the broker on a host and the target."""
        raise NotImplementedError

    async def inject(self) -> bool:
        self._network = self.simulation.network
        hosts = [node.host for node in self.simulation.nodes]
        hosts = hosts if self.rng.random() < 0.4 else [self.rng.choice(hosts)]
        kind = self.rng.choice(self.kinds)
        self.count(f"{self.name}: {kind}")
        self.record(f"{kind} {hosts}")
        with self.impair(hosts):
            await getattr(self, kind)(list(dict.fromkeys(route for host in hosts for route in self.list_routes(host))))
        self.record(f"{kind} {hosts} ended")
        return True

    async def _hold_with(self, fault: AbstractContextManager[None]) -> None:
        with fault:
            await self.hold()

    def _choose_sockets(self, routes: Sequence[Route]) -> list[Socket]:
        """Return all established connections, or a random half."""
        probability = self.rng.choice((0.5, 1))
        return [each for each in find_sockets(self._network, routes) if self.rng.random() < probability]

    async def refuse(self, routes: Sequence[Route]) -> None:
        """Refuse new connections. Established ones may keep working, as on a server that has reached its limit."""
        if self.rng.random() < 0.7:
            await self.reset(routes)
        await self._hold_with(raise_links(self._network, routes, "refusal_count"))

    async def reset(self, routes: Sequence[Route]) -> None:
        for sock in self._choose_sockets(routes):
            sock.reset()

    async def silence(self, routes: Sequence[Route]) -> None:
        await self._hold_with(raise_links(self._network, add_reverse_links(routes), "silence_count"))

    async def silence_one_direction(self, routes: Sequence[Route]) -> None:
        links = routes if self.rng.random() < 0.5 else [route[::-1] for route in routes]
        await self._hold_with(raise_links(self._network, links, "silence_count"))

    async def delay(self, routes: Sequence[Route]) -> None:
        delay_s = round(0.01 * 500 ** self.rng.random(), 3)
        with self.slow_down(delay_s):
            await self._hold_with(raise_links(self._network, add_reverse_links(routes), "delay_s", delay_s))

    async def forget_connections(self, routes: Sequence[Route]) -> None:
        """Silence established connections permanently, like a firewall or proxy that has lost its state."""
        for sock in self._choose_sockets(routes):
            sock.is_silenced = True
            sock.on_first_loss = partial(self.scenario.liveness.allow_recovery, self)  # an idle caller cannot notice

    async def stall_connections(self, routes: Sequence[Route]) -> None:
        """Hold up established connections, so that a request is applied after its caller has repeated it."""
        sockets = [sock for sock in self._choose_sockets(routes) if not sock.is_silenced]
        for sock in sockets:
            sock.is_silenced = True
        await self.hold()
        for sock in sockets:
            sock.is_silenced = False

    async def lose_replies(self, routes: Sequence[Route]) -> None:
        """Reset connections instead of delivering some of the responses."""
        await self._lose_packets(routes, self.rng.choice((0.02, 0.1, 0.3)), is_request=False)

    async def _lose_packets(self, routes: Sequence[Route], probability: float, *, is_request: bool) -> None:
        def lose(sock: Socket) -> None:
            caller = sock.peer if is_request else sock
            if not caller.is_accepted and _get_route(caller) in routes and self.rng.random() < probability:
                sock.discard_input()
                sock.reset()

        self._network.on_delivery.append(lose)
        await self.hold()
        self._network.on_delivery.remove(lose)


class DatabaseFault(ServiceFault):
    name = "database"
    kinds = (*ServiceFault.kinds, "reject_writes")
    _refusal_count = 0

    @property
    def is_latent(self) -> bool:
        """The heartbeat connection may stay open, so that only the watchdog makes the broker leave."""
        return self._refusal_count > 0

    @property
    def extra_recovery_s(self) -> float:
        return WATCHDOG_S if self.is_latent else 0.0

    async def refuse(self, routes: Sequence[Route]) -> None:
        self._refusal_count += 1
        self.scenario.liveness.allow_recovery(self)
        await super().refuse(routes)
        self._refusal_count -= 1

    def is_applicable(self) -> bool:
        return self.scenario.topology.cluster_size > 0

    def list_routes(self, host: str) -> list[Route]:
        return [Route(host, server) for server in self.simulation.database.hosts]

    async def reject_writes(self, routes: Sequence[Route]) -> None:
        hosts = [route.caller for route in routes]
        self.simulation.database.read_only_counts.update(hosts)
        await self.hold()
        self.simulation.database.read_only_counts.subtract(hosts)


class StoreFault(ServiceFault):
    """The faults after which requests to the object store fail immediately."""

    name = "store"
    kinds = ("refuse", "reset", "lose_replies", "reject_writes")
    weight = 1.0
    is_latent = True
    extra_recovery_s = WATCHDOG_S

    @property
    def interrupts(self) -> Collection[Service]:
        """A single node needs the store only for old records."""
        return tuple(Service) if self.simulation.is_cluster else (Service.HEALTH,)

    def draw_properties(self) -> dict[str, object]:
        """The workloads write too little to reach the default rate, above which the write-ahead log uses the store."""
        return {"odradek.cluster.wal.inline.bytes.per.second": 0} if self.rng.random() < 0.5 else {}

    def list_routes(self, host: str) -> list[Route]:
        return [Route(host, STORE_HOST)]

    async def reject_writes(self, routes: Sequence[Route]) -> None:
        statuses, status = self.simulation.store.write_statuses, self.rng.choice((403, 503))
        for route in routes:
            statuses[route.caller].append(status)
        await self.hold()
        for route in routes:
            statuses[route.caller].remove(status)


class SilentStoreFault(StoreFault):
    name = "silent-store"
    kinds = ("silence", "silence_one_direction", "delay", "forget_connections", "stall_connections")
    extra_recovery_s = WATCHDOG_S + 2 * REQUEST_TIMEOUT_S
    """A request fails only after two attempts have timed out."""


class PeerFault(ServiceFault):
    """These connections are idle most of the time, so a firewall is more likely to forget them than others."""

    name = "peer"
    probability = 0.7
    weight = 3.0
    kinds = (*ServiceFault.kinds, *["forget_connections"] * 3)
    interrupts = (Service.TRANSACTIONS,)

    def is_applicable(self) -> bool:
        return self.scenario.topology.cluster_size > 1

    def impair(self, hosts: Iterable[str]) -> AbstractContextManager[None]:
        """Any transaction may need these hosts, which keep their partitions."""
        return super().impair(node.host for node in self.simulation.nodes)

    def list_routes(self, host: str) -> list[Route]:
        peers = [node.host for node in self.simulation.nodes if node.host != host]
        peers = self.rng.sample(peers, self.rng.randint(1, len(peers)))
        return [route for peer in peers for route in (Route(host, peer), Route(peer, host))]


class FlakyPeerFault(PeerFault):
    """Some requests between brokers fail, for long enough that transactions begin and then lose their markers.

    Markers are rarely in flight during an outage, because no transaction can begin during it.
    """

    name = "flaky-peer"
    probability = 0.4
    weight = 2.0
    kinds = ("lose_requests",)

    async def lose_requests(self, routes: Sequence[Route]) -> None:
        await self._lose_packets(routes, 0.25, is_request=True)

    async def hold(self) -> None:
        await asyncio.wait([self.scenario.repair_requested], timeout=self.rng.uniform(5, 20))


class ClientFault(ServiceFault):
    """As in Kafka, a broker that clients cannot reach keeps its partitions. The liveness check has its own host."""

    name = "client"
    interrupts = ()

    def list_routes(self, host: str) -> list[Route]:
        return [Route(CLIENTS_HOST, host)]


class MirrorLinkFault(ServiceFault):
    """The connections of a mirror to its source. The destination's other work must not depend on them."""

    name = "mirror-link"
    probability = 0.8
    interrupts = ()
    is_in_default_mix = False

    def is_applicable(self) -> bool:
        return self.scenario.has_mirror

    def list_routes(self, host: str) -> list[Route]:
        return [Route(host, SOURCE_HOST)]


class DatabaseServerFault(Fault):
    """Ends the primary's server: with closed connections, with a power failure, or by freezing it."""

    def is_applicable(self) -> bool:
        return self.scenario.topology.cluster_size > 0

    def end_primary(self) -> Callable[[], None]:
        """Return a function that starts the server again."""
        database, down_hosts = self.simulation.database, self.simulation.network.down_hosts
        host, kind = database.primary_host, self.rng.choice(("crash", "power failure", "freeze"))
        self.count(f"{self.name}: {kind}")
        self.record(f"{kind} of {host}")
        if kind == "power failure":
            down_hosts.add(host)
        if kind == "freeze":
            database.freeze(host)
        else:
            database.stop(host)

        def start() -> None:
            if kind == "freeze":
                database.stop(host)
            down_hosts.discard(host)
            database.start(host)
            self.record(f"{host} started")

        return start


class DatabaseRestart(DatabaseServerFault):
    name = "database-restart"

    async def inject(self) -> bool:
        database = self.simulation.database
        if not database.is_serving(database.primary_host):
            return False
        with self.impair(node.host for node in self.simulation.nodes):
            start = self.end_primary()
            await self.hold()
            start()
        return True


class DatabaseFailover(DatabaseServerFault):
    """Promotes the synchronous standby. The old primary returns as a standby, or never."""

    name = "database-failover"
    probability = 0.8
    weight = 3.0

    def is_applicable(self) -> bool:
        return self.scenario.topology.database_host_count > 1

    async def inject(self) -> bool:
        database = self.simulation.database
        if not all(map(database.is_serving, database.hosts)):
            return False
        with self.impair(node.host for node in self.simulation.nodes):
            start = self.end_primary()
            await asyncio.wait([self.scenario.repair_requested], timeout=self.rng.uniform(0, 15))
            database.promote(next(host for host in database.hosts if host != database.primary_host))
            self.record(f"{database.primary_host} promoted")
        self.scenario.liveness.allow_recovery(self)
        if self.rng.random() < 0.5:
            await self.hold()
            start()
        return True
