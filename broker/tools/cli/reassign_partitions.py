"""`odradek reassign-partitions`: move replicas between log directories.

Options match kafka-reassign-partitions.sh, except that the multi-broker options `--generate` and `--throttle` are not
supported. Against a Kafka cluster, the command can also submit a plan that moves replicas between brokers. The plan
file has this format:

    {"version": 1, "partitions": [{"topic": "t", "partition": 0, "replicas": [1], "log_dirs": ["/disk2"]}]}

If a `log_dirs` entry is "any", or `log_dirs` is omitted, no log directory move is requested for the replica.
"""

from __future__ import annotations

import json
from argparse import SUPPRESS, Namespace
from collections.abc import Callable, Collection, Container, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from odradek.broker.client.client import ClusterClient
from odradek.broker.client.cluster import TopicPartition
from odradek.broker.client.errors import format_error_code
from odradek.broker.client.reassignments import (
    ReplicaLogDirInfo,
    alter_partition_reassignments,
    alter_replica_log_dirs,
    describe_replica_log_dirs,
    list_partition_reassignments,
)
from odradek.broker.tools.cli.client_options import add_connection_options, open_client
from odradek.broker.tools.cli.config_entities import BROKERS, TOPICS, ConfigEntity
from odradek.broker.tools.cli.config_resources import alter
from odradek.broker.tools.cli.errors import CommandError
from odradek.broker.tools.cli.options import CommandParser, check_allowed_options, check_required, require_one_action
from odradek.broker.tools.cli.output import format_broker_ids, print_json
from odradek.broker.tools.cli.partition_json import FORMAT_VERSION, read_partition_entries
from odradek.protocol.errors import ErrorCode

ANY_LOG_DIR = "any"

ACTIONS = ("execute", "verify", "cancel", "list", "generate")
LOG_DIR_THROTTLE_KEY = "replica.alter.log.dirs.io.max.bytes.per.second"
BROKER_THROTTLE_KEYS = [
    "leader.replication.throttled.rate",
    "follower.replication.throttled.rate",
    LOG_DIR_THROTTLE_KEY,
]
TOPIC_THROTTLE_KEYS = ["leader.replication.throttled.replicas", "follower.replication.throttled.replicas"]
ALLOWED_ACTIONS_BY_OPTION = {
    "reassignment-json-file": ("execute", "verify", "cancel"),
    "replica-alter-log-dirs-throttle": ("execute",),
    "additional": ("execute",),
    "timeout": ("execute", "cancel"),
    "preserve-throttles": ("verify", "cancel"),
}
DEFAULT_TIMEOUT_MS = 10_000


class TopicPartitionReplica(NamedTuple):
    """A replica of a partition on a broker. Sorts in the output order of Kafka's tool."""

    broker_id: int
    partition: TopicPartition

    def __str__(self) -> str:
        return f"{self.partition}-{self.broker_id}"


class ReassignmentPlan(NamedTuple):
    """Target replicas by partition, and target log directories for replicas that specify one."""

    replicas: dict[TopicPartition, list[int]]
    log_dirs: dict[TopicPartitionReplica, str]

    @property
    def topics(self) -> list[str]:
        """Return the topics of the plan, sorted."""
        return sorted({partition.topic for partition in self.replicas})


def read_plan(path: str) -> ReassignmentPlan:
    """Parse a reassignment JSON file, raising CommandError if it is invalid."""
    plan = ReassignmentPlan({}, {})
    for entry in read_partition_entries(path):
        try:
            _add_plan_entry(plan, entry)
        except (KeyError, TypeError, ValueError) as error:
            raise CommandError(f"{path}: expected topic, partition and replicas in {entry}") from error
    if not plan.replicas:
        raise CommandError("Partition reassignment list cannot be empty")
    return plan


