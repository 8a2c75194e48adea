"""The create, alter, purge, delete and describe actions of `odradek topics`.

Imported on demand so that `--list` does not load their protocol messages.
"""

from __future__ import annotations

import sys
from argparse import Namespace
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from typing import Any, NamedTuple

from odradek.broker.admin import topics as operations
from odradek.broker.admin.client import BlockingAdminClient, Topic, run_blocking
from odradek.broker.admin.deleted_topics import list_deleted_topics
from odradek.broker.admin.errors import OperationError
from odradek.broker.admin.offset_reset import OffsetReset
from odradek.broker.admin.records import apply_record_deletion, plan_record_deletion
from odradek.broker.admin.topic_configs import apply_config_change, plan_config_change
from odradek.broker.client.client import ClusterClient
from odradek.broker.client.cluster import TopicPartition
from odradek.broker.client.errors import ClientError, ResponseError, UnsupportedApiError, raise_for_error
from odradek.broker.client.reassignments import OngoingReassignments, list_partition_reassignments
from odradek.broker.client.requests import (
    DEFAULT_CONFIG_SOURCE,
    TOPIC_RESOURCE,
    build_describe_configs,
)
from odradek.broker.tools.cli.confirmation import confirm, should_ask
from odradek.broker.tools.cli.errors import CommandError
from odradek.broker.tools.cli.output import format_time, print_json, print_lines
from odradek.broker.tools.cli.progress import ProgressBar
from odradek.broker.tools.cli.topic_filter import resolve_topics
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.describe_deleted_topics import DeletedTopic
from odradek.protocol.messages.describe_topic_partitions import (
    DescribeTopicPartitionsRequest,
    RequestCursor,
    TopicRequest,
)
from odradek.protocol.uuids import ZERO_UUID, format_uuid, parse_uuid

MIN_ISR_CONFIG = "min.insync.replicas"
MAX_TOPICS_PER_REQUEST = 200
"""Limits the size of a DescribeConfigs response, which contains every config of each topic."""


def create(client: ClusterClient, options: Namespace) -> None:
    """Create the topics."""
    for name in options.positional_names or [options.topic]:
        creation = operations.create_topic(
            BlockingAdminClient(client),
            name,
            partition_count=options.partitions,
            replication_factor=options.replication_factor,
            assignment=_parse_replica_assignment(options.replica_assignment),
            configs=map(operations.parse_config, options.config),
            may_exist=options.if_not_exists,
        )
        is_created = run_blocking(creation)
        if options.json:
            print_json({"topic": name, "created": is_created})
        elif is_created:
            print(f"Created topic {name}.")


def _find_topics(admin: BlockingAdminClient, names: list[str]) -> list[Topic]:
    return sorted(run_blocking(operations.require_topics(admin, names)).values())


def alter(client: ClusterClient, options: Namespace) -> None:
    """Change the configs of the matching topics, and then increase their partition count, which is irreversible."""
    admin, names, addition = BlockingAdminClient(client), resolve_topics(client, options), None
    assignment = _parse_replica_assignment(options.replica_assignment)
    if names and options.partitions is not None:
        addition = operations.plan_partition_addition(
            _find_topics(admin, names), options.partitions, assignment, allows_internal=not options.is_short_form
        )
    if changes := [*map(operations.parse_config, options.config), *((key, None) for key in options.delete_config)]:
        change_configs(client, names, changes, options, is_quiet=options.json)
    if addition is not None:
        run_blocking(operations.apply_partition_addition(admin, addition))
    if options.json:
        print_json({"topics": names, "partitions": options.partitions})


def change_configs(
    client: ClusterClient,
    names: list[str],
    changes: list[tuple[str, str | None]],
    options: Namespace,
    *,
    is_quiet: bool,
) -> None:
    """Change the configs of some topics. If that deletes records, ask first."""
    admin = BlockingAdminClient(client)
    plans = [run_blocking(plan_config_change(admin, name, changes)) for name in names]
    if (losses := [f"\n  {plan.topic}: {plan.loss}" for plan in plans if plan.loss]) and should_ask(options):
        confirm(f"It deletes records:{''.join(losses)}", f"Change the configs on {client.connection().address}?")
    for plan in plans:
        run_blocking(apply_config_change(admin, plan))
        if not is_quiet:
            print(f"Completed updating config for topic {plan.topic}.")


