"""`odradek groups`: manage consumer groups, like kafka-consumer-groups.sh.

Options and table layouts match Kafka's, including the blank line before a table, which scripts expect. Where Kafka's
tool prints an error but exits with 0 (for example for an unknown group), this command exits with 1.
"""

from __future__ import annotations

import csv
import sys
import time
from argparse import Namespace
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from odradek.broker.client.client import ClusterClient
from odradek.broker.client.cluster import TopicPartition
from odradek.broker.client.config import ClientConfig
from odradek.broker.client.errors import ResponseError, UnknownPartitionError, format_error_code
from odradek.broker.client.groups import (
    ConsumerGroupDescription,
    ConsumerGroupListing,
    MemberDescription,
    commit_offsets,
    delete_group,
    delete_offsets,
    describe_group,
    fetch_committed_offsets,
    list_groups,
)
from odradek.broker.client.offsets import (
    LATEST,
    NO_OFFSET,
    OffsetResults,
    end_offsets,
    list_offsets,
    start_offsets,
)
from odradek.broker.tools.cli.client_options import add_connection_options, open_client
from odradek.broker.tools.cli.errors import CommandError
from odradek.broker.tools.cli.options import CommandParser, has_option, require_one_action
from odradek.broker.tools.cli.output import print_json, print_lines
from odradek.config.durations import parse_iso_datetime_ms, parse_iso_duration_ms
from odradek.config.regex import InvalidRegularExpression, compile_pattern
from odradek.protocol.errors import ErrorCode

ACTIONS = ("list", "describe", "delete", "reset-offsets", "delete-offsets", "validate-regex")
DESCRIBE_MODES = ("members", "offsets", "state")
RESET_SCENARIOS = (
    "to_offset",
    "shift_by",
    "to_datetime",
    "by_duration",
    "to_earliest",
    "to_latest",
    "to_current",
    "from_file",
)
DEFAULT_TIMEOUT_MS = 5_000
MISSING_EXECUTE_WARNING = (
    "WARN: No action will be performed as the --execute option is missing. Add the --dry-run option to suppress"
    " this warning."
)


PartitionOffsets = dict[TopicPartition, int]
ResetPlans = dict[str, PartitionOffsets]
"""New offsets by group id."""

MISSING_COLUMN_VALUE = "-"
EMPTY_STATE = "Empty"
REBALANCING_STATES = frozenset({"PreparingRebalance", "CompletingRebalance", "Assigning", "Reconciling"})

GROUP_STATES = ("PreparingRebalance", "CompletingRebalance", "Stable", "Dead", "Empty", "Assigning", "Reconciling")
GROUP_TYPES = ("Classic", "Consumer")
INACTIVE_STATES = ("Empty", "Dead")


def build_group_parser(command: str, group_type: str, *, default_timeout_ms: int) -> CommandParser:
    """Build a parser with the options that the commands for consumer groups and share groups have in common."""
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
        "--topic",
        action="append",
        default=[],
        metavar="TOPIC[:0,1]",
        help="topic whose offsets to reset or delete (repeatable); partitions can follow, except to delete share state",
    )
    add("--all-topics", action="store_true", help="with --reset-offsets: apply to all partitions that have offsets")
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
    add("--to-offset", type=int, metavar="OFFSET", help="reset to the given offset")
    add(
        "--to-datetime",
        metavar="DATETIME",
        help="reset to the offset at DATETIME (YYYY-MM-DDTHH:mm:ss.SSS; default time zone: UTC)",
    )
    add("--to-earliest", action="store_true", help="reset to the earliest offset")
    add("--to-latest", action="store_true", help="reset to the latest offset")
    return parser


