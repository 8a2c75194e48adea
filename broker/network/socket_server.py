"""Accepts connections on each listener and enforces connection limits."""

from __future__ import annotations

import asyncio
import logging
import socket
import sys
from collections import Counter
from collections.abc import Callable, Container, Iterator, Mapping
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from odradek.broker.network.connection import Connection, ConnectionResources, Dispatcher, RequestGate
from odradek.broker.network.connection_slots import (
    GUARANTEED_PENDING_CONNECTIONS,
    ConnectionSlots,
    get_connection_tenant,
)
from odradek.broker.network.loopback import CHECK_INTERVAL_MS, LoopbackMonitor
from odradek.broker.network.memory import Holders, RequestMemory, ResponseMemory
from odradek.broker.network.prefetch import PageCacheLoader
from odradek.broker.network.route import RequestContext
from odradek.broker.network.transport import SYSTEM_SOCKETS, PlaintextTransport, Sockets
from odradek.broker.quota.connections import ConnectionRateQuotas
from odradek.broker.runtime.addresses import resolve
from odradek.broker.runtime.errors import is_descriptor_shortage
from odradek.broker.runtime.limits import ResourceLimits
from odradek.broker.runtime.resource_limit import ResourceLimit
from odradek.broker.runtime.round_robin import RoundRobinQueue
from odradek.broker.runtime.scheduler import Scheduler
from odradek.broker.runtime.slicing import sliced
from odradek.broker.runtime.socket_options import configure_tcp
from odradek.broker.runtime.tasks import TaskOwner
from odradek.config.constants import ANONYMOUS_PRINCIPAL
from odradek.config.listeners import WILDCARD_HOSTS
from odradek.config.views import ConnectionLimits, ListenerConfig, NetworkConfig
from odradek.storage.env.log_rate_limiter import LogRateLimiter

if TYPE_CHECKING:
    from odradek.broker.network.tls_transport import TlsAcceptor

logger = logging.getLogger(__name__)

MAX_ACCEPTS_PER_ITERATION = 64
MAX_ACCEPT_TIME_AT_LIMIT_MS = 2
"""Per event loop iteration. At a connection limit, each new connection scans the addresses of all others."""
REJECTION_LOG_INTERVAL_MS = 1_000
ACCEPT_PAUSE_MS = 100
"""Back-off after accept() fails, for example because the process is out of file descriptors."""
MAX_THROTTLED_CONNECTIONS = 2048
MAX_SAMPLED_CLIENTS = 3


class _AcceptedSocket(NamedTuple):
    socket: socket.socket
    host: str
    port: int


class _ReachedLimit(NamedTuple):
    name: str  # with its value, such as "max.connections=100"
    listeners: tuple[str, ...]  # the listeners that share it


class LoginPolicy(NamedTuple):
    """How the clients of a listener log in: each connection's gate, and the largest frame before login."""

    create_gate: Callable[[RequestContext], RequestGate]
    max_frame_bytes: int


async def _add_resolved_addresses(limits_per_host: dict[str, int]) -> None:
    """Apply the limit of each host name to those of its IP addresses that have no limit of their own."""
    for host, limit in list(limits_per_host.items()):
        try:
            for address in await resolve(host.strip("[] "), 0):
                limits_per_host.setdefault(address, limit)
        except (OSError, UnicodeError) as failure:
            logger.warning("ignoring connection limit for unresolvable host host=%s reason=%s", host, failure)


