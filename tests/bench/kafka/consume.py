"""ConsumerPerformance workloads: cached data, uncached data, and ten concurrent groups."""

import os
import time
from pathlib import Path

from odradek._platform import is_resident
from tests.bench.harness import process
from tests.bench.kafka import produce
from tests.bench.kafka.session import Session
from tests.support.clients.raw_client import eventually

PASSES = 3
GROUPS = 10
SOURCE_TOPICS = {
    "consume-1k": "produce-1k",
    "consume-100b": "produce-100b",
    "consume-100b-lz4": "produce-100b-lz4",
}


def warm(session: Session, name: str) -> None:
    """Read a cached topic several times with new groups, and record the overall rate."""
    topic = SOURCE_TOPICS[name]
    count = produce.ensure_filled(session, topic)
    before = session.cpu_seconds()
    seconds = 0.0
    for number in range(PASSES):
        consumed = session.tools.consume(topic, count=count, group=f"{name}-{number}")
        seconds += consumed.count / consumed.rate
    session.add_sample(name, PASSES * count / seconds)
    session.add_cpu_sample(name, session.cpu_seconds() - before, PASSES * count)


def cold(session: Session, name: str) -> None:
    """Read a topic that is not in the page cache."""
    topic = "produce-1k"
    count = produce.ensure_filled(session, topic)
    for path in sorted(session.broker.data_directory.glob(f"{topic}-*/*.log")):
        if path.parent.name.removeprefix(f"{topic}-").isdecimal():  # skip topics that only share the prefix
            _drop_from_page_cache(path)
    before = session.cpu_seconds()
    consumed = session.tools.consume(topic, count=count, group=name)
    session.add_sample(name, consumed.rate)
    session.add_cpu_sample(name, session.cpu_seconds() - before, count)


def _drop_from_page_cache(path: Path) -> None:
    """Flush a file and evict it from the page cache, retrying because recently used pages can linger."""
    file = os.open(path, os.O_RDONLY)
    try:
        os.fsync(file)
        size = os.fstat(file).st_size

        def try_evict() -> bool:
            os.posix_fadvise(file, 0, 0, os.POSIX_FADV_DONTNEED)
            return not size or not is_resident(file, size // 2, 1)

        eventually(try_evict, timeout_s=5.0, interval_s=0.05, what=f"page cache eviction of {path}")
    finally:
        os.close(file)


def groups(session: Session, name: str) -> None:
    """Read one topic with ten single-member groups concurrently, and record the total rate."""
    topic = "produce-1k"
    count = produce.ensure_filled(session, topic)
    before = session.cpu_seconds()
    started = time.perf_counter()
    session.tools.consume_together(topic, count=count, group=name, consumers=GROUPS)
    seconds = time.perf_counter() - started
    session.add_sample(name, GROUPS * count / seconds)
    session.add_cpu_sample(name, session.cpu_seconds() - before, GROUPS * count)


def memory(session: Session, name: str) -> None:
    """Record current and peak RSS in megabytes after the produce and consume workloads."""
    for topic in SOURCE_TOPICS.values():
        if topic not in session.record_counts_by_topic:
            raise RuntimeError(f"requires workload {topic}; add it to --only")
    session.add_sample(name, process.resident_megabytes(session.broker.pid))
    session.add_sample(f"{name}-peak", process.peak_megabytes(session.broker.pid))
