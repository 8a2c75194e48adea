"""Measures current and peak resident memory after the produce and consume workloads."""

from tests.bench.kafka import consume, process
from tests.bench.kafka.session import Session


def run(session: Session, name: str) -> None:
    """Record current and peak RSS in megabytes."""
    for topic in consume.SOURCE_TOPICS.values():
        if topic not in session.record_counts_by_topic:
            raise RuntimeError(f"requires workload {topic}; add it to --only")
    session.add_sample(name, process.resident_megabytes(session.broker.pid))
    session.add_sample(f"{name}-peak", process.peak_megabytes(session.broker.pid))
