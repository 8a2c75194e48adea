"""A real PostgreSQL server behind the simulated network.

Brokers use the real driver. Each of their connections is relayed to a real session, one call at a time, while virtual
time stands still. The simulation's database shadows the parts of the server that depend on real time:

- `now` returns the virtual time, in whole seconds.
- `pg_notify` reports to the relay, which sends the notifications after the commit.
- `pg_stat_activity` shows every session as waiting for its client, because calls take no virtual time.
"""

from __future__ import annotations

import re
import socket
import struct
from collections import Counter
from collections.abc import Callable

from odradek.testing.postgres import USER
from tests.simulation.runtime.kernel import Process
from tests.simulation.runtime.network import Network, SimulatedSockets, Socket

PORT = 5432
KEEPALIVE_TIMEOUT_S = 7_200 + 9 * 75
"""With Linux's defaults, the server takes this long to notice that the client of an idle session is gone."""
SERVER_SETTINGS = {"autovacuum": "off", "full_page_writes": "off", "wal_level": "minimal", "max_wal_senders": "0"}
"""Background vacuuming would change the order of rows at unpredictable times."""

_DATABASE = "simulation"
_NOTIFICATION_MARKER = b"simulated notification on "
_SHADOW_FUNCTIONS = f"""
    CREATE SCHEMA simulator;
    CREATE SEQUENCE simulator.clock;
    CREATE FUNCTION simulator.now() RETURNS timestamptz LANGUAGE sql STABLE
        AS 'SELECT to_timestamp(last_value) FROM simulator.clock';
    CREATE FUNCTION simulator.pg_notify(channel text, payload text) RETURNS void LANGUAGE plpgsql
        AS $$ BEGIN RAISE INFO '{_NOTIFICATION_MARKER.decode()}%', channel; END $$;
    CREATE VIEW simulator.pg_stat_activity AS
        SELECT datname, application_name, 'Client' AS wait_event_type FROM pg_catalog.pg_stat_activity;
    CREATE FUNCTION simulator.reject_row() RETURNS trigger LANGUAGE plpgsql
        AS $$ BEGIN RAISE disk_full USING MESSAGE = 'could not extend file: No space left on device'; END $$;
    ALTER DATABASE {_DATABASE} SET search_path = simulator, pg_catalog;
"""
_SSL_REQUEST, _PROTOCOL_3 = 80_877_103, 196_608
_READY, _ERROR, _COPY_IN = b"Z", b"E", b"G"
_DESCRIPTION_ENDS = (b"T", b"n", _ERROR)  # RowDescription or NoData


def _encode(kind: bytes, body: bytes) -> bytes:
    return kind + struct.pack(">i", len(body) + 4) + body


class _Session:
    """A blocking connection to the real server."""

    def __init__(self, port: int, database: str) -> None:
        self._socket = socket.create_connection(("127.0.0.1", port))
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._file = self._socket.makefile("rb")
        parameters = f"user\0{USER}\0database\0{database}\0client_encoding\0UTF8\0\0".encode()
        self.greeting = self.call(_encode(b"", struct.pack(">i", _PROTOCOL_3) + parameters))

    def call(self, request: bytes, last_kinds: tuple[bytes, ...] = (_READY,)) -> list[bytes]:
        """Send messages, and return the server's messages up to one of the given kinds."""
        self._socket.sendall(request)
        messages = []
        while not messages or messages[-1][:1] not in last_kinds:
            if not (header := self._file.read(5)):
                raise ConnectionError(f"PostgreSQL has closed the session: {messages}")
            messages.append(header + self._file.read(int.from_bytes(header[1:]) - 4))
        return messages

    def query(self, statement: str) -> list[list[str | None]]:
        rows = []
        for message in self.call(_encode(b"Q", statement.encode() + b"\0")):
            assert message[:1] != _ERROR, message
            if message[:1] == b"D":
                row, position = [], 7
                while position < len(message):
                    size = int.from_bytes(message[position : position + 4], signed=True)
                    position += 4 + max(size, 0)
                    row.append(None if size < 0 else message[position - size : position].decode())
                rows.append(row)
        return rows

    def close(self) -> None:
        """End the session, and wait until the server has released its locks."""
        self._socket.sendall(_encode(b"X", b""))
        self._file.read()
        self._file.close()
        self._socket.close()


