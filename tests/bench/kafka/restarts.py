"""Measures recovery after SIGKILL, and clean shutdown and startup, with about 1 GiB of records."""

from tests.bench.kafka import produce
from tests.bench.kafka.session import Session

TOPIC = "produce-1k"


def recovery(session: Session, name: str) -> None:
    """Kill the broker and record the seconds from exec to the first acknowledged record."""
    record_count = produce.ensure_filled(session, TOPIC)
    session.broker.kill()
    session.add_sample(name, session.start_broker(TOPIC))
    session.client.wait_for_topic(TOPIC, produce.WORKLOADS[TOPIC].partitions)
    session.check_record_count(TOPIC, produce.WORKLOADS[TOPIC].partitions, record_count + 1)
    session.record_counts_by_topic[TOPIC] += 1


def clean(session: Session, name: str) -> None:
    """Record the seconds for a clean shutdown and the following startup."""
    produce.ensure_filled(session, TOPIC)
    session.add_sample(f"{name}-stop", session.stop_broker())
    session.add_sample(f"{name}-start", session.start_broker(TOPIC))
    session.record_counts_by_topic[TOPIC] += 1
