"""`odradek cluster`: the actions of kafka-cluster.sh, `describe`, and the migration and recovery commands."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from odradek.broker.client.client import ClusterClient
from odradek.broker.client.cluster import NO_LEADER
from odradek.broker.client.errors import raise_for_error
from odradek.broker.tools.cli.client_options import add_connection_options, open_client
from odradek.broker.tools.cli.options import CommandParser, check_required
from odradek.broker.tools.cli.output import print_json, print_lines
from odradek.broker.tools.cli.topic_admin import fetch_partitions
from odradek.protocol.messages.describe_cluster import DescribeClusterRequest
from odradek.protocol.messages.unregister_broker import UnregisterBrokerRequest

MIGRATION_ACTIONS = ("import", "export", "activate")


def run(arguments: Sequence[str]) -> int:
    """Print the cluster id, describe the cluster, or run a migration command."""
    if arguments and arguments[0] in MIGRATION_ACTIONS:
        from odradek.broker.tools.cli import migration

        return migration.run(arguments[0], arguments[1:])
    if arguments and arguments[0] in ("verify", "repair"):
        from odradek.broker.tools.cli import cluster_repair

        return cluster_repair.run(arguments[0], arguments[1:])
    if arguments and arguments[0] in ("restore", "snapshots"):
        from odradek.broker.tools.cli import cluster_restore

        return cluster_restore.run(arguments[0], arguments[1:])
    parser = CommandParser(
        "cluster",
        "Print the cluster ID or the brokers, or unregister a broker. Other actions have their own --help: `snapshots` "
        "and `restore` recover from a lost database, `verify` and `repair` from a lost object, and `import`, `export` "
        "and `activate` migrate between a single node and a cluster.",
    )
    parser.add_argument(
        "action",
        choices=("cluster-id", "describe", "unregister"),
        help="print the cluster ID, or also the brokers and their leaders, or remove a stopped broker",
    )
    parser.add_argument("--id", "-i", type=int, metavar="N", help="with unregister: the broker's node ID")
    add_connection_options(parser, "--config", "-c")
    options = parser.parse_args(arguments)
    if options.action == "unregister":
        check_required(parser, options, "id")
    with open_client(options) as client:
        if options.action == "unregister":
            response = client.request(UnregisterBrokerRequest(broker_id=options.id))
            raise_for_error(response.error_code, response.error_message)
            if options.json:
                print_json({"unregistered": options.id})
            else:
                print_lines([f"Broker {options.id} is no longer registered."])
            return 0
        if options.action == "describe":
            _describe(client, as_json=options.json)
            return 0
        cluster_id = client.request(DescribeClusterRequest()).cluster_id
    if options.json:
        print_json({"clusterId": cluster_id})
    else:
        print_lines([f"Cluster ID: {cluster_id}"])
    return 0


def _describe(client: ClusterClient, *, as_json: bool) -> None:
    """Print the brokers and how many partitions each leads, counting the topics that the user may describe."""
    response = client.request(DescribeClusterRequest(include_fenced_brokers=True))
    # Metadata alone would count an offline partition for its leader.
    topics = fetch_partitions(client, list(client.fetch_metadata().topics), skip_unknown=True)
    leaders = Counter(partition.leader for _, partitions in topics.values() for partition in partitions)
    brokers = [
        {
            "id": broker.broker_id,
            "address": f"{broker.host}:{broker.port}",
            "rack": broker.rack,
            "state": "fenced" if broker.is_fenced else "active",
            "leaderCount": leaders[broker.broker_id],
        }
        for broker in sorted(response.brokers, key=lambda broker: broker.broker_id)
    ]
    if as_json:
        counts = {"partitionCount": leaders.total(), "leaderlessCount": leaders[NO_LEADER]}
        print_json({"clusterId": response.cluster_id, **counts, "brokers": brokers})
        return
    rows = [["ID", "ADDRESS", "RACK", "STATE", "LEADERS"]]
    rows += (["-" if value is None else str(value) for value in broker.values()] for broker in brokers)
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    partitions = f"Partitions: {leaders.total()} ({leaders[NO_LEADER]} without a leader)"
    print_lines([f"Cluster ID: {response.cluster_id}", partitions, ""])
    print_lines("  ".join(map(str.ljust, row, widths)).rstrip() for row in rows)
