"""Exactly-once applications with stock clients, whose topics are deleted by mistake and undeleted."""

import subprocess
import time
from contextlib import closing
from types import SimpleNamespace

import pytest

from tests.support.clients import cli
from tests.support.clients.bank import FREQUENT_MAINTENANCE, Bank, check_books
from tests.support.clients.failover_workload import FailoverWorkload
from tests.support.runner.sweeps import sized

pytestmark = [pytest.mark.single_node("starts its own brokers"), pytest.mark.timeout(600)]

PROPERTIES = {"auto.create.topics.enable": "false", "group.initial.rebalance.delay.ms": "0"}
LIBRARIES = ("java", "librdkafka")


@pytest.fixture(params=["node", "postgres", *sized([], full=["bucket"])])
def start(request):
    """Return a function that starts the brokers, and returns them with a function that kills one."""

    def start(properties):
        if request.param == "node":
            broker = request.getfixturevalue("broker_factory")(properties)
            return broker, lambda: (broker.kill(), broker.start())
        s3 = request.getfixturevalue("s3_location") if request.param == "bucket" else None
        cluster = request.getfixturevalue("cluster_factory")(properties, s3=s3)
        endpoint = SimpleNamespace(bootstrap=cluster.bootstrap, connect=cluster.connect_routing)
        return endpoint, lambda: (cluster.kill(2, wipe=True), cluster.start(2))

    return start


class LocalWorkload(FailoverWorkload):
    """Runs the applications on this machine, without a login."""

    def __init__(self, brokers, directory):
        self._brokers = brokers
        common = f"bootstrap.servers={brokers.bootstrap}\nmetadata.max.age.ms=1000\n"
        # librdkafka 2.16 can hang in send_offsets_to_transaction if it bootstraps again after losing its only broker.
        common += "metadata.recovery.strategy=none\n"
        files = {"env": "", "properties": common, "librdkafka.conf": common, "transactional.conf": common}
        for suffix, text in (files | {"producer.conf": f"{common}enable.idempotence=true\n"}).items():
            (directory / f"app.{suffix}").write_text(text)
        prefix = ("env", "-C", str(directory))
        machine = SimpleNamespace(
            client_command=lambda *command: [*prefix, *command],
            run_client=lambda *command: subprocess.check_output([*prefix, *command], text=True),
        )
        super().__init__(machine, directory, LIBRARIES)

    def _create_topics(self):
        with self._brokers.connect() as client:
            for topic, count in self._topics.items():
                client.create_topic(topic, count)


def delete_and_undelete(brokers, names, meanwhile):
    cli.run("topics", "delete", *names, bootstrap=brokers.bootstrap)
    meanwhile()
    cli.run("topics", "undelete", *names, bootstrap=brokers.bootstrap)


@pytest.mark.jvm
@pytest.mark.external
def test_each_transfer_is_booked_once(start, tmp_path):
    brokers, kill_one = start(PROPERTIES)
    with closing(LocalWorkload(brokers, tmp_path)) as workload:
        workload.start()
        for kind, meanwhile in (("ledger", lambda: time.sleep(2)), ("transfers", kill_one)):
            delete_and_undelete(brokers, [f"{library}-{kind}" for library in LIBRARIES], meanwhile)
            workload.wait_for_progress()
        workload.finish()


@pytest.mark.external
def test_a_compacted_topic_keeps_its_balances(start, rng):
    brokers, _ = start(PROPERTIES | FREQUENT_MAINTENANCE)
    bank = Bank(brokers, rng)
    with bank.run():
        for _ in range(3):
            bank.wait_for_progress()
            delete_and_undelete(brokers, ["balances"], lambda: time.sleep(rng.random() / 2))
        bank.wait_for_progress()
    check_books(brokers, bank.acknowledged)
