"""`odradek groups`: manage consumer groups, like kafka-consumer-groups.sh.

Options and table layouts match Kafka's, including the blank line before a table, which scripts expect. Where Kafka's
tool prints an error but exits with 0 (for example for an unknown group), this command exits with 1.
"""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from odradek.broker.client.client import ClusterClient
from odradek.broker.client.cluster import TopicPartition
from odradek.broker.client.errors import ClientError
from odradek.broker.client.groups import (
    CommittedOffsets,
    ConsumerGroupDescription,
    ConsumerGroupListing,
    MemberDescription,
    describe_group,
    fetch_committed_offsets,
    list_groups,
    try_describe_groups,
    try_fetch_committed_offsets,
)
from odradek.broker.client.offsets import OffsetResults, list_offsets
from odradek.broker.tools.cli.group_commands import (
    build_group_parser,
    coordinator_to_json,
    delete_group_offsets,
    delete_groups,
    describe_groups,
    format_assignment,
    parse_choices,
    run_action,
    select_group_ids,
)
from odradek.broker.tools.cli.options import CommandParser, has_option, option_name, require_one_action
from odradek.broker.tools.cli.output import Column, format_table, print_json, print_lines
from odradek.broker.tools.cli.reset_offsets import (
    CONSUMER_RESET_SCENARIOS,
    OffsetResetPlanner,
    add_relative_reset_options,
    check_inactive,
    fetch_group_state,
    resolve_partitions,
    select_reset_scenario,
    show_resets,
)
from odradek.config.regex import InvalidRegularExpression, compile_pattern
from odradek.protocol.messages.list_offsets import LATEST

ACTIONS = ("list", "describe", "delete", "reset-offsets", "delete-offsets", "validate-regex")
DESCRIBE_MODES = ("members", "offsets", "state")
DEFAULT_TIMEOUT_MS = 5_000

GROUP_STATES = ("PreparingRebalance", "CompletingRebalance", "Stable", "Dead", "Empty", "Assigning", "Reconciling")
GROUP_TYPES = ("Classic", "Consumer")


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
    add_relative_reset_options(parser)
    parser.accept_positionals(ACTIONS, name_option="group")
    return parser


def parse_options(arguments: Sequence[str]) -> Namespace:
    """Parse and validate the arguments, raising CommandError if they are invalid."""
    parser = build_parser()
    options = parser.parse_args(arguments)
    options.action = require_one_action(parser, options, *ACTIONS)
    _check_scope(parser, options)
    _check_output_options(parser, options)
    if options.action == "reset-offsets":
        select_reset_scenario(parser, options, CONSUMER_RESET_SCENARIOS)
    return options


def _check_scope(parser: CommandParser, options: Namespace) -> None:
    """Check that --group, --all-groups and --topic are valid for the action."""
    action = options.action
    has_groups = bool(options.group) or options.all_groups
    if options.group and options.all_groups:
        parser.error("--group cannot be used with --all-groups")
    if action in ("describe", "delete", "reset-offsets") and not has_groups:
        parser.error(f"{option_name(action)} takes one of these options: --group, --all-groups")
    if action == "list" and options.group:
        parser.error("--group cannot be used with --list")
    if action == "delete-offsets" and not (len(options.group) == 1 and options.topic):
        parser.error("--delete-offsets requires --topic and exactly one --group")
    if options.topic and action == "delete":
        parser.error("--topic cannot be used with --delete; use --delete-offsets")
    if options.topic and action in ("list", "describe"):
        parser.error(f"--topic cannot be used with {option_name(action)}")


def _check_output_options(parser: CommandParser, options: Namespace) -> None:
    is_describe = options.action == "describe"
    modes = [name for name in DESCRIBE_MODES if has_option(options, name)]
    if is_describe and len(modes) > 1:
        parser.error(f"--describe takes at most one of these options: {', '.join(map(option_name, DESCRIBE_MODES))}")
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
            parser.error(f"{option_name(name)} requires {' or '.join(map(option_name, actions))}")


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


def run(arguments: Sequence[str]) -> int:
    """Run the command and return its exit status."""
    options = parse_options(arguments)
    if options.action == "validate-regex":
        return _validate_regex(options.validate_regex)
    return run_action(options, _ACTION_HANDLERS[options.action])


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


# --- describe


