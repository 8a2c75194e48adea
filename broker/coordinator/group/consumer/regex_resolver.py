"""Resolution of regex subscriptions to topic names.

A heartbeat starts a resolution if a regex is new, topics were created, ACLs changed or the refresh interval has
elapsed. Each group runs one resolution at a time, at most once every ten seconds. It considers only the topics that the
sender of that heartbeat may describe.

Matching runs in an executor. The result is then queued like a request on the group's shard (the in-memory state for one
partition of `__consumer_offsets`). The shard stores it and bumps the group epoch if the matched topics changed.

Mirrors Kafka's TopicRegexResolver and GroupMetadataManager.maybeUpdateRegularExpressions and
handleRegularExpressionsResult. See also docs/design/adr/0010-re2-for-client-patterns.md.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Coroutine, Iterable, Mapping, Sequence
from enum import Enum
from sys import getsizeof
from typing import Any

from odradek.broker.coordinator.errors import CoordinatorNotAvailable, InvalidRegularExpression
from odradek.broker.coordinator.group.classic.requests import JoinRequest
from odradek.broker.coordinator.group.consumer.context import ConsumerGroupContext
from odradek.broker.coordinator.group.consumer.group import EMPTY_RESOLVED_REGEX, ConsumerGroup, ResolvedRegex
from odradek.broker.coordinator.group.consumer.member import ConsumerGroupMember
from odradek.broker.coordinator.group.consumer.records import group_epoch_record, regex_record, regex_tombstone
from odradek.broker.coordinator.group.consumer.requests import ConsumerHeartbeatRequest
from odradek.broker.coordinator.group.sizes import ENTRY_BYTES
from odradek.broker.coordinator.runtime import regex
from odradek.broker.coordinator.runtime.budget import admit_state
from odradek.broker.coordinator.runtime.interfaces import CoordinatorRecord, CoordinatorResult, SubmitOperation
from odradek.broker.runtime.slicing import sliced
from odradek.broker.runtime.state_budget import StateKind

logger = logging.getLogger(__name__)

REFRESH_MIN_INTERVAL_MS = 10_000


def compile_topic_regex(expression: str) -> Any:
    """Compile a subscription regex, or raise InvalidRegularExpression."""
    return regex.compile_regex(expression, "SubscribedTopicRegex")


def match_topics(expressions: Iterable[str], topics: Sequence[str]) -> dict[str, frozenset[str]]:
    """Return the topics that each regex fully matches. An invalid regex matches nothing."""
    matches: dict[str, frozenset[str]] = {}
    for expression in expressions:
        try:
            fullmatch = compile_topic_regex(expression).fullmatch
        except InvalidRegularExpression:
            matches[expression] = frozenset()
        else:
            matches[expression] = frozenset(topic for topic in topics if fullmatch(topic) is not None)
    return matches


class RegexChange(Enum):
    """Effect of a heartbeat on the member's subscribed regex."""

    NONE = 0
    CHANGED_UNRESOLVED = 1
    """The regex changed and has not been resolved yet."""
    CHANGED_RESOLVED = 2
    """The regex was removed, or changed to one whose topics are already known."""


