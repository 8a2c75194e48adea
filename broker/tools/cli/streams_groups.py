"""`odradek streams-groups`: manage streams groups, like kafka-streams-groups.sh.

Options and table layouts match Kafka's. Unlike Kafka's tool, this command shows the offsets of a group without members,
and its --topology lists the topics of the topology, which needs no broker plugin. Every error results in the exit
status 1.
"""

from __future__ import annotations

import re
import sys
from argparse import Namespace
from collections.abc import Sequence
from functools import partial
from typing import Any

from odradek.broker.admin.client import BlockingAdminClient, run_blocking
from odradek.broker.admin.errors import OperationError
from odradek.broker.admin.topics import TopicDeletion, apply_topic_deletion
from odradek.broker.client.client import ClusterClient
from odradek.broker.client.errors import ResponseError
from odradek.broker.client.groups import fetch_committed_offsets, list_groups
from odradek.broker.client.offsets import list_offsets
from odradek.broker.client.streams_groups import (
    STREAMS_PROTOCOL_TYPE,
    StreamsGroupDescription,
    describe_streams_group,
)
from odradek.broker.tools.cli.errors import CommandError
from odradek.broker.tools.cli.group_commands import (
    build_group_parser,
    coordinator_to_json,
    delete_group_offsets,
    delete_groups,
    describe_groups,
    parse_choices,
    run_action,
    select_group_ids,
    show_group_states,
)
from odradek.broker.tools.cli.options import CommandParser, check_allowed_options, has_option, require_one_action
from odradek.broker.tools.cli.output import Column, format_table, print_json, print_lines
from odradek.broker.tools.cli.reset_offsets import (
    CONSUMER_RESET_SCENARIOS,
    OffsetResetPlanner,
    add_relative_reset_options,
    check_inactive,
    resolve_partitions,
    select_reset_scenario,
    show_resets,
)
from odradek.broker.tools.cli.topic_admin import confirm_deletion
from odradek.protocol.messages.list_offsets import EARLIEST, LATEST
from odradek.protocol.messages.streams_group_describe import Assignment, Member
from odradek.protocol.streams import TaskIds, iterate_topics

ACTIONS = ("list", "describe", "delete", "reset-offsets", "delete-offsets")
GROUP_STATES = ("Stable", "Dead", "Empty", "Assigning", "Reconciling", "NotReady")
DEFAULT_TIMEOUT_MS = 30_000

_ALLOWED_ACTIONS = {
    **dict.fromkeys(("members", "offsets", "topology", "verbose"), ("describe",)),
    **dict.fromkeys(("dry-run", "execute", "delete-internal-topic"), ("reset-offsets",)),
    "state": ("list", "describe"),
    "group": ACTIONS[1:],
    "delete-all-internal-topics": ("delete", "reset-offsets"),
}
_INTERNAL_TOPIC_SUFFIX = re.compile(
    r"-(changelog|repartition|subscription-(registration|response)-topic)$"
    r"|(?<=-)KTABLE-FK-JOIN-SUBSCRIPTION-(REGISTRATION|RESPONSE)-\d+-topic$"
)
_GROUP = Column("GROUP", 15)


def build_parser() -> CommandParser:
    """Build the argument parser."""
    parser = build_group_parser(
        "streams-groups", "streams", default_timeout_ms=DEFAULT_TIMEOUT_MS, topic_option="input-topic"
    )
    add_relative_reset_options(parser)
    add = parser.add_argument
    add("--topology", action="store_true", help="with --describe: show the topics of each subtopology")
    add(
        "--delete-internal-topic",
        action="append",
        default=[],
        metavar="TOPIC",
        help="with --reset-offsets --execute: also delete this repartition or changelog topic (repeatable)",
    )
    add(
        "--delete-all-internal-topics",
        action="store_true",
        help="with --delete, or --reset-offsets --execute: also delete the repartition and changelog topics",
    )
    add("--yes", "-y", action="store_true", help="do not ask before deleting internal topics")
    parser.accept_positionals(ACTIONS, name_option="group")
    return parser


