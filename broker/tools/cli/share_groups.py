"""`odradek share-groups`: manage share groups, like kafka-share-groups.sh.

Options and table layouts match Kafka's, which lacks --dead-letter-queue. Every error results in the exit status 1.
"""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Iterable, Sequence
from functools import partial

from odradek.broker.admin.client import BlockingAdminClient, run_blocking
from odradek.broker.admin.groups import delete_share_offsets
from odradek.broker.admin.offset_reset import INACTIVE_STATES
from odradek.broker.client.client import ClusterClient
from odradek.broker.client.groups import ConsumerGroupDescription, list_groups
from odradek.broker.client.share_groups import (
    SHARE_PROTOCOL_TYPE,
    describe_dead_letter_queue,
    describe_share_group,
    list_share_offsets,
)
from odradek.broker.tools.cli.errors import CommandError
from odradek.broker.tools.cli.group_commands import (
    build_group_parser,
    coordinator_to_json,
    delete_groups,
    describe_groups,
    format_assignment,
    parse_choices,
    run_action,
    select_group_ids,
    show_group_states,
)
from odradek.broker.tools.cli.options import CommandParser, has_option, require_one_action
from odradek.broker.tools.cli.output import Column, format_table, print_json, print_lines
from odradek.broker.tools.cli.reset_offsets import (
    OffsetResetPlanner,
    fetch_group_state,
    select_reset_scenario,
    show_resets,
)

ACTIONS = ("list", "describe", "delete", "reset-offsets", "delete-offsets")
RESET_SCENARIOS = ("to_earliest", "to_latest", "to_datetime", "to_offset", "to_current", "from_file")
GROUP_STATES = ("Stable", "Dead", "Empty")
DEFAULT_TIMEOUT_MS = 30_000

_GROUP = Column("GROUP", 15)


def build_parser() -> CommandParser:
    """Build the argument parser."""
    parser = build_group_parser("share-groups", "share", default_timeout_ms=DEFAULT_TIMEOUT_MS)
    parser.add_argument(
        "--dead-letter-queue", action="store_true", help="with --describe: show the dead-letter topic and its status"
    )
    parser.accept_positionals(ACTIONS, name_option="group")
    return parser


def parse_options(arguments: Sequence[str]) -> Namespace:
    """Parse and validate the arguments, raising CommandError if they are invalid."""
    parser = build_parser()
    options = parser.parse_args(arguments)
    action = options.action = require_one_action(parser, options, *ACTIONS)
    if action in ("describe", "delete") and bool(options.group) == options.all_groups:
        parser.error(f"--{action} takes one of these options: --group, --all-groups")
    if not action.endswith("-offsets"):
        if options.topic or options.all_topics:
            parser.error(f"--{action} does not take topics")
    elif len(options.group) != 1 or options.all_groups:
        parser.error(f"--{action} requires exactly one --group")
    elif options.from_file is not None and action == "reset-offsets":
        if options.topic or options.all_topics:
            parser.error("--from-file does not take topics")
    elif bool(options.topic) == options.all_topics or (options.all_topics and action == "delete-offsets"):
        parser.error(f"--{action} requires --topic" + " or --all-topics" * (action == "reset-offsets"))
    if sum(has_option(options, name) for name in ("members", "offsets", "state", "dead-letter-queue")) > 1:
        parser.error(
            "--describe takes at most one of these options: --members, --offsets, --state, --dead-letter-queue"
        )
    if action == "reset-offsets":
        select_reset_scenario(parser, options, RESET_SCENARIOS)
    return options


def run(arguments: Sequence[str]) -> int:
    """Run the command and return its exit status."""
    options = parse_options(arguments)
    handlers = (_list, _describe, _delete, _reset_offsets, _delete_offsets)
    return run_action(options, handlers[ACTIONS.index(options.action)])


def _print_table(columns: Sequence[Column], rows: Iterable[Sequence[object]]) -> None:
    print_lines(["", *format_table(columns, rows)])


def _list(client: ClusterClient, options: Namespace) -> int:
    states = parse_choices("states", options.state, GROUP_STATES)
    groups = list_groups(client, states, protocol_types=(SHARE_PROTOCOL_TYPE,))
    show_group_states(groups, options)
    return 0


def _describe(client: ClusterClient, options: Namespace) -> int:
    show = _show_members if options.members else _show_state if options.state is not None else _show_offsets
    show = _show_dead_letter_queue if options.dead_letter_queue else show
    group_ids = select_group_ids(client, options, (SHARE_PROTOCOL_TYPE,))
    return describe_groups(group_ids, partial(describe_share_group, client), partial(show, client, options), "share")


