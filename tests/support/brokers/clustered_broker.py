"""Three brokers in the place of one, for running the conformance tests with `ODRADEK_TEST_BROKER=cluster`.

They keep their objects in PostgreSQL, or in a bucket with `ODRADEK_TEST_BROKER=cluster-s3`. In both cases, they connect
as an unprivileged user through PgBouncer.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import ExitStack
from functools import cached_property
from pathlib import Path
from typing import ClassVar

from tests.support.brokers.cluster import Cluster
from tests.support.brokers.process import BrokerProcess
from tests.support.brokers.secure_broker import PASSWORDS, SecureBroker
from tests.support.clients.routing_client import RoutingClient
from tests.support.formats import batches
from tests.support.runner.ports import free_port
from tests.support.services.hosted_postgres import Tenant, run_pgbouncer
from tests.support.services.postgres import Postgres
from tests.support.services.seaweedfs import SeaweedFS

CLUSTER_PROPERTIES = {
    "odradek.cluster.session.timeout.ms": "10000",  # no test expects a failover, however loaded the machine is
    "odradek.cluster.offload.interval.ms": "1000",  # so that even short tests use the object store
    "odradek.cluster.maintenance.interval.ms": "2000",
}


class ClusteredBroker(BrokerProcess):
    """Has the addresses of node 1. Starting, stopping and killing apply to all nodes, and a kill wipes their disks."""

    postgres: ClassVar[Postgres]
    seaweedfs: ClassVar[SeaweedFS | None] = None

    @cached_property
    def _services(self) -> ExitStack:
        return ExitStack()

    @cached_property
    def cluster(self) -> Cluster:
        """The brokers, created on first use with the current properties."""
        s3 = self.seaweedfs.new_location() if self.seaweedfs else None
        cluster = Cluster(self.directory, self.postgres, CLUSTER_PROPERTIES, s3=s3)
        tenant = Tenant(self.postgres, cluster.database, has_schema=True)
        pooler_port = self._services.enter_context(run_pgbouncer(tenant, self.directory))
        cluster.properties["odradek.cluster.postgres.url"] = tenant.url_at(pooler_port)
        first = cluster[cluster.add(self.properties, environment=self.environment, start=False)]
        first.port, first.http_port = self.port, self.http_port
        own_keys = ("node.id", "listeners", "log.dirs", "odradek.http.listener")
        shared = {key: value for key, value in self.properties.items() if key not in own_keys}
        for _ in range(2):
            node = cluster[cluster.add(shared, environment=self.environment, start=False)]
            other_listeners = self.properties["listeners"].split(",")[1:]
            node.properties["listeners"] += "".join(
                "," + re.sub(r"\d+$", str(free_port()), listener) for listener in other_listeners
            )
        return cluster

    @property
    def nodes(self) -> Sequence[BrokerProcess]:
        return list(self.cluster.brokers.values())

    def connect(self) -> RoutingClient:
        return RoutingClient((self.host, self.port))

    def stored_batches(self, topic: str) -> list[batches.Batch]:
        """Fetch the batches, because local segments are only a cache."""
        with self.connect() as client:
            return batches.parse(client.fetch_all(topic))

    def start(self, *, timeout_s: float | None = None) -> None:
        self.cluster.start()

    def stop(self, *, timeout_s: float | None = None) -> int:
        return max(node.stop(timeout_s=timeout_s) for node in self.nodes)

    def kill(self) -> None:
        self.cluster.kill(wipe=True)

    def close(self) -> None:
        with self._services:
            self.cluster.close()

    def log_text(self, *, all_runs: bool = False) -> str:
        return "".join(node.log_text(all_runs=all_runs) for node in self.nodes)


class SecureClusteredBroker(ClusteredBroker, SecureBroker):
    """Three brokers with the listeners, users and ACLs of SecureBroker. They log in to each other as admin."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        key, login = (
            "listener.name.sasl_plaintext.plain.sasl.jaas.config",
            f'username=admin password="{PASSWORDS["admin"]}"',
        )
        self.properties |= {
            "inter.broker.listener.name": "SASL_PLAINTEXT",
            "sasl.mechanism.inter.broker.protocol": "PLAIN",
            key: self.properties[key].replace(" required ", f" required {login} "),
        }