def parse_options(arguments: Sequence[str]) -> Namespace:
    """Parse and validate the arguments, raising CommandError if they are invalid."""
    parser = build_parser()
    options = parser.parse_args(arguments)
    action = options.action = require_one_action(parser, options, *ACTIONS)
    check_allowed_options(parser, options, action, _ALLOWED_ACTIONS)
    if action != "list" and bool(options.group) == options.all_groups:
        parser.error(f"--{action} takes one of these options: --group, --all-groups")
    if action == "delete-offsets" and len(options.group) != 1:
        parser.error("--delete-offsets requires exactly one --group")
    if not action.endswith("-offsets"):
        if options.topic or options.all_topics:
            parser.error(f"--{action} does not take topics")
    elif bool(options.topic) == options.all_topics and (action == "delete-offsets" or options.from_file is None):
        parser.error(f"--{action} takes one of these options: --input-topic, --all-input-topics")
    if sum(has_option(options, name) for name in ("members", "offsets", "state", "topology")) > 1:
        parser.error("--describe takes at most one of these options: --members, --offsets, --state, --topology")
    if action == "describe" and options.state:
        parser.error("--describe does not take a value for --state")
    if action == "reset-offsets":
        select_reset_scenario(parser, options, CONSUMER_RESET_SCENARIOS)
        if not options.execute and (options.delete_internal_topic or options.delete_all_internal_topics):
            parser.error("Deleting internal topics requires --execute")
        if not options.execute and not options.dry_run:
            parser.error("--reset-offsets takes one of these options: --execute, --dry-run")
    return options


def run(arguments: Sequence[str]) -> int:
    """Run the command and return its exit status."""
    options = parse_options(arguments)
    handlers = (_list, _describe, _delete, _reset_offsets, _delete_offsets)
    return run_action(options, handlers[ACTIONS.index(options.action)])


def _list(client: ClusterClient, options: Namespace) -> int:
    states = parse_choices("states", options.state, GROUP_STATES)
    show_group_states(list_groups(client, states, ("Streams",), (STREAMS_PROTOCOL_TYPE,)), options)
    return 0


# --- describe


def _describe(client: ClusterClient, options: Namespace) -> int:
    show = _show_members if options.members else _show_state if options.state is not None else _show_offsets
    return describe_groups(
        select_group_ids(client, options, (STREAMS_PROTOCOL_TYPE,)),
        partial(describe_streams_group, client),
        partial(_show_topology if options.topology else show, client, options),
        "streams",
    )


def _show_offsets(client: ClusterClient, options: Namespace, group: StreamsGroupDescription) -> None:
    """Show the partitions that are assigned or have an offset. Without an offset, all records count as lag."""
    committed = fetch_committed_offsets(client, group.group_id)
    assigned = group.find_partitions(entry for member in group.members for entry in member.assignment.active_tasks)
    cluster = client.fetch_metadata(topics := sorted(group.consumed_topics))
    partitions = [
        tp for name in topics for tp in cluster.partitions_for_topic(name) if tp in assigned or tp in committed
    ]
    end_offsets = list_offsets(client, partitions, LATEST, wait_if_offline=False)
    start_offsets = list_offsets(
        client, assigned.intersection(partitions) - committed.keys(), EARLIEST, wait_if_offline=False
    )
    rows = []
    for tp in sorted(partitions):
        commit = committed.get(tp)
        start, end = _get_offset(start_offsets[tp]) if commit is None else commit.offset, _get_offset(end_offsets[tp])
        rows.append(
            {
                **tp._asdict(),
                "currentOffset": None if commit is None else commit.offset,
                "leaderEpoch": None if commit is None or commit.leader_epoch < 0 else commit.leader_epoch,
                "logEndOffset": end,
                "lag": None if start is None or end is None else end - start,
            }
        )
    if options.json:
        print_json({"group": group.group_id, "offsets": rows})
    elif rows:
        columns = {"topic": Column("TOPIC", 15), "partition": Column("PARTITION", 10)}
        if options.verbose:
            columns["currentOffset"] = Column("CURRENT-OFFSET", 15)
            columns["leaderEpoch"] = Column("LEADER-EPOCH", 15)
            columns["logEndOffset"] = Column("LOG-END-OFFSET", 15)
        columns["lag"] = Column("OFFSET-LAG", 15 if options.verbose else 0)
        cells = ([group.group_id, *(row[key] for key in columns)] for row in rows)
        print_lines(format_table([_GROUP, *columns.values()], cells))


def _get_offset(result: tuple[ResponseError | None, int | None]) -> int | None:
    error, offset = result
    return offset if error is None else None


