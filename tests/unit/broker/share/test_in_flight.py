"""The state kept by range agrees with a model that tracks every offset, and with what has been stored."""

from __future__ import annotations

import random

import pytest

from odradek.broker.coordinator.share.state import AVAILABLE, combine_batches
from odradek.broker.runtime.instruments import ShareStats
from odradek.broker.share.in_flight import ACCEPT, RELEASE, RENEW, InFlightRecords, ShareError
from odradek.config.share_groups import PerShareGroupConfig
from odradek.protocol.messages.share_acknowledge import AcknowledgementBatch

RECORD_COUNT = 300


@pytest.mark.parametrize("delivery_limit", [2, 5])
def test_random_operations_complete_every_record_exactly_once(rng: random.Random, delivery_limit: int) -> None:
    config = PerShareGroupConfig(
        record_lock_duration_ms=20, delivery_count_limit=delivery_limit, partition_max_record_locks=40
    )
    records, stored = InFlightRecords(0, (), ShareStats()), []
    counts = [0] * RECORD_COUNT
    locks: dict[int, tuple[str, int]] = {}  # member and deadline by offset
    complete: set[int] = set()

    def release(offset: int) -> None:
        del locks[offset]
        if counts[offset] == delivery_limit:
            complete.add(offset)

    for now_ms in range(100_000):
        member, action = rng.choice("abc"), rng.random()
        if action < 0.3:
            max_records, is_record_limit = rng.randint(1, 15), rng.random() < 0.5
            spans = records.select(max_records, is_record_limit, config)
            assert bool(spans) == records.can_acquire(10**9, 40)
            assert not is_record_limit or sum(span.end - span.first for span in spans) <= max_records
            for first, end, _ in spans:
                for entry in records.acquire(first, min(end, RECORD_COUNT), member, now_ms + 20):
                    for offset in range(entry.first_offset, entry.last_offset + 1):
                        assert offset not in locks and offset not in complete
                        counts[offset] += 1
                        locks[offset] = member, now_ms + 20
                        assert entry.delivery_count == counts[offset]
        elif action < 0.9 and locks:
            first = rng.choice(list(locks))
            types = [rng.choice((0, ACCEPT, RELEASE, RELEASE, 3, RENEW)) for _ in range(rng.randint(1, 4))]
            batches = [AcknowledgementBatch(first, first + len(types) - 1, types)]
            if any(locks.get(first + index, ("",))[0] != member for index in range(len(types))):
                with pytest.raises(ShareError):
                    records.acknowledge(member, batches, config, now_ms)
                continue
            records.acknowledge(member, batches, config, now_ms)
            for offset, acknowledge_type in enumerate(types, first):
                if acknowledge_type == RENEW:
                    locks[offset] = member, now_ms + 20
                    continue
                release(offset)
                if acknowledge_type != RELEASE:
                    complete.add(offset)
        elif action < 0.98:
            for offset in [offset for offset, lock in locks.items() if lock[1] <= now_ms]:
                release(offset)
            assert records.expire_locks(now_ms, config) == min((lock[1] for lock in locks.values()), default=None)
        elif action < 0.995:
            records.release_member(member, config)
            for offset in [offset for offset, lock in locks.items() if lock[0] == member]:
                release(offset)
        else:  # a new leader does not know the acquisitions
            records = InFlightRecords(records.start_offset, stored, ShareStats())
            for offset in locks:
                counts[offset] -= 1
            locks.clear()
        stored = combine_batches(stored, records.changes, records.start_offset)
        records.changes.clear()
        assert records.start_offset == min(set(range(RECORD_COUNT + 1)) - complete)
        assert records.delivery_complete_count == len(complete) - records.start_offset
        assert records.delivery_complete_count == sum(b[1] - b[0] + 1 for b in stored if b[2] != AVAILABLE)
        assert records.end_offset - records.start_offset <= 40
        if records.start_offset == RECORD_COUNT:
            return
    pytest.fail("some records were never completed")