def build_parser() -> CommandParser:
    """Build the argument parser."""
    parser = build_group_parser("groups", "consumer", default_timeout_ms=DEFAULT_TIMEOUT_MS)
    add = parser.add_argument
    add("--validate-regex", metavar="REGEX", help="validate a subscription regular expression (RE2 syntax)")
    add(
        "--type",
        nargs="?",
        const="",
        metavar="TYPES",
        help="with --list: show each group's type; with a value, list only groups of those types",
    )
    add(
        "--export",
        action="store_true",
        help="with --reset-offsets: print the new offsets as CSV for use with --from-file",
    )
    add("--shift-by", type=int, metavar="N", help="shift the committed offsets by N, which may be negative")
    add("--by-duration", metavar="DURATION", help="reset to the offset at now minus DURATION (ISO 8601, e.g. PT1H)")
    add(
        "--to-current", action="store_true", help="reset to the committed offset, or the latest offset if there is none"
    )
    add("--from-file", metavar="FILE", help="reset to the offsets in a CSV file ([group,]topic,partition,offset)")
    return parser


def parse_options(arguments: Sequence[str]) -> Namespace:
    """Parse and validate the arguments, raising CommandError if they are invalid."""
    parser = build_parser()
    options = parser.parse_args(arguments)
    options.action = require_one_action(parser, options, *ACTIONS)
    _check_scope(parser, options)
    _check_output_options(parser, options)
    if options.action == "reset-offsets":
        select_reset_scenario(parser, options, RESET_SCENARIOS)
    return options


def _check_scope(parser: CommandParser, options: Namespace) -> None:
    """Check that --group, --all-groups and --topic are valid for the action."""
    action = options.action
    has_groups = bool(options.group) or options.all_groups
    if options.group and options.all_groups:
        parser.error("--group cannot be used with --all-groups")
    if action in ("describe", "delete", "reset-offsets") and not has_groups:
        parser.error(f"{_option_name(action)} takes one of these options: --group, --all-groups")
    if action == "list" and options.group:
        parser.error("--group cannot be used with --list")
    if action == "delete-offsets" and not (len(options.group) == 1 and options.topic):
        parser.error("--delete-offsets requires --topic and exactly one --group")
    if options.topic and action == "delete":
        parser.error("--topic cannot be used with --delete; use --delete-offsets")
    if options.topic and action in ("list", "describe"):
        parser.error(f"--topic cannot be used with {_option_name(action)}")


def _check_output_options(parser: CommandParser, options: Namespace) -> None:
    is_describe = options.action == "describe"
    modes = [name for name in DESCRIBE_MODES if has_option(options, name)]
    if is_describe and len(modes) > 1:
        parser.error(f"--describe takes at most one of these options: {', '.join(map(_option_name, DESCRIBE_MODES))}")
    if is_describe and options.state:
        parser.error("--describe does not take a value for --state")
    for name, actions in (
        ("members", ("describe",)),
        ("offsets", ("describe",)),
        ("verbose", ("describe",)),
        ("state", ("describe", "list")),
        ("type", ("list",)),
    ):
        if has_option(options, name) and options.action not in actions:
            parser.error(f"{_option_name(name)} requires {' or '.join(map(_option_name, actions))}")


def select_reset_scenario(parser: CommandParser, options: Namespace, supported: Sequence[str]) -> None:
    """Validate the --reset-offsets options and store the chosen scenario in `options.scenario`."""
    if options.dry_run and options.execute:
        parser.error("--reset-offsets only accepts one of --execute and --dry-run")
    scenarios = [name for name in supported if has_option(options, name)]
    if len(scenarios) > 1:
        parser.error(f"{_option_name(scenarios[0])} cannot be used with {_option_name(scenarios[1])}")
    if not scenarios:
        parser.error(f"--reset-offsets requires one of: {', '.join(map(_option_name, supported))}")
    if not (options.topic or options.all_topics or options.from_file is not None):
        parser.error("One of the reset scopes should be defined: --all-topics, --topic")
    options.scenario = scenarios[0]


def _option_name(name: str) -> str:
    return "--" + name.replace("_", "-")


def parse_datetime_ms(text: str) -> int:
    """Parse an ISO 8601 date and time (UTC by default) to epoch milliseconds, or raise CommandError."""
    time_ms = parse_iso_datetime_ms(text)
    if time_ms is None or "T" not in text:
        raise CommandError(f"Invalid date {text[:80]!r}: expected YYYY-MM-DDTHH:mm:ss.SSS, optionally with a time zone")
    return time_ms


