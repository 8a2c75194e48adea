"""An hour of counters and gauges, from which the console evaluates the rules of the Prometheus alerts.

Sampling starts with the broker, so that the first page view can report a problem that has lasted for a while.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from typing import NamedTuple

from odradek.storage.types import TopicPartition

HEALTH_SAMPLE_INTERVAL_MS = 60_000
MAX_SAMPLES = 61

Series = Mapping[str, Mapping[str, float]]
"""Values by name and label. A missing value is 0."""


class HealthSample(NamedTuple):
    """The values at one wall clock time."""

    time_ms: int
    series: Series

    def get(self, name: str, label: str = "") -> float:
        """Return the value of the series with this `name` and `label`."""
        return self.series.get(name, {}).get(label, 0)


class UnstableOffset(NamedTuple):
    """A last stable offset below the high watermark, and when it was first seen."""

    offset: int
    since_ms: int


class HealthHistory:
    """Keeps one sample per HEALTH_SAMPLE_INTERVAL_MS.

    Attributes:
        samples: Oldest first.
        latest: The values at the latest update, which `samples` may omit.
        unstable_offsets: The partitions that had an open transaction at the latest update.
    """

    def __init__(self) -> None:
        self.samples: deque[HealthSample] = deque(maxlen=MAX_SAMPLES)
        self.latest = HealthSample(0, {})
        self.unstable_offsets: dict[TopicPartition, UnstableOffset] = {}

    def update(self, sample: HealthSample, last_stable_offsets: Mapping[TopicPartition, int]) -> None:
        """Keep `sample` if one is due, and note since when each of the `last_stable_offsets` has not moved."""
        self.latest = sample
        now_ms, known = sample.time_ms, self.unstable_offsets
        if self.samples and now_ms < self.samples[-1].time_ms - HEALTH_SAMPLE_INTERVAL_MS:  # the clock was set back
            self.samples.clear()
            known = {}
        self.unstable_offsets = {
            tp: known[tp] if tp in known and known[tp].offset == offset else UnstableOffset(offset, now_ms)
            for tp, offset in last_stable_offsets.items()
        }
        if not self.samples:
            self.samples.append(sample)
        elif now_ms - self.samples[-1].time_ms >= HEALTH_SAMPLE_INTERVAL_MS:
            previous = self.samples[-1].series  # unchanged values share their memory
            shared = {name: previous[name] if previous.get(name) == new else new for name, new in sample.series.items()}
            self.samples.append(HealthSample(now_ms, shared))