class _GroupReader:
    """Reads groups and their offsets. What `prefetch` could not read is requested separately, with retries."""

    def __init__(self, client: ClusterClient, *, needs_offsets: bool) -> None:
        self._client = client
        self._needs_offsets = needs_offsets
        self._groups: dict[str, ConsumerGroupDescription] = {}
        self._committed: dict[str, CommittedOffsets] = {}
        self._end_offsets: OffsetResults = {}

    def prefetch(self, group_ids: Sequence[str]) -> None:
        self._groups, self._committed = try_describe_groups(self._client, group_ids), {}
        if self._needs_offsets:
            committed = try_fetch_committed_offsets(self._client, list(self._groups))
            with suppress(ClientError):
                self._end_offsets = self._list_end_offsets((self._groups[name], committed[name]) for name in committed)
                self._committed = committed

    def describe(self, group_id: str) -> ConsumerGroupDescription:
        return self._groups.get(group_id) or describe_group(self._client, group_id)

    def read_offsets(self, group: ConsumerGroupDescription) -> tuple[CommittedOffsets, OffsetResults]:
        """Return the committed offsets, and log end offsets that were read after them."""
        if group.group_id in self._committed:
            return self._committed[group.group_id], self._end_offsets
        committed = fetch_committed_offsets(self._client, group.group_id)
        return committed, self._list_end_offsets([(group, committed)])

    def _list_end_offsets(self, groups: Iterable[tuple[ConsumerGroupDescription, CommittedOffsets]]) -> OffsetResults:
        partitions: list[TopicPartition] = []
        for group, committed in groups:
            partitions += [*(tp for member in group.members for tp in member.partitions), *committed]
        return list_offsets(self._client, dict.fromkeys(partitions), LATEST, wait_if_offline=False)


def _describe(client: ClusterClient, options: Namespace) -> int:
    reader = _GroupReader(client, needs_offsets=not options.members and options.state is None)
    show = _show_members if options.members else _show_state if options.state is not None else _show_offsets
    group_ids = select_group_ids(client, options)
    return describe_groups(group_ids, reader.describe, partial(show, reader, options), "consumer", reader.prefetch)


def _show_offsets(reader: _GroupReader, options: Namespace, group: ConsumerGroupDescription) -> None:
    rows = _offset_rows(group, *reader.read_offsets(group))
    if options.json:
        print_json({**_group_to_json(group), "offsets": [_offset_to_json(row) for row in rows]})
    elif rows:
        print_lines(format_offsets_table(group.group_id, rows, verbose=options.verbose))


def _offset_rows(
    group: ConsumerGroupDescription, committed: CommittedOffsets, end_offsets: OffsetResults
) -> list[PartitionAssignmentState]:
    """Return the rows of the offsets table.

    Assigned partitions come first, grouped by member, starting with the member that has the most partitions. Unassigned
    partitions that have a committed offset follow.
    """
    owners = {tp: member for member in group.members for tp in member.partitions}
    partitions = list(dict.fromkeys([*owners, *committed]))
    log_end_offsets = {tp: end_offsets[tp][1] for tp in partitions if end_offsets[tp][0] is None}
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


def _show_members(reader: _GroupReader, options: Namespace, group: ConsumerGroupDescription) -> None:
    if options.json:
        print_json({**_group_to_json(group), "members": [_member_to_json(member) for member in group.members]})
    else:
        print_lines(format_members_table(group, verbose=options.verbose))


def _show_state(reader: _GroupReader, options: Namespace, group: ConsumerGroupDescription) -> None:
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
        "coordinator": coordinator_to_json(group),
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
    planner = OffsetResetPlanner(client, options)
    group_ids = planner.file_group_ids or select_group_ids(client, options)
    plans = [
        planner.plan(group_id)
        for group_id in group_ids
        if check_inactive(group_id, fetch_group_state(partial(describe_group, client), group_id), options)
    ]
    for plan in plans:  # after all plans, so that a mistake changes nothing
        planner.execute(plan)
    show_resets(plans, options)
    return 0 if len(plans) == len(group_ids) else 1


# --- delete


def _delete_groups(client: ClusterClient, options: Namespace) -> int:
    group_ids = select_group_ids(client, options)
    return 0 if delete_groups(client, group_ids, "consumer", as_json=options.json) == group_ids else 1


def _delete_offsets(client: ClusterClient, options: Namespace) -> int:
    return delete_group_offsets(client, options, resolve_partitions(client, options.topic))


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
