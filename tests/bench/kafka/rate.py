"""Measures the latency of a Java producer at 5,000 records per second with linger.ms=0."""

from tests.bench.kafka.session import Session

COUNT = 30_000
WARM_UP = 5_000
PER_SECOND = 5_000
PROPERTIES = {"acks": "all", "linger.ms": "0"}
PARTITIONS = 12


def run(session: Session, name: str) -> None:
    """Record the mean, p50 and p99. The tool reports percentiles in whole milliseconds."""
    count = session.scaled(COUNT)
    session.client.create_topic(name, PARTITIONS)
    before = session.cpu_seconds()
    produced = session.tools.produce(
        name,
        count=count,
        record_size=1024,
        warm_up=min(WARM_UP, count // 3),
        per_second=PER_SECOND,
        properties=PROPERTIES,
    )
    cpu_used = session.cpu_seconds() - before
    session.check_record_count(name, PARTITIONS, count)
    session.add_sample(f"{name}-mean", produced.mean_ms)
    session.add_sample(f"{name}-p50", produced.p50_ms)
    session.add_sample(f"{name}-p99", produced.p99_ms)
    session.add_cpu_sample(f"{name}-mean", cpu_used, count)
    session.client.delete_topic(name)