def purge(client: ClusterClient, options: Namespace) -> None:
    """Delete the current records of the topics, except for scheduled ones that are not yet due, if the user agrees."""
    admin, plans, purged, failures = BlockingAdminClient(client), [], [], []
    topics = _find_topics(admin, resolve_topics(client, options))
    for reason in filter(None, map(operations.find_read_only_reason, topics)):
        raise CommandError(reason)
    if topics and not options.yes and not sys.stdin.isatty():
        raise CommandError("A purge needs confirmation, but standard input is not a terminal; use --yes")
    for topic in topics:
        try:
            plans.append(run_blocking(plan_record_deletion(admin, topic, topic.partitions, OffsetReset("latest"))))
        except OperationError as error:
            failures.append(f"{topic.name}: {error}")
    if plans and not options.yes:
        counts = "".join(f"\n  {plan.topic.name}: {plan.record_count:,}" for plan in plans)
        confirm(f"It deletes these numbers of records:{counts}", f"Purge on {client.connection().address}?")
    for plan in plans:
        try:
            run_blocking(apply_record_deletion(admin, plan))
        except OperationError as error:
            failures.append(f"{plan.topic.name}: {error}")
            continue
        purged.append(plan.topic.name)
        if not options.json:
            print(f"Purged topic {plan.topic.name}.")
    if options.json:
        print_json({"purged": purged})
    if failures:
        raise CommandError(f"Cannot purge {'; '.join(failures)}")


def delete(client: ClusterClient, options: Namespace) -> None:
    """Delete the topics."""
    admin, names = BlockingAdminClient(client), resolve_topics(client, options)
    plan = confirm_deletion(admin, names, options)
    run_blocking(operations.apply_topic_deletion(admin, plan))
    if options.json:
        print_json({"deleted": names})
    elif options.is_short_form and plan.topics:
        with suppress(ClientError):  # the deletion has succeeded, and Kafka does not know the request
            _report_recovery(plan.topics, run_blocking(list_deleted_topics(admin)))


def _report_recovery(topics: Iterable[Topic], kept: Sequence[DeletedTopic]) -> None:
    expiries_ms, name_counts = {each.topic_id: each.expiry_ms for each in kept}, Counter(each.name for each in kept)
    for name, topic_id, *_ in topics:
        if topic_id in expiries_ms:
            option = f" --topic-id {format_uuid(topic_id)}" if name_counts[name] > 1 else ""
            outcome = (
                f". Until {format_time(expiries_ms[topic_id])}, undo it with: odradek topics undelete {name}{option}"
            )
        else:
            outcome = " permanently."
        print(f"Deleted topic {name}{outcome}", file=sys.stderr)


def confirm_deletion(admin: BlockingAdminClient, names: Iterable[str], options: Namespace) -> operations.TopicDeletion:
    """Plan to delete those of some topics that exist, and ask the user if there is one."""
    topics = sorted(run_blocking(admin.find_topics(set(names))).values())
    asks = bool(topics) and should_ask(options)
    plan = run_blocking(operations.plan_topic_deletion(admin, topics, counts_records=asks, allows_internal=True))
    if asks:
        listed = ", ".join(topic.name for topic in topics)
        confirm(
            plan.describe_loss(), f"Delete {listed} on {admin.cluster.connection().address}?", plan.describe_recovery()
        )
    return plan


def _parse_replica_assignment(text: str | None) -> list[list[int]]:
    """Parse `0:1,1:0` into one replica list per partition, preferred leader first."""
    assignment: list[list[int]] = []
    for index, part in enumerate((text or "").split(",")) if text else ():
        try:
            broker_ids = [int(broker) for broker in part.split(":")]
        except ValueError as error:
            raise CommandError(f"Invalid replica assignment {text}: expected broker ids, as in 1:2,2:1") from error
        if len(set(broker_ids)) != len(broker_ids):
            raise CommandError(f"Partition replica lists may not contain duplicate entries: {part}")
        if assignment and len(broker_ids) != len(assignment[0]):
            raise CommandError(f"Partition {index} has different replication factor: {broker_ids}")
        assignment.append(broker_ids)
    return assignment


class PartitionDescription(NamedTuple):
    """A partition's leader and replicas. The ELR fields are None if the broker does not report them."""

    partition_id: int
    leader: int
    replicas: list[int]
    isr: list[int]
    elr: list[int] | None
    last_known_elr: list[int] | None
    unavailable_reason: str = ""


class TopicDescription(NamedTuple):
    """A topic's partitions, non-default configs and effective min.insync.replicas."""

    name: str
    topic_id: bytes
    partitions: list[PartitionDescription]
    configs: dict[str, str | None]
    min_isr: int


def describe(client: ClusterClient, options: Namespace) -> None:
    """Describe the matching topics."""
    names = _select_by_id(client, options) if options.topic_id else resolve_topics(client, options)
    live_brokers = set(client.fetch_metadata([]).brokers)
    results = []
    with ProgressBar("describing topics", len(names)) as progress:
        remaining = iter(names)
        while chunk := list(islice(remaining, MAX_TOPICS_PER_REQUEST)):
            topics = list(_fetch_topics(client, chunk, options.partition_size_limit_per_response))
            reassignments = _fetch_reassignments(client, topics)
            for topic in topics:
                if options.json:
                    results.append(_as_json(topic, reassignments, options, live_brokers))
                else:
                    print_lines(_as_text(topic, reassignments, options, live_brokers))
            progress.advance(len(chunk))
    if options.json:
        print_json({"topics": [topic for topic in results if topic is not None]})