def parse_duration_ms(text: str) -> int:
    """Parse an ISO 8601 duration (PnDTnHnMnS) to milliseconds, or raise CommandError."""
    duration_ms = parse_iso_duration_ms(text)
    if duration_ms is None:
        raise CommandError(f"Invalid duration {text[:80]!r}: expected PnDTnHnMnS, such as P7D or PT1H30M")
    return duration_ms


class OffsetResetPlanner:
    """Computes the new offsets for `--reset-offsets`."""

    def __init__(
        self, client: ClusterClient, options: Namespace, now_ms: Callable[[], int] = lambda: int(time.time() * 1000)
    ) -> None:
        self._client = client
        self._options = options
        self._now_ms = now_ms
        self._file_plans = read_reset_plans(options.from_file, options.group) if options.from_file is not None else {}

    def plan(self, group_id: str) -> PartitionOffsets:
        """Return a group's new offsets without committing them.

        Raises:
            ClientError: An offset lookup failed.
            CommandError: The reset options are invalid for this group.
        """
        if self._options.scenario == "from_file":
            if group_id not in self._file_plans:
                raise CommandError(f"{self._options.from_file} has no offsets for the group {group_id!r}")
            return self._clamp_to_log_range(self._file_plans[group_id])
        partitions = self._partitions_to_reset(group_id)
        new_offsets: PartitionOffsets = getattr(self, f"_{self._options.scenario}")(group_id, partitions)
        return dict(sorted(new_offsets.items()))

    def _partitions_to_reset(self, group_id: str) -> list[TopicPartition]:
        if self._options.all_topics:
            return list(fetch_committed_offsets(self._client, group_id))
        return resolve_partitions(self._client, self._options.topic)

    # --- reset scenarios: `plan` calls the method named after the option, e.g. `_to_earliest` for --to-earliest

    def _to_earliest(self, group_id: str, partitions: list[TopicPartition]) -> PartitionOffsets:
        return require_offsets(start_offsets(self._client, partitions))

    def _to_latest(self, group_id: str, partitions: list[TopicPartition]) -> PartitionOffsets:
        return require_offsets(end_offsets(self._client, partitions))

    def _to_offset(self, group_id: str, partitions: list[TopicPartition]) -> PartitionOffsets:
        return self._clamp_to_log_range(dict.fromkeys(partitions, self._options.to_offset))

    def _shift_by(self, group_id: str, partitions: list[TopicPartition]) -> PartitionOffsets:
        committed = fetch_committed_offsets(self._client, group_id)
        for partition in partitions:
            if partition not in committed:
                raise CommandError(
                    f"Cannot shift offset for partition {partition} since there is no current committed offset"
                )
        return self._clamp_to_log_range({tp: committed[tp].offset + self._options.shift_by for tp in partitions})

    def _to_current(self, group_id: str, partitions: list[TopicPartition]) -> PartitionOffsets:
        committed = fetch_committed_offsets(self._client, group_id)
        latest_offsets = require_offsets(end_offsets(self._client, [tp for tp in partitions if tp not in committed]))
        return {tp: committed[tp].offset if tp in committed else latest_offsets[tp] for tp in partitions}

    def _to_datetime(self, group_id: str, partitions: list[TopicPartition]) -> PartitionOffsets:
        return self._offsets_for_timestamp(parse_datetime_ms(self._options.to_datetime), partitions)

    def _by_duration(self, group_id: str, partitions: list[TopicPartition]) -> PartitionOffsets:
        return self._offsets_for_timestamp(self._now_ms() - parse_duration_ms(self._options.by_duration), partitions)

    def _offsets_for_timestamp(self, timestamp_ms: int, partitions: list[TopicPartition]) -> PartitionOffsets:
        """Return the first offsets at or after a timestamp, falling back to the log end offset."""
        if timestamp_ms < 0:
            raise CommandError("Invalid time: must not be before 1970")
        offsets = require_offsets(list_offsets(self._client, dict.fromkeys(partitions, timestamp_ms)))
        unmatched = [partition for partition, offset in offsets.items() if offset == NO_OFFSET]
        if not self._options.json:
            for topic, index in unmatched:
                warning = f"Partition {index} from topic {topic} is empty. Falling back to latest known offset."
                print_lines(["", f"Warn: {warning}"])
        return {**offsets, **require_offsets(end_offsets(self._client, unmatched))}

    def _clamp_to_log_range(self, requested: Mapping[TopicPartition, int]) -> PartitionOffsets:
        """Clamp offsets to the range between the log start offset and the log end offset."""
        starts, ends = (
            require_offsets(start_offsets(self._client, requested)),
            require_offsets(end_offsets(self._client, requested)),
        )
        new_offsets = {}
        for partition, offset in requested.items():
            clamped = min(max(offset, starts[partition]), ends[partition])
            if clamped != offset:
                comparison = "higher than latest" if offset > clamped else "lower than earliest"
                print(
                    f"WARN: New offset ({offset}) is {comparison} offset for topic partition {partition}."
                    f" Value will be set to {clamped}",
                    file=sys.stderr,
                )
            new_offsets[partition] = clamped
        return new_offsets


