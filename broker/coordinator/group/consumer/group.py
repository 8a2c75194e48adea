"""Persistent state of a consumer group, and the indexes derived from it.

The group epoch is bumped when membership, subscriptions or topic metadata change. The assignment epoch is the group
epoch that the target assignment was computed for. A member's epoch advances to the assignment epoch once the member has
revoked the partitions that are not in its target assignment.

The persistent state changes only when records are replayed. The request handlers in the
`manager` module create those records and schedule the timeouts.

Mirrors Kafka's ConsumerGroup and ModernGroup.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Set
from enum import Enum
from typing import ClassVar, NamedTuple

from odradek._compiled import mypyc_attr
from odradek.broker.coordinator.errors import (
    IllegalGeneration,
    NonEmptyGroup,
    StaleMemberEpoch,
    UnknownMemberId,
    UnsupportedVersion,
)
from odradek.broker.coordinator.group.commits import CommitRequest
from odradek.broker.coordinator.group.consumer.member import (
    EMPTY_ASSIGNMENT,
    ConsumerGroupMember,
    MemberAssignment,
    MemberState,
)
from odradek.broker.coordinator.group.consumer.metadata_hash import find_existing_topics
from odradek.broker.coordinator.group.consumer_protocol import CONSUMER_PROTOCOL_TYPE
from odradek.broker.metadata.image import MetadataImage, TopicImage

MAX_CACHED_SUBSCRIPTIONS, MAX_CACHED_TOPIC_NAMES = 64, 50_000
"""Limits on each group's `_topic_id_cache`: the number of entries, and the total number of topic names in them."""

INITIAL_GROUP_EPOCH = 1
"""Epoch of a new, empty group. The first join bumps it to 2."""


class ConsumerGroupState(Enum):
    """Consumer group state. The values are the names reported to clients."""

    EMPTY = "Empty"
    NOT_READY = "NotReady"  # streams groups only
    ASSIGNING = "Assigning"
    RECONCILING = "Reconciling"
    STABLE = "Stable"
    DEAD = "Dead"


class ResolvedRegex(NamedTuple):
    """The topics that a regex matched.

    `version` is the metadata log offset of the image that was searched, and `timestamp_ms` is the time of the search.
    """

    topics: frozenset[str] = frozenset()
    version: int = 0
    timestamp_ms: int = 0


EMPTY_RESOLVED_REGEX = ResolvedRegex()


