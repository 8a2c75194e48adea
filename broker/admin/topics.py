"""Creating and deleting topics, and adding partitions."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from odradek.broker.admin.client import AdminClient, Topic
from odradek.broker.admin.deleted_topics import erase_topic, find_recovery_periods
from odradek.broker.admin.errors import EXPLANATIONS, RECREATED_TOPIC, OperationError, check_results, is_uncertain
from odradek.broker.admin.parsing import parse_config_value
from odradek.broker.client.errors import ClientError
from odradek.broker.client.offsets import require_offsets
from odradek.broker.client.requests import BROKER_DEFAULT, build_create_topic
from odradek.config.units import format_short_duration
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.create_partitions import (
    CreatePartitionsAssignment,
    CreatePartitionsRequest,
    CreatePartitionsTopic,
)
from odradek.protocol.messages.delete_topics import DeleteTopicsRequest, DeleteTopicState
from odradek.protocol.messages.list_offsets import EARLIEST, LATEST
from odradek.protocol.uuids import ZERO_UUID

MAX_PARTITION_COUNT, MAX_REPLICATION_FACTOR = 2**31 - 1, 2**15 - 1


def find_read_only_reason(topic: Topic) -> str:
    """Return why no user may change the records or partitions of a topic, or an empty string."""
    if topic.is_mirror:
        return "A mirror topic is read-only until it is promoted."
    return f"The topic {topic.name} is internal: the broker keeps its own state in it." if topic.is_internal else ""


async def require_topics(client: AdminClient, names: Iterable[str]) -> dict[str, Topic]:
    """Return topics by name, or raise OperationError if one does not exist."""
    wanted = set(names)
    topics = await client.find_topics(wanted)
    if missing := wanted - topics.keys():
        raise OperationError(f"Topic {min(missing)} does not exist.", "topic")
    return topics


async def check_topic_ids(client: AdminClient, topic_ids: dict[str, bytes]) -> None:
    """Raise OperationError unless the topics of a plan still exist with the same ids."""
    if any(topic.topic_id != topic_ids[name] for name, topic in (await require_topics(client, topic_ids)).items()):
        raise OperationError(f"{RECREATED_TOPIC} Nothing was changed.")


def check_controller_results(results: Iterable[Any]) -> None:
    """Like `check_results`, but pass on the reason for a refusal as the controller gave it, as Kafka's tools do."""
    for result in results:
        code = result.error_code
        if code and result.error_message and code not in EXPLANATIONS and not is_uncertain(code):
            raise OperationError(result.error_message)
        check_results([result])


def parse_config(text: str, field: str = "") -> tuple[str, str]:
    """Parse `name=value`, where the value can have a unit."""
    name, equals, value = (part.strip() for part in text.partition("="))
    if not equals or not name or not value:
        raise OperationError('Invalid topic config: all configs to be added must be in the format "key=val".', field)
    return name, parse_config_value(name, value, field)


async def create_topic(
    client: AdminClient,
    name: str,
    *,
    partition_count: int | None = None,
    replication_factor: int | None = None,
    assignment: Sequence[list[int]] = (),
    configs: Iterable[tuple[str, str]] = (),
    may_exist: bool = False,
) -> bool:
    """Create a topic, and return whether it is new. This destroys nothing, so there is no plan.

    Args:
        partition_count: None selects the broker's setting, as for `replication_factor`.
        assignment: The broker ids of each partition.
    """
    if replication_factor is not None and not 1 <= replication_factor <= MAX_REPLICATION_FACTOR:
        message = f"The replication factor must be between 1 and {MAX_REPLICATION_FACTOR} inclusive"
        raise OperationError(message, "replication_factor")
    if partition_count is not None:
        _check_partition_count(partition_count, "partitions")
    request = build_create_topic(
        name,
        timeout_ms=client.timeout_ms,
        partition_count=partition_count or BROKER_DEFAULT,
        replication_factor=replication_factor or BROKER_DEFAULT,
        assignment=assignment,
        configs=configs,
    )
    response = await client.send_change("create_topic", request, lambda each: each.topics, details={"topic": name})
    if may_exist and response.topics[0].error_code == ErrorCode.TOPIC_ALREADY_EXISTS:
        return False
    check_controller_results(response.topics)
    return True


def _check_partition_count(count: int, field: str) -> None:
    if not 1 <= count <= MAX_PARTITION_COUNT:
        raise OperationError(f"The partitions must be greater than 0 and at most {MAX_PARTITION_COUNT}", field)


class PartitionAddition(NamedTuple):
    """The new total of partitions of some topics, and optionally the broker ids of each old and new partition."""

    topics: tuple[Topic, ...]
    partition_count: int
    assignment: Sequence[list[int]]


def plan_partition_addition(
    topics: Iterable[Topic], count: int, assignment: Sequence[list[int]] = (), *, allows_internal: bool = False
) -> PartitionAddition:
    """Plan to raise the number of partitions to `count`.

    Args:
        allows_internal: For Kafka's tool, which does not protect internal topics.
    """
    plan = PartitionAddition(tuple(topics), count, assignment)
    _check_partition_count(count, "count")
    for topic in plan.topics:
        if (reason := find_read_only_reason(topic)) and not allows_internal:
            raise OperationError(reason)
    return plan


