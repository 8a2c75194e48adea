"""Per-client event journals, and their conversion to a history.

One line is written before each operation and one after its response, each with a single `write`. SIGKILL can therefore
leave an operation without a response, but a client never acts on an unrecorded response. Timestamps use
CLOCK_MONOTONIC, which all local processes share.
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from tests.support.checkers.history.model import (
    History,
    Partition,
    Producer,
    ProducerEpoch,
    Read,
    Session,
    Transaction,
    TransactionOutcome,
    Write,
    WriteOutcome,
)


class Journal:
    """The event log of one client process."""

    def __init__(self, path: Path, client: str) -> None:
        self.client = client
        self._file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        self._sessions = 0

    def _append(self, event: str, **fields: Any) -> None:
        os.write(self._file, (json.dumps({"event": event, "at": time.monotonic(), **fields}) + "\n").encode())

    # --- producer events

    def record_producer(self, name: str, *, may_repeat: bool = False) -> None:
        """Register a producer before its first write."""
        self._append("producer", name=name, may_repeat=may_repeat)

    def record_send(self, producer: str, partition: Partition, value: str, transaction: str | None = None) -> None:
        """Record a write that is about to be sent."""
        self._append("writing", producer=producer, partition=partition, value=value, transaction=transaction)

    def record_ack(self, value: str, offset: int | None) -> None:
        """Record that a write was acknowledged."""
        self._append("written", value=value, offset=offset)

    def record_rejection(self, value: str) -> None:
        """Record that a write definitely failed."""
        self._append("rejected", value=value)

    def record_epoch_bump(self, epoch: ProducerEpoch, *, is_caused_by_client: bool) -> None:
        """Record that the producer resends its unacknowledged writes with sequences that no broker can recognize."""
        self._append("bumped", epoch=epoch, is_caused_by_client=is_caused_by_client)

    def record_begin(self, transaction: str) -> None:
        """Record the start of a transaction."""
        self._append("began", transaction=transaction)

    def record_commit_request(self, transaction: str) -> None:
        """Record that a commit is about to be requested."""
        self._append("committing", transaction=transaction)

    def record_commit(self, transaction: str) -> None:
        """Record a confirmed commit."""
        self._append("committed", transaction=transaction)

    def record_abort(self, transaction: str) -> None:
        """Record a confirmed abort."""
        self._append("aborted", transaction=transaction)

    # --- consumer events

    def start_session(self, partition: Partition, *, is_committed: bool) -> str:
        """Record the start of a sequential read of a partition and return the session name."""
        self._sessions += 1
        name = f"{self.client}/{self._sessions}"
        self._append("session", name=name, partition=partition, is_committed=is_committed)
        return name

    def record_read(self, session: str, offset: int, value: str) -> None:
        """Record a consumed record."""
        self._append("read", session=session, offset=offset, value=value)

    # --- counters: state other than records that only increases, such as a committed offset

    def record_advance_request(self, counter: str, number: int) -> None:
        """Record that a counter is about to be set."""
        self._append("advancing", counter=counter, number=number)

    def record_advance(self, counter: str, number: int) -> None:
        """Record that the change of a counter was acknowledged."""
        self._append("advanced", counter=counter, number=number)


def offset_counter(group: str, topic: str, partition: int) -> str:
    """Return the name of the counter for a committed offset."""
    return f"offset of {group} in {topic}-{partition}"


def read_events(journal: Path) -> list[dict[str, Any]]:
    """Return a journal's events. The last line of a client that was killed may be torn."""
    return [json.loads(line) for line in journal.read_text(encoding="utf-8").split("\n")[:-1]]


def load_history(journals: Iterable[Path]) -> History:
    """Merge client journals into a history. The caller adds the final logs."""
    history = History()
    for path in journals:
        _replay(history, read_events(path))
    return history


def _find_resent_values(events: list[dict[str, Any]]) -> dict[str, tuple[ProducerEpoch, ...]]:
    """Return the values that had no response at epoch bumps that the client has caused, with the new epochs."""
    pending, resent = set[str](), dict[str, tuple[ProducerEpoch, ...]]()
    for entry in events:
        if entry["event"] == "writing":
            pending.add(entry["value"])
        elif entry["event"] in ("written", "rejected"):
            pending.discard(entry["value"])
        elif entry["event"] == "bumped" and entry["is_caused_by_client"]:
            resent |= {value: (*resent.get(value, ()), tuple(entry["epoch"])) for value in pending}
    return resent


def _replay(history: History, events: list[dict[str, Any]]) -> None:
    """Add one journal's events. Operations without a response have an unknown outcome."""
    responses = {entry["value"]: entry for entry in events if entry["event"] in ("written", "rejected")}
    commit_times = {entry["transaction"]: entry["at"] for entry in reversed(events) if entry["event"] == "committing"}
    outcomes = {entry["transaction"]: entry["event"] for entry in events if entry["event"] in ("committed", "aborted")}
    resent = _find_resent_values(events)
    for entry in events:
        event = entry["event"]
        if event == "producer":
            history.producers[entry["name"]] = Producer(entry["name"], entry["may_repeat"])
        elif event == "writing":
            response = responses.get(entry["value"], {"event": "unknown"})
            outcome_by_event = {
                "written": WriteOutcome.ACKNOWLEDGED,
                "rejected": WriteOutcome.REJECTED,
                "unknown": WriteOutcome.UNKNOWN,
            }
            partition = (entry["partition"][0], entry["partition"][1])
            history.writes.append(
                Write(
                    entry["producer"],
                    partition,
                    entry["value"],
                    outcome_by_event[response["event"]],
                    response.get("offset"),
                    entry["transaction"],
                    resent.get(entry["value"], ()),
                )
            )
        elif event == "bumped":
            history.epoch_bumps[tuple(entry["epoch"])] = entry["is_caused_by_client"]
        elif event == "began":
            name = entry["transaction"]
            # Only the producer can request a commit, so a transaction without that request is aborted.
            default = "unknown" if name in commit_times else "aborted"
            outcome = TransactionOutcome(outcomes.get(name, default))
            history.transactions[name] = Transaction(name, outcome, commit_times.get(name))
        elif event == "session":
            partition = (entry["partition"][0], entry["partition"][1])
            history.sessions[entry["name"]] = Session(entry["name"], partition, entry["is_committed"])
        elif event == "read":
            history.reads.append(Read(entry["session"], entry["offset"], entry["value"], entry["at"]))
