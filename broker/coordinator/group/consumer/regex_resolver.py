"""Resolution of regex subscriptions to topic names.

Matching runs in an executor. The result is submitted as a command, which stores it and bumps the group epoch if the
topics changed. A heartbeat triggers a refresh if a regex is new, topics were created or the refresh interval has
elapsed. Each group runs one refresh at a time, at most every ten seconds.

A shard is the in-memory state for one partition of `__consumer_offsets`. A command is a function that the coordinator
runtime runs on a shard, one at a time; it returns the records to write and a response.

Mirrors Kafka's TopicRegexResolver and GroupMetadataManager.maybeUpdateRegularExpressions and
handleRegularExpressionsResult. See also docs/design/adr/0010-re2-for-client-patterns.md.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from enum import Enum
from typing import Any

from odradek.broker.coordinator.errors import InvalidRegularExpression
from odradek.broker.coordinator.group.consumer.context import ConsumerGroupContext
from odradek.broker.coordinator.group.consumer.group import EMPTY_RESOLVED_REGEX, ConsumerGroup, ResolvedRegex
from odradek.broker.coordinator.group.consumer.member import ConsumerGroupMember
from odradek.broker.coordinator.group.consumer.records import group_epoch_record, regex_record, regex_tombstone
from odradek.broker.coordinator.runtime import regex
from odradek.broker.coordinator.runtime.interfaces import CoordinatorRecord, CoordinatorResult, SubmitCommand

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
    UNRESOLVED = 1
    """The regex changed and has not been resolved yet."""
    RESOLVED = 2
    """The regex changed and its topics are already known."""


class TopicRegexResolver:
    """Keeps the resolved regexes of one shard's groups up to date."""

    def __init__(
        self,
        groups: Mapping[str, ConsumerGroup],
        context: ConsumerGroupContext,
        spawn: Callable[[str, Coroutine[Any, Any, None]], object],
        submit: SubmitCommand,
    ) -> None:
        self._groups = groups
        self._context = context
        self._spawn = spawn
        self._submit = submit
        self._resolving_group_ids: set[str] = set()

    def update_subscription(
        self, group: ConsumerGroup, old: ConsumerGroupMember, new: ConsumerGroupMember, records: list[CoordinatorRecord]
    ) -> RegexChange:
        """Apply a member's regex change and start a refresh if one is due.

        Raises:
            InvalidRegularExpression: The new regex does not compile.
        """
        change = RegexChange.NONE
        is_new = False
        if old.topic_regex != new.topic_regex:
            change, is_new = self._apply_regex_change(group, old.topic_regex, new.topic_regex, records)
        if is_new or group.regex_counts:
            self._resolve_if_due(group, old, new, is_new=is_new)
        return change

    def _apply_regex_change(
        self, group: ConsumerGroup, old: str | None, new: str | None, records: list[CoordinatorRecord]
    ) -> tuple[RegexChange, bool]:
        if old and group.regex_counts[old] == 1:
            records.append(regex_tombstone(group.group_id, old))
        if not new:
            return (RegexChange.RESOLVED if old else RegexChange.UNRESOLVED), False
        if not group.regex_counts[new]:
            compile_topic_regex(new)
            return RegexChange.UNRESOLVED, True
        return (RegexChange.RESOLVED if new in group.resolved_regexes else RegexChange.UNRESOLVED), False

    def _resolve_if_due(
        self, group: ConsumerGroup, old: ConsumerGroupMember, new: ConsumerGroupMember, *, is_new: bool
    ) -> None:
        if group.group_id in self._resolving_group_ids:
            return
        expressions = group.regex_counts.copy()
        expressions.subtract([old.topic_regex] if old.topic_regex else [])
        expressions.update([new.topic_regex] if new.topic_regex else [])
        subscribed = frozenset(expression for expression, count in expressions.items() if count > 0)
        last = next(iter(group.resolved_regexes.values()), None)
        age_ms = None if last is None else self._context.now_ms() - last.timestamp_ms
        if not subscribed or (age_ms is not None and 0 <= age_ms <= REFRESH_MIN_INTERVAL_MS):
            return
        if (
            is_new
            or last is None
            or age_ms is None
            or len(subscribed) != len(group.resolved_regexes)
            or last.version < self._context.last_topic_creation_offset
            or not 0 <= age_ms <= self._context.config.regex_refresh_interval_ms
        ):
            self._resolving_group_ids.add(group.group_id)
            self._spawn(f"regexes-{group.group_id}", self._resolve(group.group_id, subscribed))

    async def _resolve(self, group_id: str, expressions: Iterable[str]) -> None:
        image = self._context.image()
        topics = tuple(image.topics_by_name)
        version, now_ms = self._context.metadata_offset(), self._context.now_ms()

        def compute() -> list[CoordinatorRecord]:
            matches = match_topics(expressions, topics)
            # Warm the hash cache here, so that the event loop does not have to.
            self._context.topic_hashes.group_hash(frozenset().union(*matches.values()), image)
            return [
                regex_record(group_id, expression, ResolvedRegex(matched, version, now_ms))
                for expression, matched in matches.items()
            ]

        try:
            records = await self._context.run_in_executor(compute)
        except Exception:  # The next heartbeat retries the resolution.
            logger.exception("failed to resolve regular expressions group=%s", group_id)
            return
        finally:
            self._resolving_group_ids.discard(group_id)
        self._submit(lambda: self.store(group_id, records))

    def store(self, group_id: str, resolved: Sequence[CoordinatorRecord]) -> CoordinatorResult[None]:
        """Store resolved regexes, skipping any that no member subscribes to anymore."""
        group = self._groups.get(group_id)
        if group is None:
            return CoordinatorResult(None)
        records: list[CoordinatorRecord] = []
        has_changed = False
        merged = dict(group.resolved_regexes)
        for record in resolved:
            _, expression, matched = record.parsed
            if not group.regex_counts[expression]:
                continue
            has_changed |= merged.get(expression, EMPTY_RESOLVED_REGEX).topics != matched.topics
            merged[expression] = matched
            records.append(record)
        topics = group.subscribed_topic_names.union(*(merged[r].topics for r in group.regex_counts if r in merged))
        metadata_hash = self._context.topic_hashes.group_hash(topics, self._context.image())
        if has_changed or metadata_hash != group.metadata_hash:
            epoch = group.epoch + 1
            self._context.stats.rebalances["consumer"] += 1
            records.append(group_epoch_record(group_id, epoch, metadata_hash))
            group.refreshed_epoch = epoch
            logger.info("bumped group epoch group=%s epoch=%d", group_id, epoch)
        return CoordinatorResult(None, records)
