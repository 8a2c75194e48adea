"""The transport of SSL, SASL_SSL and HTTPS listeners (docs/design/adr/0024-tls.md). Imported on first use.

OpenSSL never touches the socket. It receives one complete record at a time and returns one at a time, through memory
buffers. This bounds the work of each call and keeps the buffers small, while a system call still moves many records.
Handshakes run in an executor, and records are encrypted and decrypted on the event loop.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from functools import partial
from typing import Any

from OpenSSL import SSL

from odradek import _platform
from odradek.broker.network.connection import Connection
from odradek.broker.network.memory import Holders, RequestMemory
from odradek.broker.network.transport import ReadPoller
from odradek.broker.runtime.executors import RunInExecutor
from odradek.broker.runtime.fair_semaphore import FairSemaphore
from odradek.broker.runtime.resource_limit import ResourceLimit
from odradek.broker.runtime.tasks import TaskOwner
from odradek.broker.runtime.timeouts import timeout
from odradek.broker.security.audit import AuditLog
from odradek.broker.security.errors import describe_error
from odradek.broker.security.principal import NoMatchingRule
from odradek.broker.security.tls_listeners import TlsListener, TlsListeners
from odradek.broker.security.tls_server import MAX_PLAINTEXT_BYTES, TlsSession

RECORD_HEADER_BYTES = 5
MAX_RECORD_BYTES = RECORD_HEADER_BYTES + MAX_PLAINTEXT_BYTES + 2048
CHUNK_BYTES = 256 * 1024
"""The most that one call receives or encrypts, which takes about one time slice."""
MAX_RECORDS_PER_READ = 64
MAX_CONTROL_RECORDS = 32
"""By how many the records without data (key updates, renegotiation attempts) may outnumber those with data."""
MAX_HANDSHAKE_THREADS = 4
"""For one tenant. One more thread is reserved for the other tenants."""
MAX_HANDSHAKE_BYTES = 64 * 1024

_HANDSHAKE_RECORD_TYPE = 22
_EMPTY = memoryview(b"")


class TlsAcceptor:
    """Creates TLS transports, and holds what they share.

    Args:
        run_in_executor: Runs the steps of handshakes.
        limit: The handshakes that hold OpenSSL state. Another one aborts the oldest of the heaviest address.
        timeout_ms: Time allowed for a handshake, excluding its wait behind other new handshakes.
        failure_delay_ms: Time between a failed handshake and the close, in which the client can read the alert.
    """

    def __init__(
        self,
        *,
        listeners: TlsListeners,
        audit: AuditLog,
        run_in_executor: RunInExecutor,
        limit: ResourceLimit,
        timeout_ms: int,
        failure_delay_ms: int,
    ) -> None:
        self.listeners = listeners
        self.audit = audit
        self.run_in_executor = run_in_executor
        self.timeout_ms = timeout_ms
        self.failure_delay_ms = failure_delay_ms
        self.buffer = memoryview(bytearray(MAX_RECORD_BYTES + CHUNK_BYTES))
        self.send_buffer = memoryview(bytearray(2 * CHUNK_BYTES))  # suffices for the smallest negotiable records
        # Only first steps wait here, so a burst of connections cannot delay the handshakes that have already begun.
        slot_count = min(max(_platform.usable_cpu_count() - 1, 1), MAX_HANDSHAKE_THREADS - 1)
        self.first_steps = FairSemaphore(slot_count + 1)
        self.steps = FairSemaphore(MAX_HANDSHAKE_THREADS + 1)
        self.handshakes: Holders[TlsTransport] = Holders(limit)

    def create_transport(self, sock: socket.socket, memory: RequestMemory, host: str) -> TlsTransport:
        """Return the transport of an accepted socket. `memory` accounts for the handshake's received bytes."""
        return TlsTransport(self, sock, memory, host)


