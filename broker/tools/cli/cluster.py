"""`odradek cluster cluster-id`: the most commonly used subcommand of kafka-cluster.sh."""

from __future__ import annotations

from collections.abc import Sequence

from odradek.broker.tools.cli.client_options import add_connection_options, open_client
from odradek.broker.tools.cli.options import CommandParser
from odradek.broker.tools.cli.output import print_json, print_lines
from odradek.protocol.messages.describe_cluster import DescribeClusterRequest


def run(arguments: Sequence[str]) -> int:
    """Print the cluster id."""
    parser = CommandParser("cluster", "Print the cluster ID.")
    parser.add_argument("action", choices=("cluster-id",), help="print the cluster ID")
    add_connection_options(parser, "--config", "-c", bootstrap_aliases=("-b",))
    options = parser.parse_args(arguments)
    with open_client(options) as client:
        cluster_id = client.request(DescribeClusterRequest()).cluster_id
    if options.json:
        print_json({"clusterId": cluster_id})
    else:
        print_lines([f"Cluster ID: {cluster_id}"])
    return 0