def _add_plan_entry(plan: ReassignmentPlan, entry: Any) -> None:
    partition = TopicPartition(str(entry["topic"]), int(entry["partition"]))
    replicas = [int(broker_id) for broker_id in entry["replicas"]]
    log_dirs = [str(path) for path in entry.get("log_dirs", [ANY_LOG_DIR] * len(replicas))]
    if not replicas:
        raise CommandError("Partition replica list cannot be empty")
    if len(log_dirs) != len(replicas):
        raise CommandError(
            f"Size of replicas list {replicas} is different from size of log dirs list {log_dirs} "
            f"for partition {partition}"
        )
    if len(set(replicas)) != len(replicas):
        raise CommandError(f"Partition replica lists may not contain duplicate entries: {partition} {replicas}")
    if partition in plan.replicas:
        raise CommandError(f"Partition reassignment contains duplicate topic partitions: {partition}")
    plan.replicas[partition] = replicas
    for broker_id, path in zip(replicas, log_dirs, strict=True):
        if path != ANY_LOG_DIR:
            plan.log_dirs[TopicPartitionReplica(broker_id, partition)] = path


def format_plan(
    replicas: Mapping[TopicPartition, list[int]], log_dirs: Mapping[TopicPartitionReplica, str | None]
) -> str:
    """Format a plan as Kafka's reassignment JSON, using "any" for unknown log directories."""
    entries = [
        {
            "topic": partition.topic,
            "partition": partition.partition,
            "replicas": broker_ids,
            "log_dirs": [
                log_dirs.get(TopicPartitionReplica(broker_id, partition)) or ANY_LOG_DIR for broker_id in broker_ids
            ],
        }
        for partition, broker_ids in sorted(replicas.items())
    ]
    return json.dumps({"version": FORMAT_VERSION, "partitions": entries}, separators=(",", ":"))


def run(arguments: Sequence[str]) -> int:
    """Run the command and return its exit status."""
    parser = _build_parser()
    options = parser.parse_args(arguments)
    action = require_one_action(parser, options, *ACTIONS)
    if action == "generate":
        parser.error("--generate is not supported: use kafka-reassign-partitions.sh")
    check_allowed_options(parser, options, action, ALLOWED_ACTIONS_BY_OPTION)
    if options.throttle is not None:
        parser.error("--throttle is not supported: there is no inter-broker replication")
    if action == "list":
        with open_client(options) as client:
            _list(client, options)
        return 0
    check_required(parser, options, "reassignment-json-file")
    plan = read_plan(options.reassignment_json_file)
    with open_client(options) as client:
        _ACTION_HANDLERS[action](client, plan, options)
    return 0


def _build_parser() -> CommandParser:
    parser = CommandParser("reassign-partitions", "Move partitions between log directories or brokers.")
    add_connection_options(parser)
    add = parser.add_argument
    add("--execute", action="store_true", help="start the reassignment in --reassignment-json-file")
    add("--verify", action="store_true", help="show the reassignment status and remove throttles once it is complete")
    add("--cancel", action="store_true", help="cancel an active reassignment and remove throttles")
    add(
        "--list",
        action="store_true",
        help="list active inter-broker reassignments (always none on Odradek; use --verify for log directory moves)",
    )
    add(
        "--reassignment-json-file",
        metavar="FILE",
        help="JSON file with the target replicas and log directories of each partition, e.g. "
        '`{"version": 1, "partitions": [{"topic": "t", "partition": 0, "replicas": [1], "log_dirs": ["/disk2"]}]}`',
    )
    add(
        "--replica-alter-log-dirs-throttle",
        type=int,
        metavar="RATE",
        help="throttle log directory moves to RATE bytes per second; removed by --verify or --cancel",
    )
    add("--preserve-throttles", action="store_true", help="with --verify or --cancel: do not remove throttles")
    add("--additional", action="store_true", help="with --execute: start even if another reassignment is in progress")
    add(
        "--timeout",
        type=int,
        metavar="MS",
        help="maximum time to wait for log directory moves to start, in milliseconds (default: 10000)",
    )
    add("--generate", action="store_true", help=SUPPRESS)
    add("--throttle", type=int, help=SUPPRESS)
    add("--disallow-replication-factor-change", action="store_true", help=SUPPRESS)
    for name in ("--topics-to-move-json-file", "--broker-list"):
        add(name, help=SUPPRESS)
    add("--disable-rack-aware", action="store_true", help=SUPPRESS)
    parser.accept_positionals(ACTIONS)
    return parser


