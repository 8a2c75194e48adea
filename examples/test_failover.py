"""The invoicing application keeps working when the leader of its input crashes. Needs PostgreSQL."""

from concurrent.futures import ThreadPoolExecutor
from threading import Event

import invoicing


def test_consumer_continues_after_a_leader_failover(kafka_cluster):
    """Every order gets an invoice, whether it arrives before or after the crash."""
    orders = [{"price": price, "quantity": 1} for price in range(10)]
    leader = kafka_cluster.leader("orders", 0)
    kafka_cluster.move_coordinator(group=invoicing.GROUP, to=leader)  # the worst case: the consumer loses both

    stop = Event()
    with ThreadPoolExecutor() as threads:
        application = threads.submit(invoicing.run, kafka_cluster.bootstrap_servers, stop)
        try:
            kafka_cluster.produce_json("orders", *orders[:5])  # records without a key go to partition 0
            kafka_cluster.wait_for_group(invoicing.GROUP, "orders", timeout_s=60)

            kafka_cluster.kill_broker(leader)

            kafka_cluster.produce_json("orders", *orders[5:])
            kafka_cluster.wait_for_group(invoicing.GROUP, "orders", timeout_s=60)
        finally:
            stop.set()
            application.result()  # raises the application's exception, if there is one

    assert kafka_cluster.leader("orders", 0) != leader
    assert kafka_cluster.committed_offsets(invoicing.GROUP) == {("orders", 0): 10}
    # The application processes each order at least once, so duplicates are allowed.
    assert {invoice["total"] for invoice in kafka_cluster.read_json("invoices")} == set(range(10))
