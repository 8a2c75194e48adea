"""Without any fetches, the delivery scheduler exposes exactly the batches whose timestamps are due.

The delivery watermark (the offset below which consumers may read) may lag by one sleep interval after a wall clock
change. Otherwise it is exact to the millisecond.
"""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from odradek.broker.partition.delivery import MAX_SLEEP_MS
from odradek.broker.partition.partition import Partition
from odradek.config.views import LogConfig
from odradek.protocol.records.builder import build_batch
from tests.support.harnesses.partition_host import NODE_ID, OTHER_ID, PartitionHost
from tests.support.harnesses.scheduled_topic import CLOCK_UNCERTAINTY_MS, SCHEDULED

TOPICS = ("a", "b")
IMMEDIATE = LogConfig(message_timestamp_after_max_ms=1 << 60)

delays = st.one_of(st.integers(-500, 1_500), st.integers(3_000, 10_000))
steps = st.one_of(
    st.tuples(st.just("append"), st.sampled_from(TOPICS), delays),
    st.tuples(st.just("append"), st.sampled_from(TOPICS), delays),
    st.tuples(st.just("pass"), st.just(""), st.integers(1_000, 2_000)),
    st.tuples(st.just("pass"), st.just(""), st.integers(1, 300)),
    st.tuples(st.just("set clock"), st.just(""), st.sampled_from([-10_000, -300, 300, 10_000])),
    st.tuples(st.sampled_from(["other mode", "other leader"]), st.sampled_from(TOPICS), st.just(0)),
)


class PartitionModel:
    """The delivery times of one partition and its expected watermark."""

    def __init__(self, hosted: PartitionHost, name: str) -> None:
        self.hosted = hosted
        self.name = name
        self.partition: Partition = hosted.create(name, config=SCHEDULED)
        self.times_ms: list[int] = []
        self.released = 0  # A lower bound for the watermark.

    def append(self, delay_ms: int) -> None:
        if self.partition.is_leader:
            time_ms = self.hosted.clock.now_ms() + delay_ms
            self.partition.append(build_batch([(b"k", b"v")], timestamp=time_ms))
            self.times_ms.append(time_ms)

    def expected_watermark(self) -> int:
        """Return the offset of the first batch that is neither due nor already released."""
        limit_ms = self.hosted.clock.now_ms() - CLOCK_UNCERTAINTY_MS
        offsets = range(self.released, len(self.times_ms))
        return next((offset for offset in offsets if self.times_ms[offset] > limit_ms), len(self.times_ms))

    def check(self, *, is_late: bool) -> None:
        delivery = self.partition.log.delivery
        if delivery is None or not self.partition.is_leader:
            return
        assert self.released <= delivery.watermark <= self.expected_watermark()
        assert is_late or delivery.watermark == self.expected_watermark()
        self.released = delivery.watermark


@given(st.lists(steps, min_size=5, max_size=40))
@settings(max_examples=60, deadline=None)
def test_scheduler_releases_exactly_the_due_batches(
    tmp_path_factory: pytest.TempPathFactory, life: list[tuple[str, str, int]]
) -> None:
    hosted = PartitionHost(tmp_path_factory.mktemp("logs"))
    models = {name: PartitionModel(hosted, name) for name in TOPICS}
    late_ms = 0  # how much longer the watermark may lag after a clock change
    for action, name, amount in life:
        if action == "pass":
            hosted.timers.advance_ms(amount)
            late_ms = max(0, late_ms - amount)
        elif action == "set clock":
            hosted.clock.wall_offset_ms += amount
            late_ms = MAX_SLEEP_MS
        elif action == "append":
            models[name].append(amount)
        elif action == "other mode":
            config = IMMEDIATE if hosted.configs[name].is_scheduled else SCHEDULED
            hosted.configure(name, config)
        else:
            partition = models[name].partition
            hosted.set_leader(name, OTHER_ID if partition.is_leader else NODE_ID, partition.leader_epoch + 1)
        for schedule in models.values():
            schedule.check(is_late=late_ms > 0 or action != "pass")
        tracked_count = sum(schedule.partition.delivery is not None for schedule in models.values())
        assert (len(hosted.delivery_scheduler), hosted.timers.next_in_ms is not None) == (
            tracked_count,
            tracked_count > 0,
        )
    hosted.logs.close(clean=False)
    hosted.executors.close()
