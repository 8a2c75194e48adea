"""Mirrors and their topics, and how they are stored as config resources in the metadata.

Config records need no new record type, so older releases and Kafka can still replay the metadata log.
A resource that cannot be decoded counts as missing, because an exception in a metadata listener stops the controller.
`odradek repair` can leave such a resource behind.
"""

from collections.abc import Mapping
from enum import StrEnum
from functools import cached_property
from typing import NamedTuple

from odradek.broker.metadata.image import MIRROR_RESOURCE, MIRROR_TOPIC_RESOURCE, MetadataImage, TopicImage

_STATE = "mirror.state"
_SOURCE_CLUSTER_ID = "mirror.source.cluster.id"
_FAILURE_PREFIX = "failure."
_NUMBERS_PER_VALUE = 1_000  # a config value has at most 32,767 bytes


class MirrorState(StrEnum):
    """The state of a mirror, of a mirror topic or of a partition. Most names are from KIP-1279."""

    MIRRORING = "MIRRORING"
    PAUSED = "PAUSED"
    DRAINING = "DRAINING"
    """A planned promotion is waiting for the source to become quiet. Copying continues."""
    STOPPING = "STOPPING"
    """Copying has ended permanently, and the partitions are being prepared for producers."""
    STOPPED = "STOPPED"
    """Promoted."""
    FAILED = "FAILED"
    """Only of a partition: it has diverged from the source, and waits for an operator."""
    SOURCE_DELETED = "SOURCE_DELETED"
    """Only of a partition, and never stored: the source no longer has the topic. The copy is kept."""

    @cached_property
    def is_copying(self) -> bool:
        """Whether the source is being followed."""
        return self in (MirrorState.MIRRORING, MirrorState.DRAINING)


class FailureKind(StrEnum):
    """How a partition has diverged from the source."""

    TRUNCATED = "truncated"
    TOPIC_RECREATED = "topic_recreated"
    MARKER_LOST = "marker_lost"
    INVALID_DATA = "invalid_data"


class PartitionFailure(NamedTuple):
    """Why a partition has stopped. The message is a sentence for the operator."""

    kind: FailureKind
    message: str


class Gap(NamedTuple):
    """Records that the source removed before they were copied. See `gap_ends` and `warning` of MirrorTopic."""

    end_offset: int = 0
    previous_log_start_offset: int = 0
    warning: str = ""


class MirrorDefinition(NamedTuple):
    """A mirror. Its state decides whether new topics are added; each topic has its own state.

    Attributes:
        configs: The `mirror.*` settings and the client properties of the source, including secrets.
    """

    name: str
    state: MirrorState
    source_cluster_id: str
    configs: Mapping[str, str]

    def __repr__(self) -> str:
        return f"MirrorDefinition({self.name}, {self.state})"

    def encode(self) -> dict[str, str]:
        """Return the stored form."""
        return {**self.configs, _STATE: self.state.value, _SOURCE_CLUSTER_ID: self.source_cluster_id}


class MirrorTopic(NamedTuple):
    """A topic of a mirror. The entry outlives its topic, so that a promoted and deleted topic is not copied again.

    Attributes:
        topic_id: The id at the destination, which differs from the source's.
        start_offsets: By partition. Records below these offsets need not be copied.
        failures: The partitions that wait for an operator.
        final_lags: By partition, once drained or STOPPED: the last known number of uncopied offsets, or -1.
        created_ms: When the copy began, in epoch milliseconds.
        gap_ends: By partition, if any: the latest log start offset of the source that has overtaken the copy, or 0.
        warning: Why a gap may affect applications. It stays until the topic is copied again.
    """

    name: str
    mirror: str
    state: MirrorState
    topic_id: bytes
    source_topic_id: bytes
    start_offsets: tuple[int, ...]
    failures: Mapping[int, PartitionFailure] = {}
    final_lags: tuple[int, ...] = ()
    created_ms: int = 0
    gap_ends: tuple[int, ...] = ()
    warning: str = ""

    @property
    def partition_count(self) -> int:
        """The number of mirrored partitions."""
        return len(self.start_offsets)

    def find_image(self, image: MetadataImage) -> TopicImage | None:
        """Return the destination topic, or None if it has been deleted."""
        return image.topics_by_id.get(self.topic_id)

    def get_gap_end(self, index: int) -> int:
        """Return a partition's element of `gap_ends`."""
        return self.gap_ends[index] if index < len(self.gap_ends) else 0

    def encode(self) -> dict[str, str]:
        """Return the stored form."""
        return {
            "mirror": self.mirror,
            "state": self.state.value,
            "topic.id": self.topic_id.hex(),
            "source.topic.id": self.source_topic_id.hex(),
            "created.ms": str(self.created_ms),
            "warning": self.warning,
            **_encode_numbers("gap.ends", self.gap_ends),
            **_encode_numbers("start.offsets", self.start_offsets),
            **_encode_numbers("final.lags", self.final_lags),
            **{f"{_FAILURE_PREFIX}{index}": " ".join(failure) for index, failure in self.failures.items()},
        }


def find_mirror(image: MetadataImage, name: str) -> MirrorDefinition | None:
    """Return a mirror, or None if it does not exist."""
    values = dict(image.configs.get((MIRROR_RESOURCE, name), {}))
    try:
        return MirrorDefinition(name, MirrorState(values.pop(_STATE)), values.pop(_SOURCE_CLUSTER_ID), values)
    except (KeyError, ValueError):
        return None


def find_mirror_topic(image: MetadataImage, name: str) -> MirrorTopic | None:
    """Return the entry for a topic name, or None if no mirror has one."""
    try:
        return _decode_topic(name, image.configs[MIRROR_TOPIC_RESOURCE, name])
    except (KeyError, ValueError):
        return None


def _decode_topic(name: str, values: Mapping[str, str]) -> MirrorTopic:
    failures = {}
    for key, text in values.items():
        kind, _, message = text.partition(" ")
        if key.startswith(_FAILURE_PREFIX) and kind in list(FailureKind):  # earlier releases stopped for more reasons
            failures[int(key.removeprefix(_FAILURE_PREFIX))] = PartitionFailure(FailureKind(kind), message)
    return MirrorTopic(
        name=name,
        mirror=values["mirror"],
        state=MirrorState(values["state"]),
        topic_id=bytes.fromhex(values["topic.id"]),
        source_topic_id=bytes.fromhex(values["source.topic.id"]),
        start_offsets=_decode_numbers("start.offsets", values),
        failures=failures,
        final_lags=_decode_numbers("final.lags", values),
        created_ms=int(values.get("created.ms", 0)),
        gap_ends=_decode_numbers("gap.ends", values),
        warning=values.get("warning", ""),
    )


def _encode_numbers(prefix: str, numbers: tuple[int, ...]) -> dict[str, str]:
    return {
        f"{prefix}.{start}": ",".join(map(str, numbers[start : start + _NUMBERS_PER_VALUE]))
        for start in range(0, len(numbers), _NUMBERS_PER_VALUE)
    }


def _decode_numbers(prefix: str, values: Mapping[str, str]) -> tuple[int, ...]:
    numbers: list[int] = []
    while text := values.get(f"{prefix}.{len(numbers)}"):
        numbers += map(int, text.split(","))
    return tuple(numbers)