def resolve_partitions(client: ClusterClient, arguments: Iterable[str]) -> list[TopicPartition]:
    """Expand `topic` and `topic:0,1` arguments into a sorted list of partitions."""
    partitions: dict[TopicPartition, None] = {}
    for argument in arguments:
        topic, colon, indexes = argument.partition(":")
        partitions.update(
            dict.fromkeys(
                _parse_partition_list(argument, indexes, topic) if colon else fetch_topic_partitions(client, topic)
            )
        )
    return sorted(partitions)


def fetch_topic_partitions(client: ClusterClient, topic: str) -> list[TopicPartition]:
    """Return a topic's partitions, raising UnknownPartitionError if the topic does not exist."""
    cluster = client.fetch_metadata([topic])
    partitions = cluster.partitions_for_topic(topic)
    if not partitions:
        topic_metadata = cluster.topics.get(topic)
        raise UnknownPartitionError(
            topic_metadata.error_code if topic_metadata is not None else 3, f"Topic {topic} does not exist."
        )
    return partitions


def _parse_partition_list(argument: str, indexes: str, topic: str) -> list[TopicPartition]:
    try:
        return [TopicPartition(topic, int(index)) for index in indexes.split(",")]
    except ValueError:
        raise CommandError(f"Invalid topic arg {argument[:80]!r}, expected topic name and partitions") from None


def require_offsets(results: OffsetResults) -> PartitionOffsets:
    """Return the offsets from lookup results, raising the first partition error if there is one."""
    offsets = {}
    for partition, (error, offset) in results.items():
        if error is not None:
            raise error
        assert offset is not None, "a successful lookup has an offset"
        offsets[partition] = offset
    return offsets


def read_reset_plans(path: str, group_ids: list[str]) -> ResetPlans:
    """Parse a CSV file of `[group,]topic,partition,offset` lines.

    A line may omit the group if `group_ids`, the values of --group, has exactly one element.
    """
    plans: ResetPlans = {}
    try:
        with open(path, newline="", encoding="utf-8") as file:
            for row in filter(None, csv.reader(file, skipinitialspace=True)):
                if len(row) == 3 and len(group_ids) == 1:
                    row = [group_ids[0], *row]
                group_id, topic, partition, offset = row
                plans.setdefault(group_id, {})[TopicPartition(topic, int(partition))] = int(offset)
    except (OSError, ValueError) as error:
        reason = (
            error.strerror if isinstance(error, OSError) else "expected [group,]topic,partition,offset on each line"
        )
        raise CommandError(f"Cannot read {path}: {reason}") from error
    return plans


class PartitionAssignmentState(NamedTuple):
    """A partition's committed offset, log end offset and assigned member."""

    partition: TopicPartition
    leader_epoch: int | None
    committed_offset: int | None
    log_end_offset: int | None
    member: MemberDescription | None

    @property
    def lag(self) -> int | None:
        """Log end offset minus committed offset, or None if either is unknown."""
        return (
            None
            if self.committed_offset is None or self.log_end_offset is None
            else self.log_end_offset - self.committed_offset
        )


