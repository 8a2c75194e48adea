"""Plans the metadata records that change the state of mirrors. All functions are free of I/O.

Work that began from an earlier image passes the entries that it saw. An entry that has changed since then is skipped,
so a delayed broker cannot undo the decision of an operator or of a newer coordinator.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

from odradek.broker.metadata.controller.producer_ids import plan_allocate_block
from odradek.broker.metadata.controller.result import ControllerResult
from odradek.broker.metadata.controller.usage import UNLIMITED_BUDGET, MetadataBudget, measure_configs
from odradek.broker.metadata.errors import DuplicateResource, InvalidRequest, ResourceNotFound
from odradek.broker.metadata.image import (
    MIRROR_RESOURCE,
    MIRROR_TOPIC_RESOURCE,
    TOPIC_RESOURCE,
    ConfigResource,
    MetadataImage,
    TopicImage,
)
from odradek.broker.metadata.schema_ids import skip_schema_ids
from odradek.broker.metadata.snapshot import config_records, partition_record
from odradek.broker.mirror.model import (
    Gap,
    MirrorDefinition,
    MirrorState,
    MirrorTopic,
    PartitionFailure,
    find_mirror,
    find_mirror_topic,
)
from odradek.config.constants import MIRROR_NAME_CONFIG, MIRROR_PROMOTION_EPOCH_CONFIG
from odradek.protocol.uuids import ZERO_UUID
from odradek.storage.segment.names import SCHEMAS_TOPIC

MAX_MIRRORS = 16
MAX_FAILURE_LENGTH = 500
RESERVED_EPOCHS = 10
RESERVED_PRODUCER_IDS = 1_000_000
"""Reservations include a margin, so that few elections and new producers at the source need a metadata change."""
PROMOTED_STATES = (MirrorState.STOPPING, MirrorState.STOPPED)


def replace_configs(
    image: MetadataImage, resource: ConfigResource, values: Mapping[str, str], budget: MetadataBudget = UNLIMITED_BUDGET
) -> list[object]:
    """Return the records that replace all values of a resource, or raise MetadataLimitReached."""
    current = image.configs.get(resource, {})
    budget.reserve(resource[1], measure_configs(resource, values) - measure_configs(resource, current))
    changed = [(key, values.get(key)) for key in {**values, **current} if values.get(key) != current.get(key)]
    return [*config_records(resource, changed)]


def store_topic(image: MetadataImage, topic: MirrorTopic, budget: MetadataBudget = UNLIMITED_BUDGET) -> list[object]:
    """Return the records that add or update the entry of a mirror topic."""
    return replace_configs(image, (MIRROR_TOPIC_RESOURCE, topic.name), topic.encode(), budget)


def _store_state(image: MetadataImage, mirror: MirrorDefinition, state: MirrorState) -> list[object]:
    return replace_configs(image, (MIRROR_RESOURCE, mirror.name), mirror._replace(state=state).encode())


def get_mirror(image: MetadataImage, name: str) -> MirrorDefinition:
    """Return a mirror, or raise ResourceNotFound."""
    if (mirror := find_mirror(image, name)) is None:
        raise ResourceNotFound(f"Mirror '{name[:249]}' does not exist.")
    return mirror


def iter_topics(image: MetadataImage, mirror: str) -> Iterator[MirrorTopic]:
    """Yield the entries of a mirror. Scans all config resources."""
    for (kind, name), values in image.configs.items():
        is_member = kind == MIRROR_TOPIC_RESOURCE and values.get("mirror") == mirror
        if is_member and (topic := find_mirror_topic(image, name)):
            yield topic


def _set_leader_epoch(topic: TopicImage, index: int, epoch: int) -> object:
    """Return a record that replaces the partition, because a PartitionChangeRecord can only add one to the epoch."""
    partition = topic.partitions[index]
    changed = partition._replace(leader_epoch=epoch, partition_epoch=partition.partition_epoch + 1)
    return partition_record(topic.topic_id, index, changed)


def _is_unchanged(image: MetadataImage, topic: MirrorTopic) -> bool:
    return find_mirror_topic(image, topic.name) == topic


# --- the operator's changes ---


def plan_definition(
    image: MetadataImage, mirror: MirrorDefinition, previous: MirrorDefinition | None, budget: MetadataBudget
) -> ControllerResult[None]:
    """Create a mirror, or replace the definition `previous`. Raises MetadataError."""
    if find_mirror(image, mirror.name) != previous:
        if previous is None:
            raise DuplicateResource(f"Mirror '{mirror.name}' already exists.")
        raise InvalidRequest(f"Mirror '{mirror.name}' was changed by another request. Try again.")
    if previous is None and sum(kind == MIRROR_RESOURCE for kind, _ in image.configs) >= MAX_MIRRORS:
        raise InvalidRequest(f"A cluster can have at most {MAX_MIRRORS} mirrors.")
    return ControllerResult(replace_configs(image, (MIRROR_RESOURCE, mirror.name), mirror.encode(), budget), None)


def plan_transition(
    image: MetadataImage, name: str, state: MirrorState, is_selected: Callable[[str], object] | None
) -> ControllerResult[list[str]]:
    """Pause, resume or promote a mirror or some of its topics. Repeating a transition has no effect.

    Args:
        state: The new state. MIRRORING also clears the failures.
        is_selected: Selects topics by name. None selects the mirror itself and all of its topics.

    Returns:
        The records and the selected topics. Only a promotion selects topics that are already promoted.

    Raises:
        MetadataError: Nothing is selected, or a planned promotion includes a failed partition.
    """
    mirror = get_mirror(image, name)
    is_promotion = state in (MirrorState.DRAINING, MirrorState.STOPPING)
    if mirror.state is MirrorState.STOPPED and not is_promotion:
        raise InvalidRequest(f"Mirror '{name}' has been promoted.")
    records: list[object] = []
    selected, still_draining, is_cancellation = [], [], False
    for topic in iter_topics(image, name):
        if topic.find_image(image) is None or not (is_selected is None or is_selected(topic.name)):
            if topic.state is MirrorState.DRAINING:
                still_draining.append(topic)
            continue
        is_cancellation |= topic.state is MirrorState.DRAINING and not is_promotion
        if topic.state not in PROMOTED_STATES:
            if topic.failures and state is MirrorState.DRAINING:
                raise InvalidRequest(
                    f"Topic {topic.name} has failed partitions. Copy it again, or force the promotion."
                )
            failures = {} if state is MirrorState.MIRRORING else topic.failures
            records += store_topic(image, topic._replace(state=state, failures=failures))
            if state is MirrorState.STOPPING and topic.name == SCHEMAS_TOPIC:
                records += skip_schema_ids(image)
        if is_promotion or topic.state not in PROMOTED_STATES:
            selected.append(topic.name)
    if is_selected is None:
        if mirror.state is not MirrorState.STOPPED:
            records += _store_state(image, mirror, MirrorState.STOPPED if state is MirrorState.STOPPING else state)
    elif not selected:
        raise ResourceNotFound(f"No topic of mirror '{name}' matches the regular expression.")
    elif is_cancellation:  # otherwise the idle topics would be promoted without the one that they were waiting for
        for topic in still_draining:
            records += store_topic(image, topic._replace(state=MirrorState.MIRRORING))
        if mirror.state is MirrorState.DRAINING:
            records += _store_state(image, mirror, MirrorState.MIRRORING)
    return ControllerResult(records, sorted(selected))


def plan_lost_topics(image: MetadataImage, name: str) -> ControllerResult[None]:
    """Prepare the forced promotion of read-only topics whose mirror or entry is lost, as after a snapshot by Kafka."""
    records: list[object] = []
    topics = [t for t in image.topics_by_id.values() if image.topic_config(t.name).get(MIRROR_NAME_CONFIG) == name]
    if topics and find_mirror(image, name) is None:
        configs = dict.fromkeys(("bootstrap.servers", "mirror.topics.include"), "unknown")
        records += _store_state(image, MirrorDefinition(name, MirrorState.STOPPED, "", configs), MirrorState.STOPPED)
    for topic in topics:
        if find_mirror_topic(image, topic.name) is None:
            starts = (0,) * len(topic.partitions)
            records += store_topic(
                image, MirrorTopic(topic.name, name, MirrorState.PAUSED, topic.topic_id, ZERO_UUID, starts)
            )
    return ControllerResult(records, None)


def plan_deletion(image: MetadataImage, name: str) -> ControllerResult[list[str]]:
    """Delete a mirror whose topics are all promoted or deleted, and return their names. Raises MetadataError."""
    records = replace_configs(image, (MIRROR_RESOURCE, get_mirror(image, name).name), {})
    topics = list(iter_topics(image, name))
    for topic in topics:
        if topic.state is not MirrorState.STOPPED and topic.find_image(image) is not None:
            raise InvalidRequest(
                f"Mirror '{name}' still has read-only topics, such as {topic.name}. "
                "Promote them, or pause the mirror and delete them."
            )
        records += replace_configs(image, (MIRROR_TOPIC_RESOURCE, topic.name), {})
    return ControllerResult(records, sorted(topic.name for topic in topics))


# --- the coordinator's changes ---


def plan_drained(
    image: MetadataImage, mirror: MirrorDefinition, topics: Sequence[MirrorTopic]
) -> ControllerResult[None]:
    """Move the DRAINING topics of a mirror to STOPPING, provided that they are still exactly `topics`."""
    draining = {t.name: t for t in iter_topics(image, mirror.name) if t.state is MirrorState.DRAINING}
    if find_mirror(image, mirror.name) != mirror or draining != {topic.name: topic for topic in topics}:
        return ControllerResult([], None)
    records = _store_state(image, mirror, MirrorState.STOPPED) if mirror.state is MirrorState.DRAINING else []
    for topic in topics:
        lags = (0,) * topic.partition_count
        records += store_topic(image, topic._replace(state=MirrorState.STOPPING, final_lags=lags))
    return ControllerResult(records, None)


def plan_sealed(image: MetadataImage, topics: Iterable[tuple[MirrorTopic, tuple[int, ...]]]) -> ControllerResult[None]:
    """Make sealed topics writable in a new leader epoch, given each with the last known lags of its partitions."""
    records: list[object] = []
    for topic, lags in topics:
        if _is_unchanged(image, topic) and (local := topic.find_image(image)) is not None:
            stopped = topic._replace(state=MirrorState.STOPPED, failures={}, final_lags=topic.final_lags or lags)
            records += store_topic(image, stopped)
            epoch = 1 + max(partition.leader_epoch for partition in local.partitions)
            configs = [(MIRROR_NAME_CONFIG, None), (MIRROR_PROMOTION_EPOCH_CONFIG, str(epoch))]
            records += config_records((TOPIC_RESOURCE, topic.name), configs)
            records += (_set_leader_epoch(local, index, epoch) for index in range(len(local.partitions)))
    return ControllerResult(records, None)


def plan_deleted_topics(image: MetadataImage, topics: Iterable[MirrorTopic]) -> ControllerResult[None]:
    """Forget topics that were deleted here, so that they are copied again, unless they were being promoted."""
    records: list[object] = []
    for topic in topics:
        if _is_unchanged(image, topic):
            values = topic._replace(state=MirrorState.STOPPED).encode() if topic.state in PROMOTED_STATES else {}
            records += replace_configs(image, (MIRROR_TOPIC_RESOURCE, topic.name), values)
    return ControllerResult(records, None)


# --- the fetchers' changes ---


def plan_incidents(
    image: MetadataImage, topic: MirrorTopic, incidents: Mapping[int, PartitionFailure | Gap]
) -> ControllerResult[None]:
    """Store failures and gaps by partition, unless the topic has been promoted or copied again."""
    current = find_mirror_topic(image, topic.name)
    if current is None or current.topic_id != topic.topic_id or current.state in PROMOTED_STATES:
        return ControllerResult([], None)
    failures, starts, warning = dict(current.failures), list(current.start_offsets), current.warning
    gap_ends = [current.get_gap_end(index) for index in range(current.partition_count)]
    for index, incident in incidents.items():
        if isinstance(incident, Gap):
            # A group below this offset had lost records before the gap. After an earlier gap, it still needs a warning.
            if incident.previous_log_start_offset > max(starts[index], gap_ends[index]):
                starts[index] = incident.previous_log_start_offset
            gap_ends[index], warning = max(gap_ends[index], incident.end_offset), incident.warning or warning
        else:
            failures.setdefault(index, incident._replace(message=incident.message[:MAX_FAILURE_LENGTH]))
    changed = current._replace(
        failures=failures, start_offsets=tuple(starts), gap_ends=tuple(gap_ends), warning=warning
    )
    return ControllerResult(store_topic(image, changed), None)


def plan_reservation(
    image: MetadataImage, source_epochs: Mapping[tuple[bytes, int], int], producer_id: int, node_id: int
) -> ControllerResult[None]:
    """Raise leader epochs above the source's, and the next producer id above `producer_id`, which may be -1."""
    records: list[object] = []
    for (topic_id, index), epoch in source_epochs.items():
        topic = image.topics_by_id.get(topic_id)
        if topic is not None and topic.partitions[index].leader_epoch <= epoch:
            records.append(_set_leader_epoch(topic, index, epoch + RESERVED_EPOCHS))
    if producer_id >= max(0, image.next_producer_id):
        records += plan_allocate_block(image, node_id, producer_id + RESERVED_PRODUCER_IDS).records
    return ControllerResult(records, None)