@mypyc_attr(allow_interpreted_subclasses=True)
class ConsumerGroup:
    """A group that uses the consumer protocol (KIP-848).

    Args:
        group_id: The group's id. The new group has no members and is at INITIAL_GROUP_EPOCH.
    """

    protocol_type: ClassVar[str] = CONSUMER_PROTOCOL_TYPE
    group_type: ClassVar[str] = "consumer"

    def __init__(self, group_id: str) -> None:
        self.group_id = group_id
        self.epoch = INITIAL_GROUP_EPOCH
        self.metadata_hash = 0
        self.assignment_epoch = INITIAL_GROUP_EPOCH
        # When the target assignment was computed, in milliseconds since the Unix epoch, or 0 if unknown.
        self.assignment_timestamp_ms = 0
        self.members: dict[str, ConsumerGroupMember] = {}
        self.target_assignments: dict[str, MemberAssignment] = {}
        self.static_members: dict[str, str] = {}
        self.resolved_regexes: dict[str, ResolvedRegex] = {}
        self.has_legacy_partition_metadata = False
        # Derived from the members.
        self._topic_name_counts: Counter[str] = Counter()
        self.regex_counts: Counter[str] = Counter()
        self.assignor_counts: Counter[str] = Counter()
        self.classic_protocol_counts: Counter[str] = Counter()
        self.classic_member_count = 0
        self._owners: dict[bytes, dict[int, str]] = {}  # member id by topic id and partition
        # (topic names, regex) -> (`image.topics_by_name`, resolved regex, the topic ids computed from those two).
        self._topic_id_cache: dict[
            tuple[frozenset[str], str | None], tuple[Mapping[str, TopicImage], ResolvedRegex, frozenset[bytes]]
        ] = {}
        # Not persisted. Group epoch of the last topic metadata refresh, or None if a refresh is needed.
        self.metadata_refresh_epoch: int | None = None
        # Not persisted. The partitions of the latest target assignment, by topic id. Their memory stays reserved when a
        # member leaves, so that the others can take them over at the limit.
        self.reserved_partition_counts: Mapping[bytes, int] = {}
        # Not persisted. When the state budget rejected the latest assignment, or 0 if it was admitted.
        self.assignment_rejected_ms = 0

    def __repr__(self) -> str:
        return (
            f"ConsumerGroup({self.group_id!r}, {self.state.value}, epoch={self.epoch}, "
            f"assignment={self.assignment_epoch}, members={len(self.members)})"
        )

    # -- state ------------------------------------------------------------------------------------------------------

    @property
    def state(self) -> ConsumerGroupState:
        """The group state, derived from the epochs."""
        if not self.members:
            return ConsumerGroupState.EMPTY
        if self.epoch > self.assignment_epoch:
            return ConsumerGroupState.ASSIGNING
        if all(member.is_reconciled_to(self.assignment_epoch) for member in self.members.values()):
            return ConsumerGroupState.STABLE
        return ConsumerGroupState.RECONCILING

    @property
    def is_empty(self) -> bool:
        """Whether the group has no members."""
        return not self.members

    @property
    def needs_metadata_refresh(self) -> bool:
        """Whether the next heartbeat must check the subscribed topics for metadata changes.

        A refresh sets `metadata_refresh_epoch` to the bumped group epoch before that epoch is written. If the write
        fails, the group epoch stays lower, so the refresh is repeated.
        """
        return self.metadata_refresh_epoch is None or self.epoch < self.metadata_refresh_epoch

    def has_owner(self, topic_id: bytes, partition: int) -> bool:
        """Return whether a partition is assigned to a member, or a member has yet to revoke it.

        The result is unreliable for what several members may hold: standby tasks and the partitions of share groups.
        """
        return partition in self._owners.get(topic_id, ())

    # -- members ----------------------------------------------------------------------------------------------------

    def get_member(self, member_id: str) -> ConsumerGroupMember:
        """Return a member, or raise UnknownMemberId."""
        member = self.members.get(member_id)
        if member is None:
            raise UnknownMemberId(f"Member {member_id} is not a member of group {self.group_id}.")
        return member

    def static_member(self, instance_id: str | None) -> ConsumerGroupMember | None:
        """Return the member with this instance id, or None."""
        member_id = None if instance_id is None else self.static_members.get(instance_id)
        return None if member_id is None else self.members.get(member_id)

    def target_assignment(self, member: ConsumerGroupMember) -> MemberAssignment:
        """Return a member's target assignment. A restarted static member gets the target of its old member id."""
        member_id = member.member_id
        if member.instance_id is not None:
            member_id = self.static_members.get(member.instance_id, member_id)
        return self.target_assignments.get(member_id, EMPTY_ASSIGNMENT)

    def update_member(self, member: ConsumerGroupMember) -> None:
        """Add or replace a member and update the derived indexes."""
        old = self.members.get(member.member_id)
        if old is not None:
            self._remove_instance_id(old)
        self.members[member.member_id] = member
        if old is None or not old.has_same_subscription(member):
            if old is not None:
                self._update_counts(old, -1)
            self._update_counts(member, 1)
        if (
            old is None
            or old.assigned is not member.assigned
            or old.pending_revocation is not member.pending_revocation
        ):
            if old is not None:
                self._release_partitions(old)
            for assignment in (member.assigned, member.pending_revocation):
                for topic_id, epochs in assignment.items():
                    self._owners.setdefault(topic_id, {}).update(dict.fromkeys(epochs, member.member_id))
        if member.instance_id is not None:
            self.static_members[member.instance_id] = member.member_id

    def remove_member(self, member_id: str) -> None:
        """Remove a member, if present."""
        old = self.members.pop(member_id, None)
        if old is None:
            return
        self._update_counts(old, -1)
        self._release_partitions(old)
        self._remove_instance_id(old)
        if not self.members:
            self.reserved_partition_counts = {}

    def _remove_instance_id(self, member: ConsumerGroupMember) -> None:
        if member.instance_id is not None and self.static_members.get(member.instance_id) == member.member_id:
            del self.static_members[member.instance_id]

    def _release_partitions(self, member: ConsumerGroupMember) -> None:
        for assignment in (member.assigned, member.pending_revocation):
            for topic_id, epochs in assignment.items():
                owners = self._owners.get(topic_id)
                if owners is None:
                    continue
                for partition in epochs:
                    # In a compacted log, the record of the next owner can precede this member's release.
                    if owners.get(partition) == member.member_id:
                        del owners[partition]
                if not owners:
                    del self._owners[topic_id]

    def _update_counts(self, member: ConsumerGroupMember, delta: int) -> None:
        if delta > 0:
            self._topic_name_counts.update(member.topic_names)  # several times faster
        else:
            _adjust_counts(self._topic_name_counts, member.topic_names, delta)
            # No limit covers a former subscription, and a dict keeps its table when entries are removed.
            self._topic_id_cache.pop((member.topic_names, member.topic_regex), None)
            if len(member.topic_names) > len(self._topic_name_counts):
                self._topic_name_counts = Counter(self._topic_name_counts)
        if member.topic_regex:
            _adjust_counts(self.regex_counts, (member.topic_regex,), delta)
        if member.server_assignor is not None:
            _adjust_counts(self.assignor_counts, (member.server_assignor,), delta)
        if member.classic_info is not None:
            self.classic_member_count += delta
            _adjust_counts(self.classic_protocol_counts, (name for name, _ in member.classic_info.protocols), delta)

    # -- subscriptions ----------------------------------------------------------------------------------------------

    def subscribed_topics(
        self, excluding: Iterable[ConsumerGroupMember] = (), including: ConsumerGroupMember | None = None
    ) -> Set[str]:
        """Return all topics subscribed to by name or regex, optionally after a membership change.

        Args:
            excluding: Members to treat as removed.
            including: A member to treat as added.
        """
        name_counts, regex_counts = dict(self._topic_name_counts), Counter(self.regex_counts)
        added_names = frozenset() if including is None else including.topic_names
        for member in excluding:
            _adjust_counts(name_counts, member.topic_names - added_names, -1)
            regex_counts.subtract((member.topic_regex,) if member.topic_regex else ())
        if including is not None and including.topic_regex:
            regex_counts[including.topic_regex] += 1
        return added_names.union(
            name_counts,
            *(
                self.resolved_regexes[r].topics
                for r, count in regex_counts.items()
                if count > 0 and r in self.resolved_regexes
            ),
        )

    @property
    def subscribed_topic_names(self) -> frozenset[str]:
        """The topics that members subscribe to by name."""
        return frozenset(self._topic_name_counts)

    def is_subscribed_to(self, topic: str) -> bool:
        """Return whether any member subscribes to the topic."""
        return topic in self._topic_name_counts or any(
            topic in resolved.topics for resolved in self.resolved_regexes.values()
        )

    def on_topics_changed(self, topic_names: frozenset[str]) -> None:
        """Refresh the topic metadata on the next heartbeat if the group subscribes to one of these topics."""
        if any(map(self.is_subscribed_to, topic_names)):
            self.metadata_refresh_epoch = None

    def assignment_key(self, topic: str, topic_id: bytes) -> bytes:
        """Return the key under which the members' assignments hold the partitions of a topic."""
        return topic_id

    def subscribed_topic_ids(self, member: ConsumerGroupMember, image: MetadataImage) -> frozenset[bytes]:
        """Return the ids of the existing topics that a member subscribes to."""
        names = member.topic_names
        resolved = (
            self.resolved_regexes.get(member.topic_regex, EMPTY_RESOLVED_REGEX)
            if member.topic_regex
            else EMPTY_RESOLVED_REGEX
        )
        topics = image.topics_by_name
        cache_key = names, member.topic_regex
        entry = self._topic_id_cache.get(cache_key)
        # A new metadata image reuses the objects that did not change, so comparing with `is` detects a stale entry.
        if entry is None or entry[0] is not topics or entry[1] is not resolved:
            cache = self._topic_id_cache
            if (
                len(cache) >= MAX_CACHED_SUBSCRIPTIONS
                or sum(len(cached_names) for cached_names, _ in cache) > MAX_CACHED_TOPIC_NAMES
            ):
                cache.clear()
            existing = find_existing_topics(names, topics) + find_existing_topics(resolved.topics, topics)
            ids = frozenset(topics[name].topic_id for name in existing)
            entry = topics, resolved, ids
            stored = self.members.get(member.member_id)
            if stored is not None and stored.has_same_subscription(member):  # otherwise its write may still fail
                cache[cache_key] = entry
        return entry[2]

    def preferred_assignor(self, old: ConsumerGroupMember | None, new: ConsumerGroupMember, default: str) -> str:
        """Return the most requested assignor, assuming that member `old` is replaced by `new`."""
        counts = Counter(self.assignor_counts)
        if old is not None and old.server_assignor is not None:
            counts[old.server_assignor] -= 1
        if new.server_assignor is not None:
            counts[new.server_assignor] += 1
        name, count = max(counts.items(), key=lambda entry: entry[1], default=(default, 0))
        return name if count > 0 else default

    # -- classic members --------------------------------------------------------------------------------------------

    def supports_classic_protocols(self, protocol_type: str, protocol_names: Iterable[str]) -> bool:
        """Return whether a classic member with these protocols is compatible with the group."""
        if protocol_type != CONSUMER_PROTOCOL_TYPE:
            return False
        return any(self.classic_protocol_counts[name] == self.classic_member_count for name in protocol_names)

    def all_members_classic_except(self, leaving: Iterable[ConsumerGroupMember]) -> bool:
        """Return whether all members other than `leaving` use the classic protocol."""
        leaving_members = list(leaving)
        remaining_classic_count = self.classic_member_count - sum(
            member.classic_info is not None for member in leaving_members
        )
        return remaining_classic_count == len(self.members) - len(leaving_members)

    def is_waiting_on_unreleased_partition(self, member: ConsumerGroupMember) -> bool:
        """Return whether another member still owns a partition in this member's target."""
        if member.state is not MemberState.UNRELEASED_PARTITIONS:
            return False
        return any(
            partition not in member.assigned.get(topic_id, {}) and self.has_owner(topic_id, partition)
            for topic_id, partitions in self.target_assignments.get(member.member_id, EMPTY_ASSIGNMENT).items()
            for partition in partitions
        )

    # -- validation --

    def validate_offset_commit(self, request: CommitRequest, is_transactional: bool) -> None:
        """Validate the sender of an offset commit.

        An older member epoch is accepted for partitions that the member already owned in that epoch.

        Raises:
            UnknownMemberId: The member does not exist.
            StaleMemberEpoch: The epoch of a KIP-848 member is invalid.
            IllegalGeneration: The generation of a classic member is invalid.
            UnsupportedVersion: A KIP-848 member used OffsetCommit before v9.
        """
        member_id, epoch = request.member_id, request.generation_id
        if epoch < 0 and self.is_empty:
            return
        if is_transactional and epoch == -1 and not member_id and request.group_instance_id is None:
            return
        member = self.get_member(member_id)
        error_type = IllegalGeneration if member.classic_info is not None else StaleMemberEpoch
        if not is_transactional and member.classic_info is None and not request.supports_member_epochs:
            raise UnsupportedVersion(
                "OffsetCommit version 9 or above must be used by members using the consumer group protocol"
            )
        if epoch > member.epoch:
            raise error_type(f"Received member epoch {epoch} is newer than current member epoch {member.epoch}.")
        if epoch == member.epoch:
            return
        for (_, topic, partition), committed in request.offsets:
            assigned_at_epoch = member.assignment_epoch_for(self.assignment_key(topic, committed.topic_id), partition)
            if assigned_at_epoch is None or epoch < assigned_at_epoch:
                raise error_type(f"Received member epoch {epoch} is older than that of partition {partition}.")

    def validate_offset_fetch(self, *, member_id: str | None, epoch: int) -> None:
        """Validate the member id and epoch of an offset fetch, if it has them.

        Raises:
            UnknownMemberId: The member does not exist.
            StaleMemberEpoch: The epoch of a KIP-848 member is not current.
            IllegalGeneration: The generation of a classic member is not current.
        """
        if member_id is None and epoch < 0:
            return
        member = self.get_member(member_id or "")
        if epoch != member.epoch:
            error_type = IllegalGeneration if member.classic_info is not None else StaleMemberEpoch
            raise error_type(
                f"The received member epoch {epoch} does not match the expected member epoch {member.epoch}."
            )

    def validate_delete_group(self) -> None:
        """Raise NonEmptyGroup if the group has members."""
        if not self.is_empty:
            raise NonEmptyGroup


def _adjust_counts(counter: dict[str, int], names: Iterable[str], delta: int) -> None:
    for name in names:  # Counter's __missing__ and __delitem__ are too slow for large subscriptions
        if (count := counter.get(name, 0) + delta) > 0:
            counter[name] = count
        else:
            counter.pop(name, None)