class Column(NamedTuple):
    """A column's header and minimum width. If `min_width` is 0, the cells are not padded."""

    header: str
    min_width: int = 0


def format_table(columns: Sequence[Column], rows: Iterable[Sequence[object]]) -> list[str]:
    """Return the lines of a table, with each column as wide as its longest cell."""
    cells = [[MISSING_COLUMN_VALUE if cell is None else str(cell) for cell in row] for row in rows]
    widths = [
        max(column.min_width, *(len(row[index]) for row in cells), 0) if column.min_width else 0
        for index, column in enumerate(columns)
    ]
    headers = [column.header for column in columns]
    return [" ".join(f"{cell:<{width}}" for cell, width in zip(row, widths, strict=True)) for row in (headers, *cells)]


def format_list_table(groups: Iterable[ConsumerGroupListing], *, with_type: bool, with_state: bool) -> list[str]:
    """Format the `--list` table."""
    rows = list(groups)
    width = max([15, *(len(row.group_id) for row in rows)]) + 10
    columns = [Column("GROUP", width)]
    columns += [Column("TYPE", 20)] * with_type + [Column("STATE", 20)] * with_state
    return format_table(columns, ([row.group_id] + [row.type] * with_type + [row.state] * with_state for row in rows))


def format_offsets_table(group_id: str, rows: Iterable[PartitionAssignmentState], *, verbose: bool) -> list[str]:
    """Format the `--describe --offsets` table."""
    columns = [Column("GROUP", 15), Column("TOPIC", 15), Column("PARTITION", 10)]
    columns += [Column("LEADER-EPOCH", 15)] * verbose
    columns += [Column("CURRENT-OFFSET", 15), Column("LOG-END-OFFSET", 15), Column("LAG", 15)]
    columns += [Column("CONSUMER-ID", 15), Column("HOST", 15), Column("CLIENT-ID")]
    cells = []
    for row in rows:
        topic, index = row.partition
        member = row.member
        owner_cells = (None, None, None) if member is None else (member.member_id, member.host, member.client_id)
        epoch_cells = [row.leader_epoch] * verbose
        cells.append(
            [group_id, topic, index, *epoch_cells, row.committed_offset, row.log_end_offset, row.lag, *owner_cells]
        )
    return ["", *format_table(columns, cells)]


def format_members_table(group: ConsumerGroupDescription, *, verbose: bool) -> list[str]:
    """Format the `--describe --members` table."""
    members = group.members
    has_static_members = any(member.instance_id for member in members)
    has_mixed_protocols = {False, True} <= {member.is_upgraded for member in members}
    columns = [Column("GROUP", 15), Column("CONSUMER-ID", 15)]
    columns += [Column("GROUP-INSTANCE-ID", 17)] * has_static_members
    columns += [Column("HOST", 15), Column("CLIENT-ID", 15), Column("#PARTITIONS", 15)]
    if verbose:
        columns += [Column("CURRENT-EPOCH", 15), Column("CURRENT-ASSIGNMENT", 20)]
        columns += [Column("TARGET-EPOCH", 15), Column("TARGET-ASSIGNMENT", 20)]
        columns += [Column("UPGRADED")] * has_mixed_protocols
    cells = []
    for member in members:
        row: list[Any] = [group.group_id, member.member_id, *[member.instance_id] * has_static_members]
        row += [member.host, member.client_id, len(member.partitions)]
        if verbose:
            row += [
                member.epoch,
                format_assignment(member.partitions),
                member.target_epoch,
                format_assignment(member.target_assignment),
            ]
            row += [str(member.is_upgraded).lower()] * has_mixed_protocols
        cells.append(row)
    # Without --verbose, Kafka's tool prints a trailing space on each line.
    return ["", *(line if verbose else f"{line} " for line in format_table(columns, cells))]


