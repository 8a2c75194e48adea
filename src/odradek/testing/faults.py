"""Fault injection for an embedded broker. The broker side is in `_injector`."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from types import TracebackType
from typing import Self

from odradek.testing._messages import (
    POLL_INTERVAL_S,
    WAIT_TIMEOUT_S,
    BrokerFailed,
    FaultCommand,
    FaultQuery,
    FaultRule,
    FaultStatus,
)

SendCommand = Callable[[FaultCommand], FaultStatus]


class Fault:
    """An injected fault, which is active until it is removed or has affected `times` requests.

    As a context manager, it is removed at the end of the block. If it has affected no request by then, the block raises
    AssertionError, because the test did not exercise what it was meant to.
    """

    def __init__(self, rule: FaultRule, send: SendCommand) -> None:
        status = send(rule)
        if status.error is not None:
            raise ValueError(status.error)
        self._rule = rule
        self._send = send
        self._id = status.fault_id
        self._count = 0
        self._is_removed = False

    @property
    def count(self) -> int:
        """The number of requests affected so far. It remains available after the fault is removed."""
        if not self._is_removed:
            self._count = self._send(FaultQuery(self._id, should_remove=False)).request_count
        return self._count

    def wait(self, count: int = 1, *, timeout_s: float = WAIT_TIMEOUT_S) -> None:
        """Block until the fault has affected a number of requests.

        Args:
            count: The total number of requests to wait for.
            timeout_s: Maximum time to wait.

        Raises:
            TimeoutError: Fewer requests were affected.
        """
        deadline_s = time.monotonic() + timeout_s
        while self.count < count:
            if time.monotonic() >= deadline_s:
                raise TimeoutError(f"{self!r} affected {self._count} of {count} requests within {timeout_s:g} s")
            time.sleep(POLL_INTERVAL_S)

    def remove(self) -> None:
        """End the fault, and let the requests that it is delaying proceed. Idempotent."""
        if not self._is_removed:
            self._is_removed = True
            with suppress(BrokerFailed):  # the broker has exited, which also ends the fault
                self._count = self._send(FaultQuery(self._id, should_remove=True)).request_count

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
        action, api, *_ = self._rule
        options = (f" {name}={value}" for name, value in list(self._rule._asdict().items())[2:] if value is not None)
        return f"<Fault {action} {api}{''.join(options)}>"


class Faults:
    """Injects faults into the requests that an embedded broker receives. Available as `EmbeddedBroker.faults`.

    A fault is active when its method returns, and ends when the broker stops. If several faults match a request, the
    oldest applies. The requests of `produce`, `read` and the other helpers of the broker are never affected.

    All methods take these arguments:
        api: A name from the Kafka protocol, such as "Produce", "Fetch" or "OffsetCommit".
        topic: Affect only requests for this topic.
        client_id: Affect only requests from clients with this client.id.
        times: Affect only this many requests. None affects all until the fault is removed.

    They raise ValueError if an argument is invalid or not supported for the API, and BrokerFailed if the broker is not
    running.
    """

    def __init__(self, send: SendCommand) -> None:
        self._send = send
        self._faults: list[Fault] = []

    def error(
        self,
        api: str,
        error: str | int,
        *,
        topic: str | None = None,
        client_id: str | None = None,
        times: int | None = None,
    ) -> Fault:
        """Respond with an error instead of handling the request.

        Args:
            api: A name from the Kafka protocol, such as "Produce".
            error: The name or code of a Kafka error, such as "NOT_ENOUGH_REPLICAS" or 19.
            topic: Fail only this topic, and handle the request's other topics as usual. None fails the whole request.
            client_id: Affect only clients with this client.id. None affects all.
            times: Affect only this many requests. None affects all until the fault is removed.
        """
        return self._inject(FaultRule("error", api, topic, client_id, times, error=error))

    def delay(
        self,
        api: str,
        delay_s: float,
        *,
        topic: str | None = None,
        client_id: str | None = None,
        times: int | None = None,
    ) -> Fault:
        """Wait for `delay_s` seconds, or until the fault is removed, before handling the request.

        Later requests on the same connection wait too. The request is handled even if its client has given up.
        """
        return self._inject(FaultRule("delay", api, topic, client_id, times, delay_s=delay_s))

    def disconnect(
        self, api: str, *, topic: str | None = None, client_id: str | None = None, times: int | None = None
    ) -> Fault:
        """Close the connection without handling the request."""
        return self._inject(FaultRule("disconnect", api, topic, client_id, times))

    def drop_response(
        self, api: str, *, topic: str | None = None, client_id: str | None = None, times: int | None = None
    ) -> Fault:
        """Handle the request, then close the connection instead of responding. Produced records are appended."""
        return self._inject(FaultRule("drop_response", api, topic, client_id, times))

    def clear(self) -> None:
        """Remove all faults."""
        while self._faults:
            self._faults.pop().remove()

    def _inject(self, rule: FaultRule) -> Fault:
        fault = Fault(rule, self._send)
        self._faults.append(fault)
        return fault
