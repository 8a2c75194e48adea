"""Names the topics and users that fill a disk or the database, and the groups that stop at lost records."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from itertools import chain

from odradek.broker.runtime.timeouts import timeout
from odradek.broker.web.console.context import PageContext
from odradek.broker.web.console.formatting import format_bytes, format_list, format_rate
from odradek.broker.web.console.model import HealthIssue, RequestErrorRow
from odradek.broker.web.console.peers import TIMEOUT_S, read_from, read_from_all
from odradek.broker.web.console.readers.groups import read_unread_groups
from odradek.broker.web.console.readers.topic_usage import TopicUsage, read_topic_usage
from odradek.broker.web.server import HttpError
from odradek.config.constants import ANONYMOUS_PRINCIPAL

SPACE_PROBLEMS = ("disk_full", "low_disk", "disk_fills_soon", "database_full")
MAX_LISTED_TOPICS = 3
MAX_LISTED_GROUPS = 20


async def name_culprits(page: PageContext, issue: HealthIssue, errors: Sequence[RequestErrorRow]) -> HealthIssue:
    """Return `issue` with those names in its message that the user of `page` may see. See `name_top_topics`."""
    names = ""
    if issue.kind in SPACE_PROBLEMS:
        names = await name_top_topics(page, issue.log_dir, errors, issue.node_id)
    elif issue.kind == "records_lost" and (offset := issue.record_offset) is not None:
        arguments = issue.topic, [issue.record_partition], [offset], [offset + 1]
        results, silent_ids = await read_from_all(page, read_unread_groups, *arguments)
        groups = sorted(row.group_id for each in results.values() for row in each.rows)
        listed = format_list(groups, MAX_LISTED_GROUPS, total=sum(each.total for each in results.values()))
        names = f" Groups that have not passed them{_describe_scope(page)}: {listed or 'none'}."
        if silent_ids or not all(each.is_complete for each in results.values()):
            names += " Some groups could not be checked."
    return issue._replace(message=issue.message + names)


async def name_top_topics(
    page: PageContext, log_dir: str, errors: Sequence[RequestErrorRow], node_id: int | None = None
) -> str:
    """Return sentences, each after a space, that name the largest and the fastest-growing topics.

    Args:
        page: The request, whose user must be allowed to describe the topics.
        log_dir: The directory, or an empty string for the database of the whole cluster.
        errors: The recent request errors that the user may see. They identify the producers that are rejected.
        node_id: The broker that has the directory, unless it is this one.
    """
    rows: list[TopicUsage] = []
    if not log_dir:
        rows += chain(*(await read_from_all(page, read_topic_usage, ""))[0].values())
    else:
        with suppress(HttpError, TimeoutError):
            async with timeout(TIMEOUT_S):
                owner = page.components.config.node_id if node_id is None else node_id
                rows = await read_from(page, owner, read_topic_usage, log_dir)
    sizes, rates = Counter[str](), Counter[str]()
    for row in rows:
        sizes[row.topic] += row.size_bytes
        rates[row.topic] += round(row.bytes_per_second)
    largest, fastest = (dict((+each).most_common(MAX_LISTED_TOPICS)) for each in (sizes, rates))
    producers = {
        f"{each.principal} ({each.topic})"
        for each in errors
        if each.api == "Produce"
        and each.error in ("NOT_ENOUGH_REPLICAS", "KAFKA_STORAGE_ERROR")
        and each.principal not in ("", ANONYMOUS_PRINCIPAL)
        and each.topic in largest | fastest
    }
    lists = {
        f"Largest topics{_describe_scope(page)}": [f"{name} ({format_bytes(size)})" for name, size in largest.items()],
        "Fastest-growing": [f"{topic} ({format_rate(rate, 'B')})" for topic, rate in fastest.items()],
        "Their rejected producers": sorted(producers),
    }
    return "".join(f" {title}: {format_list(names)}." for title, names in lists.items() if names)


def _describe_scope(page: PageContext) -> str:
    return "" if page.user.may_describe_everything else ", among those that you may describe"