def _select_by_id(client: ClusterClient, options: Namespace) -> list[str]:
    try:
        topic_id = parse_uuid(options.topic_id)
    except ValueError as error:
        raise CommandError(str(error)) from error
    topics = client.fetch_metadata().topics.values()
    names = [
        metadata.name
        for metadata in topics
        if metadata.topic_id == topic_id and metadata.name and topic_id != ZERO_UUID
    ]
    if not names and not options.if_exists:
        raise CommandError(f"TopicId '{options.topic_id}' does not exist as expected")
    return names


# --- requests


def _fetch_topics(client: ClusterClient, names: list[str], max_partitions_per_page: int) -> Iterator[TopicDescription]:
    partitions = fetch_partitions(client, names, max_partitions_per_page)
    response = client.request(build_describe_configs(TOPIC_RESOURCE, names))
    for result in response.results:
        raise_for_error(result.error_code, result.error_message)
        if result.resource_name not in partitions:
            continue  # created or deleted between the two requests
        topic_id, topic_partitions = partitions[result.resource_name]
        values = {config.name: config.value for config in result.configs}
        overrides = {
            config.name: config.value for config in result.configs if config.config_source != DEFAULT_CONFIG_SOURCE
        }
        yield TopicDescription(
            result.resource_name,
            topic_id,
            topic_partitions,
            dict(sorted(overrides.items())),
            int(values.get(MIN_ISR_CONFIG) or 1),
        )


def fetch_partitions(
    client: ClusterClient, names: list[str], max_partitions_per_page: int = 2000, *, skip_unknown: bool = False
) -> dict[str, tuple[bytes, list[PartitionDescription]]]:
    """Return (topic id, partitions) by topic name.

    Uses DescribeTopicPartitions, or Metadata if the broker does not support that API.
    """
    try:
        topics = _fetch_all_pages(client, names, max_partitions_per_page)
    except UnsupportedApiError:
        topics = list(client.fetch_metadata(names).topics.values())
    by_topic: dict[str, tuple[bytes, list[PartitionDescription]]] = {}
    for topic in topics:
        if skip_unknown and topic.error_code == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION:
            continue
        raise_for_error(topic.error_code)
        _, partitions = by_topic.setdefault(topic.name, (topic.topic_id, []))
        partitions += [
            PartitionDescription(
                partition.partition_index,
                partition.leader_id,
                partition.replica_nodes,
                partition.isr_nodes,
                getattr(partition, "eligible_leader_replicas", None),
                getattr(partition, "last_known_elr", None),
                getattr(partition, "unavailable_reason", ""),
            )
            for partition in topic.partitions
        ]
    for _, partitions in by_topic.values():
        partitions.sort()
    return by_topic


def _fetch_all_pages(client: ClusterClient, names: list[str], max_partitions_per_page: int) -> list[Any]:
    topics: list[Any] = []
    cursor = None
    while True:
        requested = [TopicRequest(name=name) for name in names if cursor is None or name >= cursor.topic_name]
        request = DescribeTopicPartitionsRequest(
            topics=requested, response_partition_limit=max_partitions_per_page, cursor=cursor
        )
        response = client.request(request)
        topics += response.topics
        if response.next_cursor is None:
            return topics
        next_cursor = response.next_cursor
        cursor = RequestCursor(topic_name=next_cursor.topic_name, partition_index=next_cursor.partition_index)


def _fetch_reassignments(client: ClusterClient, topics: Sequence[TopicDescription]) -> OngoingReassignments:
    try:
        return list_partition_reassignments(
            client,
            [TopicPartition(topic.name, partition.partition_id) for topic in topics for partition in topic.partitions],
        )
    except ResponseError:
        return {}  # permission to describe a topic does not imply permission to list reassignments


# --- output


def _matches_filter(
    topic: TopicDescription,
    partition: PartitionDescription,
    reassignments: OngoingReassignments,
    options: Namespace,
    live_brokers: set[int],
) -> bool:
    """Return whether the partition matches any of the requested partition filters."""
    isr_size = len(partition.isr)
    has_leader = partition.leader >= 0
    return (
        (options.under_replicated_partitions and isr_size < _replication_factor(topic, partition, reassignments))
        or (options.unavailable_partitions and not (has_leader and partition.leader in live_brokers))
        or (options.unavailable_partitions and bool(partition.unavailable_reason))
        or (options.under_min_isr_partitions and (not has_leader or isr_size < topic.min_isr))
        or (options.at_min_isr_partitions and isr_size == topic.min_isr)
    )


