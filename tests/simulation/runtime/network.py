"""TCP between simulated hosts.

A connection delivers bytes in order or not at all. While packets are dropped, the sender retransmits with exponential
backoff and finally gives up, with Linux's default timing. A connection is therefore slow to recover from a long outage,
and a reader never learns that its peer is unreachable.
"""

from __future__ import annotations

import errno
import itertools
import os
import socket
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from odradek.broker.network.transport import PlaintextTransport, Sockets
from tests.simulation.runtime.kernel import NS_PER_S, Kernel, Process, build_os_error
from tests.simulation.runtime.timeline import Timeline

Address = tuple[str, int]

MIN_RETRANSMISSION_S = 0.2
MAX_RETRANSMISSION_S = 120.0
MAX_RETRANSMISSIONS = 15
FIRST_SYN_RETRANSMISSION_S = 1.0
MAX_SYN_RETRANSMISSIONS = 6
_FIN = b""


@dataclass
class Link:
    """The faults of one direction between two hosts. They are counters, so that faults can overlap.

    Attributes:
        silence_count: While positive, all packets are dropped.
        refusal_count: While positive, new connections are refused. Established ones keep working.
        delay_s: Added to the latency of each packet.
    """

    silence_count: int = 0
    refusal_count: int = 0
    delay_s: float = 0.0


class Network:
    """All hosts, which are identified by their IP addresses.

    Attributes:
        links: By (source, destination).
        down_hosts: The hosts without power, which do not even reject packets.
        opaque_hosts: Only the sizes of their packets are part of the digest.
        sockets: The connected sockets that are open, oldest first.
        latency_s: The least time that a packet takes. It may take three times as long.
        window_bytes: The most data that a connection holds for a reader in each direction.
        on_delivery: Called with the receiving socket after data has arrived.
    """

    def __init__(self, kernel: Kernel, timeline: Timeline) -> None:
        self.kernel = kernel
        self.timeline = timeline
        self.links: defaultdict[tuple[str, str], Link] = defaultdict(Link)
        self.down_hosts: set[str] = set()
        self.opaque_hosts: set[str] = set()
        self.sockets: dict[Socket, None] = {}
        self.listeners: dict[Address, Socket] = {}
        self.latency_s = 0.0002
        self.window_bytes = 1 << 20
        self.on_delivery: list[Callable[[Socket], None]] = []
        self.socket_numbers = itertools.count(3)

    def is_reachable(self, source: str, destination: str) -> bool:
        """Return whether packets get through in this direction."""
        is_down = source in self.down_hosts or destination in self.down_hosts
        return not is_down and not self.links[source, destination].silence_count

    def draw_latency_s(self, source: str, destination: str) -> float:
        return self.latency_s * (1 + 2 * self.kernel.rng.random()) + self.links[source, destination].delay_s


class SimulatedSockets(Sockets):
    """The sockets of one process, which are closed when it exits."""

    def __init__(self, network: Network, process: Process, host: str) -> None:
        self.network = network
        self.host = host
        self.open_sockets: dict[int, Socket] = {}  # by descriptor
        process.on_exit.append(self._close_all)

    def create_listener(self, family: socket.AddressFamily = socket.AF_INET) -> Socket:
        return Socket(self)

    def create_transport(self, sock: Socket) -> PlaintextTransport:
        return _Transport(sock)

    def _close_all(self) -> None:
        for each in list(self.open_sockets.values()):
            each.close()


class _Transport(PlaintextTransport):
    def sendfile(self, fd: int, position: int, size: int, /) -> int:
        return self.send(os.pread(fd, size, position))


