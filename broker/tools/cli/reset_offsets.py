"""The `--reset-offsets` action of `odradek groups`, `share-groups` and `streams-groups`."""

from __future__ import annotations

import csv
import io
import re
import sys
import time
from argparse import Namespace
from collections.abc import Callable, Collection, Iterable, Sequence
from functools import partial

from odradek._files import MAX_DOCUMENT_BYTES, read_text
from odradek.broker.admin.client import BlockingAdminClient, run_blocking
from odradek.broker.admin.offset_reset import INACTIVE_STATES, OffsetReset
from odradek.broker.admin.offsets import ResetPlan, apply_offset_reset, fetch_group_offsets, plan_offset_reset
from odradek.broker.admin.parsing import parse_duration_ms, parse_offset, parse_time_ms
from odradek.broker.admin.topics import require_topics
from odradek.broker.client.client import ClusterClient
from odradek.broker.client.cluster import TopicPartition
from odradek.broker.client.errors import ResponseError
from odradek.broker.client.groups import (
    ConsumerGroupDescription,
)
from odradek.broker.tools.cli.client_options import as_option_type
from odradek.broker.tools.cli.errors import CommandError
from odradek.broker.tools.cli.options import CommandParser, has_option, option_name
from odradek.broker.tools.cli.output import Column, format_names, format_table, print_json, print_lines, print_warning
from odradek.protocol.errors import ErrorCode

MISSING_EXECUTE_WARNING = (
    "WARN: No action will be performed as the --execute option is missing. Add the --dry-run option to suppress"
    " this warning."
)
CONSUMER_RESET_SCENARIOS = (
    "to_offset",
    "shift_by",
    "to_datetime",
    "by_duration",
    "to_earliest",
    "to_latest",
    "to_current",
    "from_file",
)
"""The scenarios for groups that commit offsets."""
CSV_COLUMNS = ("group", "topic", "partition", "offset")
CSV_TITLES = r"sep=.?|([^,]*group[^,]*,)?topic[^,]*,partition[^,]*,[^,]*offset[^,]*"
"""Matches Excel's separator line, and a row of titles if the columns are in the right order."""
OFFSET_OPTION_TYPE = as_option_type(partial(parse_offset, is_signed=True))
"""As in Kafka, a negative offset selects the log start."""

PartitionOffsets = dict[TopicPartition, int]
ResetPlans = dict[str, PartitionOffsets]
"""New offsets by group id."""


def add_relative_reset_options(parser: CommandParser) -> None:
    """Add the scenarios that only groups with committed offsets have."""
    add = parser.add_argument
    add(
        "--shift-by",
        type=OFFSET_OPTION_TYPE,
        metavar="N",
        help="shift the committed offsets by N, which may be negative",
    )
    add("--by-duration", metavar="DURATION", help="reset to the offset at now minus DURATION (e.g. 1h or PT1H)")


def select_reset_scenario(parser: CommandParser, options: Namespace, supported: Sequence[str]) -> None:
    """Validate the --reset-offsets options and store the chosen scenario in `options.scenario`."""
    if options.dry_run and options.execute:
        parser.error("--reset-offsets only accepts one of --execute and --dry-run")
    scenarios = [name for name in supported if has_option(options, name)]
    if len(scenarios) > 1:
        parser.error(f"{option_name(scenarios[0])} cannot be used with {option_name(scenarios[1])}")
    if not scenarios:
        parser.error(f"--reset-offsets requires one of: {', '.join(map(option_name, supported))}")
    if not (options.topic or options.all_topics or options.from_file is not None):
        parser.error("One of the reset scopes should be defined: --all-topics, --topic")
    options.scenario = scenarios[0]


def fetch_group_state(describe: Callable[[str], ConsumerGroupDescription], group_id: str) -> str:
    """Return a group's state. An unknown group counts as Dead, so its offsets can be set."""
    try:
        return describe(group_id).state
    except ResponseError as error:
        if error.code != ErrorCode.GROUP_ID_NOT_FOUND:
            raise
        return "Dead"


def check_inactive(group_id: str, state: str, options: Namespace) -> bool:
    """Return whether a group's state allows a reset, and print an error if it does not."""
    if state not in INACTIVE_STATES:
        reason = (
            f"Assignments can only be reset if the group '{group_id}' is inactive, but the current state is {state}."
        )
        print(
            f"\nError: {reason} Stop all of its consumers first.",
            file=sys.stderr if options.json or options.export else sys.stdout,
        )
    return state in INACTIVE_STATES


