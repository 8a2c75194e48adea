"""Base classes for actors, the producer and consumer processes of the randomized workload.

Each actor logs its operations to a journal file, which the test later checks for anomalies. A read session is a
consumer's sequential read of one partition; a seek or rebalance ends it.
"""

from __future__ import annotations

import random
from abc import ABC, abstractmethod
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from tests.support.checkers.history.clients.base import group_config
from tests.support.checkers.history.gate import Breakpoints
from tests.support.checkers.history.journal import Journal
from tests.support.checkers.history.model import Partition
from tests.support.clients.stock.base import Consumer

# Keys pad the records so that segments roll. Values stay short because they are journaled.
MAX_PADDING_BYTES = 3000
MIN_PADDING_BYTES = 12  # Keys are unique, so compaction keeps every record.
MAX_SLEEP_S = 0.04
COMMIT_EVERY_RECORDS = 40


@dataclass(frozen=True)
class ActorOptions:
    """An actor's name and connection options. The keys of `settings` depend on the actor type."""

    bootstrap: str
    name: str  # also its transactional id or group instance id
    incarnation: str  # The name plus a launch number, unique to this process.
    journal: str
    topics: dict[str, int]  # Partition count by topic.
    settings: dict[str, Any] = field(default_factory=dict)

    @property
    def address(self) -> tuple[str, int]:
        """The broker's host and port."""
        host, port = self.bootstrap.split(":")
        return host, int(port)


class Actor(ABC):
    """A workload client that repeats `step` until it is asked to stop."""

    def __init__(self, options: ActorOptions, breakpoints: Breakpoints) -> None:
        self.options = options
        self.settings = options.settings
        self.stop_requested = breakpoints.stop_requested
        self.journal = Journal(Path(options.journal), options.incarnation)
        self.rng = random.Random(options.incarnation)
        self._value_count = 0

    def run(self) -> None:
        """Run until a stop is requested, then shut down cleanly."""
        while not self.stop_requested.is_set():
            self.step()
        self.finish()

    @abstractmethod
    def step(self) -> None: ...

    @abstractmethod
    def finish(self) -> None: ...

    def random_partition(self) -> Partition:
        """Return a random partition to write to."""
        topic = self.rng.choice(sorted(self.options.topics))
        return topic, self.rng.randrange(self.options.topics[topic])

    def next_value(self) -> str:
        """Return the next unique value."""
        self._value_count += 1
        return f"{self.options.incarnation}:{self._value_count}"

    def padding(self) -> bytes:
        """Return random key bytes that only add size."""
        return self.rng.randbytes(self.rng.randint(MIN_PADDING_BYTES, MAX_PADDING_BYTES))

    def sleep_random(self) -> None:
        """Sleep briefly so that other clients can run."""
        self.stop_requested.wait(self.rng.uniform(0, self.settings.get("max_sleep_s", MAX_SLEEP_S)))


class ConsumerActor(Actor):
    """A group member that journals its reads by session and periodically commits them."""

    consumer: Consumer
    max_poll_records = 500

    def __init__(self, options: ActorOptions, breakpoints: Breakpoints) -> None:
        super().__init__(options, breakpoints)
        self.is_committed: bool = self.settings["is_committed"]
        self._sessions: dict[Partition, str] = {}
        self._uncommitted = 0

    @property
    def group_config(self) -> dict[str, Any]:
        """The consumer's configs."""
        return group_config(
            self.settings["group"],
            self.settings.get("protocol", "classic"),
            instance_id=self.options.name if self.settings.get("is_static") else None,
            isolation="read_committed" if self.is_committed else "read_uncommitted",
        )

    def end_sessions(self, partitions: list[Partition]) -> None:
        """End the read sessions of partitions whose position was reset."""
        for partition in partitions:
            self._sessions.pop(partition, None)

    def step(self) -> None:
        for record in self.consumer.poll(self.max_poll_records):
            partition = (record.topic, record.partition)
            if partition not in self._sessions:
                self._sessions[partition] = self.journal.start_session(partition, is_committed=self.is_committed)
            self.journal.record_read(self._sessions[partition], record.offset, record.value.decode())
            self._uncommitted += 1
        if self._uncommitted >= COMMIT_EVERY_RECORDS:
            self.commit()
            self._uncommitted = 0

    @abstractmethod
    def commit(self) -> None:
        """Commit the positions. A failure only causes records to be read again, so it is ignored unless it is fatal."""

    def finish(self) -> None:
        self.commit()
        self.consumer.close()