# --- actions


def _execute(client: ClusterClient, plan: ReassignmentPlan, options: Namespace) -> None:
    if not options.additional and list_partition_reassignments(client):
        raise CommandError(
            "Cannot execute because there is an existing partition assignment. "
            "Use --additional to override this and create a new partition assignment in addition to the existing one."
        )
    report = _discard_output if options.json else print
    current_replicas = _fetch_current_assignment(client, plan)
    dir_infos = _fetch_log_dir_infos(
        client,
        [
            TopicPartitionReplica(broker_id, partition)
            for partition, ids in current_replicas.items()
            for broker_id in ids
        ],
    )
    log_dirs = {replica: dir_info.current for replica, dir_info in dir_infos.items()}
    report(f"Current partition replica assignment\n\n{format_plan(current_replicas, log_dirs)}\n")
    report("Save this to use as the --reassignment-json-file option during rollback")
    throttle = options.replica_alter_log_dirs_throttle
    if throttle is not None and throttle >= 0:
        report("Warning: You must run --verify periodically, until the reassignment completes,", end=" ")
        report("to ensure the throttle is removed.")
        for broker_id in sorted({replica.broker_id for replica in plan.log_dirs}):
            alter(client, [ConfigEntity(BROKERS, str(broker_id))], {LOG_DIR_THROTTLE_KEY: str(throttle)}, [])
        report(f"The replica-alter-dir throttle limit was set to {throttle} B/s")
    _reassign(client, plan.replicas, allow_replication_factor_change=not options.disallow_replication_factor_change)
    started = ",".join(map(str, sorted(plan.replicas)))
    report(f"Successfully started partition reassignment{_plural_suffix(plan.replicas)} for {started}")
    _start_log_dir_moves(client, plan.log_dirs, options, report)
    if options.json:
        print_json({"partitions": _partition_names(plan.replicas), "moves": list(map(str, sorted(plan.log_dirs)))})


def _verify(client: ClusterClient, plan: ReassignmentPlan, options: Namespace) -> None:
    report = _discard_output if options.json else print
    ongoing = list_partition_reassignments(client)
    cluster = client.fetch_metadata(plan.topics)
    report("Status of partition reassignment:")
    partition_states = []
    for partition, target_replicas in sorted(plan.replicas.items()):
        partition_metadata = cluster.partition(partition)
        state, message = _assignment_state(
            partition, target_replicas, [] if partition_metadata is None else partition_metadata.replica_nodes, ongoing
        )
        report(message)
        partition_states.append({"topic": partition.topic, "partition": partition.partition, "state": state})
    move_states = []
    dir_infos = _fetch_log_dir_infos(client, plan.log_dirs)
    messages = []
    for replica, target_log_dir in sorted(plan.log_dirs.items()):
        state, message = _log_dir_move_state(replica, target_log_dir, dir_infos[replica])
        messages.append(message)
        move_states.append({"replica": str(replica), "state": state})
    report("\n".join(messages))
    is_done = not ongoing and not any(dir_info.future for dir_info in dir_infos.values())
    if is_done and not options.preserve_throttles:
        _clear_throttles(client, plan, report)
    if options.json:
        print_json({"partitions": partition_states, "moves": move_states, "done": is_done})


def _cancel(client: ClusterClient, plan: ReassignmentPlan, options: Namespace) -> None:
    report = _discard_output if options.json else print
    active = [partition for partition in list_partition_reassignments(client) if partition in plan.replicas]
    if active:
        _reassign(client, dict.fromkeys(active))
        names = ",".join(map(str, sorted(active)))
        report(f"Successfully cancelled partition reassignment{_plural_suffix(active)} for: {names}")
    else:
        report("None of the specified partition reassignments are active.")
    dir_infos = _fetch_log_dir_infos(client, plan.log_dirs)
    # Moving a replica to its current log directory cancels the move in progress.
    source_log_dirs = {
        replica: dir_info.current for replica, dir_info in dir_infos.items() if dir_info.current and dir_info.future
    }
    if source_log_dirs:
        _start_log_dir_moves(client, source_log_dirs, options, report)
    else:
        report("None of the specified partition moves are active.", end="")
    if not options.preserve_throttles:
        _clear_throttles(client, plan, report)
    if options.json:
        print_json({"partitions": _partition_names(active), "moves": list(map(str, sorted(source_log_dirs)))})


