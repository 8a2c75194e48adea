"""Consumers for each client library that record what they receive and when.

Each takes a `ConsumerSpec` and starts immediately in its own thread or process.
"""

from __future__ import annotations

import os
import select
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import ClassVar, NamedTuple

from tests.support.clients.client_host import ClientHost
from tests.support.clients.stock import stock_clients
from tests.support.clients.stock.base import EARLIEST, LATEST, StockClient
from tests.support.clients.stock.kcat import KcatProcess

# Classic group members learn of a rebalance through heartbeats.
HEARTBEAT_MS = 300
STOP_TIMEOUT_S = 30


def now_ms() -> float:
    """Return the wall clock time, which the broker shares."""
    return time.time() * 1000


class ReceivedRecord(NamedTuple):
    """A consumed record and the time it was received."""

    partition: int
    offset: int
    received_ms: float
    value: str


class ConsumerSpec(NamedTuple):
    """The topic and position to consume. Without a group, all partitions are assigned manually.

    An integer `start` is a timestamp to seek to.
    """

    topic: str
    partitions: int
    start: str | int = EARLIEST
    group: str = ""
    protocol: str = "classic"
    read_committed: bool = False

    @property
    def isolation(self) -> str:
        """The isolation.level config value."""
        return "read_committed" if self.read_committed else "read_uncommitted"


class RecordingConsumer:
    """Base class for a consumer that runs in the background."""

    def __init__(self, bootstrap: str, spec: ConsumerSpec) -> None:
        self.bootstrap = bootstrap
        self.spec = spec
        self.received: list[ReceivedRecord] = []
        self.is_ready = False  # set by the consumer thread when partitions are assigned
        self.failure: BaseException | None = None
        self._stop_requested = threading.Event()
        self._thread = threading.Thread(target=self._run_capturing_errors, daemon=True)
        self._thread.start()

    def _run_capturing_errors(self) -> None:
        try:
            self._run()
        except BaseException as failure:
            self.failure = failure
            raise

    def _run(self) -> None:
        raise NotImplementedError

    def _record(self, partition: int, offset: int, value: bytes | None, received_ms: float) -> None:
        self.received.append(ReceivedRecord(partition, offset, received_ms, (value or b"").decode()))

    def request_stop(self) -> None:
        """Signal the consumer to stop, without waiting."""
        self._stop_requested.set()

    def stop(self) -> None:
        """Stop the consumer and assert that it did not fail."""
        self.request_stop()
        self._thread.join(STOP_TIMEOUT_S)
        assert self.failure is None, self.failure
        assert not self._thread.is_alive(), f"{type(self).__name__} did not stop"


class StockConsumer(RecordingConsumer):
    """Records what the consumer of a client library receives."""

    def __init__(self, client: StockClient, bootstrap: str, spec: ConsumerSpec) -> None:
        self._client = client
        super().__init__(bootstrap, spec)

    def _run(self) -> None:
        spec = self.spec
        config = {
            "auto_offset_reset": spec.start if spec.group else EARLIEST,
            "enable_auto_commit": bool(spec.group),
            "isolation_level": spec.isolation,
            "group_protocol": spec.protocol,
            **({"group_id": spec.group} if spec.group else {}),
            **({"heartbeat_interval_ms": HEARTBEAT_MS} if spec.protocol == "classic" else {}),
        }
        with self._client.consumer(self.bootstrap, **config) as consumer:
            if spec.group:
                consumer.subscribe(spec.topic)
            else:
                consumer.assign(spec.topic, spec.partitions, spec.start)
            while not self._stop_requested.is_set():
                self.is_ready = self.is_ready or consumer.is_assigned()
                for record in consumer.poll():
                    self._record(record.partition, record.offset, record.value, record.received_ms)


class KcatConsumer(RecordingConsumer):
    """A kcat subprocess. A record counts as received when its output line is read.

    The pipes of a group's earlier members are read first. Otherwise, if one of their threads is slow, their last
    records would count as received after those of the member that has taken over the partition.
    """

    _lock = threading.Lock()
    _running: ClassVar[list[KcatConsumer]] = []

    def __init__(self, bootstrap: str, spec: ConsumerSpec, kcat: str = "kcat") -> None:
        self._partial_line = b""
        self._kcat = kcat
        super().__init__(bootstrap, spec)

    def _run(self) -> None:
        arguments = ("-u", "-f", "%p %o %s\n", *self._consumer_arguments())
        process = KcatProcess(self._kcat, self.bootstrap, *arguments, on_assign=lambda: setattr(self, "is_ready", True))
        stop_thread = threading.Thread(target=lambda: (self._stop_requested.wait(), process.terminate()), daemon=True)
        stop_thread.start()
        self._stdout = process.stdout
        os.set_blocking(self._stdout.fileno(), False)
        poller = select.poll()
        poller.register(self._stdout, select.POLLIN)
        with self._lock:
            self._running.append(self)
        try:
            while poller.poll() and self._read_in_order():
                pass
        finally:
            with self._lock:
                self._running.remove(self)
        process.wait(STOP_TIMEOUT_S)
        assert self._stop_requested.is_set(), "kcat exited unexpectedly"

    def _read_in_order(self) -> bool:
        """Record the available output, and return False at its end."""
        with self._lock:
            output = self._stdout.read()  # None if the pipe is empty
            for other in self._running[: self._running.index(self)]:
                if self.spec.group and other.spec.group == self.spec.group:
                    other._record_output(other._stdout.read())
            self._record_output(output)
        return output != b""

    def _record_output(self, output: bytes | None) -> None:
        *lines, self._partial_line = (self._partial_line + (output or b"")).split(b"\n")
        for line in lines:
            partition, offset, value = line.split(b" ", 2)
            self._record(int(partition), int(offset), value, now_ms())

    def _consumer_arguments(self) -> list[str]:
        spec = self.spec
        options = ["-X", f"isolation.level={spec.isolation}"]
        if spec.group:
            options += ["-X", f"auto.offset.reset={spec.start}", "-X", f"heartbeat.interval.ms={HEARTBEAT_MS}"]
            return [*options, "-G", spec.group, spec.topic]
        position = {EARLIEST: "beginning", LATEST: "end"}.get(str(spec.start), f"s@{spec.start}")
        self.is_ready = True
        return [*options, "-C", "-t", spec.topic, "-o", position]


# Called as factory(bootstrap, spec).
ConsumerFactory = Callable[[str, ConsumerSpec], RecordingConsumer]


def consumer_factories(host: ClientHost | None, kcat: str | None) -> dict[str, ConsumerFactory]:
    """Return a factory for each client available on this machine."""
    factories: dict[str, ConsumerFactory] = {
        name: partial(StockConsumer, client) for name, client in stock_clients(host).items()
    }
    if kcat is not None:
        factories["kcat"] = lambda bootstrap, spec: KcatConsumer(bootstrap, spec, kcat)
    return factories