def format_state_table(group: ConsumerGroupDescription, *, verbose: bool) -> list[str]:
    """Format the `--describe --state` table."""
    columns = [Column("GROUP", 15), Column("COORDINATOR (ID)", 25), Column("ASSIGNMENT-STRATEGY", 20)]
    columns += [Column("STATE", 20)]
    columns += [Column("GROUP-EPOCH", 15), Column("TARGET-ASSIGNMENT-EPOCH", 25)] * verbose
    columns += [Column("#MEMBERS")]
    coordinator = f"{group.coordinator}  ({group.coordinator.id})"
    epochs = [group.epoch, group.assignment_epoch] * verbose
    row = [group.group_id, coordinator, group.assignor or None, group.state, *epochs, len(group.members)]
    return ["", *format_table(columns, [row])]


def format_reset_table(offsets: Iterable[tuple[str, TopicPartition, int]]) -> list[str]:
    """Format the `--reset-offsets` table."""
    columns = (Column("GROUP", 15), Column("TOPIC", 15), Column("PARTITION", 10), Column("NEW-OFFSET"))
    return ["", *format_table(columns, ((group, topic, index, offset) for group, (topic, index), offset in offsets))]


def format_deleted_offsets_table(results: Iterable[tuple[str, object, str]]) -> list[str]:
    """Format the `--delete-offsets` table."""
    return ["", *format_table((Column("TOPIC", 15), Column("PARTITION", 10), Column("STATUS", 15)), results)]


def format_assignment(partitions: Iterable[TopicPartition]) -> str | None:
    """Format partitions as `topic:0,1;other:0`, or return None if there are none."""
    by_topic: dict[str, list[str]] = {}
    for topic, index in sorted(partitions):
        by_topic.setdefault(topic, []).append(str(index))
    return ";".join(f"{topic}:{','.join(indexes)}" for topic, indexes in by_topic.items()) or None


def state_warning(group_id: str, state: str) -> str | None:
    """Return the warning for an empty or rebalancing group, otherwise None."""
    if state == EMPTY_STATE:
        return f"Consumer group '{group_id}' has no active members."
    if state in REBALANCING_STATES:
        return f"Warning: Consumer group '{group_id}' is rebalancing."
    return None


def run(arguments: Sequence[str]) -> int:
    """Run the command and return its exit status."""
    options = parse_options(arguments)
    if options.action == "validate-regex":
        return _validate_regex(options.validate_regex)
    timeout_s = options.timeout / 1000
    with open_client(options, ClientConfig(request_timeout_s=timeout_s, total_timeout_s=timeout_s)) as client:
        status: int = _ACTION_HANDLERS[options.action](client, options)
    return status


# --- list


def _list(client: ClusterClient, options: Namespace) -> int:
    states = parse_choices("states", options.state, GROUP_STATES)
    types = parse_choices("types", options.type, GROUP_TYPES)
    groups = list_groups(client, states, types)
    if options.json:
        for group in groups:
            print_json({"group": group.group_id, "type": group.type, "state": group.state})
    elif options.state is None and options.type is None:
        print_lines(group.group_id for group in groups)
    else:
        show_type, show_state = options.type is not None, options.state is not None
        print_lines(format_list_table(groups, with_type=show_type, with_state=show_state))
    return 0


def parse_choices(label: str, text: str | None, valid_names: Sequence[str]) -> list[str]:
    """Parse a comma-separated, case-insensitive list of names, rejecting unknown ones."""
    names = {name.lower(): name for name in valid_names}
    requested = [value.strip() for value in (text or "").split(",") if value.strip()]
    unknown = [value for value in requested if value.lower() not in names]
    if unknown:
        raise CommandError(f"Invalid {label} list {text!r}. Valid {label} are: {', '.join(valid_names)}")
    return [names[value.lower()] for value in requested]


# --- describe


def _describe(client: ClusterClient, options: Namespace) -> int:
    show = _show_members if options.members else _show_state if options.state is not None else _show_offsets
    status = 0
    for group_id in _selected_group_ids(client, options):
        try:
            group = describe_group(client, group_id)
        except ResponseError as error:
            print(f"odradek: {error.message}", file=sys.stderr)
            status = 1
            continue
        warning = state_warning(group.group_id, group.state)
        if warning is not None:
            print(f"\n{warning}", file=sys.stderr)
        show(client, group, options)
    return status