class Socket:
    """A non-blocking TCP socket with the methods that the broker and asyncio use.

    Attributes:
        on_change: Called when the socket may have become readable or writable.
        is_silenced: Whether all packets of the connection are dropped in both directions, as by a firewall that has
            forgotten it. Setting it on either end is sufficient.
        on_first_loss: Called when a packet of an open socket is dropped that is not a retransmission.
        is_accepted: Whether this is the server's end.
        last_used_s: When the owner last read data or tried to send any.
        first_packets: The beginnings of the first two packets sent, which show the purpose of the connection.
    """

    family, type, proto = socket.AF_INET, socket.SOCK_STREAM, 0

    def __init__(self, owner: SimulatedSockets, host: str | None = None) -> None:
        self._owner = owner
        self._network = network = owner.network
        self._kernel = network.kernel
        self._fd = next(network.socket_numbers)
        self.address: Address = (host or owner.host, 32_768 + self._fd % 28_000)
        self.peer: Socket
        self.on_change: Callable[[Socket], None] = lambda _: None
        self.on_first_loss: Callable[[], object] = lambda: None
        self.is_silenced = False
        self.is_accepted = False
        self.is_closed = False
        self.last_used_s = 0.0
        self.first_packets: list[bytes] = []
        self._backlog: deque[Socket] | None = None  # set while listening
        self._input = bytearray()
        self._has_eof = False
        self._error_code = 0
        self._output: deque[tuple[int, bytes]] = deque()  # the packets in flight, with their earliest arrival times
        self._output_bytes = 0
        self._retransmission_count = 0
        owner.open_sockets[self._fd] = self

    def __hash__(self) -> int:
        return self._fd

    # --- state ---

    @property
    def is_readable(self) -> bool:
        return bool(self._input or self._has_eof or self._error_code or self._backlog)

    @property
    def is_writable(self) -> bool:
        return bool(self._error_code) or self._get_free_bytes() > 0

    @property
    def is_sending(self) -> bool:
        return bool(self._output)

    @property
    def is_retransmitting(self) -> bool:
        """Whether data, as opposed to only the end of the stream, is being dropped."""
        return self.is_sending and self._output_bytes > 0 and self._retransmission_count > 0

    def _get_free_bytes(self) -> int:
        return self._network.window_bytes - self._output_bytes - len(self.peer._input)

    def fileno(self) -> int:
        return -1 if self.is_closed else self._fd

    def getsockname(self) -> Address:
        return self.address

    def getpeername(self) -> Address:
        return self.peer.address

    def setsockopt(self, *_: object) -> None:
        pass

    def getsockopt(self, *_: object) -> int:
        return 0

    def setblocking(self, is_blocking: bool) -> None:
        assert not is_blocking

    # --- establishing connections ---

    def bind(self, address: Address) -> None:
        assert address[0] == self.address[0], f"{address[0]} is not an address of {self.address[0]}"
        if address in self._network.listeners:
            raise build_os_error(errno.EADDRINUSE)
        self.address = address

    def listen(self, backlog: int = 0) -> None:
        self._backlog = deque()
        self._network.listeners[self.address] = self

    def accept(self) -> tuple[Socket, Address]:
        if not self._backlog:
            raise BlockingIOError
        accepted = self._backlog.popleft()
        return accepted, accepted.peer.address

    def start_connecting(self, address: Address, on_done: Callable[[OSError | None], None], attempt: int = 0) -> None:
        """Connect in the background, and pass the outcome to `on_done` unless the socket is closed first."""
        network, source, destination = self._network, self.address[0], address[0]

        def finish() -> None:
            listener = network.listeners.get(address)
            if self.is_closed:
                return
            if not network.is_reachable(source, destination) or not network.is_reachable(destination, source):
                if attempt == MAX_SYN_RETRANSMISSIONS:
                    return on_done(build_os_error(errno.ETIMEDOUT))
                delay_s = FIRST_SYN_RETRANSMISSION_S * 2**attempt
                return self._kernel.call_later(delay_s, self.start_connecting, address, on_done, attempt + 1)
            if listener is None or network.links[source, destination].refusal_count:
                return on_done(build_os_error(errno.ECONNREFUSED))
            self.peer = accepted = Socket(listener._owner)
            accepted.address, accepted.peer, accepted.is_accepted = address, self, True
            network.sockets[self] = network.sockets[accepted] = None
            listener._backlog.append(accepted)
            listener.on_change(listener)
            on_done(None)

        round_trip_s = network.draw_latency_s(source, destination) + network.draw_latency_s(destination, source)
        self._kernel.call_later(round_trip_s, finish)

    # --- data ---

    def recv(self, size: int) -> bytes:
        if self._input:
            was_full = not self.peer.is_writable
            data = bytes(self._input[:size])
            del self._input[:size]
            self.last_used_s = self._kernel.now_s
            if was_full:
                self.peer.on_change(self.peer)
            return data
        if self._error_code:
            raise build_os_error(self._error_code)
        if self._has_eof:
            return b""
        raise BlockingIOError

    def recv_into(self, target: memoryview) -> int:
        data = self.recv(len(target))
        target[: len(data)] = data
        return len(data)

    def send(self, data: Any, flags: int = 0) -> int:
        self.last_used_s = self._kernel.now_s
        if self._error_code or self.is_closed:
            raise build_os_error(self._error_code or errno.EBADF)
        if (free_bytes := self._get_free_bytes()) <= 0:
            raise BlockingIOError
        if packet := bytes(data[:free_bytes]):
            if len(self.first_packets) < 2:
                self.first_packets.append(packet[:8])
            self._transmit(packet)
        return len(packet)

    def sendmsg(self, buffers: Sequence[Any], ancillary: tuple[()] = (), flags: int = 0) -> int:
        return self.send(b"".join(buffers))

    def close(self) -> None:
        if self.is_closed:
            return
        self.is_closed = True
        self.on_change = lambda _: None
        del self._owner.open_sockets[self._fd]
        if self._backlog is not None:
            del self._network.listeners[self.address]
            for waiting in self._backlog:
                waiting.close()
        elif self in self._network.sockets:
            del self._network.sockets[self]
            self._input.clear()
            if self.address[0] in self._network.down_hosts:
                self._fail(errno.ECONNRESET)  # the peer is not informed
            elif not self._error_code:
                self._transmit(_FIN)

    def reset(self) -> None:
        """Abort the connection at both ends, and discard the packets in flight."""
        self._fail(errno.ECONNRESET)
        self.peer._fail(errno.ECONNRESET)

    def discard_input(self) -> None:
        """Lose the data that has arrived but has not been read."""
        self._input.clear()

    def _fail(self, error_code: int) -> None:
        self._error_code = self._error_code or error_code
        self._output.clear()
        self.on_change(self)

    def _transmit(self, packet: bytes) -> None:
        latency_s = self._network.draw_latency_s(self.address[0], self.peer.address[0])
        arrival_ns = self._kernel.now_ns + int(latency_s * NS_PER_S)
        if not self._output:
            self._kernel.call_at(arrival_ns, self._deliver)
        self._output.append((arrival_ns, packet))
        self._output_bytes += len(packet)

    def _deliver(self) -> None:
        network, peer = self._network, self.peer
        if not self._output:  # the connection has failed
            return
        if self.is_silenced or peer.is_silenced or not network.is_reachable(self.address[0], peer.address[0]):
            if not self._retransmission_count and not self.is_closed:
                self.on_first_loss()
            if self._retransmission_count == MAX_RETRANSMISSIONS:
                return self._fail(errno.ETIMEDOUT)
            delay_s = min(MIN_RETRANSMISSION_S * 2**self._retransmission_count, MAX_RETRANSMISSION_S)
            self._retransmission_count += 1
            return self._kernel.call_later(delay_s, self._deliver)
        if peer.is_closed or peer._error_code:
            return self.reset()
        self._retransmission_count = 0
        _, packet = self._output.popleft()
        self._output_bytes -= len(packet)
        if self._output:
            self._kernel.call_at(self._output[0][0], self._deliver)
        is_opaque = not network.opaque_hosts.isdisjoint((self.address[0], peer.address[0]))
        network.timeline.add_to_digest(b"%d" % len(packet) if is_opaque else packet)
        peer._input += packet
        peer._has_eof = packet == _FIN
        peer.on_change(peer)
        for callback in network.on_delivery:
            callback(peer)
