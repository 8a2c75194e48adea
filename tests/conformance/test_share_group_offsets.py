"""A share group's offsets can be set, described with their lag, and deleted, wherever its partitions are led."""

from __future__ import annotations

from confluent_kafka import Producer

from tests.support.brokers.process import BrokerProcess
from tests.support.clients import cli
from tests.support.clients.raw_client import eventually

PARTITIONS = 6


def test_offsets_lag_and_deletion(bootstrap: str, unique: str) -> None:
    cli.run("topics", "--create", "--topic", unique, "--partitions", str(PARTITIONS), bootstrap=bootstrap)
    producer = Producer({"bootstrap.servers": bootstrap})
    for partition in range(PARTITIONS):
        for _ in range(partition):
            producer.produce(unique, b"job", partition=partition)
    assert producer.flush(30) == 0

    def run(*arguments: str) -> str:
        return cli.run("share-groups", "--group", unique, *arguments, bootstrap=bootstrap)

    def read_lags() -> list[int]:
        described = cli.run_json("share-groups", "--describe", "--group", unique, bootstrap=bootstrap)
        return [row["lag"] for row in described["offsets"]]

    run("--reset-offsets", "--topic", unique, "--to-earliest", "--execute")
    eventually(lambda: read_lags() == list(range(PARTITIONS)))
    run("--delete-offsets", "--topic", unique)
    assert read_lags() == []
    run("--delete")
    assert unique not in cli.run("share-groups", "--list", bootstrap=bootstrap).split()


def test_reset_of_an_active_group_fails_even_as_a_dry_run(shared_broker: BrokerProcess, unique: str) -> None:
    with shared_broker.connect() as client:
        client.create_topic(unique)
        member = {"group_id": unique, "member_id": "member", "member_epoch": 0, "subscribed_topic_names": [unique]}
        eventually(lambda: not client.request("share_group_heartbeat", 1, **member).error_code)
    arguments = ("--reset-offsets", "--group", unique, "--topic", unique, "--to-latest", "--dry-run")
    assert "not empty" in cli.run_expecting_error("share-groups", *arguments, bootstrap=shared_broker.bootstrap)
