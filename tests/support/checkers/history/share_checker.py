"""Checks the history of a share group on one partition. Times are monotonic seconds on the clients' machine.

As in Kafka, the broker confirms any acknowledgement below the start offset, even after its lock expired, so two members
can both get a confirmation. The checker allows that only if the history explains it: the first lock can have expired
before the record was acquired again, and a last delivery can have completed the record before the late confirmation.

It assumes that a partition does not move to another broker and back between an acquisition and its confirmation.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import Enum
from itertools import permutations
from typing import NamedTuple

ACCEPT, RELEASE, REJECT = 1, 2, 3


class Violation(Enum):
    """A broken guarantee."""

    LOST = "a record's last delivery was neither accepted nor rejected, and did not reach the limit"
    RETURNED = "a record was delivered after a confirmed accept or reject"
    SHARED_LOCK = "two members held a valid lock on a record, or one acknowledged under the lock of another"
    DELIVERY_COUNT = "a delivery count exceeded the limit, or did not grow although it was stored or no broker failed"


@dataclass
class Delivery:
    """One acquisition of a record, and its acknowledgement.

    Attributes:
        requested_s: When the ShareFetch was sent. The lock begins after this.
        received_s: When its response arrived. The lock begins before this.
        ack_type: The acknowledgement, or None if there was none or the broker reported a lost lock.
        given_up_s: When the member sent the acknowledgement or closed its connection.
        confirmed_s: When the broker confirmed the acknowledgement.
    """

    member: str
    offset: int
    count: int
    requested_s: float
    received_s: float
    ack_type: int | None = None
    given_up_s: float = math.inf
    confirmed_s: float = math.inf


class Rules(NamedTuple):
    """The group's config, and the (start, end) of each period in which the broker may have lost its locks."""

    delivery_limit: int
    lock_duration_s: float
    outages: Sequence[tuple[float, float]] = ()


def find_violations(deliveries: Iterable[Delivery], end_offset: int, rules: Rules) -> dict[Violation, list[Delivery]]:
    """Return each violation with the deliveries of its first record, given a drained partition's end offset."""
    by_offset = defaultdict(list)
    for delivery in deliveries:
        by_offset[delivery.offset].append(delivery)
    found: dict[Violation, list[Delivery]] = {}
    for offset in range(end_offset):
        for violation in _check_record(by_offset[offset], rules):
            found.setdefault(violation, by_offset[offset])
    return found


def _check_record(deliveries: list[Delivery], rules: Rules) -> Iterator[Violation]:
    last = [row for row in deliveries if not any(_is_later(other, row, rules) for other in deliveries)]
    if all(_earliest_completion_s(row, rules) == math.inf for row in last):
        yield Violation.LOST
    if any(not 1 <= row.count <= rules.delivery_limit for row in deliveries):
        yield Violation.DELIVERY_COUNT

    def may_be_ignored(late: Delivery, successor: Delivery) -> bool:
        """Return whether a confirmed acknowledgement can have arrived below the start offset, after `successor`."""
        expiry_s = late.requested_s + rules.lock_duration_s
        return max(expiry_s, successor.requested_s) < min(successor.received_s, late.confirmed_s) and any(
            row is not late and _earliest_completion_s(row, rules) < late.confirmed_s for row in last
        )

    for first, second in permutations(deliveries, 2):
        is_later = _is_later(second, first, rules)
        if _is_confirmed(first, ACCEPT, REJECT) and not may_be_ignored(first, second):
            if is_later or (_is_confirmed(second, ACCEPT, REJECT) and not may_be_ignored(second, first)):
                yield Violation.RETURNED
        elif _is_confirmed(first, RELEASE) and is_later:
            if second.received_s < first.given_up_s and not may_be_ignored(first, second):
                yield Violation.SHARED_LOCK
            if second.count <= first.count:
                yield Violation.DELIVERY_COUNT
        if (first.count == second.count or (is_later and second.count < first.count)) and (
            _has_no_outage(first, second, rules) or max(first.confirmed_s, second.confirmed_s) < math.inf
        ):
            yield Violation.DELIVERY_COUNT
        # The second lock certainly existed at some time between the request and the response, and then until its end.
        end_s, second_end_s = _certain_lock_end_s(first, rules), _certain_lock_end_s(second, rules)
        is_acquired_inside = first.received_s < second.requested_s and second.received_s < end_s
        if is_acquired_inside or max(first.received_s, second.received_s) < min(end_s, second_end_s):
            yield Violation.SHARED_LOCK


def _is_confirmed(delivery: Delivery, *ack_types: int) -> bool:
    return delivery.confirmed_s < math.inf and delivery.ack_type in ack_types


def _has_no_outage(first: Delivery, second: Delivery, rules: Rules) -> bool:
    begin_s, finish_s = min(first.requested_s, second.requested_s), max(first.received_s, second.received_s)
    return not any(start_s <= finish_s and begin_s <= end_s for start_s, end_s in rules.outages)


def _is_later(second: Delivery, first: Delivery, rules: Rules) -> bool:
    """Return whether `second` was certainly acquired after `first`. An outage can lower an unconfirmed count."""
    if first.received_s < second.requested_s:
        return True
    is_count_kept = second.confirmed_s < math.inf or _has_no_outage(first, second, rules)
    return second.count > first.count and is_count_kept and first.requested_s < second.received_s


def _earliest_completion_s(delivery: Delivery, rules: Rules) -> float:
    """Return the earliest time at which a delivery can have completed its record, or infinity."""
    if delivery.count >= rules.delivery_limit:
        return min(delivery.given_up_s, delivery.requested_s + rules.lock_duration_s)
    return delivery.given_up_s if delivery.ack_type in (ACCEPT, REJECT) else math.inf


def _certain_lock_end_s(delivery: Delivery, rules: Rules) -> float:
    """Return the time until which a lock was certainly valid."""
    outages = rules.outages if delivery.confirmed_s == math.inf else ()  # an outage would have ended the session
    outage_starts = (start_s for start_s, end_s in outages if end_s >= delivery.requested_s)
    return min(delivery.given_up_s, delivery.requested_s + rules.lock_duration_s, *outage_starts)
