"""`odradek log-dirs`: describe log directories, like kafka-log-dirs.sh."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

from odradek.broker.client.client import ClusterClient
from odradek.broker.client.errors import raise_for_error
from odradek.broker.tools.cli.client_options import add_connection_options, open_client
from odradek.broker.tools.cli.errors import CommandError
from odradek.broker.tools.cli.options import CommandParser, check_required
from odradek.broker.tools.cli.output import format_broker_ids, print_json
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.describe_log_dirs import DescribeLogDirsRequest, DescribeLogDirsResult

JAVA_ERROR_PACKAGE = "org.apache.kafka.common.errors."


def run(arguments: Sequence[str]) -> int:
    """Print the log directories of the selected brokers."""
    parser = CommandParser(
        "log-dirs",
        "Describe broker log directories and their partitions in JSON format, or forecast when they will be full. "
        "Sizes exclude the remote tier.",
    )
    add_connection_options(parser)
    parser.add_argument("--describe", action="store_true", help="describe the log directories")
    parser.add_argument(
        "--forecast",
        action="store_true",
        help="print when each directory will be full and which topics grow (ignores --topic-list)",
    )
    parser.add_argument(
        "--topic-list", default="", metavar="TOPIC,...", help="comma-separated topics to query (default: all)"
    )
    parser.add_argument(
        "--broker-list", default="", metavar="ID,...", help="comma-separated broker IDs to query (default: all)"
    )
    parser.accept_positionals(("describe", "forecast"))
    options = parser.parse_args(arguments)
    if not options.forecast:
        check_required(parser, options, "describe")
    topics = set(filter(None, options.topic_list.split(",")))
    with open_client(options) as client:
        broker_ids = _select_brokers(client, options.broker_list)
        if options.forecast:
            _print_forecasts(fetch_forecasts(client, broker_ids), as_json=options.json)
            return 0
        # --json suppresses the status lines.
        if not options.json:
            print("Querying brokers for log directories information")
        broker_entries = [
            {"broker": broker_id, "logDirs": _describe_log_dirs(client, broker_id, topics)} for broker_id in broker_ids
        ]
    if not options.json:
        print(f"Received log directory information from brokers {format_broker_ids(broker_ids)}")
    print_json({"brokers": broker_entries, "version": 1})
    return 0


def fetch_forecasts(client: ClusterClient, broker_ids: Sequence[int]) -> list[dict[str, Any]]:
    """Return a row for each log directory, with at least `broker`, `logDir` and a `summary` in sentences."""
    rows: list[dict[str, Any]] = []
    for broker_id in broker_ids:
        request = DescribeLogDirsRequest(topics=[], include_forecast=True)
        response = client.request_with_retries(request, broker=broker_id)
        raise_for_error(response.error_code)
        for result in response.results:
            reason = "The directory is unavailable." if result.error_code else "The broker provides no forecast."
            forecast = json.loads(result.forecast) if result.forecast else {"summary": reason}
            rows.append({"broker": broker_id, "logDir": result.log_dir, **forecast})
    return rows


def _print_forecasts(rows: list[dict[str, Any]], *, as_json: bool) -> None:
    if as_json:
        print_json({"logDirs": rows})
    else:
        for row in rows:
            print(f"{row['logDir']} on broker {row['broker']}:", *row["summary"].splitlines(), sep="\n  ")


def _select_brokers(client: ClusterClient, text: str) -> list[int]:
    """Parse `--broker-list`, rejecting unknown brokers. An empty list selects all brokers."""
    existing = sorted(client.fetch_metadata([]).brokers)
    try:
        requested = sorted({int(broker_id) for broker_id in text.split(",") if broker_id})
    except ValueError as error:
        raise CommandError(f"--broker-list expects broker ids, but received: {text}") from error
    missing = [broker_id for broker_id in requested if broker_id not in existing]
    if missing:
        raise CommandError(
            f"The given brokers do not exist from --broker-list: {format_broker_ids(missing)}. "
            f"Current existent brokers: {format_broker_ids(existing)}"
        )
    return requested or existing


def _describe_log_dirs(client: ClusterClient, broker_id: int, topics: set[str]) -> list[dict[str, Any]]:
    response = client.request_with_retries(DescribeLogDirsRequest(topics=None), broker=broker_id)
    raise_for_error(response.error_code)
    return [_log_dir_to_json(result, topics) for result in sorted(response.results, key=lambda result: result.log_dir)]


def _log_dir_to_json(result: DescribeLogDirsResult, topics: set[str]) -> dict[str, Any]:
    replicas = [
        (topic.name, replica.partition_index, replica)
        for topic in result.topics
        if not topics or topic.name in topics
        for replica in topic.partitions
    ]
    return {
        "partitions": [
            {
                "partition": f"{topic}-{partition}",
                "size": replica.partition_size,
                "offsetLag": replica.offset_lag,
                "isFuture": replica.is_future_key,
            }
            for topic, partition, replica in sorted(
                replicas, key=lambda replica: (replica[0], replica[1], replica[2].is_future_key)
            )
        ],
        "error": _java_exception_name(result.error_code) if result.error_code else None,
        "logDir": result.log_dir,
    }


def _java_exception_name(code: int) -> str:
    """Return the Java exception class name that Kafka's tool prints for an error code."""
    name_parts = ErrorCode.for_code(code).name.removesuffix("_ERROR").split("_")
    return f"{JAVA_ERROR_PACKAGE}{''.join(map(str.capitalize, name_parts))}Exception"