def _show_offsets(client: ClusterClient, options: Namespace, group: ConsumerGroupDescription) -> None:
    group_id = group.group_id
    offsets = list_share_offsets(client, group_id).items()
    if options.json:
        rows = [
            {**tp._asdict(), "leaderEpoch": epoch, "startOffset": start, "lag": lag}
            for tp, (epoch, start, lag) in offsets
        ]
        print_json({"group": group_id, "offsets": rows})
    elif not offsets:
        print_lines(["", f"Share group '{group_id}' has no offset information."])
    else:
        columns = [_GROUP, Column("TOPIC", 15), Column("PARTITION", 10)]
        columns += [*[Column("LEADER-EPOCH", 13)] * options.verbose, Column("START-OFFSET", 13), Column("LAG")]
        _print_table(columns, ((group_id, *tp, *info[0 if options.verbose else 1 :]) for tp, info in offsets))


def _show_members(client: ClusterClient, options: Namespace, group: ConsumerGroupDescription) -> None:
    if options.json:
        members = [
            {"consumerId": m.member_id, "host": m.host, "clientId": m.client_id, "epoch": m.epoch}
            | {"partitions": [tp._asdict() for tp in m.partitions]}
            for m in group.members
        ]
        print_json({"group": group.group_id, "members": members})
    elif group.members:
        columns = [_GROUP, Column("CONSUMER-ID", 15), Column("HOST", 15), Column("CLIENT-ID", 15)]
        columns += [Column("#PARTITIONS", 12), *[Column("MEMBER-EPOCH", 13)] * options.verbose, Column("ASSIGNMENT")]
        rows = [
            [group.group_id, m.member_id, m.host, m.client_id, len(m.partitions), *[m.epoch] * options.verbose]
            for m in group.members
        ]
        _print_table(
            columns, ([*row, format_assignment(m.partitions)] for row, m in zip(rows, group.members, strict=True))
        )


def _show_state(client: ClusterClient, options: Namespace, group: ConsumerGroupDescription) -> None:
    node, epochs = group.coordinator, [group.epoch, group.assignment_epoch]
    if options.json:
        print_json(
            {"group": group.group_id, "state": group.state, "members": len(group.members)}
            | {"coordinator": coordinator_to_json(group)}
            | {"groupEpoch": group.epoch, "assignmentEpoch": group.assignment_epoch}
        )
        return
    columns = [_GROUP, Column("COORDINATOR (ID)", 25), Column("STATE", 15)]
    columns += [*[Column("GROUP-EPOCH", 12), Column("ASSIGNMENT-EPOCH", 17)] * options.verbose, Column("#MEMBERS")]
    row = [group.group_id, f"{node}  ({node.id})", group.state, *epochs * options.verbose, len(group.members)]
    _print_table(columns, [row])


def _show_dead_letter_queue(client: ClusterClient, options: Namespace, group: ConsumerGroupDescription) -> None:
    topic, copies_records, status = describe_dead_letter_queue(client, group.group_id, group.coordinator.id)
    if options.json:
        print_json({"group": group.group_id, "topic": topic, "copyRecord": copies_records, "status": status})
    else:
        columns = _GROUP, Column("DLQ-TOPIC", 15), Column("COPY-RECORD", 12), Column("STATUS")
        _print_table(columns, [(group.group_id, topic or "-", str(copies_records).lower(), status)])


def _delete(client: ClusterClient, options: Namespace) -> int:
    share_group_ids = {group.group_id for group in list_groups(client, protocol_types=(SHARE_PROTOCOL_TYPE,))}
    group_ids = sorted(set(options.group) or share_group_ids)
    deleted = delete_groups(client, group_ids, "share", as_json=options.json, of_type=share_group_ids)
    return 0 if deleted == group_ids else 1


def _reset_offsets(client: ClusterClient, options: Namespace) -> int:
    (group_id,) = options.group
    planner = OffsetResetPlanner(client, options)
    if fetch_group_state(partial(describe_share_group, client), group_id) not in INACTIVE_STATES:
        raise CommandError(f"Share group '{group_id}' is not empty.")
    plan = planner.plan(group_id, is_share=True)
    planner.execute(plan)
    show_resets([plan], options)
    return 0


def _delete_offsets(client: ClusterClient, options: Namespace) -> int:
    results = sorted(
        run_blocking(delete_share_offsets(BlockingAdminClient(client), options.group[0], set(options.topic))).items()
    )
    if options.json:
        for topic, error in results:
            print_json({"topic": topic, "error": error})
    else:
        rows = ((topic, f"Error: {error}" if error else "Successful") for topic, error in results)
        _print_table((Column("TOPIC", 15), Column("STATUS")), rows)
    return 1 if any(error for _, error in results) else 0