def _selected_group_ids(client: ClusterClient, options: Namespace) -> list[str]:
    return [listing.group_id for listing in list_groups(client)] if options.all_groups else sorted(set(options.group))


def _show_offsets(client: ClusterClient, group: ConsumerGroupDescription, options: Namespace) -> None:
    rows = _offset_rows(client, group)
    if options.json:
        print_json({**_group_to_json(group), "offsets": [_offset_to_json(row) for row in rows]})
    elif rows:
        print_lines(format_offsets_table(group.group_id, rows, verbose=options.verbose))


def _offset_rows(client: ClusterClient, group: ConsumerGroupDescription) -> list[PartitionAssignmentState]:
    """Return the rows of the offsets table.

    Assigned partitions come first, grouped by member, starting with the member that has the most partitions. Unassigned
    partitions that have a committed offset follow.
    """
    committed = fetch_committed_offsets(client, group.group_id)
    owners = {tp: member for member in group.members for tp in member.partitions}
    partitions = list(dict.fromkeys([*owners, *committed]))
    results = list_offsets(client, dict.fromkeys(partitions, LATEST), wait_if_offline=False)
    log_end_offsets = {tp: offset for tp, (error, offset) in results.items() if error is None}
    partition_counts = {member.member_id: len(member.partitions) for member in group.members}

    def sort_key(partition: TopicPartition) -> tuple[int, str, TopicPartition]:
        owner = owners.get(partition)
        return (1, "", partition) if owner is None else (-partition_counts[owner.member_id], owner.member_id, partition)

    rows = []
    for partition in sorted(partitions, key=sort_key):
        committed_offset = committed.get(partition)
        epoch = None if committed_offset is None or committed_offset.leader_epoch < 0 else committed_offset.leader_epoch
        offset = None if committed_offset is None else committed_offset.offset
        rows.append(
            PartitionAssignmentState(partition, epoch, offset, log_end_offsets.get(partition), owners.get(partition))
        )
    return rows


def _show_members(client: ClusterClient, group: ConsumerGroupDescription, options: Namespace) -> None:
    if options.json:
        print_json({**_group_to_json(group), "members": [_member_to_json(member) for member in group.members]})
    else:
        print_lines(format_members_table(group, verbose=options.verbose))


def _show_state(client: ClusterClient, group: ConsumerGroupDescription, options: Namespace) -> None:
    if options.json:
        print_json({**_group_to_json(group), "members": len(group.members)})
    else:
        print_lines(format_state_table(group, verbose=options.verbose))


def _group_to_json(group: ConsumerGroupDescription) -> dict[str, Any]:
    return {
        "group": group.group_id,
        "type": group.type,
        "state": group.state,
        "assignor": group.assignor or None,
        "coordinator": {"id": group.coordinator.id, "host": group.coordinator.host, "port": group.coordinator.port},
        "groupEpoch": group.epoch,
        "assignmentEpoch": group.assignment_epoch,
    }


def _offset_to_json(row: PartitionAssignmentState) -> dict[str, Any]:
    topic, index = row.partition
    return {
        "topic": topic,
        "partition": index,
        "currentOffset": row.committed_offset,
        "logEndOffset": row.log_end_offset,
        "lag": row.lag,
        "leaderEpoch": row.leader_epoch,
        "consumerId": row.member.member_id if row.member is not None else None,
        "host": row.member.host if row.member is not None else None,
        "clientId": row.member.client_id if row.member is not None else None,
    }


def _member_to_json(member: MemberDescription) -> dict[str, Any]:
    return {
        "consumerId": member.member_id,
        "instanceId": member.instance_id or None,
        "host": member.host,
        "clientId": member.client_id,
        "partitions": [tp._asdict() for tp in member.partitions],
        "epoch": member.epoch,
        "targetEpoch": member.target_epoch,
        "target": [tp._asdict() for tp in member.target_assignment],
        "upgraded": member.is_upgraded,
    }


# --- reset