class OffsetResetPlanner:
    """Looks up the new offsets that the options select. Warns if there is neither --execute nor --dry-run."""

    def __init__(self, client: ClusterClient, options: Namespace) -> None:
        if not options.dry_run and not options.execute:
            print(MISSING_EXECUTE_WARNING, file=sys.stderr)
        self._admin = BlockingAdminClient(client)
        self._reset = None if options.scenario == "from_file" else _parse_reset(options)
        self._options = options
        self._file_plans = read_reset_plans(options.from_file, options.group) if options.from_file is not None else {}
        self.file_group_ids = [] if options.group else sorted(self._file_plans)
        """The groups that --all-groups selects with --from-file. They need not exist yet."""
        if options.group and (others := sorted(self._file_plans.keys() - set(options.group))):
            print_warning(f"ignoring the offsets of groups that were not selected: {format_names(others, 5)}")

    def plan(self, group_id: str, *, is_share: bool = False, topics: Collection[str] | None = None) -> ResetPlan:
        """Return a group's new offsets without storing them, and warn about those that differ from the request.

        Args:
            topics: Limits --all-topics.

        Raises:
            ClientError: An offset lookup failed, or there is no offset to shift.
            CommandError: The reset options are invalid for this group.
        """
        options, group = self._options, run_blocking(fetch_group_offsets(self._admin, group_id, is_share=is_share))
        if self._reset is None:
            if group_id not in self._file_plans:
                raise CommandError(f"{options.from_file} has no offsets for the group {group_id!r}")
            resets = {tp: OffsetReset("offset", offset) for tp, offset in self._file_plans[group_id].items()}
        elif options.all_topics:
            resets = {tp: self._reset for tp in group.offsets if topics is None or tp.topic in topics}
        else:
            resets = dict.fromkeys(resolve_partitions(self._admin.cluster, options.topic), self._reset)
        plan = run_blocking(plan_offset_reset(self._admin, group, resets))
        if options.is_short_form and self._reset is not None and not group.offsets:
            print_warning(f"the group {group_id!r} has no offsets yet; if you meant an existing group, check the name")
        for tp, _, offset, requested, _ in plan.changes:
            if requested is None:
                reason = "has no record since that time" if options.is_short_form else "is empty"  # Kafka's message
                warning = f"Partition {tp.partition} from topic {tp.topic} {reason}"
                stream = sys.stderr if options.json or options.export else sys.stdout
                print(f"\nWarn: {warning}. Falling back to latest known offset.", file=stream)
            elif requested != offset:
                comparison = "higher than latest" if requested > offset else "lower than earliest"
                warning = f"New offset ({requested}) is {comparison} offset for topic partition {tp}"
                print(f"WARN: {warning}. Value will be set to {offset}", file=sys.stderr)
        return plan

    def execute(self, plan: ResetPlan) -> None:
        """Store the new offsets if the options have --execute."""
        if self._options.execute:
            run_blocking(apply_offset_reset(self._admin, plan))