def _show_members(client: ClusterClient, options: Namespace, group: StreamsGroupDescription) -> None:
    if options.json:
        print_json({"group": group.group_id, "members": [_member_to_json(member) for member in group.members]})
        return
    verbose = options.verbose
    columns = [_GROUP, *[Column("TARGET-ASSIGNMENT-EPOCH", 25), Column("TOPOLOGY-EPOCH", 14)] * verbose]
    columns += [Column("MEMBER", 15), *[Column("MEMBER-PROTOCOL", 15), Column("MEMBER-EPOCH", 15)] * verbose]
    columns += [Column("PROCESS", 15), Column("CLIENT-ID", 15), Column("ASSIGNMENTS")]
    rows = []
    for member in group.members:
        row = [group.group_id, *[group.assignment_epoch, group.topology_epoch] * verbose, member.member_id]
        row += ["classic" if member.is_classic else "streams", member.member_epoch] * verbose
        tasks = _format_tasks(member.assignment) + _format_tasks(member.target_assignment, "TARGET-") * verbose
        rows.append([*row, member.process_id, member.client_id, tasks])
    if rows:
        print_lines(format_table(columns, rows))


def _group_by_role(assignment: Assignment) -> dict[str, list[TaskIds]]:
    return {"active": assignment.active_tasks, "standby": assignment.standby_tasks, "warmup": assignment.warmup_tasks}


def _format_tasks(assignment: Assignment, prefix: str = "") -> str:
    """Format tasks as `ACTIVE: 0:[0,1]; 1:[0]; STANDBY: 1:[1]; `."""
    return "".join(
        f"{prefix}{role.upper()}: "
        + "".join(f"{entry.subtopology_id}:[{','.join(map(str, entry.partitions))}]; " for entry in entries)
        for role, entries in _group_by_role(assignment).items()
        if entries
    )


def _member_to_json(member: Member) -> dict[str, Any]:
    def tasks_to_json(assignment: Assignment) -> dict[str, dict[str, list[int]]]:
        by_role = _group_by_role(assignment).items()
        return {role: {entry.subtopology_id: list(entry.partitions) for entry in entries} for role, entries in by_role}

    endpoint = member.user_endpoint
    return {
        "memberId": member.member_id,
        "instanceId": member.instance_id,
        "processId": member.process_id,
        "host": member.client_host,
        "clientId": member.client_id,
        "endpoint": None if endpoint is None else {"host": endpoint.host, "port": endpoint.port},
        "epoch": member.member_epoch,
        "tasks": tasks_to_json(member.assignment),
        "targetTasks": tasks_to_json(member.target_assignment),
    }


def _show_state(client: ClusterClient, options: Namespace, group: StreamsGroupDescription) -> None:
    node, epochs = group.coordinator, [group.epoch, group.assignment_epoch]
    if options.json:
        print_json(
            {"group": group.group_id, "state": group.state, "assignor": group.assignor or None}
            | {"members": len(group.members), "coordinator": coordinator_to_json(group)}
            | {"groupEpoch": group.epoch, "assignmentEpoch": group.assignment_epoch}
        )
        return
    columns = [_GROUP, Column("COORDINATOR (ID)", 25), Column("ASSIGNOR", 15), Column("STATE", 25)]
    columns += [*[Column("GROUP-EPOCH", 15), Column("TARGET-ASSIGNMENT-EPOCH", 25)] * options.verbose]
    row = [group.group_id, f"{node} ({node.id})", group.assignor, group.state, *epochs * options.verbose]
    print_lines(format_table([*columns, Column("#MEMBERS")], [[*row, len(group.members)]]))


def _show_topology(client: ClusterClient, options: Namespace, group: StreamsGroupDescription) -> None:
    topics = list(iterate_topics(group.subtopologies))
    cluster = client.fetch_metadata({name for _, _, name in topics})
    rows = [(key, role, name, len(cluster.partitions_for_topic(name)) or None) for key, role, name in topics]
    if options.json:
        entries = [dict(zip(("subtopology", "role", "topic", "partitions"), row, strict=True)) for row in rows]
        print_json({"group": group.group_id, "topologyEpoch": group.topology_epoch, "topics": entries})
        return
    columns = [_GROUP, Column("SUBTOPOLOGY", 12), Column("ROLE", 18), Column("TOPIC", 15), Column("PARTITIONS")]
    print_lines(format_table(columns, ((group.group_id, *row[:-1], row[-1] or "missing") for row in rows)))


# --- offsets


