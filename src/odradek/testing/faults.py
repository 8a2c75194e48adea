"""Fault injection for an embedded broker. The broker side is in `_injector`."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from types import TracebackType
from typing import Any, Self, TypedDict, Unpack

from odradek.testing._awaitable import AsyncView, awaitable, sleep_between_polls
from odradek.testing._messages import WAIT_TIMEOUT_S, AddFault, BrokerFailed, Command, RemoveFault
from odradek.testing._time import Duration, monotonic_s, to_seconds

SendCommand = Callable[[Command], None]


class FaultFilter(TypedDict, total=False):
    """The keyword arguments that select the requests of a fault. A request must match all that are given.

    Attributes:
        topic: Requests for this topic.
        partition: Requests for a partition with this index.
        group: Requests for this group ID.
        client_id: Requests from clients with this client.id.
        nth: Begin with this matching request, counted from 1 and over all brokers.
        times: Affect this many requests in total. None means no limit. The default is 1 with `nth`, and otherwise None.
    """

    topic: str | None
    partition: int | None
    group: str | None
    client_id: str | None
    nth: int | None
    times: int | None


class Fault:
    """An injected fault, which is active until it is removed or has affected `times` requests.

    As a context manager, it is removed at the end of the block. If it has affected no request by then, the block raises
    AssertionError, because the test did not exercise what it was meant to.
    """

    def __init__(self, rule: AddFault, send: SendCommand) -> None:
        self._rule = rule
        self._send = send
        self._count = 0
        self._is_removed = False

    @property
    def aio(self) -> AsyncFault:
        """The blocking methods as coroutines, as in `await fault.aio.wait()`."""
        return AsyncFault(self)

    @property
    def count(self) -> int:
        """The number of requests affected so far. It remains available after the fault is removed."""
        with suppress(FileNotFoundError):  # the broker has been closed
            attempt_count = os.path.getsize(self._rule.counter_path)
            self._count = min(attempt_count, self._rule.times or attempt_count)
        return self._count

    def wait(self, count: int = 1, *, timeout_s: Duration = WAIT_TIMEOUT_S) -> None:
        """Block until the fault has affected a number of requests.

        Args:
            count: The total number of requests to wait for.

        Raises:
            TimeoutError: Fewer requests were affected.
        """
        timeout_s = to_seconds(timeout_s)
        deadline_s = monotonic_s() + timeout_s
        while self.count < count:
            if monotonic_s() >= deadline_s:
                raise TimeoutError(f"{self!r} affected {self._count} of {count} requests within {timeout_s:g} s")
            sleep_between_polls()

    def remove(self) -> None:
        """End the fault, and let the requests that it is delaying proceed. Idempotent."""
        if not self._is_removed:
            self._is_removed = True
            with suppress(BrokerFailed):  # the broker has exited, which also ends the fault
                self._send(RemoveFault(self._rule.counter_path))
            self._count = self.count

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, traceback: TracebackType | None
    ) -> None:
        __tracebackhide__ = True  # pytest then shows the test's `with` statement
        self.remove()
        if exc is None and not self._count:
            raise AssertionError(f"{self!r} affected no request; flush the client or call wait() inside the block")

    def __repr__(self) -> str:
        _, action, api, *_ = self._rule
        options = (f" {name}={value}" for name, value in list(self._rule._asdict().items())[3:] if value is not None)
        return f"<Fault {action} {api}{''.join(options)}>"


class AsyncFault(AsyncView):
    """The type of `Fault.aio`."""

    wait = awaitable(Fault.wait)
    remove = awaitable(Fault.remove)


class Faults:
    """Injects faults into the requests of clients. Available as the attribute `faults` of a broker or cluster.

    A fault is active when its method returns. On a single broker, it ends when the broker stops. In a cluster, it
    applies to all brokers, including restarted ones. If several faults match a request, the oldest applies. Requests
    between brokers, and those of `produce`, `read` and the other helpers, are never affected.

    All methods take the name of a Kafka API, such as "Produce" or "OffsetCommit", and the arguments in `FaultFilter`.
    They raise ValueError if an argument is invalid or not supported for the API, and BrokerFailed if no broker is
    running.
    """

    def __init__(self, send: SendCommand, get_directory: Callable[[], Path]) -> None:
        self._send = send
        self._get_directory = get_directory
        self._faults: list[Fault] = []

    @property
    def aio(self) -> AsyncFaults:
        """The methods as coroutines, as in `await broker.faults.aio.disconnect("Fetch")`."""
        return AsyncFaults(self)

    def error(self, api: str, error: str | int, **where: Unpack[FaultFilter]) -> Fault:
        """Respond with an error instead of handling the request.

        Args:
            api: A name from the Kafka protocol, such as "Produce".
            error: The name or code of a Kafka error, such as "NOT_ENOUGH_REPLICAS" or 19.
            **where: Selects the requests. Their other topics, partitions and groups are handled as usual.
        """
        return self._inject(where, action="error", api=api, error=error)

    def delay(self, api: str, delay_s: Duration, **where: Unpack[FaultFilter]) -> Fault:
        """Wait for `delay_s`, or until the fault is removed, before handling the request.

        Later requests on the same connection wait too. The request is handled even if its client has given up.
        """
        return self._inject(where, action="delay", api=api, delay_s=to_seconds(delay_s))

    def disconnect(self, api: str, **where: Unpack[FaultFilter]) -> Fault:
        """Close the connection without handling the request."""
        return self._inject(where, action="disconnect", api=api)

    def drop_response(self, api: str, **where: Unpack[FaultFilter]) -> Fault:
        """Handle the request, then close the connection instead of responding. Produced records are appended."""
        return self._inject(where, action="drop_response", api=api)

    def clear(self) -> None:
        """Remove all faults."""
        while self._faults:
            self._faults.pop().remove()

    def _list_active(self) -> list[AddFault]:
        return [fault._rule for fault in self._faults if not fault._is_removed]

    def _inject(self, where: FaultFilter, **effect: Any) -> Fault:
        if unknown := where.keys() - FaultFilter.__optional_keys__:
            raise TypeError(f"unexpected keyword argument {min(unknown)!r}")
        for name in ("topic", "group", "client_id"):
            if not isinstance(where.get(name), str | None):
                raise ValueError(f"{name} must be a string")
        if where.get("nth") is not None:
            where.setdefault("times", 1)
        descriptor, path = tempfile.mkstemp(prefix="fault-", dir=self._get_directory())
        os.close(descriptor)
        rule = AddFault(path, **effect, **where)
        fault = Fault(rule, self._send)
        try:
            self._send(rule)
        except BrokerFailed:
            fault.remove()  # other brokers may have added it
            raise
        self._faults.append(fault)
        return fault


class AsyncFaults(AsyncView):
    """The type of `Faults.aio`."""

    error = awaitable(Faults.error)
    delay = awaitable(Faults.delay)
    disconnect = awaitable(Faults.disconnect)
    drop_response = awaitable(Faults.drop_response)
    clear = awaitable(Faults.clear)
