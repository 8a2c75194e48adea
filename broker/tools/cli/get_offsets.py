"""`odradek get-offsets`: look up partition offsets by timestamp, like kafka-get-offsets.sh.

As in Kafka, output is sorted lexicographically (`t:10` before `t:2`). Partitions without an offset for the timestamp
are omitted.
"""

from __future__ import annotations

import re
import sys
from argparse import Namespace
from collections.abc import Callable, Sequence

from odradek.broker.admin.errors import OperationError
from odradek.broker.admin.parsing import parse_time_ms
from odradek.broker.client.client import ClusterClient
from odradek.broker.client.cluster import TopicPartition
from odradek.broker.client.offsets import list_offsets
from odradek.broker.tools.cli.client_options import add_connection_options, open_client
from odradek.broker.tools.cli.errors import CommandError
from odradek.broker.tools.cli.options import CommandParser
from odradek.broker.tools.cli.output import print_json, print_lines
from odradek.broker.tools.cli.topic_filter import TopicFilter
from odradek.protocol.messages.list_offsets import (
    EARLIEST,
    EARLIEST_LOCAL,
    EARLIEST_PENDING_UPLOAD,
    LATEST,
    LATEST_TIERED,
    MAX_TIMESTAMP,
    UNKNOWN_OFFSET,
)

SPECIAL_TIMESTAMPS = {
    "latest": LATEST,
    "earliest": EARLIEST,
    "max-timestamp": MAX_TIMESTAMP,
    "earliest-local": EARLIEST_LOCAL,
    "latest-tiered": LATEST_TIERED,
    "earliest-pending-upload": EARLIEST_PENDING_UPLOAD,
}
RULE_PATTERN = re.compile(r"([^:,]*)(?::(?:([0-9]*)|(?:([0-9]*)-([0-9]*))))?")

PartitionFilter = Callable[[TopicPartition], bool]


def run(arguments: Sequence[str]) -> int:
    """Print the offsets."""
    parser = _build_parser()
    options = parser.parse_args(arguments)
    timestamp = _parse_timestamp(options.time)
    partition_filter = _build_partition_filter(options)
    with open_client(options) as client:
        cluster = client.fetch_metadata()
        partitions = [
            partition
            for name, topic in cluster.topics.items()
            if not (options.exclude_internal_topics and topic.is_internal)
            for partition in cluster.partitions_for_topic(name)
            if partition_filter(partition)
        ]
        if not partitions:
            raise CommandError("Could not match any topic-partitions with the specified filters")
        offsets = _look_up_offsets(client, partitions, timestamp)
    sorted_offsets = sorted(offsets.items(), key=lambda item: str(item[0]))
    if options.json:
        keys = ("topic", "partition", "offset")
        print_json(
            {"offsets": [dict(zip(keys, (*partition, offset), strict=True)) for partition, offset in sorted_offsets]}
        )
    else:
        print_lines(f"{partition.topic}:{partition.partition}:{offset}" for partition, offset in sorted_offsets)
    return 0


def _build_parser() -> CommandParser:
    parser = CommandParser(
        "get-offsets", "Print the latest or earliest partition offsets, or the offsets for a timestamp."
    )
    add_connection_options(parser, bootstrap_aliases=("--broker-list",))
    add = parser.add_argument
    add("--topic", metavar="TOPIC", help="topic name or regular expression (default: all topics)")
    add("--partitions", metavar="ID,...", help="comma-separated partition IDs (default: all partitions)")
    add(
        "--topic-partitions",
        metavar="PATTERN,...",
        help="topic-partition patterns, e.g. t1:0,t2:1-3,t3 (range ends are exclusive); cannot be used with --topic "
        "or --partitions",
    )
    add(
        "--time",
        default="latest",
        metavar="TIME",
        help=f"epoch milliseconds, an ISO 8601 time (UTC), or one of "
        f"{', '.join(f'{name} ({number})' for name, number in SPECIAL_TIMESTAMPS.items())}",
    )
    add("--exclude-internal-topics", action="store_true", help="exclude internal topics")
    parser.accept_positionals(name_option="topic")
    return parser


def _parse_timestamp(text: str) -> int:
    try:
        return SPECIAL_TIMESTAMPS[text] if text in SPECIAL_TIMESTAMPS else int(text)
    except ValueError:
        pass  # as in Kafka, every number is milliseconds
    try:
        return parse_time_ms(text)
    except OperationError as error:
        names = ", ".join(f"{number} or {name}" for name, number in SPECIAL_TIMESTAMPS.items())
        raise CommandError(f"Malformed time argument {text}: expected {names}, or a timestamp") from error


def _build_partition_filter(options: Namespace) -> PartitionFilter:
    if options.topic_partitions is not None:
        if options.topic is not None or options.partitions is not None:
            raise CommandError("--topic-partitions cannot be used with --topic or --partitions")
        rules = [_parse_rule(text) for text in options.topic_partitions.split(",")]
        return lambda partition: any(rule(partition) for rule in rules)
    topic_filter = TopicFilter(options.topic)
    partition_ids = _parse_partition_ids(options.partitions)
    return lambda partition: (
        topic_filter.matches(partition.topic) and (not partition_ids or partition.partition in partition_ids)
    )


def _parse_rule(text: str) -> PartitionFilter:
    """Parse one element of --topic-partitions, such as `t1`, `t1:0` or `t1:1-3` (partitions 1 and 2)."""
    match = RULE_PATTERN.fullmatch(text)
    if match is None:
        raise CommandError(f"Invalid rule specification: {text}")
    topic_filter = TopicFilter(match[1] or None)
    if match[2]:
        partition_id = int(match[2])
        return lambda partition: partition.partition == partition_id and topic_filter.matches(partition.topic)
    first, end = int(match[3] or 0), int(match[4] or 1 << 31)
    return lambda partition: first <= partition.partition < end and topic_filter.matches(partition.topic)


def _parse_partition_ids(text: str | None) -> set[int]:
    try:
        return {int(number) for number in text.split(",")} if text else set()
    except ValueError as error:
        raise CommandError(
            f"--partitions expects a comma separated list of numeric partition ids, but received: {text}"
        ) from error


# --- offset lookup


def _look_up_offsets(
    client: ClusterClient, partitions: list[TopicPartition], timestamp: int
) -> dict[TopicPartition, int]:
    offsets = {}
    results = list_offsets(client, partitions, timestamp, wait_if_offline=False)
    for partition, (error, offset) in results.items():
        if error is not None:
            print(f"Skip getting offsets for topic-partition {partition} due to error: {error}", file=sys.stderr)
        elif offset is not None and offset != UNKNOWN_OFFSET:
            offsets[partition] = offset
    return offsets