def _list(client: ClusterClient, options: Namespace) -> None:
    ongoing = list_partition_reassignments(client)
    if options.json:
        entries = [
            {
                "topic": partition.topic,
                "partition": partition.partition,
                "replicas": reassignment.replicas,
                "adding": reassignment.adding_replicas,
                "removing": reassignment.removing_replicas,
            }
            for partition, reassignment in sorted(ongoing.items())
        ]
        print_json({"reassignments": entries})
        return
    print("Current partition reassignments:" if ongoing else "No partition reassignments found.")
    for partition, reassignment in sorted(ongoing.items()):
        adding = f" adding: {format_broker_ids(reassignment.adding_replicas)}." if reassignment.adding_replicas else ""
        removing = (
            f" removing: {format_broker_ids(reassignment.removing_replicas)}." if reassignment.removing_replicas else ""
        )
        print(f"{partition}: replicas: {format_broker_ids(reassignment.replicas)}.{adding}{removing}")


_ACTION_HANDLERS = {"execute": _execute, "verify": _verify, "cancel": _cancel}


# --- states


def _assignment_state(
    partition: TopicPartition,
    target_replicas: list[int],
    current_replicas: list[int],
    ongoing: Container[TopicPartition],
) -> tuple[str, str]:
    """Return the status of a partition's reassignment for --verify.

    Returns:
        The state for --json and the message for text output. The state is "active", "done" or "different" (no
        reassignment is in progress, but the replicas do not match the target).
    """
    if partition in ongoing:
        return "active", f"Reassignment of partition {partition} is still in progress."
    if current_replicas == target_replicas:
        return "done", f"Reassignment of partition {partition} is completed."
    return (
        "different",
        f"There is no active reassignment of partition {partition}, "
        f"but replica set is {format_broker_ids(current_replicas)} rather than {format_broker_ids(target_replicas)}.",
    )


def _log_dir_move_state(
    replica: TopicPartitionReplica, target_log_dir: str, dir_info: ReplicaLogDirInfo
) -> tuple[str, str]:
    """Return the status of a log directory move for --verify.

    Returns:
        The state for --json and the message for text output. The state is "active", "done", "missing" (not in any
        online directory), "elsewhere" (moving to another directory) or "none" (not in the target and not moving).
    """
    broker_id, partition = replica
    if dir_info.current is None:
        return (
            "missing",
            f"Partition {partition} is not found in any live log dir on broker {broker_id}. "
            "There is likely an offline log directory on the broker.",
        )
    if dir_info.future == target_log_dir:
        return "active", f"Reassignment of replica {replica} is still in progress."
    if dir_info.future is not None:
        return (
            "elsewhere",
            f"Partition {partition} on broker {broker_id} is being moved to log dir {dir_info.future} instead of "
            f"{target_log_dir}.",
        )
    if dir_info.current == target_log_dir:
        return "done", f"Reassignment of replica {replica} completed successfully."
    return (
        "none",
        f"Partition {partition} on broker {broker_id} is not being moved from log dir {dir_info.current} to "
        f"{target_log_dir}.",
    )


# --- helpers


def _fetch_current_assignment(client: ClusterClient, plan: ReassignmentPlan) -> dict[TopicPartition, list[int]]:
    """Return the current replicas of the plan's partitions, rejecting unknown partitions and brokers."""
    cluster = client.fetch_metadata(plan.topics)
    unknown = {broker_id for broker_ids in plan.replicas.values() for broker_id in broker_ids} - set(cluster.brokers)
    if unknown:
        raise CommandError(f"Unknown broker id {min(unknown)}")
    current_replicas = {}
    missing = []
    for partition in plan.replicas:
        metadata = cluster.partition(partition)
        if metadata is None:
            missing.append(partition)
        else:
            current_replicas[partition] = list(metadata.replica_nodes)
    if missing:
        raise CommandError(f"Unable to find partition: {', '.join(map(str, sorted(missing)))}")
    return current_replicas


