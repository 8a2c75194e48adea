"""Version-independent ConsumerGroupHeartbeat request and result, and request validation."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from odradek.broker.coordinator.errors import InvalidRequest, UnsupportedAssignor
from odradek.broker.coordinator.group.consumer.member import (
    LEAVE_GROUP_MEMBER_EPOCH,
    LEAVE_GROUP_STATIC_MEMBER_EPOCH,
    MemberAssignment,
)
from odradek.config.constants import ANONYMOUS_PRINCIPAL

MAX_SUBSCRIBED_TOPICS: Final = 50_000
"""A subscription is applied in one step on the event loop, and stored in one record."""
JOIN_GROUP_MEMBER_EPOCH: Final = 0
"""Member epoch sent to join a group, or to rejoin after being fenced."""


class ConsumerHeartbeatRequest:
    """A ConsumerGroupHeartbeat request. A field is None if it is unchanged since the previous heartbeat.

    Args:
        may_describe_topic: Restricts the topics that regexes match if this request starts their resolution. None allows
            all topics.
    """

    def __init__(
        self,
        group_id: str,
        member_id: str,
        epoch: int,
        *,
        instance_id: str | None = None,
        rack_id: str | None = None,
        rebalance_timeout_ms: int | None = None,
        topic_names: frozenset[str] | None = None,
        topic_regex: str | None = None,
        server_assignor: str | None = None,
        owned_partitions: MemberAssignment | None = None,
        client_id: str = "",
        client_host: str = "",
        may_describe_topic: Callable[[str], bool] | None = None,
        principal: str = ANONYMOUS_PRINCIPAL,
    ) -> None:
        self.group_id = group_id
        self.member_id = member_id
        self.epoch = epoch
        self.instance_id = instance_id
        self.rack_id = rack_id
        self.rebalance_timeout_ms = rebalance_timeout_ms
        self.topic_names = topic_names
        self.topic_regex = topic_regex
        self.server_assignor = server_assignor
        self.owned_partitions = owned_partitions
        self.client_id = client_id
        self.client_host = client_host
        self.may_describe_topic = may_describe_topic
        self.principal = principal

    @property
    def is_full_request(self) -> bool:
        """Whether the rebalance timeout, subscription and owned partitions are all present.

        A member sends all of them when it joins and after an error or a lost response.
        """
        has_subscription = self.topic_names is not None or self.topic_regex is not None
        return self.rebalance_timeout_ms is not None and has_subscription and self.owned_partitions is not None


class ConsumerHeartbeatResult:
    """A ConsumerGroupHeartbeat response. `assignment` is None if it is unchanged."""

    def __init__(
        self, member_id: str, epoch: int, heartbeat_interval_ms: int = 0, assignment: MemberAssignment | None = None
    ) -> None:
        self.member_id = member_id
        self.epoch = epoch
        self.heartbeat_interval_ms = heartbeat_interval_ms
        self.assignment = assignment


def validate_heartbeat(
    request: ConsumerHeartbeatRequest, assignors: Sequence[str], *, requires_member_id: bool
) -> None:
    """Validate a heartbeat before its group is looked up.

    The check order and messages match Kafka's GroupCoordinatorService.throwIfConsumerGroupHeartbeatRequestIsInvalid.

    Args:
        assignors: Names of the enabled server-side assignors.
        requires_member_id: True for v1 and later, where clients generate their own member ids.

    Raises:
        InvalidRequest: A field is missing or invalid.
        UnsupportedAssignor: The requested assignor is not enabled.
    """
    if requires_member_id or request.epoch > JOIN_GROUP_MEMBER_EPOCH or request.epoch == LEAVE_GROUP_MEMBER_EPOCH:
        ensure_not_blank(request.member_id, "MemberId can't be empty.")
    ensure_not_blank(request.group_id, "GroupId can't be empty.")
    ensure_not_blank(request.instance_id, "InstanceId can't be empty.")
    ensure_not_blank(request.rack_id, "RackId can't be empty.")
    _check_subscription_size(request)
    if request.epoch == JOIN_GROUP_MEMBER_EPOCH:
        if request.rebalance_timeout_ms is None:
            raise InvalidRequest("RebalanceTimeoutMs must be provided in first request.")
        if request.owned_partitions is None or request.owned_partitions:
            raise InvalidRequest("TopicPartitions must be empty when (re-)joining.")
        if request.topic_names is None and request.topic_regex is None:
            raise InvalidRequest(
                "Either SubscribedTopicNames or SubscribedTopicRegex must be non-null when (re-)joining."
            )
    elif request.epoch == LEAVE_GROUP_STATIC_MEMBER_EPOCH:
        if request.instance_id is None:
            raise InvalidRequest("InstanceId can't be null.")
    elif request.epoch < LEAVE_GROUP_STATIC_MEMBER_EPOCH:
        raise InvalidRequest("MemberEpoch is invalid.")
    if request.server_assignor is not None and request.server_assignor not in assignors:
        raise UnsupportedAssignor(
            f"ServerAssignor {request.server_assignor} is not supported. Supported assignors: {', '.join(assignors)}."
        )


def validate_share_heartbeat(request: ConsumerHeartbeatRequest) -> None:
    """Validate a ShareGroupHeartbeat request before its group is looked up.

    Args:
        request: The heartbeat, which has only the fields of share groups.

    Raises:
        InvalidRequest: A field is missing or invalid.
    """
    ensure_not_blank(request.member_id, "MemberId can't be empty.")
    ensure_not_blank(request.group_id, "GroupId can't be empty.")
    ensure_not_blank(request.rack_id, "RackId can't be empty.")
    _check_subscription_size(request)
    if request.epoch == JOIN_GROUP_MEMBER_EPOCH and not request.topic_names:
        raise InvalidRequest("SubscribedTopicNames must be set in first request.")
    if request.epoch < LEAVE_GROUP_MEMBER_EPOCH:
        raise InvalidRequest("MemberEpoch is invalid.")


def _check_subscription_size(request: ConsumerHeartbeatRequest) -> None:
    if len(request.topic_names or ()) > MAX_SUBSCRIBED_TOPICS:
        raise InvalidRequest(f"SubscribedTopicNames can't have more than {MAX_SUBSCRIBED_TOPICS} topics.")


def ensure_not_blank(text: str | None, reason: str) -> None:
    """Raise InvalidRequest with `reason` if `text` is present but has only whitespace."""
    if text is not None and not text.strip():
        raise InvalidRequest(reason)
