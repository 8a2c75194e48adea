"""A writer: one registration of a broker, with its read lease and its object numbers.

A fenced writer stays fenced. The broker then shuts all its components down and starts again as a new writer.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final, Literal, NamedTuple

from odradek.broker.cluster.errors import ClusterError
from odradek.storage.env.clock import boot_time_s
from odradek.storage.remote.layout import make_segment_id

_OBJECT_KEY: Final = re.compile(r"(?:wal|packs)/([0-7][0-9a-f]{15})/(\d{1,18})", re.ASCII)


class NewObject(NamedTuple):
    """An object that is registered together with its references. Set `size` (bytes) after the upload."""

    key: str
    number: int
    size: int = 0


def parse_object_key(key: str) -> tuple[int, int] | None:
    """Return the writer id and the number of a WAL object or pack, or None for any other key."""
    match = _OBJECT_KEY.fullmatch(key)
    return None if match is None else (int(match[1], 16), int(match[2]))


class Writer:
    """The identity under which this broker changes the database and writes objects.

    Args:
        writer_id: A random positive 63-bit integer.
        on_failure: Called once, with WriterFenced or DatabaseRegressed, when the writer can change nothing any more.
        lease_clock_s: Returns monotonic seconds that include the time for which the machine was suspended.

    Attributes:
        lease_end_s: The `lease_clock_s` until which no other broker can have taken over this writer's partitions.
        failure: The argument of `on_failure`, once it has been called.
        is_failing: Whether the watchdog has found that this broker cannot use PostgreSQL or the object store.
        passed_probe_count: The watchdog's successful probes since then. Heartbeats publish both.
        clock_error: How this broker's clock disagrees with PostgreSQL's, or None if they agree.
    """

    def __init__(
        self,
        writer_id: int,
        node_id: int,
        on_failure: Callable[[ClusterError], None],
        lease_clock_s: Callable[[], float] = boot_time_s,
    ) -> None:
        self.id = writer_id
        self.lease_clock_s = lease_clock_s
        self.node_id = node_id
        self.lease_end_s = 0.0
        self.failure: ClusterError | None = None
        self.is_failing = False
        self.passed_probe_count = 0
        self.clock_error: str | None = None
        self._on_failure = on_failure
        self._next_number = 0
        self._unresolved_numbers: set[int] = set()

    def has_lease(self) -> bool:
        """Return whether end offsets and coordinator state are known to be current."""
        return self.failure is None and self.lease_clock_s() < self.lease_end_s

    def fail(self, failure: ClusterError) -> None:
        """Record that the writer is fenced or that the database has regressed."""
        if self.failure is None:
            self.failure = failure
            self._on_failure(failure)

    @property
    def object_floor(self) -> int:
        """The lowest number that may still be registered. Unregistered objects below it are orphans."""
        return min(self._unresolved_numbers, default=self._next_number)

    @contextmanager
    def new_object(self, kind: Literal["wal", "packs"]) -> Iterator[NewObject]:
        """Reserve an object key. Leave the block once the object is registered, or never will be."""
        number = self._take_number()
        self._unresolved_numbers.add(number)
        try:
            yield NewObject(f"{kind}/{self.id:016x}/{number}", number)
        finally:
            self._unresolved_numbers.discard(number)

    def next_segment_id(self) -> bytes:
        """Return a segment id that has never been used."""
        return make_segment_id(self.id, self._take_number())

    def _take_number(self) -> int:
        self._next_number += 1
        return self._next_number - 1