def _reset_offsets(client: ClusterClient, options: Namespace) -> int:
    if not options.dry_run and not options.execute:
        print(MISSING_EXECUTE_WARNING, file=sys.stderr)
    planner = OffsetResetPlanner(client, options)
    plans: dict[str, PartitionOffsets] = {}
    status = 0
    for group_id in _selected_group_ids(client, options):
        state = _fetch_group_state(client, group_id)
        if state not in INACTIVE_STATES:
            reason = (
                f"Assignments can only be reset if the group '{group_id}' is inactive, but the current state is "
                f"{state}."
            )
            print(f"\nError: {reason}", file=sys.stderr if options.json or options.export else sys.stdout)
            status = 1
            continue
        plans[group_id] = planner.plan(group_id)
        if options.execute and plans[group_id]:
            commit_offsets(client, group_id, plans[group_id])
    show_resets(plans, options)
    return status


def _fetch_group_state(client: ClusterClient, group_id: str) -> str:
    """Return a group's state. An unknown group counts as Dead, so its offsets can be set."""
    try:
        return describe_group(client, group_id).state
    except ResponseError as error:
        if error.code != ErrorCode.GROUP_ID_NOT_FOUND:
            raise
        return "Dead"


def show_resets(plans: dict[str, PartitionOffsets], options: Namespace) -> None:
    """Print the new offsets of each group as JSON, CSV or a table."""
    rows = [(group, partition, offset) for group, offsets in plans.items() for partition, offset in offsets.items()]
    if options.json:
        for group, (topic, index), offset in rows:
            print_json({"group": group, "topic": topic, "partition": index, "newOffset": offset})
    elif options.export:
        include_group_column = len(options.group) != 1
        print_lines(
            f"{group + ',' if include_group_column else ''}{topic},{index},{offset}"
            for group, (topic, index), offset in rows
        )
        print_lines([""])
    else:
        print_lines(format_reset_table(rows))


# --- delete


def _delete_groups(client: ClusterClient, options: Namespace) -> int:
    group_ids = _selected_group_ids(client, options)
    return delete_groups(group_ids, lambda group_id: delete_group(client, group_id), "consumer", as_json=options.json)


def delete_groups(group_ids: Sequence[str], delete: Callable[[str], None], group_type: str, *, as_json: bool) -> int:
    """Call `delete` for each group, print the outcomes and return the exit status."""
    errors_by_group: dict[str, str] = {}
    for group_id in group_ids:
        try:
            delete(group_id)
        except ResponseError as error:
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
    return 1 if errors_by_group else 0


def _join_quoted(names: Sequence[str]) -> str:
    return ", ".join(f"'{name}'" for name in names)


def _delete_offsets(client: ClusterClient, options: Namespace) -> int:
    (group_id,) = options.group
    partitions = resolve_partitions(client, options.topic)
    error_codes = delete_offsets(client, group_id, partitions)
    has_errors = any(error_codes.values())
    if options.json:
        for (topic, index), code in sorted(error_codes.items()):
            print_json({"topic": topic, "partition": index, "error": format_error_code(code) if code else None})
        return 1 if has_errors else 0
    if has_errors:
        print_lines(["", "Error: Encountered some partition-level error, see the follow-up details."])
    else:
        print_lines([f"Request succeeded for deleting offsets from group {group_id}."])
    rows = [
        (topic, index, f"Error: {format_error_code(code)}" if code else "Successful")
        for (topic, index), code in sorted(error_codes.items())
    ]
    print_lines(format_deleted_offsets_table(rows))
    return 1 if has_errors else 0


# --- regex validation


def _validate_regex(expression: str) -> int:
    try:
        compile_pattern(expression)
    except InvalidRegularExpression as error:
        print_lines([f"The regular expression `{expression}` is invalid: {error}."])
        return 1
    print_lines([f"The regular expression `{expression}` is valid."])
    return 0


_ACTION_HANDLERS = {
    "list": _list,
    "describe": _describe,
    "delete": _delete_groups,
    "reset-offsets": _reset_offsets,
    "delete-offsets": _delete_offsets,
}
