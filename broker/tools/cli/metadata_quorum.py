"""`odradek metadata-quorum`: `describe --status` of kafka-metadata-quorum.sh, which health checks use."""

from __future__ import annotations

import json
from collections.abc import Sequence

from odradek.broker.client.errors import raise_for_error, single_result
from odradek.broker.tools.cli.client_options import add_connection_options, add_controller_option, open_client
from odradek.broker.tools.cli.options import CommandParser
from odradek.broker.tools.cli.output import print_json, print_lines
from odradek.protocol.messages.describe_cluster import (
    BROKER_ENDPOINT_TYPE,
    CONTROLLER_ENDPOINT_TYPE,
    DescribeClusterRequest,
)
from odradek.protocol.messages.describe_quorum import DescribeQuorumRequest, RequestPartitionData, RequestTopicData
from odradek.storage.segment.names import CLUSTER_METADATA_TOPIC

LABEL_WIDTH = 24


def run(arguments: Sequence[str]) -> int:
    """Print the leader, the high watermark and the replicas of the metadata log."""
    parser = CommandParser("metadata-quorum", "Print the state of the metadata log.")
    parser.add_argument("action", choices=("describe",), help="the only action")
    parser.add_argument("--status", action="store_true", required=True, help="print a summary")
    add_connection_options(parser)
    add_controller_option(parser)
    options = parser.parse_args(arguments)
    endpoint_type = CONTROLLER_ENDPOINT_TYPE if options.bootstrap_controller else BROKER_ENDPOINT_TYPE
    topic = RequestTopicData(topic_name=CLUSTER_METADATA_TOPIC, partitions=[RequestPartitionData(partition_index=0)])
    with open_client(options) as client:
        cluster = client.request(DescribeClusterRequest(endpoint_type=endpoint_type))
        raise_for_error(cluster.error_code, cluster.error_message)
        response = client.request_with_retries(DescribeQuorumRequest(topics=[topic]))
        raise_for_error(response.error_code, response.error_message)
        quorum = single_result(single_result(response.topics).partitions)
        raise_for_error(quorum.error_code, quorum.error_message)
    status = {
        "clusterId": cluster.cluster_id,
        "leaderId": quorum.leader_id,
        "leaderEpoch": quorum.leader_epoch,
        "highWatermark": quorum.high_watermark,
        "currentVoters": [{"id": replica.replica_id} for replica in quorum.current_voters],
        "currentObservers": [{"id": replica.replica_id} for replica in quorum.observers],
    }
    if options.json:
        print_json(status)
    else:
        print_lines(
            f"{key[0].upper()}{key[1:]}:".ljust(LABEL_WIDTH) + (value if isinstance(value, str) else json.dumps(value))
            for key, value in status.items()
        )
    return 0
