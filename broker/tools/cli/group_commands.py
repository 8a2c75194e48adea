"""Code shared by `odradek groups`, `share-groups` and `streams-groups`. See also `reset_offsets`."""

from __future__ import annotations

import sys
from argparse import Namespace
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any, TypeVar

from odradek.broker.admin.client import BlockingAdminClient, run_blocking
from odradek.broker.admin.errors import OperationError
from odradek.broker.admin.groups import delete_group, delete_offsets
from odradek.broker.client.client import ClusterClient
from odradek.broker.client.cluster import TopicPartition, group_by_topic
from odradek.broker.client.config import ClientConfig
from odradek.broker.client.errors import ResponseError
from odradek.broker.client.groups import (
    CONSUMER_PROTOCOL_TYPES,
    ConsumerGroupDescription,
    ConsumerGroupListing,
    list_groups,
)
from odradek.broker.client.streams_groups import StreamsGroupDescription
from odradek.broker.tools.cli.client_options import add_connection_options, open_client
from odradek.broker.tools.cli.errors import CommandError
from odradek.broker.tools.cli.options import CommandParser
from odradek.broker.tools.cli.output import Column, format_table, print_json, print_lines
from odradek.broker.tools.cli.progress import ProgressBar
from odradek.broker.tools.cli.reset_offsets import OFFSET_OPTION_TYPE

Description = TypeVar("Description", ConsumerGroupDescription, StreamsGroupDescription)

REBALANCING_STATES = frozenset({"PreparingRebalance", "CompletingRebalance", "Assigning", "Reconciling"})
MAX_GROUPS_PER_REQUEST = 100


def build_group_parser(
    command: str, group_type: str, *, default_timeout_ms: int, topic_option: str = "topic"
) -> CommandParser:
    """Build a parser with the options that the commands for all group types have in common."""
    description = f"List, describe and delete {group_type} groups, and reset or delete their offsets."
    parser = CommandParser(command, description)
    add_connection_options(parser)
    add = parser.add_argument
    add("--list", action="store_true", help=f"list all {group_type} groups")
    add("--describe", action="store_true", help="describe group offsets and lag, members or state")
    add("--delete", action="store_true", help="delete empty groups and their offsets")
    add("--reset-offsets", action="store_true", help="reset the offsets of empty or new groups")
    add("--delete-offsets", action="store_true", help="delete a group's offsets for the given topics")
    add("--group", action="append", default=[], metavar="GROUP", help=f"{group_type} group to act on (repeatable)")
    add("--all-groups", action="store_true", help=f"apply to all {group_type} groups")
    add(
        f"--{topic_option}",
        dest="topic",
        action="append",
        default=[],
        metavar="TOPIC[:0,1]",
        help="topic whose offsets to reset or delete (repeatable); partitions can follow, except to delete share state",
    )
    add(
        f"--all-{topic_option}s",
        dest="all_topics",
        action="store_true",
        help=f"instead of --{topic_option}: apply to all partitions that have offsets",
    )
    add("--offsets", action="store_true", help="with --describe: show offsets and lag per partition (default)")
    add("--members", action="store_true", help="with --describe: show group members")
    add(
        "--state",
        nargs="?",
        const="",
        metavar="STATES",
        help="show each group's state; with --list and a value, list only groups in those states",
    )
    add("--verbose", action="store_true", help="with --describe: also show epochs and assignments")
    add(
        "--timeout",
        type=int,
        default=default_timeout_ms,
        metavar="MS",
        help=f"timeout for each request, including its retries, in milliseconds (default: {default_timeout_ms})",
    )
    add("--dry-run", action="store_true", help="with --reset-offsets: only show the new offsets (default)")
    add("--execute", action="store_true", help="with --reset-offsets: store the new offsets")
    add("--to-offset", type=OFFSET_OPTION_TYPE, metavar="OFFSET", help="reset to the given offset")
    add(
        "--to-datetime",
        metavar="DATETIME",
        help="reset to the offset at DATETIME (YYYY-MM-DDTHH:mm:ss.SSS, UTC by default; a date; or epoch time)",
    )
    add("--to-earliest", action="store_true", help="reset to the earliest offset")
    add("--to-latest", action="store_true", help="reset to the latest offset")
    add(
        "--to-current", action="store_true", help="reset to the committed offset, or the latest offset if there is none"
    )
    add("--from-file", metavar="FILE", help="reset to the offsets in a CSV file ([group,]topic,partition,offset)")
    add(
        "--export",
        action="store_true",
        help="with --reset-offsets: print the new offsets as CSV for use with --from-file",
    )
    return parser


def run_action(options: Namespace, action: Callable[[ClusterClient, Namespace], int]) -> int:
    """Run an action with a client that applies --timeout, and return its exit status."""
    timeout_s = options.timeout / 1000
    with open_client(options, ClientConfig(request_timeout_s=timeout_s, total_timeout_s=timeout_s)) as client:
        return action(client, options)


def select_group_ids(
    client: ClusterClient, options: Namespace, protocol_types: Collection[str] = CONSUMER_PROTOCOL_TYPES
) -> list[str]:
    """Return the sorted values of --group, or with --all-groups the groups of some protocol types."""
    if options.all_groups:
        return [group.group_id for group in list_groups(client, protocol_types=protocol_types)]
    return sorted(set(options.group))


