"""`odradek delete-records`: delete records before an offset, like kafka-delete-records.sh.

The input file is `{"version": 1, "partitions": [{"topic": "t", "partition": 0, "offset": 5}]}`. Offset -1 means the end
of the log. Unlike Kafka's tool, the command exits with 1 if any partition fails.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from odradek.broker.admin.client import BlockingAdminClient, run_blocking
from odradek.broker.admin.records import delete_records
from odradek.broker.client.cluster import TopicPartition
from odradek.broker.client.errors import ResponseError
from odradek.broker.tools.cli.client_options import add_connection_options, open_client
from odradek.broker.tools.cli.errors import CommandError
from odradek.broker.tools.cli.options import CommandParser, check_required
from odradek.broker.tools.cli.output import print_json
from odradek.broker.tools.cli.partition_json import read_partition_entries


def run(arguments: Sequence[str]) -> int:
    """Delete the records and print each partition's new low watermark."""
    parser = CommandParser("delete-records", "Delete the records before a given offset in each partition.")
    add_connection_options(parser)
    parser.add_argument(
        "--offset-json-file",
        metavar="FILE",
        help="JSON file with the offset for each partition (required), e.g. "
        '`{"version": 1, "partitions": [{"topic": "t", "partition": 0, "offset": 5}]}`',
    )
    options = parser.parse_args(arguments)
    check_required(parser, options, "offset-json-file")
    offsets = _read_offsets_file(options.offset_json_file)
    with open_client(options) as client:
        if not options.json:
            print("Executing records delete operation")
        results = run_blocking(delete_records(BlockingAdminClient(client), offsets))
    if options.json:
        print_json({"partitions": [_as_json(partition, *result) for partition, result in sorted(results.items())]})
    else:
        print("Records delete operation completed:")
        for partition, (error, low_watermark) in sorted(results.items()):
            print(f"partition: {partition}\t{f'error: {error}' if error else f'low_watermark: {low_watermark}'}")
    return 1 if any(error for error, _ in results.values()) else 0


def _as_json(partition: TopicPartition, error: ResponseError | None, low_watermark: int | None) -> dict[str, Any]:
    entry: dict[str, Any] = {"topic": partition.topic, "partition": partition.partition}
    return entry | ({"error": error.message} if error else {"lowWatermark": low_watermark})


def _read_offsets_file(path: str) -> dict[TopicPartition, int]:
    """Parse the offset JSON file, raising CommandError if it is invalid."""
    offsets: dict[TopicPartition, int] = {}
    for entry in read_partition_entries(path):
        try:
            partition, offset = TopicPartition(str(entry["topic"]), int(entry["partition"])), int(entry["offset"])
        except (KeyError, TypeError, ValueError) as error:
            raise CommandError(f"{path}: expected topic, partition and offset in {entry}") from error
        if partition in offsets:
            raise CommandError(f"Offset json file contains duplicate topic partitions: {partition}")
        offsets[partition] = offset
    return offsets