def _parse_reset(options: Namespace) -> OffsetReset:
    match options.scenario:
        case "to_offset":
            return OffsetReset("offset", options.to_offset)
        case "shift_by":
            return OffsetReset("shift", options.shift_by)
        case "to_datetime":
            timestamp_ms = parse_time_ms(options.to_datetime)
            if not re.match("[0-9-]{10}T", options.to_datetime):  # Kafka's tool accepts only that form, and is silent
                understood = time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(timestamp_ms // 1000))
                print(f"odradek: the time is {understood}.{timestamp_ms % 1000:03} UTC", file=sys.stderr)
        case "by_duration":
            timestamp_ms = int(time.time() * 1000) - parse_duration_ms(options.by_duration)
        case _:  # --to-earliest, --to-latest or --to-current
            return OffsetReset(options.scenario.removeprefix("to_"))
    if timestamp_ms < 0:
        raise CommandError("Invalid time: must not be before 1970")
    return OffsetReset("time", timestamp_ms)


def resolve_partitions(client: ClusterClient, arguments: Iterable[str]) -> list[TopicPartition]:
    """Expand `topic` and `topic:0,1` arguments into a sorted list of partitions."""
    partitions: set[TopicPartition] = set()
    for argument in arguments:
        topic, colon, indexes = argument.partition(":")
        if colon:
            partitions.update(_parse_partition_list(argument, indexes, topic))
        else:
            partitions.update(run_blocking(require_topics(BlockingAdminClient(client), [topic]))[topic].partitions)
    return sorted(partitions)


def _parse_partition_list(argument: str, indexes: str, topic: str) -> list[TopicPartition]:
    try:
        return [TopicPartition(topic, int(index)) for index in indexes.split(",")]
    except ValueError:
        raise CommandError(f"Invalid topic arg {argument[:80]!r}, expected topic name and partitions") from None


def read_reset_plans(path: str, group_ids: list[str]) -> ResetPlans:
    """Parse a CSV file of `[group,]topic,partition,offset` lines.

    The lines may omit the group if `group_ids`, the values of --group, has exactly one element. As in a spreadsheet's
    export, the separator may be a semicolon or a tab, and there may be column titles and empty rows.

    Raises:
        CommandError: The file is unreadable or has an invalid line.
    """
    try:
        text = read_text(path, max_bytes=MAX_DOCUMENT_BYTES)
    except OSError as error:
        raise CommandError(f"Cannot read {path}: {error.strerror}") from error
    separator = re.search(r'([,;\t])[ "]*[0-9]+[ "]*\1[ "]*-?[0-9]+[ ",;\t]*$', text, re.MULTILINE)
    reader = csv.reader(io.StringIO(text), delimiter=separator[1] if separator else ",", skipinitialspace=True)
    plans: ResetPlans = {}
    column_counts: tuple[int, ...] = (3, 4) if len(group_ids) == 1 else (4,)
    line_number = 1
    try:
        for row in reader:
            while row and not row[-1].strip():
                row.pop()
            if row and not re.fullmatch(CSV_TITLES, ",".join(row), re.IGNORECASE):
                group_id, partition, offset = _parse_row(row, column_counts, group_ids)
                if plans.setdefault(group_id, {}).setdefault(partition, offset) != offset:
                    raise ValueError(f"an earlier line has another offset for {partition}")
                column_counts = (len(row),)  # otherwise an offset such as 1,234 would turn the topic into a group
            line_number = reader.line_num + 1
    except (csv.Error, ValueError) as error:
        raise CommandError(f"Cannot read {path}: line {line_number}: {error}") from error
    return plans


def _parse_row(row: list[str], column_counts: tuple[int, ...], group_ids: list[str]) -> tuple[str, TopicPartition, int]:
    if len(row) not in column_counts:
        expected = " or ".join(",".join(CSV_COLUMNS[-count:]) for count in column_counts)
        hint = "; lines without a group need exactly one --group" if len(row) == 3 and len(group_ids) != 1 else ""
        raise ValueError(f"expected {expected}, but found {','.join(row)[:80]!r}{hint}")
    topic, partition, offset = (cell.strip() for cell in row[-3:])
    for name, cell in (("partition", partition), ("offset", offset)):
        if not re.fullmatch("-?[0-9]{1,19}", cell):
            raise ValueError(
                f"the {name} {cell[:80]!r} is not a whole number; the columns are {','.join(CSV_COLUMNS[-len(row) :])}"
            )
    group_id = row[0] if len(row) == 4 else group_ids[0]
    if group_id not in group_ids and group_id.strip() in group_ids:  # the line would be ignored
        raise ValueError(f"the group {group_id[:80]!r} has extra whitespace")
    return group_id, TopicPartition(topic, int(partition)), int(offset)


def show_resets(plans: Sequence[ResetPlan], options: Namespace) -> None:
    """Print the new offsets of each group as JSON, CSV or a table."""
    rows = [(plan.group_id, change.partition, change.new) for plan in plans for change in plan.changes]
    if options.json:
        for group, (topic, index), offset in rows:
            print_json({"group": group, "topic": topic, "partition": index, "newOffset": offset})
    elif options.export:
        first_column = 1 if len(options.group) == 1 else 0
        # The reader skips unquoted spaces at the start of a name.
        is_quoted = any(plan.group_id.startswith(" ") for plan in plans)
        writer = csv.writer(
            sys.stdout, lineterminator="\n", quoting=csv.QUOTE_NONNUMERIC if is_quoted else csv.QUOTE_MINIMAL
        )
        writer.writerows((group, *partition, offset)[first_column:] for group, partition, offset in rows)
        print_lines([""])
    else:
        columns = (Column("GROUP", 15), Column("TOPIC", 15), Column("PARTITION", 10), Column("NEW-OFFSET"))
        print_lines(["", *format_table(columns, ((group, *partition, offset) for group, partition, offset in rows))])