def _reassign(
    client: ClusterClient,
    replicas: Mapping[TopicPartition, list[int] | None],
    *,
    allow_replication_factor_change: bool = True,
) -> None:
    errors = alter_partition_reassignments(
        client, replicas, allow_replication_factor_change=allow_replication_factor_change
    )
    if errors:
        reasons = "; ".join(f"{partition}: {reason}" for partition, reason in errors.items())
        raise CommandError(f"Error reassigning partition(s): {reasons}")


def _start_log_dir_moves(
    client: ClusterClient,
    log_dirs: Mapping[TopicPartitionReplica, str],
    options: Namespace,
    report: Callable[..., None],
) -> None:
    """Start log directory moves, retrying REPLICA_NOT_AVAILABLE until the timeout."""
    pending = dict(log_dirs)
    timeout_ms = DEFAULT_TIMEOUT_MS if options.timeout is None else options.timeout
    backoff = client.new_backoff(timeout_ms / 1000)
    while True:
        for broker_id, partitions in _group_by_broker(pending).items():
            for partition, code in alter_replica_log_dirs(client, broker_id, partitions).items():
                replica = TopicPartitionReplica(broker_id, partition)
                if code == ErrorCode.REPLICA_NOT_AVAILABLE:
                    continue
                if code:
                    raise CommandError(f"Failed to alter dir for {replica}: {format_error_code(code)}")
                path = pending.pop(replica)
                report(
                    f"Successfully started moving log directory to {path} for replica {partition} with broker "
                    f"{broker_id} "
                )
        if not pending:
            return
        if not backoff.can_retry():
            names = ",".join(map(str, sorted(pending)))
            raise CommandError(
                f"Timed out before log directory move{_plural_suffix(pending)} could be started for: {names}"
            )
        backoff.sleep()


def _fetch_log_dir_infos(
    client: ClusterClient, replicas: Iterable[TopicPartitionReplica]
) -> dict[TopicPartitionReplica, ReplicaLogDirInfo]:
    dir_infos = {}
    for broker_id, partitions in _group_by_broker(dict.fromkeys(replicas, "")).items():
        for partition, dir_info in describe_replica_log_dirs(client, broker_id, partitions).items():
            dir_infos[TopicPartitionReplica(broker_id, partition)] = dir_info
    return dir_infos


def _group_by_broker(log_dirs: Mapping[TopicPartitionReplica, str]) -> dict[int, dict[TopicPartition, str]]:
    grouped: dict[int, dict[TopicPartition, str]] = {}
    for (broker_id, partition), path in sorted(log_dirs.items()):
        grouped.setdefault(broker_id, {})[partition] = path
    return grouped


def _clear_throttles(client: ClusterClient, plan: ReassignmentPlan, report: Callable[..., None]) -> None:
    """Remove the throttle configs from all brokers and from the plan's topics.

    This includes throttles that the plan did not set, because brokers do not track who set a throttle.
    """
    broker_ids = sorted(
        {*client.fetch_metadata([]).brokers, *(broker_id for ids in plan.replicas.values() for broker_id in ids)}
    )
    report(f"Clearing broker-level throttles on broker{_plural_suffix(broker_ids)} {format_broker_ids(broker_ids)}")
    for broker_id in broker_ids:
        alter(client, [ConfigEntity(BROKERS, str(broker_id))], {}, BROKER_THROTTLE_KEYS)
    report(f"Clearing topic-level throttles on topic{_plural_suffix(plan.topics)} {','.join(plan.topics)}")
    for topic in plan.topics:
        alter(client, [ConfigEntity(TOPICS, topic)], {}, TOPIC_THROTTLE_KEYS)


def _discard_output(*_: object, **__: object) -> None:
    """Do nothing. Used instead of print() with --json, so that only the JSON result is printed."""


def _partition_names(partitions: Iterable[TopicPartition]) -> list[str]:
    return list(map(str, sorted(partitions)))


def _plural_suffix(items: Collection[object]) -> str:
    return "" if len(items) == 1 else "s"
