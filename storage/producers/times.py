"""The broker's time at a few offsets of a log, which tells how long a loaded producer has been idle.

Snapshots and batches have only the timestamps that clients chose. Without this data, all producers count as used at
startup, which is safe but delays early expiry. The file is therefore not fsynced, and a damaged one is ignored.

Layout, big-endian: CRC-32C u32 of the rest, then pairs of an offset i64 and a time i64. The first pair is `expired`.
"""

from __future__ import annotations

from struct import Struct
from typing import Final, NamedTuple

from odradek.protocol.records.crc import crc32c

MAX_SAMPLES: Final = 12
_SAMPLE: Final = Struct(">qq")


class TimeSample(NamedTuple):
    """All batches below `end_offset` had been appended at `time_ms`."""

    end_offset: int
    time_ms: int


class ProducerTimes(NamedTuple):
    """The samples of one log.

    Attributes:
        samples: In ascending order. They are denser for recent times.
        expired: Covers the producers that have expired early, so that loading does not bring them back.
    """

    samples: tuple[TimeSample, ...] = ()
    expired: TimeSample = TimeSample(0, 0)

    def find_time_ms(self, offset: int, now_ms: int) -> int:
        """Return a time that is not earlier than the append of an offset."""
        for sample in self.samples:
            if offset < sample.end_offset:
                return sample.time_ms
        return now_ms

    def with_sample(self, end_offset: int, now_ms: int) -> ProducerTimes:
        """Add a sample, and if necessary drop the one whose loss shortens an idle time by the smallest fraction."""
        samples = list(self.truncated_to(end_offset).samples)
        if not samples or samples[-1].end_offset < end_offset:
            samples.append(TimeSample(end_offset, now_ms))
        if len(samples) > MAX_SAMPLES:
            ages = [max(1, now_ms - sample.time_ms) for sample in samples]
            del samples[min(range(1, MAX_SAMPLES), key=lambda index: ages[index - 1] / ages[index + 1])]
        return self._replace(samples=tuple(samples))

    def truncated_to(self, end_offset: int) -> ProducerTimes:
        """Remove what is known about the offsets from `end_offset` on, which will be used again."""
        return ProducerTimes(
            tuple(sample for sample in self.samples if sample.end_offset <= end_offset),
            TimeSample(min(self.expired.end_offset, end_offset), self.expired.time_ms),
        )

    def encode(self) -> bytes:
        """Return the stored form."""
        body = b"".join(_SAMPLE.pack(*sample) for sample in (self.expired, *self.samples))
        return crc32c(body).to_bytes(4, "big") + body


NO_TIMES: Final = ProducerTimes()


def decode_times(data: bytes) -> ProducerTimes:
    """Decode a result of `ProducerTimes.encode`, or return NO_TIMES if it is damaged."""
    body = data[4:]
    if not body or len(body) % _SAMPLE.size or crc32c(body).to_bytes(4, "big") != data[:4]:
        return NO_TIMES
    expired, *samples = map(TimeSample._make, _SAMPLE.iter_unpack(body))
    return ProducerTimes(tuple(samples), expired)
