"""The console of a broker that has lost PostgreSQL still reaches the other brokers."""

from __future__ import annotations

from urllib.error import HTTPError
from urllib.parse import urlencode
from urllib.request import Request, urlopen

from tests.support.brokers.cluster import TIMEOUT_S, ClusterFactory
from tests.support.faults.proxies import TcpProxy
from tests.support.formats import batches


def test_stale_form_deletes_no_records_of_a_recreated_topic(cluster_factory: ClusterFactory) -> None:
    cluster = cluster_factory({"odradek.cluster.session.timeout.ms": "60000"}, size=1)
    old_id = cluster.create_topic("t")
    with TcpProxy(cluster.postgres.port) as proxy:
        url = cluster.postgres.url(cluster.database).replace(f":{cluster.postgres.port}/", f":{proxy.port}/")
        stale = cluster[cluster.add({"odradek.cluster.postgres.url": url})]
        proxy.reset(refuse=True)
        with cluster.connect(1) as client:
            client.delete_topic("t")
            assignments = [{"partition_index": 0, "broker_ids": [1]}]
            topic = {"name": "t", "num_partitions": -1, "replication_factor": -1, "assignments": assignments}
            assert not client.request("create_topics", 7, topics=[topic], timeout_ms=30_000).topics[0].error_code
        with cluster.connect_to_leader("t", via=1) as client:
            client.append("t", batches.from_values("never previewed"))
            origin = f"http://{stale.host}:{stale.http_port}"
            form = urlencode({"plan": "0_0_1_1", "topic_id": old_id.hex(), "confirmation": "t"}).encode()
            try:
                response = urlopen(
                    Request(f"{origin}/topics/t/delete-records", form, {"Origin": origin}), None, TIMEOUT_S
                )
            except HTTPError as error:
                response = error
            with response:
                assert client.start_offset("t") == 0
                assert b"created again" in response.read()
        cluster.kill(2)
