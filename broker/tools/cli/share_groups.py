"""`odradek share-groups`: manage share groups, like kafka-share-groups.sh.

Options and table layouts match Kafka's. Every error results in the exit status 1.
"""

from __future__ import annotations

import sys
from argparse import Namespace
from collections.abc import Iterable, Sequence

from odradek.broker.client.client import ClusterClient
from odradek.broker.client.config import ClientConfig
from odradek.broker.client.errors import ResponseError
from odradek.broker.client.groups import ConsumerGroupDescription, delete_group, list_groups
from odradek.broker.client.share_groups import (
    SHARE_PROTOCOL_TYPE,
    alter_share_offsets,
    delete_share_offsets,
    describe_share_group,
    list_share_offsets,
)
from odradek.broker.tools.cli.client_options import open_client
from odradek.broker.tools.cli.groups import (
    EMPTY_STATE,
    MISSING_EXECUTE_WARNING,
    Column,
    OffsetResetPlanner,
    build_group_parser,
    delete_groups,
    format_assignment,
    format_table,
    parse_choices,
    select_reset_scenario,
    show_resets,
)
from odradek.broker.tools.cli.options import CommandParser, has_option, require_one_action
from odradek.broker.tools.cli.output import print_json, print_lines
from odradek.protocol.errors import ErrorCode

ACTIONS = ("list", "describe", "delete", "reset-offsets", "delete-offsets")
RESET_SCENARIOS = ("to_earliest", "to_latest", "to_datetime", "to_offset")
GROUP_STATES = ("Stable", "Dead", "Empty")
DEFAULT_TIMEOUT_MS = 30_000

_GROUP = Column("GROUP", 15)


def build_parser() -> CommandParser:
    """Build the argument parser."""
    parser = build_group_parser("share-groups", "share", default_timeout_ms=DEFAULT_TIMEOUT_MS)
    parser.set_defaults(from_file=None, export=False)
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
    elif bool(options.topic) == options.all_topics or (options.all_topics and action == "delete-offsets"):
        parser.error(f"--{action} requires --topic" + " or --all-topics" * (action == "reset-offsets"))
    if sum(has_option(options, name) for name in ("members", "offsets", "state")) > 1:
        parser.error("--describe takes at most one of these options: --members, --offsets, --state")
    if action == "reset-offsets":
        select_reset_scenario(parser, options, RESET_SCENARIOS)
    return options


def run(arguments: Sequence[str]) -> int:
    """Run the command and return its exit status."""
    options = parse_options(arguments)
    timeout_s = options.timeout / 1000
    handlers = (_list, _describe, _delete, _reset_offsets, _delete_offsets)
    with open_client(options, ClientConfig(request_timeout_s=timeout_s, total_timeout_s=timeout_s)) as client:
        return handlers[ACTIONS.index(options.action)](client, options)


def _print_table(columns: Sequence[Column], rows: Iterable[Sequence[object]]) -> None:
    print_lines(["", *format_table(columns, rows)])


def _selected_group_ids(client: ClusterClient, options: Namespace) -> list[str]:
    if options.all_groups:
        return [group.group_id for group in list_groups(client, protocol_types=(SHARE_PROTOCOL_TYPE,))]
    return sorted(set(options.group))


def _list(client: ClusterClient, options: Namespace) -> int:
    states = parse_choices("states", options.state, GROUP_STATES)
    groups = list_groups(client, states, protocol_types=(SHARE_PROTOCOL_TYPE,))
    if options.json:
        for group in groups:
            print_json({"group": group.group_id, "state": group.state})
    elif options.state is None:
        print_lines(group.group_id for group in groups)
    else:
        print_lines(format_table((_GROUP, Column("STATE")), ((group.group_id, group.state) for group in groups)))
    return 0


def _describe(client: ClusterClient, options: Namespace) -> int:
    status = 0
    for group_id in _selected_group_ids(client, options):
        try:
            group = describe_share_group(client, group_id)
            if group.state == EMPTY_STATE:
                print(f"\nShare group '{group_id}' has no active members.", file=sys.stderr)
            if options.members:
                _show_members(group, options)
            elif options.state is not None:
                _show_state(group, options)
            else:
                _show_offsets(client, group_id, options)
        except ResponseError as error:
            print(f"odradek: {error.message}", file=sys.stderr)
            status = 1
    return status


def _show_offsets(client: ClusterClient, group_id: str, options: Namespace) -> None:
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


def _show_members(group: ConsumerGroupDescription, options: Namespace) -> None:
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


def _show_state(group: ConsumerGroupDescription, options: Namespace) -> None:
    node, epochs = group.coordinator, [group.epoch, group.assignment_epoch]
    if options.json:
        print_json(
            {"group": group.group_id, "state": group.state, "members": len(group.members)}
            | {"coordinator": {"id": node.id, "host": node.host, "port": node.port}}
            | {"groupEpoch": group.epoch, "assignmentEpoch": group.assignment_epoch}
        )
        return
    columns = [_GROUP, Column("COORDINATOR (ID)", 25), Column("STATE", 15)]
    columns += [*[Column("GROUP-EPOCH", 12), Column("ASSIGNMENT-EPOCH", 17)] * options.verbose, Column("#MEMBERS")]
    row = [group.group_id, f"{node}  ({node.id})", group.state, *epochs * options.verbose, len(group.members)]
    _print_table(columns, [row])


def _delete(client: ClusterClient, options: Namespace) -> int:
    share_group_ids = {group.group_id for group in list_groups(client, protocol_types=(SHARE_PROTOCOL_TYPE,))}

    def delete(group_id: str) -> None:
        if group_id not in share_group_ids:  # DeleteGroups would delete a group of any type
            raise ResponseError(ErrorCode.GROUP_ID_NOT_FOUND, f"Group '{group_id}' is not a share group.")
        delete_group(client, group_id)

    return delete_groups(sorted(set(options.group) or share_group_ids), delete, "share", as_json=options.json)


def _reset_offsets(client: ClusterClient, options: Namespace) -> int:
    (group_id,) = options.group
    if not options.dry_run and not options.execute:
        print(MISSING_EXECUTE_WARNING, file=sys.stderr)
    if options.all_topics:
        options.all_topics = False
        options.topic = [f"{topic}:{index}" for topic, index in list_share_offsets(client, group_id)]
    offsets = OffsetResetPlanner(client, options).plan(group_id)
    if options.execute:
        alter_share_offsets(client, group_id, offsets)
    show_resets({group_id: offsets}, options)
    return 0


def _delete_offsets(client: ClusterClient, options: Namespace) -> int:
    results = sorted(delete_share_offsets(client, options.group[0], set(options.topic)).items())
    if options.json:
        for topic, error in results:
            print_json({"topic": topic, "error": error})
    else:
        rows = ((topic, f"Error: {error}" if error else "Successful") for topic, error in results)
        _print_table((Column("TOPIC", 15), Column("STATUS")), rows)
    return 1 if any(error for _, error in results) else 0