class Database:
    """A new database on a real server that nothing else uses, and the simulated hosts that serve it.

    All hosts have the same data, like a primary and its synchronous standbys.

    Attributes:
        primary_host: The only host that accepts changes.
        read_only_counts: By client host. While positive, its sessions have default_transaction_read_only.
        clock_error_ms: How far the server's clock is ahead.
    """

    def __init__(self, network: Network, port: int, hosts: list[str], now_ms: Callable[[], int]) -> None:
        self.network = network
        self.port = port
        self.hosts = hosts
        self.primary_host = hosts[0]
        self.relays: dict[Relay, None] = {}
        self._listeners: dict[str, Socket] = {}
        self.read_only_counts: Counter[str] = Counter()
        self._frozen_hosts: set[str] = set()
        self._now_ms = now_ms
        self._clock_s = 0
        self.clock_error_ms = 0
        self.is_full = False
        server = _Session(port, "postgres")
        server.query(f"DROP DATABASE IF EXISTS {_DATABASE} WITH (FORCE)")
        server.query(f"CREATE DATABASE {_DATABASE} STRATEGY FILE_COPY")
        server.close()
        self._session = _Session(port, _DATABASE)
        self._session.query(_SHADOW_FUNCTIONS)
        network.opaque_hosts.update(hosts)  # messages contain object ids, which differ in each new database
        self._process = Process(network.kernel, "postgres")
        for host in hosts:
            self.start(host)

    @property
    def url(self) -> str:
        return f"postgresql://{USER}@{','.join(f'{host}:{PORT}' for host in self.hosts)}/{_DATABASE}?sslmode=disable"

    def start(self, host: str) -> None:
        """Start the server of a host, which is a standby unless it is `primary_host`."""
        listener = self._listeners[host] = SimulatedSockets(self.network, self._process, host).create_listener()
        listener.bind((host, PORT))
        listener.listen()
        listener.on_change = lambda listener: Relay(self, listener.accept()[0])

    def stop(self, host: str) -> None:
        """Close the connections of a host, and refuse new ones. Its clients only notice if the host is not down."""
        self._listeners.pop(host).close()
        self._frozen_hosts.discard(host)
        for relay in self._find_relays(host):
            relay.close()

    def freeze(self, host: str) -> None:
        """Make a host's server ignore its clients until `stop`, as after SIGSTOP. Its kernel still accepts packets."""
        self._listeners[host].on_change = lambda _: None
        self._frozen_hosts.add(host)
        for relay in self._find_relays(host):
            relay.end_session()

    def is_serving(self, host: str) -> bool:
        return host in self._listeners and host not in self._frozen_hosts

    def promote(self, host: str) -> None:
        """Make a standby the primary. The old one must have been stopped or frozen, which has ended its sessions."""
        assert not self.is_serving(self.primary_host)
        self.primary_host = host

    def _find_relays(self, host: str) -> list[Relay]:
        return [relay for relay in self.relays if relay.socket.address[0] == host]

    def query(self, statement: str) -> list[list[str | None]]:
        """Run SQL for a check, and return the rows as text."""
        return self._session.query(statement)

    def wipe(self) -> None:
        """Close all connections, and lose all data."""
        for relay in list(self.relays):
            relay.close()
        self.query("DROP SCHEMA IF EXISTS odradek CASCADE")

    def set_full(self, is_full: bool) -> None:
        """Reject or accept new WAL rows. As in a full tablespace, updates that fit into their page still succeed."""
        self.is_full = is_full
        self.query(
            "CREATE OR REPLACE TRIGGER full_disk BEFORE INSERT ON odradek.wal "
            f"FOR EACH ROW WHEN ({is_full}) EXECUTE FUNCTION simulator.reject_row()"
        )

    def update_clock(self) -> None:
        if (now_s := (self._now_ms() + self.clock_error_ms) // 1000) != self._clock_s:
            self._clock_s = now_s
            self.query(f"SELECT setval('simulator.clock', {now_s})")


class Relay:
    """Serves one connection of a broker. `name` is its application name."""

    def __init__(self, database: Database, sock: Socket) -> None:
        self._database = database
        self.socket = sock
        self.name = ""
        self._session: _Session | None = None
        self._input = bytearray()
        self._output = bytearray()
        self._is_listening = False
        self._is_in_transaction = False
        self._is_ready = True  # false between the messages of a call
        self._is_read_only = False
        self._has_ended = False
        self._call_count = 0
        self._idle_in_transaction_timeout_s = 0
        self._kernel = database.network.kernel
        database.relays[self] = None
        sock.on_change = lambda _: self._kernel.call_later(0, self._serve)
        self._kernel.call_later(KEEPALIVE_TIMEOUT_S, self._check_keepalive)

    def close(self) -> None:
        """End the session and close the connection, as the server does when it shuts down."""
        self._database.relays.pop(self, None)
        self.socket.close()
        self.end_session()

    def end_session(self) -> None:
        """Roll back, and neither apply nor send anything any more."""
        session, self._session, self._has_ended = self._session, None, True
        if session is not None:
            session.close()
        if self._is_in_transaction:
            self._is_in_transaction = False
            self._wake_others()

    def _check_keepalive(self) -> None:
        if self.socket.peer.is_closed or self.socket.is_silenced or self.socket.peer.is_silenced:
            self.close()
        elif not self._has_ended:
            self._kernel.call_later(KEEPALIVE_TIMEOUT_S, self._check_keepalive)

    def _close_if_idle(self, call_count: int) -> None:
        if call_count == self._call_count and not self._has_ended:
            self.close()

    def _serve(self) -> None:
        try:
            while not self._has_ended and self.socket.is_readable:
                if not (data := self.socket.recv(1 << 30)):
                    return self.close()
                self._input += data
                self._run_calls()
            self._run_calls()
            if self._output and not self._has_ended and self.socket.is_writable:
                del self._output[: self.socket.send(self._output)]
        except (ConnectionResetError, TimeoutError):
            self.close()

    def _run_calls(self) -> None:
        if self._session is None:
            return None if self._has_ended else self._start_session()
        end = 0
        while not self.socket.is_closed and end + 5 <= len(self._input):
            kind = self._input[end : end + 1]
            end += 1 + int.from_bytes(self._input[end + 1 : end + 5])
            if end > len(self._input):
                return
            if kind == b"X":
                return self.close()
            if kind in (b"S", b"Q", b"H", b"c", b"f"):  # Sync, Query, Flush, CopyDone or CopyFail
                request = bytes(self._input[:end])
                # Transactions lock the same rows, and a real session cannot wait for one that the simulation holds up.
                if request[5:10] == b"BEGIN" and any(relay._is_in_transaction for relay in self._database.relays):
                    return
                del self._input[:end]
                end = 0
                self._call(request, _DESCRIPTION_ENDS if kind == b"H" else (_READY, _COPY_IN))

    def _start_session(self) -> None:
        if len(self._input) < 8 or len(self._input) < int.from_bytes(self._input[:4]):
            return
        code = int.from_bytes(self._input[4:8])
        self.name = self._input.partition(b"application_name\0")[2].partition(b"\0")[0].decode()
        self._input.clear()
        if code == _SSL_REQUEST:
            self._output += b"N"
        elif code != _PROTOCOL_3:  # a request to cancel a call, which has always completed
            self.close()
        else:
            self._session = _Session(self._database.port, _DATABASE)
            is_standby = self.socket.address[0] != self._database.primary_host
            for message in self._session.greeting:
                if message[:1] == b"K":  # the real process id
                    message = _encode(b"K", bytes(8))
                elif is_standby and b"in_hot_standby" in message:
                    message = _encode(b"S", b"in_hot_standby\0on\0")
                self._output += message

    def _call(self, request: bytes, last_kinds: tuple[bytes, ...]) -> None:
        self._database.update_clock()
        self._update_read_only()
        self._call_count += 1
        self._is_ready = _READY in last_kinds
        if match := re.search(rb"idle_in_transaction_session_timeout = '(\d+)s'", request[:512]):
            self._idle_in_transaction_timeout_s = int(match[1])
        if request[5:11] == b"LISTEN" or b"\0LISTEN " in request[:64]:
            self._is_listening = True
        if request[:1] == b"Q":  # the holder of a lock cannot release it during this call, so waiting is pointless
            request = _encode(b"Q", re.sub(rb"lock_timeout = '\w+'", b"lock_timeout = '1ms'", request[5:]))
        channels = []
        for message in self._session.call(request, last_kinds):
            kind = message[:1]
            if kind == b"N" and _NOTIFICATION_MARKER in message:
                channels.append(message.partition(_NOTIFICATION_MARKER)[2].partition(b"\0")[0])
                continue
            if kind == _ERROR:
                channels.clear()
            elif kind == _READY and self._is_in_transaction != (message[5:] != b"I"):
                self._is_in_transaction = not self._is_in_transaction
                self._wake_others()
            self._output += message
        if self._is_in_transaction and self._idle_in_transaction_timeout_s:
            self._kernel.call_later(self._idle_in_transaction_timeout_s, self._close_if_idle, self._call_count)
        for channel in dict.fromkeys(channels):
            for relay in self._database.relays:
                if relay._is_listening:
                    relay._output += _encode(b"A", bytes(4) + channel + b"\0\0")
                    relay.socket.on_change(relay.socket)

    def _update_read_only(self) -> None:
        is_standby = self.socket.address[0] != self._database.primary_host
        is_read_only = is_standby or self._database.read_only_counts[self.socket.peer.address[0]] > 0
        if is_read_only != self._is_read_only and self._is_ready and not self._is_in_transaction:
            self._is_read_only = is_read_only
            self._session.query(f"SET default_transaction_read_only = {is_read_only}")

    def _wake_others(self) -> None:
        for relay in self._database.relays:
            relay.socket.on_change(relay.socket)