def parse_choices(label: str, text: str | None, valid_names: Sequence[str]) -> list[str]:
    """Parse a comma-separated, case-insensitive list of names, rejecting unknown ones."""
    names = {name.lower(): name for name in valid_names}
    requested = [value.strip() for value in (text or "").split(",") if value.strip()]
    unknown = [value for value in requested if value.lower() not in names]
    if unknown:
        raise CommandError(f"Invalid {label} list {text!r}. Valid {label} are: {', '.join(valid_names)}")
    return [names[value.lower()] for value in requested]


def show_group_states(groups: Sequence[ConsumerGroupListing], options: Namespace) -> None:
    """Print the result of --list for share groups or streams groups."""
    if options.json:
        for group in groups:
            print_json({"group": group.group_id, "state": group.state})
    elif options.state is None:
        print_lines(group.group_id for group in groups)
    else:
        rows = ((group.group_id, group.state) for group in groups)
        print_lines(format_table((Column("GROUP", 15), Column("STATE")), rows))


def describe_groups(
    group_ids: Sequence[str],
    describe: Callable[[str], Description],
    show: Callable[[Description], None],
    group_type: str,
    prefetch: Callable[[Sequence[str]], None] | None = None,
) -> int:
    """Call `describe` and then `show` for each group, print any warnings and errors, and return the exit status.

    Args:
        prefetch: Called with the next groups to describe, if there is more than one group.
    """
    status, shows_progress = 0, not sys.stdout.isatty()  # on a terminal, the tables show the progress
    with ProgressBar("describing groups", len(group_ids)) as progress:
        for index, group_id in enumerate(group_ids):
            if prefetch is not None and len(group_ids) > 1 and index % MAX_GROUPS_PER_REQUEST == 0:
                prefetch(group_ids[index : index + MAX_GROUPS_PER_REQUEST])
            try:
                group = describe(group_id)
                if (warning := state_warning(group_id, group.state, group_type)) is not None:
                    progress.print(f"\n{warning}")
                show(group)
            except ResponseError as error:
                progress.print(f"odradek: {error.message}")
                status = 1
            if shows_progress:
                progress.advance()
    return status


def state_warning(group_id: str, state: str, group_type: str) -> str | None:
    """Return the warning for a group that is empty, rebalancing or not ready, otherwise None."""
    if state == "Empty":
        return f"{group_type.title()} group '{group_id}' has no active members."
    if state in REBALANCING_STATES:
        return f"Warning: {group_type.title()} group '{group_id}' is rebalancing."
    if state == "NotReady":
        return f"Warning: {group_type.title()} group '{group_id}' is not ready. Check its topics with --topology."
    return None


def format_assignment(partitions: Iterable[TopicPartition]) -> str | None:
    """Format partitions as `topic:0,1;other:0`, or return None if there are none."""
    by_topic = group_by_topic(sorted(partitions))
    return ";".join(f"{topic}:{','.join(map(str, indexes))}" for topic, indexes in by_topic.items()) or None


def coordinator_to_json(group: ConsumerGroupDescription | StreamsGroupDescription) -> dict[str, Any]:
    """Return the id and address of a group's coordinator."""
    return {"id": group.coordinator.id, "host": group.coordinator.host, "port": group.coordinator.port}


def delete_groups(
    client: ClusterClient,
    group_ids: Sequence[str],
    group_type: str,
    *,
    as_json: bool,
    of_type: Collection[str] | None = None,
) -> list[str]:
    """Delete groups, print the outcomes and return the ids of the deleted groups.

    Args:
        of_type: The ids of all groups of this type. DeleteGroups would delete a group of any type.
    """
    errors_by_group: dict[str, str] = {}
    for group_id in group_ids:
        try:
            if of_type is not None and group_id not in of_type:
                raise OperationError(f"Group '{group_id}' does not exist or is not a {group_type} group.")
            run_blocking(delete_group(BlockingAdminClient(client), group_id))
        except (OperationError, ResponseError) as error:
            errors_by_group[group_id] = error.message
    deleted = [group_id for group_id in group_ids if group_id not in errors_by_group]
    if as_json:
        for group_id in group_ids:
            print_json({"group": group_id, "error": errors_by_group.get(group_id)})
    elif not errors_by_group:
        print_lines([f"Deletion of requested {group_type} groups ({_join_quoted(deleted)}) was successful."])
    else:
        print_lines(["", f"Error: Deletion of some {group_type} groups failed:"])
        print_lines(
            f"* Group '{group_id}' could not be deleted due to: {reason}"
            for group_id, reason in errors_by_group.items()
        )
        if deleted:
            print_lines(["", f"These {group_type} groups were deleted successfully: {_join_quoted(deleted)}"])
    return deleted


def delete_group_offsets(client: ClusterClient, options: Namespace, partitions: Iterable[TopicPartition]) -> int:
    """Delete committed offsets of the only --group, print the outcomes and return the exit status."""
    (group_id,) = options.group
    errors = run_blocking(delete_offsets(BlockingAdminClient(client), group_id, partitions))
    has_errors = any(errors.values())
    if options.json:
        for (topic, index), error in sorted(errors.items()):
            print_json({"topic": topic, "partition": index, "error": error})
        return 1 if has_errors else 0
    if has_errors:
        print_lines(["", "Error: Encountered some partition-level error, see the follow-up details."])
    else:
        print_lines([f"Request succeeded for deleting offsets from group {group_id}."])
    rows = [
        (topic, index, f"Error: {error}" if error else "Successful") for (topic, index), error in sorted(errors.items())
    ]
    print_lines(["", *format_table((Column("TOPIC", 15), Column("PARTITION", 10), Column("STATUS", 15)), rows)])
    return 1 if has_errors else 0


def _join_quoted(names: Sequence[str]) -> str:
    return ", ".join(f"'{name}'" for name in names)