class TlsTransport:
    """The server side of a TLS connection, which implements `Transport`."""

    _ssl: TlsSession  # created by the first step of the handshake
    _deadline: asyncio.Timeout  # created together with `_ssl`

    def __init__(self, acceptor: TlsAcceptor, sock: socket.socket, memory: RequestMemory, host: str) -> None:
        self.socket = sock
        self.unsent_bytes = 0
        self._acceptor = acceptor
        self._tenant = host
        self._memory = memory  # what `_buffered_bytes` counts towards
        self._connection: Connection | None = None
        self._loop = asyncio.get_running_loop()
        self._poller = ReadPoller(sock)
        self._ciphertext = _EMPTY  # received, but not yet passed to OpenSSL
        self._buffered_bytes = 0  # size of the allocation that `_ciphertext` is a view of
        self._has_plaintext = False  # whether OpenSSL holds the rest of a record
        self._is_at_eof = False
        self._control_records = 0
        self._control_output = b""  # the responses to control records, which precede the next data
        self._unsent = _EMPTY  # ciphertext that the socket has not accepted
        self._unreported_bytes = 0  # size of the plaintext of the incomplete send
        self._reader: Callable[[], None] | None = None
        self._is_notification_scheduled = False
        self._handshake_bytes = 0
        self._handshake: asyncio.Task[None] | None = None  # while it is in progress

    # --- handshake ---

    def start_handshake(self, connection: Connection, tasks: TaskOwner) -> None:
        """Start the handshake. The transport has no input until it succeeds, and reports EOF if it fails.

        Args:
            connection: The transport's user, whose context receives the principal of a client certificate.
        """
        self._connection = connection
        self._handshake = tasks.spawn("handshake", self._run_handshake(connection))

    async def handshake(self, listener: TlsListener, first_steps: AbstractAsyncContextManager[None]) -> bytes | None:
        """Run the handshake in the caller's task. Unless it succeeds, close the socket and not the transport.

        Args:
            first_steps: Replaces the acceptor's queue, so that the handshakes of Kafka clients cause no wait.

        Returns:
            The client's verified certificate in DER format, if it has sent one.

        Raises:
            OSError: The handshake has failed or timed out.
        """
        try:
            async with timeout(self._acceptor.timeout_ms / 1000) as deadline:
                await self._negotiate(lambda: listener, deadline, first_steps)
        except BaseException as failure:
            if isinstance(failure, ssl.SSLError):
                with suppress(OSError):
                    self.socket.send(self._ssl.read_output())
            self._discard_openssl_state()
            raise
        self._acceptor.handshakes.remove(self)
        return self._ssl.get_client_certificate()

    async def _run_handshake(self, connection: Connection) -> None:
        context = connection.context
        acceptor, name, host = self._acceptor, context.listener.name, context.client_host
        self._is_at_eof = True  # unless the handshake succeeds
        try:
            async with timeout(acceptor.timeout_ms / 1000) as deadline:
                listener = await self._negotiate(
                    lambda: acceptor.listeners[name], deadline, acceptor.first_steps.hold(host)
                )
                principal = await self._find_principal(listener)
        except (OSError, NoMatchingRule) as failure:
            self._set_ciphertext(_EMPTY)
            if self._handshake_bytes:  # otherwise it was a port probe
                reason = describe_error(failure) if isinstance(failure, OSError) else str(failure)
                acceptor.audit.record_failed_login(listener=name, mechanism="SSL", host=host, reason=reason)
            if isinstance(failure, ssl.SSLError | NoMatchingRule):
                with suppress(OSError):
                    self.socket.send(self._ssl.read_output())
                self._discard_openssl_state()
                failure.__traceback__ = None  # it would keep the session during the delay
                await asyncio.sleep(acceptor.failure_delay_ms / 1000)
        else:
            self._is_at_eof = False
            if principal is not None:
                context.principal = principal
                acceptor.audit.record_login(listener=name, mechanism="SSL", host=host, principal=principal)
            connection.complete_handshake()
        finally:
            acceptor.handshakes.remove(self)
            if self._is_at_eof:
                self._discard_openssl_state()
            self._handshake = None
            if self.socket.fileno() >= 0:
                self.set_reader(self._reader)

    def _discard_openssl_state(self) -> None:
        """Free the session now. The garbage collector does not see its size, and rarely scans frozen objects."""
        self._acceptor.handshakes.remove(self)
        vars(self).pop("_ssl", None)
        vars(self).pop("_deadline", None)  # it refers to the task, whose exception refers to this transport

    async def _negotiate(
        self,
        get_listener: Callable[[], TlsListener],
        deadline: asyncio.Timeout,
        first_steps: AbstractAsyncContextManager[None],
    ) -> TlsListener:
        """Complete the handshake, and return the listener's settings that it has used."""
        acceptor = self._acceptor
        await self._receive_record()
        # The queue is not the client's delay. If it counted, a long queue would leave no handshake time to finish.
        remaining_s = (deadline.when() or 0) - self._loop.time()
        deadline.reschedule(None)
        async with first_steps:
            deadline.reschedule(self._loop.time() + remaining_s)
            with suppress(BlockingIOError):
                if not self.socket.recv(1, socket.MSG_PEEK):  # saves the signature for a client that has given up
                    raise ConnectionError(0, "the client disconnected during the handshake")
            handshakes, self._deadline = acceptor.handshakes, deadline
            if handshakes.limit.used >= handshakes.limit.maximum:
                oldest = handshakes.evict()._deadline  # noqa: SLF001
                if not oldest.expired():
                    oldest.reschedule(0)
            handshakes.update(self, 1, self._tenant)
            listener = get_listener()
            self._ssl = TlsSession(listener.context)
            is_complete = await self._run_step()
        while True:
            output = memoryview(self._ssl.read_output())
            while output:
                try:
                    output = output[self.socket.send(output) :]
                except BlockingIOError:
                    await self._wait(self._loop.add_writer, self._loop.remove_writer)
            if is_complete:
                return listener
            await self._receive_record()
            is_complete = await self._run_step()

    async def _find_principal(self, listener: TlsListener) -> str | None:
        if listener.principal_mapper is None or (certificate := self._ssl.get_client_certificate()) is None:
            return None
        async with self._acceptor.steps.hold(self._tenant):
            return await self._acceptor.run_in_executor(partial(listener.principal_mapper.get_principal, certificate))

    async def _receive_record(self) -> None:
        """Receive until a record is complete."""
        while not _find_record_end(self._ciphertext, 0):
            await self._wait(self._loop.add_reader, self._loop.remove_reader)
            try:
                data = self.socket.recv(MAX_PLAINTEXT_BYTES)
            except BlockingIOError:
                continue
            is_first = not self._handshake_bytes
            self._handshake_bytes += len(data)
            if not data:
                raise ConnectionError(0, "the client disconnected during the handshake")
            if is_first and data[0] != _HANDSHAKE_RECORD_TYPE:
                raise ConnectionError(0, "the client does not use TLS")
            if self._handshake_bytes > MAX_HANDSHAKE_BYTES:
                raise ConnectionError(0, "the handshake is too large")
            self._set_ciphertext(memoryview(bytes(self._ciphertext) + data))

    async def _wait(self, register: Callable[..., object], unregister: Callable[..., object]) -> None:
        """Wait until the socket is ready. Unlike the event loop's socket methods, this lets it close at any time."""
        ready = asyncio.Event()
        register(self.socket, ready.set)
        try:
            await ready.wait()
        finally:
            if self.socket.fileno() >= 0:
                unregister(self.socket)

    async def _run_step(self) -> bool:
        """Process the received handshake records in the executor, and return whether the handshake is complete."""
        session, data = self._ssl, self._ciphertext

        def step() -> tuple[bool, int] | ssl.SSLError:
            position = 0
            while end := _find_record_end(data, position):
                try:
                    if session.continue_handshake(data[position:end]):
                        return True, end
                except ssl.SSLError as error:  # if it were raised after a disconnect, the executor would log an error
                    error.__context__ = None
                    return error.with_traceback(None)  # the worker's frames would form a cycle with the session
                position = end
            return False, position

        async with self._acceptor.steps.hold(self._tenant):
            outcome = await self._acceptor.run_in_executor(step)
        if isinstance(outcome, ssl.SSLError):
            try:
                raise outcome
            finally:
                del outcome  # its traceback refers to this frame
        is_complete, consumed_bytes = outcome
        self._set_ciphertext(memoryview(bytes(data[consumed_bytes:])))
        return is_complete

    # --- receiving ---

    def set_reader(self, callback: Callable[[], None] | None) -> None:
        """Call `callback` while the socket or this transport has input, once the handshake has ended."""
        self._reader = callback
        if self._handshake is None:
            self._poller.set_reader(callback)
            self._schedule_notification()

    def has_input(self) -> bool:
        """Return whether `recv_into` can make progress without the socket."""
        return self._has_plaintext or self._is_at_eof or _find_record_end(self._ciphertext, 0) > 0

    def _schedule_notification(self) -> None:
        """Report buffered input, which the event loop cannot see."""
        if self._reader is not None and not self._is_notification_scheduled and self.has_input():
            self._is_notification_scheduled = True
            self._loop.call_soon(self._notify)

    def _notify(self) -> None:
        self._is_notification_scheduled = False
        if self._reader is not None and self.has_input():
            self._reader()
            self._schedule_notification()

    def _set_ciphertext(self, data: memoryview) -> None:
        self._ciphertext = data
        connection = self._connection
        if self._handshake is None and connection is not None and connection.frames.memory is not self._memory:
            self._memory.add_buffered(-self._buffered_bytes, self._tenant)  # the client has authenticated
            self._memory, self._tenant = connection.frames.memory, connection.context.tenant
            self._buffered_bytes = 0
        self._memory.add_buffered(len(data) - self._buffered_bytes, self._tenant)
        self._buffered_bytes = len(data)

    def recv_into(self, target: memoryview, /) -> int:
        """Decrypt records into `target`. An invalid record counts as EOF, so that earlier requests are processed."""
        data = self._ciphertext
        is_receiving = not self.has_input()
        if is_receiving:
            buffer, start = self._acceptor.buffer, len(data)
            size = len(target)
            size = min(size + size // 256 + 256, CHUNK_BYTES)  # allows for the records' headers and tags
            received_bytes = self.socket.recv_into(buffer[start:], size)
            if not received_bytes:
                return 0
            buffer[:start] = data
            data = buffer[: start + received_bytes]
        elif self._is_at_eof:
            return 0
        consumed_bytes, filled_bytes = self._decrypt(data, target)
        if consumed_bytes < len(data):
            if is_receiving:
                self._set_ciphertext(memoryview(bytes(data[consumed_bytes:])))
            else:
                self._ciphertext = data[consumed_bytes:]
        elif self._buffered_bytes:
            self._set_ciphertext(_EMPTY)
        self._schedule_notification()
        if not filled_bytes:
            raise BlockingIOError
        return filled_bytes

    def _decrypt(self, data: memoryview, target: memoryview) -> tuple[int, int]:
        """Return the number of bytes taken from `data` and the number written to `target`."""
        position = filled = 0
        session, size = self._ssl, len(target)
        for _ in range(MAX_RECORDS_PER_READ):
            if self._has_plaintext:
                record, self._has_plaintext = _EMPTY, False
            elif end := _find_record_end(data, position):
                record, position = data[position:end], end
            else:
                break
            try:
                count = session.decrypt(record, target[filled:])
            except SSL.WantReadError:
                self._control_output += session.read_output()
                self._control_records += 1
                if self._control_records <= MAX_CONTROL_RECORDS and len(self._control_output) < MAX_PLAINTEXT_BYTES:
                    continue
                count = 0
            except SSL.Error:
                count = 0
            if not count:
                self._is_at_eof = True
                break
            if self._control_records:
                self._control_records -= 1
            filled += count
            if filled == size:
                self._has_plaintext = session.pending() > 0
                break
        return position, filled

    # --- sending ---

    def send(self, data: Any, flags: int = 0, /) -> int:
        """Encrypt and send up to CHUNK_BYTES. They are reported as sent once the socket has accepted all of them."""
        if self.unsent_bytes:
            return self._finish_send()
        view = memoryview(data)[:CHUNK_BYTES]
        buffer = self._acceptor.send_buffer
        records = buffer[: self._ssl.encrypt(view, buffer)]
        if self._control_output:
            records, self._control_output = memoryview(self._control_output + records), b""
        try:
            sent_bytes = self.socket.send(records, flags)
        except BlockingIOError:
            sent_bytes = 0
        if sent_bytes == len(records):
            return len(view)
        self._unsent = memoryview(bytes(records))[sent_bytes:]
        self.unsent_bytes, self._unreported_bytes = len(records), len(view)
        raise BlockingIOError

    def _finish_send(self) -> int:
        while self._unsent:
            self._unsent = self._unsent[self.socket.send(self._unsent) :]
        self._unsent, self.unsent_bytes = _EMPTY, 0
        return self._unreported_bytes

    def sendmsg(self, buffers: Sequence[Any], ancillary: tuple[()], flags: int, /) -> int:
        """Combine the buffers, so that small ones share a record, and send them. Only the last may be very large."""
        if self.unsent_bytes:
            return self._finish_send()
        return self.send(b"".join((*buffers[:-1], memoryview(buffers[-1])[:CHUNK_BYTES])), flags)

    def sendfile(self, fd: int, position: int, size: int, /) -> int:
        """Copy a range from the page cache and send it."""
        if self.unsent_bytes:
            return self._finish_send()
        buffer = self._acceptor.buffer[: min(size, CHUNK_BYTES)]
        return self.send(buffer[: _platform.preadv(fd, (buffer,), position)])

    def close(self) -> None:
        """Abort the handshake or send close_notify, and close the socket."""
        self._reader = self._connection = None
        self._poller.set_reader(None)
        self._set_ciphertext(_EMPTY)
        if self._handshake is not None:
            self._handshake.cancel()
        elif hasattr(self, "_ssl"):
            with suppress(SSL.Error):
                self._ssl.shutdown()
            if not self.unsent_bytes:
                with suppress(OSError):
                    self.socket.send(self._control_output + self._ssl.read_output())
            self._discard_openssl_state()
        self._unsent, self.unsent_bytes = _EMPTY, 0
        self.socket.close()


def _find_record_end(data: memoryview, start: int) -> int:
    """Return the end of the record at `start`, or 0 if it is incomplete. OpenSSL rejects an oversized one's header."""
    header_end = start + RECORD_HEADER_BYTES
    if header_end > len(data):
        return 0
    end = header_end + (data[start + 3] << 8 | data[start + 4])
    if end - start > MAX_RECORD_BYTES:
        return header_end
    return end if end <= len(data) else 0