async def apply_partition_addition(client: AdminClient, plan: PartitionAddition) -> None:
    """Add the partitions."""
    await check_topic_ids(client, {topic.name: topic.topic_id for topic in plan.topics})
    assignments = [CreatePartitionsAssignment(broker_ids=broker_ids) for broker_ids in plan.assignment]
    topics = [
        CreatePartitionsTopic(
            name=topic.name,
            count=plan.partition_count,
            assignments=assignments[topic.partition_count :] if assignments else None,
        )
        for topic in plan.topics
    ]
    response = await client.send_change(
        "add_partitions",
        CreatePartitionsRequest(topics=topics, timeout_ms=client.timeout_ms),
        lambda each: each.results,
        details={"topic": ",".join(topic.name for topic in plan.topics), "partitions": str(plan.partition_count)},
    )
    check_controller_results(response.results)


class TopicDeletion(NamedTuple):
    """The topics to delete, and the number of offsets in them if it is known.

    Attributes:
        is_permanent: Whether to erase what the broker would keep.
        periods_ms: By name, how long the topics can be undeleted afterwards. It is known only if the plan is shown.
    """

    topics: tuple[Topic, ...]
    record_count: int | None
    is_permanent: bool
    periods_ms: Mapping[str, int]

    def describe_recovery(self) -> str:
        """Return whether the deletion can be undone, and for how long."""
        if not self.periods_ms:
            return "This cannot be undone."
        period = format_short_duration(min(self.periods_ms.values()))
        permanent = ", ".join(topic.name for topic in self.topics if topic.name not in self.periods_ms)
        exception = f" The deletion of {permanent} cannot be undone." if permanent else ""
        return f"You can undo this for up to {period}, unless the topic is empty or its space is needed.{exception}"

    def describe_loss(self) -> str:
        """Return a description of the data that the deletion destroys."""
        partition_count = sum(topic.partition_count for topic in self.topics)
        count = "" if self.record_count is None else f" (about {self.record_count:,} now)"
        internal = "".join(f" {find_read_only_reason(topic)}" for topic in self.topics if topic.is_internal)
        return (
            f"It deletes all records{count} in {partition_count:,} partition{'s' * (partition_count != 1)}, including"
            f" those in an object store, the settings, and the offsets that groups have committed.{internal}"
        )


async def plan_topic_deletion(
    client: AdminClient,
    topics: Iterable[Topic],
    *,
    counts_records: bool,
    allows_internal: bool = False,
    is_permanent: bool = False,
) -> TopicDeletion:
    """Plan to delete topics.

    Args:
        counts_records: Whether to ask for the number of records and the recovery periods, to show the plan.
        allows_internal: For the command line, where this is the last resort after the loss of a disk.
    """
    topics = tuple(topics)
    for topic in topics:
        if topic.is_internal and not allows_internal:
            raise OperationError(find_read_only_reason(topic))
    names = [topic.name for topic in topics]
    periods_ms = await find_recovery_periods(client, names) if counts_records and not is_permanent else {}
    count = await _count_records(client, topics) if counts_records else None
    return TopicDeletion(topics, count, is_permanent, periods_ms)


async def _count_records(client: AdminClient, topics: Sequence[Topic]) -> int | None:
    partitions = await client.compute(lambda: [tp for topic in topics for tp in topic.partitions])
    try:
        starts = require_offsets(await client.list_offsets(partitions, EARLIEST, wait_if_offline=False))
        ends = require_offsets(await client.list_offsets(partitions, LATEST, wait_if_offline=False))
    except ClientError:  # a topic with offline partitions can be deleted too
        return None
    return sum(ends.values()) - sum(starts.values())


async def apply_topic_deletion(client: AdminClient, plan: TopicDeletion, *, may_be_missing: bool = False) -> None:
    """Delete the topics by id, and so never a later topic with the same name."""
    if not (names := [topic.name for topic in plan.topics]):
        return
    states = [  # Kafka before 2.8 has no topic ids
        DeleteTopicState(name=topic.name) if topic.topic_id == ZERO_UUID else DeleteTopicState(topic_id=topic.topic_id)
        for topic in plan.topics
    ]
    request = DeleteTopicsRequest(topics=states, topic_names=names, timeout_ms=client.timeout_ms)
    details = {"topic": ",".join(names)}
    response = await client.send_change("delete_topic", request, lambda each: each.responses, details=details)
    ignored = (ErrorCode.UNKNOWN_TOPIC_ID, ErrorCode.UNKNOWN_TOPIC_OR_PARTITION) if may_be_missing else ()
    for result in response.responses if plan.is_permanent else ():
        if not result.error_code:
            await erase_topic(client, result.name, result.topic_id)
    check_controller_results(result for result in response.responses if result.error_code not in ignored)