class TopicRegexResolver:
    """Keeps the resolved regexes of one shard's groups up to date."""

    def __init__(
        self,
        groups: Mapping[str, ConsumerGroup],
        context: ConsumerGroupContext,
        spawn: Callable[[str, Coroutine[Any, Any, None]], object],
        submit: SubmitOperation,
    ) -> None:
        self._groups = groups
        self._context = context
        self._spawn = spawn
        self._submit = submit
        self._resolving_group_ids: set[str] = set()

    def update_subscription(
        self,
        group: ConsumerGroup,
        old: ConsumerGroupMember,
        new: ConsumerGroupMember,
        records: list[CoordinatorRecord],
        request: ConsumerHeartbeatRequest | JoinRequest,
    ) -> RegexChange:
        """Apply a member's regex change and start a resolution if one is due.

        Args:
            group: The member's group, before the update is applied to it.
            old: The member before the request.
            new: The member after the request.
            records: Receives the records that the change requires.
            request: Determines which topics may match, and the principal that is charged for them.

        Raises:
            InvalidRegularExpression: The new regex does not compile.
        """
        change = RegexChange.NONE
        is_new_regex = False
        if old.topic_regex != new.topic_regex:
            change, is_new_regex = self._apply_regex_change(group, old.topic_regex, new.topic_regex, records)
        if is_new_regex or group.regex_counts:
            self._resolve_if_due(group, old, new, request, is_new_regex=is_new_regex)
        return change

    def _apply_regex_change(
        self, group: ConsumerGroup, old_regex: str | None, new_regex: str | None, records: list[CoordinatorRecord]
    ) -> tuple[RegexChange, bool]:
        """Delete the old regex if no other member uses it, and validate the new one.

        Returns:
            The kind of change, and whether this is the first member to use the new regex.
        """
        if old_regex and group.regex_counts[old_regex] == 1:
            records.append(regex_tombstone(group.group_id, old_regex))
        if not new_regex:
            return (RegexChange.CHANGED_RESOLVED if old_regex else RegexChange.CHANGED_UNRESOLVED), False
        if not group.regex_counts[new_regex]:
            compile_topic_regex(new_regex)
            return RegexChange.CHANGED_UNRESOLVED, True
        return (
            RegexChange.CHANGED_RESOLVED if new_regex in group.resolved_regexes else RegexChange.CHANGED_UNRESOLVED
        ), False

    def _resolve_if_due(
        self,
        group: ConsumerGroup,
        old: ConsumerGroupMember,
        new: ConsumerGroupMember,
        request: ConsumerHeartbeatRequest | JoinRequest,
        *,
        is_new_regex: bool,
    ) -> None:
        if group.group_id in self._resolving_group_ids:
            return
        regex_counts = group.regex_counts.copy()
        regex_counts.subtract([old.topic_regex] if old.topic_regex else [])
        regex_counts.update([new.topic_regex] if new.topic_regex else [])
        subscribed_regexes = frozenset(expression for expression, count in regex_counts.items() if count > 0)
        last_resolution = next(iter(group.resolved_regexes.values()), None)
        age_ms = None if last_resolution is None else self._context.now_ms() - last_resolution.timestamp_ms
        if not subscribed_regexes or (age_ms is not None and 0 <= age_ms <= REFRESH_MIN_INTERVAL_MS):
            return
        if (
            is_new_regex
            or last_resolution is None
            or age_ms is None
            or len(subscribed_regexes) != len(group.resolved_regexes)
            or last_resolution.version < self._context.regex_refresh_offset
            or not 0 <= age_ms <= self._context.config.regex_refresh_interval_ms
        ):
            self._resolving_group_ids.add(group.group_id)
            self._spawn(
                f"regexes-{group.group_id}",
                self._resolve_in_turn(
                    group.group_id, request.principal, subscribed_regexes, request.may_describe_topic
                ),
            )

    async def _resolve_in_turn(
        self,
        group_id: str,
        principal: str,
        expressions: Collection[str],
        may_describe_topic: Callable[[str], bool] | None,
    ) -> None:
        try:
            async with self._context.take_turn(principal, sum(map(getsizeof, (group_id, *expressions)))):
                await self._resolve(group_id, principal, expressions, may_describe_topic)
        except CoordinatorNotAvailable:  # the next heartbeat retries
            self._resolving_group_ids.discard(group_id)

    async def _resolve(
        self,
        group_id: str,
        principal: str,
        expressions: Iterable[str],
        may_describe_topic: Callable[[str], bool] | None,
    ) -> None:
        image = self._context.image()
        topics = list(image.topics_by_name)
        metadata_offset, now_ms = self._context.metadata_offset(), self._context.now_ms()

        def compute() -> tuple[frozenset[str], list[CoordinatorRecord]]:
            matches = match_topics(expressions, topics)
            return frozenset().union(*matches.values()), [
                regex_record(group_id, expression, ResolvedRegex(matched, metadata_offset, now_ms))
                for expression, matched in matches.items()
            ]

        try:
            if may_describe_topic is not None:
                topics = [topic async for topic in sliced(topics) if may_describe_topic(topic)]
            matched_topics, records = await self._context.run_in_executor(compute)
            await self._context.topic_hashes.preload(matched_topics, self._context.image)
        except Exception:  # The next heartbeat retries the resolution.
            logger.exception("failed to resolve regular expressions group=%s", group_id)
            return
        finally:
            self._resolving_group_ids.discard(group_id)
        self._submit(lambda: self.store_resolved_regexes(group_id, records, principal))

    def store_resolved_regexes(
        self, group_id: str, regex_records: Sequence[CoordinatorRecord], principal: str
    ) -> CoordinatorResult[None]:
        """Store resolved regexes, skipping any that have no subscriber or do not fit into the state budget."""
        group = self._groups.get(group_id)
        if group is None:
            return CoordinatorResult(None)
        records: list[CoordinatorRecord] = []
        has_changed = False
        updated_regexes = dict(group.resolved_regexes)
        for record in regex_records:
            _, expression, resolved_regex = record.parsed
            if not group.regex_counts[expression]:
                continue
            previous_topics = updated_regexes.get(expression, EMPTY_RESOLVED_REGEX).topics
            growth = ENTRY_BYTES * (len(resolved_regex.topics) - len(previous_topics))
            try:
                admit_state(self._context.limits.state, group_id, {StateKind.MEMBERS: growth}, principal)
            except CoordinatorNotAvailable as error:  # a later heartbeat resolves the regex again
                self._context.log_postponed_assignment(group_id, error)
                continue
            has_changed |= previous_topics != resolved_regex.topics
            updated_regexes[expression] = resolved_regex
            records.append(record)
        topics = group.subscribed_topic_names.union(
            *(updated_regexes[r].topics for r in group.regex_counts if r in updated_regexes)
        )
        metadata_hash = self._context.topic_hashes.group_hash(topics, self._context.image())
        if has_changed or metadata_hash != group.metadata_hash:
            epoch = group.epoch + 1
            self._context.record_rebalance("consumer", group_id, "the subscribed topics changed")
            records.append(group_epoch_record(group_id, epoch, metadata_hash))
            group.metadata_refresh_epoch = epoch
            logger.info("bumped group epoch group=%s epoch=%d", group_id, epoch)
        return CoordinatorResult(None, records)