def _reset_offsets(client: ClusterClient, options: Namespace) -> int:
    planner = OffsetResetPlanner(client, options)
    plans = []
    group_ids = planner.file_group_ids or select_group_ids(client, options, (STREAMS_PROTOCOL_TYPE,))
    groups = [describe_streams_group(client, each) for each in group_ids]
    internal_topics = {name for group in groups for name in group.internal_topics}
    for name in sorted(set(options.delete_internal_topic) - internal_topics):
        raise CommandError(f"The topic '{name}' is not an internal topic of the selected groups.")
    # 1. Plan all resets, so that a mistake in the options changes nothing.
    inactive = [group for group in groups if check_inactive(group.group_id, group.state, options)]
    for group in inactive:
        topics = group.source_topics if options.all_topics else group.consumed_topics
        plans.append(plan := planner.plan(group.group_id, topics=topics))
        for name in sorted(plan.topic_ids.keys() - topics):
            raise CommandError(f"The topic '{name}' is not part of the group '{group.group_id}'.")
    deletions = _confirm_internal_topics(client, inactive, options)
    # 2. Commit before deleting topics, because the commit fails if a member has joined meanwhile.
    is_complete = len(inactive) == len(groups)
    for plan in plans if options.execute else ():
        planner.execute(plan)
        if plan.changes or check_inactive(plan.group_id, describe_streams_group(client, plan.group_id).state, options):
            is_complete &= _delete_internal_topics(client, plan.group_id, deletions[plan.group_id])
        else:
            is_complete = False
    show_resets(plans, options)
    return 0 if is_complete else 1


def _delete_offsets(client: ClusterClient, options: Namespace) -> int:
    group = describe_streams_group(client, options.group[0])  # OffsetDelete would accept a consumer group too
    if options.all_topics:
        committed = fetch_committed_offsets(client, group.group_id)
        return delete_group_offsets(client, options, [tp for tp in committed if tp.topic in group.source_topics])
    return delete_group_offsets(client, options, resolve_partitions(client, options.topic))


# --- delete


def _delete(client: ClusterClient, options: Namespace) -> int:
    streams_group_ids = {each.group_id for each in list_groups(client, (), ("Streams",), (STREAMS_PROTOCOL_TYPE,))}
    group_ids = select_group_ids(client, options, (STREAMS_PROTOCOL_TYPE,))
    described = [each for each in group_ids if each in streams_group_ids and options.delete_all_internal_topics]
    deletions = _confirm_internal_topics(client, [describe_streams_group(client, each) for each in described], options)
    deleted = delete_groups(client, group_ids, "streams", as_json=options.json, of_type=streams_group_ids)
    owners = [key for key, plan in deletions.items() if plan.topics and key in deleted]
    cleaned = [f"'{key}'" for key in owners if _delete_internal_topics(client, key, deletions[key])]
    if cleaned and not options.json:
        names = ", ".join(cleaned)
        print_lines([f"Deletion of associated internal topics of the streams groups ({names}) was successful."])
    return 0 if deleted == group_ids and len(cleaned) == len(owners) else 1


def _confirm_internal_topics(
    client: ClusterClient, groups: Sequence[StreamsGroupDescription], options: Namespace
) -> dict[str, TopicDeletion]:
    """Plan to delete the internal topics that the options select, by group id."""
    listed = list_groups(client, protocol_types=None) if options.delete_all_internal_topics else []
    admin, all_ids = BlockingAdminClient(client), [each.group_id for each in listed]
    return {
        group.group_id: confirm_deletion(admin, _select_internal_topics(group, all_ids, options), options)
        for group in groups
    }


def _select_internal_topics(
    group: StreamsGroupDescription, all_group_ids: Sequence[str], options: Namespace
) -> list[str]:
    """Return the internal topics to delete.

    A topology can declare any topic as internal. Unless the user names it, a topic is therefore deleted only if it has
    a name that Kafka Streams generates for this application, and not for one with a longer id.
    """
    selected = group.internal_topics.intersection(options.delete_internal_topic)
    for name in sorted(group.internal_topics - selected) if options.delete_all_internal_topics else ():
        others = [each for each in all_group_ids if len(each) > len(group.group_id) and _is_named_for(each, name)]
        if not _is_named_for(group.group_id, name):
            reason = f"it is not named like an internal topic of the group '{group.group_id}'"
        elif others:
            reason = f"it may belong to the group '{others[0]}'"
        else:
            selected.add(name)
            continue
        print(f"WARN: The topic '{name}' is not deleted, because {reason}.", file=sys.stderr)
    return sorted(selected)


def _is_named_for(group_id: str, topic: str) -> bool:
    """Return whether a topic's name consists of an application id, a store or operator name, and a known suffix."""
    return topic.startswith(f"{group_id}-") and _INTERNAL_TOPIC_SUFFIX.search(topic, len(group_id) + 1) is not None


def _delete_internal_topics(client: ClusterClient, group_id: str, plan: TopicDeletion) -> bool:
    """Delete topics, print any error, and return whether none of the topics remains."""
    try:
        run_blocking(apply_topic_deletion(BlockingAdminClient(client), plan, may_be_missing=True))
    except OperationError as error:
        print(f"odradek: Cannot delete all internal topics of the group '{group_id}': {error}", file=sys.stderr)
        return False
    return True
