"""A cluster applies the longest default retention of its brokers."""

from tests.integration.cluster.test_migration import migrate
from tests.integration.test_default_retention import DAY_MS, QUICK_CHECKS, append_old_record
from tests.support.clients.admin import describe_configs
from tests.support.clients.raw_client import eventually


def test_retention_does_not_depend_on_the_leader(cluster_factory):
    cluster = cluster_factory(QUICK_CHECKS, size=0, start=False)
    forgotten = cluster.add({"log.retention.hours": "168"})
    changed = cluster.add({"log.retention.hours": "720"})
    cluster.create_topic("orders", replication_factor=2)
    with cluster.connect_to_leader("orders") as client:
        append_old_record(client, "orders")

    def retention_days():
        with cluster.connect(forgotten) as client:
            return int(describe_configs(client, "orders", "retention.ms")["retention.ms"][0]) / DAY_MS

    assert cluster[changed].stop() == 0
    cluster.restart(forgotten)
    assert retention_days() == 30
    assert [record.value for record in cluster.read_records("orders")] == [b"old"]

    with cluster.connect(forgotten) as client:
        assert client.request("unregister_broker", 0, broker_id=changed).error_code == 0
    assert retention_days() == 7
    with cluster.connect_to_leader("orders") as client:
        eventually(lambda: client.start_offset("orders") == 1)


def test_import_names_the_default_retention_that_the_brokers_need(cluster_factory, broker_factory):
    node = broker_factory({"log.retention.hours": "720"})
    node.stop()
    result = migrate("import", node, cluster_factory(size=1, start=False))
    assert result.returncode == 0 and f" retention.ms={30 * DAY_MS}" in result.stdout + result.stderr
