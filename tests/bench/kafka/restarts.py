"""Measures recovery after SIGKILL, and clean shutdown and startup, with about 1 GiB of records."""

import time

from tests.bench.kafka import produce
from tests.bench.kafka.session import Session, reconnect, start

TOPIC = "produce-1k"


def recovery(session: Session, name: str) -> None:
    """Kill the broker and record the seconds from exec to the first acknowledged record."""
    record_count = produce.ensure_filled(session, TOPIC)
    session.broker.kill()
    session.add_sample(name, start(session.broker, TOPIC))
    reconnect(session)
    session.client.wait_for_topic(TOPIC, produce.WORKLOADS[TOPIC].partitions)
    session.check_record_count(TOPIC, produce.WORKLOADS[TOPIC].partitions, record_count + 1)
    session.record_counts_by_topic[TOPIC] += 1


def clean(session: Session, name: str) -> None:
    """Record the seconds for a clean shutdown and the following startup."""
    produce.ensure_filled(session, TOPIC)
    start_time = time.perf_counter()
    session.broker.stop(timeout_s=session.broker.stop_timeout_s)
    session.add_sample(f"{name}-stop", time.perf_counter() - start_time)
    session.add_sample(f"{name}-start", start(session.broker, TOPIC))
    reconnect(session)
    session.record_counts_by_topic[TOPIC] += 1