def _replication_factor(
    topic: TopicDescription, partition: PartitionDescription, reassignments: OngoingReassignments
) -> int:
    """Return the replication factor, excluding replicas that a reassignment is adding."""
    reassignment = reassignments.get(TopicPartition(topic.name, partition.partition_id))
    if reassignment is None or not {*reassignment.adding_replicas, *reassignment.removing_replicas} & set(
        partition.replicas
    ):
        return len(partition.replicas)
    return len(reassignment.replicas) - len(reassignment.adding_replicas)


def _select_output(
    topic: TopicDescription, reassignments: OngoingReassignments, options: Namespace, live_brokers: set[int]
) -> tuple[bool, list[PartitionDescription]]:
    """Return whether to print the topic's summary line, and the partitions to print."""
    if options.topics_with_overrides:
        return bool(topic.configs), []
    has_filter = (
        options.under_replicated_partitions
        or options.unavailable_partitions
        or options.under_min_isr_partitions
        or options.at_min_isr_partitions
    )
    if not has_filter:
        return True, topic.partitions
    return False, [
        partition
        for partition in topic.partitions
        if _matches_filter(topic, partition, reassignments, options, live_brokers)
    ]


def _as_text(
    topic: TopicDescription, reassignments: OngoingReassignments, options: Namespace, live_brokers: set[int]
) -> Iterator[str]:
    show_summary, partitions = _select_output(topic, reassignments, options, live_brokers)
    if show_summary:
        topic_id = "" if topic.topic_id == ZERO_UUID else f"\tTopicId: {format_uuid(topic.topic_id)}"
        replication_factor = _replication_factor(topic, topic.partitions[0], reassignments) if topic.partitions else 0
        configs = ",".join(f"{name}={value}" for name, value in topic.configs.items())
        yield (
            f"Topic: {topic.name}{topic_id}\tPartitionCount: {len(topic.partitions)}"
            f"\tReplicationFactor: {replication_factor}\tConfigs: {configs}"
        )
    for partition in partitions:
        reassignment = reassignments.get(TopicPartition(topic.name, partition.partition_id))
        reassignment_text = (
            f"\tAdding Replicas: {_format_optional_broker_ids(reassignment.adding_replicas)}\tRemoving Replicas: "
            f"{_format_optional_broker_ids(reassignment.removing_replicas)}"
            if reassignment
            else ""
        )
        state = "Offline" if partition.leader < 0 else "WritesFailing"
        reason_text = f"\t{state}: {partition.unavailable_reason}" if partition.unavailable_reason else ""
        yield (
            f"\tTopic: {topic.name}\tPartition: {partition.partition_id}\tLeader: "
            f"{partition.leader if partition.leader >= 0 else 'none'}"
            f"\tReplicas: {_format_optional_broker_ids(partition.replicas)}\tIsr: "
            f"{_format_optional_broker_ids(partition.isr)}{reassignment_text}"
            f"\tElr: {_format_optional_broker_ids(partition.elr)}\tLastKnownElr: "
            f"{_format_optional_broker_ids(partition.last_known_elr)}{reason_text}"
        )


def _format_optional_broker_ids(broker_ids: list[int] | None) -> str:
    return "N/A" if broker_ids is None else ",".join(map(str, broker_ids))


def _as_json(
    topic: TopicDescription, reassignments: OngoingReassignments, options: Namespace, live_brokers: set[int]
) -> dict[str, Any] | None:
    show_summary, partitions = _select_output(topic, reassignments, options, live_brokers)
    if not show_summary and not partitions:
        return None
    entries = []
    for partition in partitions:
        reassignment = reassignments.get(TopicPartition(topic.name, partition.partition_id))
        entry: dict[str, Any] = {
            "partition": partition.partition_id,
            "leader": partition.leader if partition.leader >= 0 else None,
            "replicas": partition.replicas,
            "isr": partition.isr,
            "elr": partition.elr,
            "lastKnownElr": partition.last_known_elr,
        }
        if reassignment:
            entry |= {
                "addingReplicas": reassignment.adding_replicas,
                "removingReplicas": reassignment.removing_replicas,
            }
        if partition.unavailable_reason:
            entry["unavailableReason"] = partition.unavailable_reason
        entries.append(entry)
    return {
        "topic": topic.name,
        "topicId": format_uuid(topic.topic_id),
        "partitionCount": len(topic.partitions),
        "replicationFactor": _replication_factor(topic, topic.partitions[0], reassignments) if topic.partitions else 0,
        "configs": topic.configs,
        "partitions": entries,
    }