class SocketServer:
    """Owns the listening sockets and all client connections. Must be created on the running event loop.

    Args:
        resource_limits: Limits on memory and file descriptors. None disables them.
        max_sockets: The number of file descriptors for open and throttled connections.
        tls_acceptor: Creates the transports of TLS listeners. Required if there are any.
        sockets: Creates the listening sockets, and the transports of the other listeners.
    """

    def __init__(
        self,
        config: NetworkConfig,
        scheduler: Scheduler,
        page_loader: PageCacheLoader,
        *,
        rate_quotas: ConnectionRateQuotas,
        resource_limits: ResourceLimits | None = None,
        max_sockets: int = sys.maxsize,
        tls_acceptor: TlsAcceptor | None = None,
        sockets: Sockets = SYSTEM_SOCKETS,
    ) -> None:
        self._sockets = sockets
        self._tls_acceptor = tls_acceptor
        if tls_acceptor is not None:
            tls_acceptor.listeners.on_trust_removed = self._stop_connections
        self._config = config
        self._resource_limits = resource_limits or ResourceLimits()
        self._request_memory = RequestMemory(self._resource_limits.requests)
        self.response_memory = ResponseMemory(self._resource_limits.responses)
        self._login_memory = RequestMemory(self._resource_limits.login_requests)
        self._logins: dict[str, LoginPolicy] = {}  # by listener name; set by open()
        self._slots = ConnectionSlots(self._resource_limits.connections)
        self._resource_limits.samplers |= {
            self._resource_limits.connections: lambda tenant: _sample_clients(self._slots.list_connections(tenant)),
            self._resource_limits.request_memory: self._sample_memory_users,
            self._resource_limits.queued_requests: self._sample_memory_users,
        }
        self._rate_quotas = rate_quotas
        self._scheduler = scheduler
        self.loopback = LoopbackMonitor(config.listeners, scheduler.now_ms)
        self._loop = asyncio.get_running_loop()
        self.tasks = TaskOwner("connections")
        self._page_loader = page_loader
        self._resources: dict[str, ConnectionResources] = {}  # by listener name; set by open()
        self.controller_listeners: tuple[ListenerConfig, ...] = ()  # set by bind()
        self.inter_broker_listener: ListenerConfig  # set by bind()
        self._listening_sockets: list[tuple[socket.socket, ListenerConfig]] = []
        self._connections: dict[int, Connection] = {}
        self._close_callbacks: dict[int, Callable[[int], None]] = {}  # by connection id
        self._counts_by_host: Counter[str] = Counter()
        self._counts_by_listener: Counter[str] = Counter()
        # Accepted sockets that exceeded a connection rate limit and are waiting to be admitted or closed.
        self._throttled_sockets: Holders[socket.socket] = Holders(
            ResourceLimit(maximum=min(MAX_THROTTLED_CONNECTIONS, max_sockets // 5))
        )
        self._max_connection_fds = max_sockets - self._throttled_sockets.limit.maximum
        self._admission_queues: dict[str, RoundRobinQueue[_AcceptedSocket]] = {}  # of the listeners that are throttled
        self._limits = ConnectionLimits()
        self._limits_per_host: dict[str, int] = {}
        self.update_limits(config.limits)
        self._accepted_count = 0
        self._in_process_count = 0  # these connections have negative ids
        self._rejected_count = 0
        self._rejection_log = LogRateLimiter(REJECTION_LOG_INTERVAL_MS)
        self._all_closed_future: asyncio.Future[None] | None = None

    @property
    def connection_count(self) -> int:
        """Number of open connections."""
        return len(self._connections)

    def __iter__(self) -> Iterator[Connection]:
        return iter(self._connections.values())

    @property
    def accepted_count(self) -> int:
        """Number of connections accepted since startup."""
        return self._accepted_count

    def update_limits(self, limits: ConnectionLimits) -> None:
        """Apply `limits` to new connections. Open connections are unaffected."""
        previous, self._limits = self._limits, limits
        self._resource_limits.connections.resize(min(limits.max_connections, self._max_connection_fds))
        self._rate_quotas.update_limits(limits)
        if limits.max_connections_per_ip_overrides != previous.max_connections_per_ip_overrides:
            self._limits_per_host = dict(limits.max_connections_per_ip_overrides)
            self.tasks.spawn("resolve", _add_resolved_addresses(self._limits_per_host))

    def bind(self) -> tuple[ListenerConfig, ...]:
        """Bind all listeners without accepting connections yet.

        Returns:
            The broker listeners. A port or advertised port of 0 is replaced by the port that was actually bound.

        Raises:
            OSError: An address could not be bound.
        """
        listeners = self._config.listeners + self._config.controller_listeners
        for listener in listeners:
            # As in Java, a wildcard address accepts IPv4 and IPv6, unless each has its own listener (KIP-797).
            shares_port = listener.port != 0 and sum(other.port == listener.port for other in listeners) > 1
            is_dual_stack = listener.host in WILDCARD_HOSTS and not shares_port and socket.has_dualstack_ipv6()
            host = "::" if is_dual_stack else listener.host
            sock = self._sockets.create_listener(socket.AF_INET6 if ":" in host else socket.AF_INET)
            if host == "::":
                sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, not is_dual_stack)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            sock.setblocking(False)
            try:
                sock.bind((host, listener.port))
            except OSError as exc:
                sock.close()
                raise _build_listener_error("bind", listener, exc) from exc
            port = sock.getsockname()[1]
            advertised_port = listener.advertised_port or port
            self._listening_sockets.append((sock, listener._replace(port=port, advertised_port=advertised_port)))
        bound = self.bound_listeners()
        self.controller_listeners = bound[len(self._config.listeners) :]
        name = self._config.inter_broker_listener_name
        self.inter_broker_listener = next((listener for listener in bound if listener.name == name), bound[0])
        return bound[: len(self._config.listeners)]

    def bound_listeners(self) -> tuple[ListenerConfig, ...]:
        """Return all bound listeners, with controller listeners last."""
        return tuple(listener for _, listener in self._listening_sockets)

    def open(
        self,
        dispatcher: Dispatcher,
        controller_dispatcher: Dispatcher | None = None,
        logins: Mapping[str, LoginPolicy] | None = None,
    ) -> None:
        """Start accepting connections on the bound listeners.

        Args:
            dispatcher: Handles requests on broker listeners.
            controller_dispatcher: Handles requests on controller listeners. None uses `dispatcher`.
            logins: The policy of each SASL listener, by name.

        Raises:
            OSError: A socket could not start listening.
        """
        create_resources = partial(
            ConnectionResources,
            tasks=self.tasks,
            max_frame_bytes=self._config.socket_request_max_bytes,
            page_loader=self._page_loader,
            on_close=self._on_connection_closed,
            request_memory=self._request_memory,
            response_memory=self.response_memory,
        )
        broker_resources = create_resources(dispatcher)
        self._resources = dict.fromkeys((listener.name for _, listener in self._listening_sockets), broker_resources)
        if controller_dispatcher is not None:
            controller_resources = create_resources(controller_dispatcher)
            self._resources.update(
                dict.fromkeys((listener.name for listener in self.controller_listeners), controller_resources)
            )
        for sock, listener in self._listening_sockets:
            if listener.uses_sasl:
                self._logins[listener.name] = (logins or {})[listener.name]
            try:
                sock.listen(max(self._config.socket_listen_backlog_size, 1024))
            except OSError as exc:  # another process bound the port as well, and listened first
                raise _build_listener_error("listen on", listener, exc) from exc
            self._loop.add_reader(sock, self._accept, sock, listener)
        max_idle_ms = self._config.connections_max_idle_ms
        if max_idle_ms >= 0:
            self._scheduler.schedule_periodic(
                "idle-connections", min(60_000, max(100, max_idle_ms // 4)), self._close_idle
            )
        if self.loopback.listener_names:
            self._scheduler.schedule_periodic("loopback-clients", CHECK_INTERVAL_MS, self._check_loopback_clients)

    async def _check_loopback_clients(self) -> None:
        async for connection in sliced(list(self)):
            self.loopback.observe(connection.context)
        self.loopback.check()

    def _accept(self, listening_socket: socket.socket, listener: ListenerConfig) -> None:
        deadline_ms, rejected_count = self._scheduler.now_ms() + MAX_ACCEPT_TIME_AT_LIMIT_MS, self._rejected_count
        for _ in range(MAX_ACCEPTS_PER_ITERATION):
            if self._rejected_count > rejected_count and self._scheduler.now_ms() > deadline_ms:
                return
            try:
                client_socket, address = listening_socket.accept()
            except (BlockingIOError, InterruptedError, ConnectionAbortedError):
                return
            except OSError as failure:
                if is_descriptor_shortage(failure):
                    self._resource_limits.descriptors.record_hit()
                else:
                    logger.error("accept failed listener=%s reason=%s", listener.name, failure)
                self._loop.remove_reader(listening_socket)
                self._scheduler.call_later(ACCEPT_PAUSE_MS, self._resume_accepting, listening_socket, listener)
                return
            if address is None:  # on macOS, the client reset the connection while it was in the backlog
                client_socket.close()
                continue
            host = address[0].removeprefix("::ffff:") if "." in address[0] else address[0]  # unmap an IPv4 client
            accepted = _AcceptedSocket(client_socket, host, address[1])
            if listener.name not in self._admission_queues and not self._throttle_listener(listener):
                self._admit(accepted, listener)
            elif self._hold_throttled(client_socket, host):
                # Accepting continues, because one address could fill the kernel's queue.
                self._admission_queues[listener.name].add(accepted, host)
            else:
                self._record_rejection(listener, host, "max.connection.creation.rate")

    def _throttle_listener(self, listener: ListenerConfig) -> bool:
        """Count a connection towards the listener's rates. If it must wait, schedule an admission and return True."""
        delay_ms = self._rate_quotas.record_listener_connection(listener.name) if self._rate_quotas.is_active else 0
        if delay_ms:
            self._admission_queues.setdefault(listener.name, RoundRobinQueue())
            self._scheduler.call_later(delay_ms, self._admit_after_throttle, listener)
        return delay_ms > 0

    def _hold_throttled(self, client_socket: socket.socket, host: str) -> bool:
        """Count a socket that has to wait and return True, or close it if its address has too many."""
        throttled = self._throttled_sockets
        if throttled.limit.available(host) < 1:
            client_socket.close()
            return False
        throttled.update(client_socket, 1, host)
        return True

    def _admit(self, accepted: _AcceptedSocket, listener: ListenerConfig) -> None:
        """Start serving an accepted socket, or reject it if it exceeds a limit."""
        client_socket, host, port = accepted
        host_limit = self._limits_per_host.get(host, self._limits.max_connections_per_ip)
        if self._counts_by_host[host] >= host_limit:
            client_socket.close()
            self._record_rejection(listener, host, f"max.connections.per.ip={host_limit}")
            return
        throttle_ms = self._rate_quotas.record_ip_connection(listener.name, host) if self._rate_quotas.is_active else 0
        if throttle_ms:
            if self._hold_throttled(client_socket, host):
                self._scheduler.call_later(throttle_ms, self._close_throttled, client_socket)
            self._record_rejection(listener, host, "connection_creation_rate")
            return
        is_pending = listener.uses_tls or listener.name in self._logins
        if not self._try_add_pending(listener, host) or not (is_pending or self._try_establish(listener, host)):
            client_socket.close()
            return
        client_socket.setblocking(False)
        configure_tcp(client_socket)
        self._accepted_count += 1
        tls = None
        if listener.uses_tls:
            assert self._tls_acceptor is not None
            tls = self._tls_acceptor.create_transport(client_socket, self._login_memory, host)
        transport = tls or self._sockets.create_transport(client_socket)
        connection = Connection(self._resources[listener.name], transport, listener, host, self._accepted_count)
        connection.context.client_port = port
        if listener.name in self._logins:
            policy, timeout_s = self._logins[listener.name], self._config.authentication_timeout_ms / 1000
            gate = policy.create_gate(connection.context)
            connection.require_login(gate, self._login_memory, policy.max_frame_bytes, timeout_s)
        self._slots.add(connection, is_pending=is_pending)
        connection.on_authenticated = self._on_authenticated if is_pending else None
        if tls is None:
            connection.complete_handshake()
        else:
            tls.start_handshake(connection, self.tasks)
        self._register(connection)

    def _register(self, connection: Connection) -> None:
        self._connections[connection.id] = connection
        self._counts_by_host[connection.client_host] += 1
        self._counts_by_listener[connection.listener.name] += 1
        connection.start()

    def connect_in_process(self, principal: str, host: str) -> socket.socket:
        """Open a connection over a socket pair, for a client that the caller has authenticated. Call after `open`.

        The connection belongs to the inter-broker listener, but needs no TLS or login. The caller must limit the number
        of these connections, because the connection limits do not reject them.

        Args:
            host: The client's IP address.

        Returns:
            The client's end, which the caller must close.

        Raises:
            OSError: The listeners are closed, or there are no file descriptors.
        """
        if not self._listening_sockets:
            raise ConnectionRefusedError("the listeners are closed")
        listener = self.inter_broker_listener
        client_end, server_end = socket.socketpair()  # noqa: TID251 - only the console uses this
        server_end.setblocking(False)
        self._in_process_count += 1
        connection = Connection(
            self._resources[listener.name], PlaintextTransport(server_end), listener, host, -self._in_process_count
        )
        connection.context.principal = principal
        self._register(connection)
        return client_end

    def _admit_after_throttle(self, listener: ListenerConfig) -> None:
        """Admit the waiting connection whose turn it is, and schedule the next admission."""
        queue = self._admission_queues.pop(listener.name, None)
        if queue is None or not queue.size:
            return
        accepted = queue.pop()
        self._throttled_sockets.remove(accepted.socket)
        if queue.size:
            self._admission_queues[listener.name] = queue
            if not self._throttle_listener(listener):
                self._loop.call_soon(self._admit_after_throttle, listener)
        self._admit(accepted, listener)

    def _close_throttled(self, client_socket: socket.socket) -> None:
        self._throttled_sockets.remove(client_socket)
        client_socket.close()

    def _resume_accepting(self, listening_socket: socket.socket, listener: ListenerConfig) -> None:
        if listening_socket.fileno() >= 0:
            self._loop.add_reader(listening_socket, self._accept, listening_socket, listener)

    def _find_reached_limit(self, listener_name: str, *, counts_pending: bool) -> _ReachedLimit | None:
        """Return the limit that another connection would exceed, or None."""

        def is_reached(count: int, maximum: int, listeners: tuple[str, ...]) -> bool:
            return count >= maximum and (counts_pending or count - self._slots.count_pending(listeners) >= maximum)

        own, everyone, total = (listener_name,), tuple(self._resources), len(self._connections)
        maximum = self._limits.for_listener(listener_name).max_connections
        if is_reached(self._counts_by_listener[listener_name], maximum, own):
            return _ReachedLimit(f"max.connections={maximum}", own)
        max_fds = self._max_connection_fds
        if not self._is_protected_listener(listener_name):
            if is_reached(total, self._limits.max_connections, everyone):
                return _ReachedLimit(f"max.connections={self._limits.max_connections}", everyone)
            if self._is_protected_listener(self._config.inter_broker_listener_name):
                max_fds -= max_fds // 10  # for other brokers, which cannot replace a client if they are anonymous
        return _ReachedLimit(f"file.descriptors={max_fds}", everyone) if is_reached(total, max_fds, everyone) else None

    def _try_add_pending(self, listener: ListenerConfig, host: str) -> bool:
        """Return whether a new connection may begin to log in. It may have replaced another pending connection."""
        limit = self._find_reached_limit(listener.name, counts_pending=True)
        if limit is None or self._slots.count_pending(limit.listeners) < GUARANTEED_PENDING_CONNECTIONS:
            return True
        return self._try_replace(self._slots.find_pending_victim(host, limit.listeners), limit, listener, host, host)

    def _try_establish(self, listener: ListenerConfig, host: str, principal: str = ANONYMOUS_PRINCIPAL) -> bool:
        """Return whether a connection may stay. It may have replaced a connection of a heavier tenant."""
        limit = self._find_reached_limit(listener.name, counts_pending=False)
        if limit is None:
            return True
        tenant, inter_broker = get_connection_tenant(principal, host), self._config.inter_broker_listener_name
        is_exempt = listener.name != inter_broker and self._is_protected_listener(inter_broker)
        victim = self._slots.find_established_victim(
            tenant,
            limit.listeners,
            is_anonymous=principal == ANONYMOUS_PRINCIPAL,
            exempt_listener=inter_broker if is_exempt else None,
        )
        return self._try_replace(victim, limit, listener, host, tenant)

    def _try_replace(
        self, victim: Connection | None, limit: _ReachedLimit, listener: ListenerConfig, host: str, tenant: str
    ) -> bool:
        """Close the victim and return True. Without a victim, record that the new connection is rejected."""
        if victim is not None:
            tenant = get_connection_tenant(victim.context.principal, victim.client_host)
        self._resource_limits.connections.record_hit(tenant)
        if victim is None:
            self._record_rejection(listener, host, limit.name)
            return False
        victim.close()
        self._record_rejection(listener, host, limit.name, "closed another tenant's connection to admit one")
        return True

    def _on_authenticated(self, connection: Connection) -> None:
        if self._try_establish(connection.listener, connection.client_host, connection.context.principal):
            self._slots.add(connection)
        else:
            connection.close()

    def _is_protected_listener(self, listener_name: str) -> bool:
        """Return True if the listener is exempt from the broker-wide max.connections.

        As in Kafka, the inter-broker listener is exempt unless it is the only listener.
        """
        return len(self._config.listeners) > 1 and listener_name == self._config.inter_broker_listener_name

    def _record_rejection(
        self, listener: ListenerConfig, host: str, limit: str, event: str = "connection refused"
    ) -> None:
        """Count a rejected connection, logging at most once per interval."""
        self._rejected_count += 1
        if not self._rejection_log.allow(self._scheduler.now_ms()):
            return
        logger.warning(
            "%s listener=%s peer=%s limit=%s total_refused=%d",
            event,
            listener.name,
            host,
            limit,
            self._rejected_count,
        )

    def reclaim_resources(self) -> None:
        """Close stalled connections and release idle buffers. Call about once per second."""
        now, timeout_ms = self._loop.time(), self._config.stall_timeout_ms
        for memory in (self._request_memory, self._login_memory):
            memory.release_idle_pool()
            memory.record_long_waits(now)
        self._login_memory.evict_for_waiters()
        self.response_memory.close_stalled(now - timeout_ms / 1000)
        self._reclaim_pinned_files()
        are_files_scarce = self._resource_limits.pinned_files.is_half_used
        if not are_files_scarce and not self._resource_limits.requests.used:
            return
        stalled = [
            connection
            for connection in tuple(self)
            if connection.close_if_stalled(now, timeout_ms / 1000, are_files_scarce)
        ]
        if stalled:
            logger.warning(
                "closed stalled connections count=%d first_peer=%s odradek.socket.stall.timeout.ms=%d",
                len(stalled),
                stalled[0].client_host,
                timeout_ms,
            )

    def _reclaim_pinned_files(self) -> None:
        """If unsent responses leave no files for the other tenants, disconnect readers of the tenant that has most."""
        limit = self._resource_limits.pinned_files
        files: dict[str, set[int]] = {}
        for connection in self if limit.used >= limit.maximum else ():
            files.setdefault(connection.context.tenant, set()).update(connection.send_queue.list_files())
        if len(files) > 1:
            heaviest = max(files, key=lambda tenant: len(files[tenant]))
            for connection in tuple(self):
                if limit.is_half_used and connection.context.tenant == heaviest and connection.send_queue.list_files():
                    self._resource_limits.descriptors.record_hit(heaviest)
                    connection.close()

    def _sample_memory_users(self, tenant: str) -> list[str]:
        connections = [connection for connection in self if connection.context.tenant == tenant]
        return _sample_clients(sorted(connections, key=_estimate_memory, reverse=True))

    def _stop_connections(self, listener_name: str) -> None:
        """Make a listener's clients connect again after their pending responses, to verify their certificates."""
        for connection in tuple(self):
            if connection.listener.name == listener_name:
                connection.stop()

    def _close_idle(self) -> None:
        """Close connections that exceed connections.max.idle.ms, including those whose client has stopped reading."""
        idle_cutoff = self._loop.time() - self._config.connections_max_idle_ms / 1000
        for connection in tuple(self._connections.values()):
            if connection.last_active <= idle_cutoff and not connection.is_waiting_for_broker():
                connection.close()

    @property
    def connection_ids(self) -> Container[int]:
        """A live view of the ids of the open connections."""
        return self._connections.keys()

    def watch_connection(self, connection_id: int, on_close: Callable[[int], None]) -> bool:
        """Set the callback that receives a connection's id when it closes. Return False if it is already closed."""
        if connection_id in self._connections:
            self._close_callbacks[connection_id] = on_close
        return connection_id in self._connections

    def _on_connection_closed(self, connection: Connection) -> None:
        del self._connections[connection.id]
        self.loopback.observe(connection.context)
        if (on_close := self._close_callbacks.pop(connection.id, None)) is not None:
            self._loop.call_soon(on_close, connection.id)
        self._slots.remove(connection)
        connection.on_authenticated = None
        self._counts_by_listener[connection.listener.name] -= 1
        host = connection.client_host
        self._counts_by_host[host] -= 1
        if not self._counts_by_host[host]:
            del self._counts_by_host[host]
        if not self._connections and self._all_closed_future is not None and not self._all_closed_future.done():
            self._all_closed_future.set_result(None)

    def stop_accepting(self) -> None:
        """Close the listening sockets. Established connections stay open."""
        for sock, _ in self._listening_sockets:
            self._loop.remove_reader(sock)
            sock.close()
        self._listening_sockets.clear()
        for client_socket in tuple(self._throttled_sockets.tenants):
            self._close_throttled(client_socket)
        self._admission_queues.clear()

    async def drain(self, timeout_ms: float) -> None:
        """Close all connections gracefully.

        Args:
            timeout_ms: Time allowed for requests in progress before their connections are closed forcibly.
        """
        for connection in tuple(self._connections.values()):
            connection.stop()
        if self._connections:
            self._all_closed_future = self._loop.create_future()
            await asyncio.wait([self._all_closed_future], timeout=timeout_ms / 1000)
        for connection in tuple(self._connections.values()):
            connection.close()
        await asyncio.sleep(0)  # cancelled handlers unwind, and the others move to tasks
        await self.tasks.close()


def _estimate_memory(connection: Connection) -> int:
    received_bytes = len(connection.frames.large_frame) + connection.frames.buffered_bytes
    unsent_bytes = connection.send_queue.memory_bytes() if connection.send_queue else 0
    return received_bytes + connection.pipeline.size_bytes + unsent_bytes


def _sample_clients(connections: list[Connection]) -> list[str]:
    """Describe the first few connections as `client id@address`."""
    sample = connections[:MAX_SAMPLED_CLIENTS]
    return list(dict.fromkeys(f"{each.context.client_id[:100]}@{each.client_host}" for each in sample))


def _build_listener_error(action: str, listener: ListenerConfig, exc: OSError) -> OSError:
    address = f"{listener.host}:{listener.port}"
    return OSError(f"listeners: {listener.name} cannot {action} {address}: {exc.strerror}")
