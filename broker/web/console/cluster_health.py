"""Gathers the problems, the request errors and the verdict, so that any broker's console shows the whole cluster."""

from __future__ import annotations

import asyncio
from itertools import chain

from odradek.broker.runtime.slicing import sliced
from odradek.broker.security.acl import CLUSTER_DESCRIBE_CONFIGS, CLUSTER_RESOURCE_NAME, TOPIC_DESCRIBE_CONFIGS
from odradek.broker.web.console import PagePath
from odradek.broker.web.console.context import PageContext
from odradek.broker.web.console.culprits import SPACE_PROBLEMS, name_culprits, name_top_topics
from odradek.broker.web.console.diagnosis.checks import (
    CHECKED_PROBLEMS,
    Facts,
    is_nearly_full,
    list_problems,
    run_checks,
)
from odradek.broker.web.console.diagnosis.problems import get_visibility
from odradek.broker.web.console.model import MemberState, Overview, RequestErrorRow, Visibility
from odradek.broker.web.console.peers import read_from_all, read_from_peers
from odradek.broker.web.console.readers.cluster import read_member_state
from odradek.broker.web.console.readers.diagnosis import diagnose, read_issues
from odradek.broker.web.console.readers.forecast import read_recent_forecasts
from odradek.broker.web.console.readers.health import DIAGNOSED_ISSUES, check_members
from odradek.broker.web.console.readers.request_errors import read_request_errors, select_shown_errors
from odradek.broker.web.console.verdict import Check, HealthLevel, Verdict
from odradek.config.resolver import ConfigResolver

MAX_EXPLAINED_ISSUES = 10
"""Each costs a scan of the partitions or the groups."""
FORECAST_AGE_S, LARGE_FORECAST_AGE_S = 10, 60
"""For how long the overview, which is refreshed every few seconds, reuses the disk forecast."""


async def gather_issues(page: PageContext) -> None:
    """Find the problems that the user of `page` may see, for `read_broker_summary` during the current request."""
    by_node, silent_ids = await read_from_peers(page, read_issues)
    issues = await diagnose(page.components, page.user, may_be_stale=page.request.route != PagePath.STATUS)
    issues += (issue._replace(node_id=node_id) for node_id, found in sorted(by_node.items()) for issue in found)
    for finding in check_members(page.components, silent_ids):
        issues += filter(None, [finding.to_issue(page.user, get_visibility(page.user))])
    DIAGNOSED_ISSUES.set((page.user, issues))


async def add_verdict(page: PageContext, overview: Overview) -> Overview:
    """Complete the problems of `overview`, and add the verdict if the user of `page` may describe everything."""
    broker, health = overview.broker, overview.broker.health
    if health.is_ready:
        selected = [each for each in health.issues if each.kind in (*SPACE_PROBLEMS, "records_lost")]
        del selected[MAX_EXPLAINED_ISSUES:]
        named = await asyncio.gather(*(name_culprits(page, each, overview.request_errors) for each in selected))
        replacements = dict(zip(selected, named, strict=True))
        health = health._replace(issues=tuple(replacements.get(each, each) for each in health.issues))
        overview = overview._replace(broker=broker._replace(health=health))
    if broker.visibility is not Visibility.EVERYTHING:
        return overview
    checks = [Check("running", HealthLevel.WARNING, f"Not serving clients. Current phase: {health.phase}.")]
    if health.is_ready:
        checks = list(run_checks(overview, await _gather_facts(page, overview)))
    return overview._replace(verdict=Verdict(broker.info.cluster_id, (*checks, *list_problems(overview))))


async def _gather_facts(page: PageContext, overview: Overview) -> Facts:
    components = page.components
    max_age_s = LARGE_FORECAST_AGE_S if components.is_large else FORECAST_AGE_S
    forecasts = await read_recent_forecasts(components, 0 if page.request.route == PagePath.STATUS else max_age_s)
    filling = [path for path, forecast in forecasts.items() if is_nearly_full(forecast)]
    if overview.cluster and overview.cluster.database and is_nearly_full(overview.cluster.database):
        filling.append("")
    issues = (each for each in overview.broker.health.issues if each.kind in SPACE_PROBLEMS)
    named = {each.log_dir for each in issues if each.node_id is None and each.kind not in CHECKED_PROBLEMS}
    top_topics = {each: await name_top_topics(page, each, overview.request_errors) for each in set(filling) - named}
    if not page.user.is_authorized(CLUSTER_DESCRIBE_CONFIGS, CLUSTER_RESOURCE_NAME):
        return Facts(None, (), forecasts, top_topics)
    config = components.get_config_resolver()
    return Facts(config, await _find_unsafe_topics(page, config), forecasts, top_topics)


async def _find_unsafe_topics(page: PageContext, config: ConfigResolver) -> list[str]:
    if page.components.is_clustered or (coordinators := page.components.get_coordinators()) is None:
        return []
    image = coordinators.image
    return sorted(
        [
            name
            if page.user.is_authorized(TOPIC_DESCRIBE_CONFIGS, name)
            else "a topic whose config you may not describe"
            async for name in sliced(image.topics_by_name)
            if "journal.enable" in (overrides := image.topic_config(name))
            and not config.topic_value("journal.enable", overrides)
            and config.topic_value("flush.messages", overrides) != 1
        ]
    )


async def gather_member_states(page: PageContext) -> dict[int, MemberState]:
    """Return the reports of a cluster's brokers by node id, if the user of `page` may describe the cluster."""
    if not page.components.is_clustered or not page.user.may_describe_cluster():
        return {}
    return (await read_from_all(page, read_member_state))[0]


async def gather_request_errors(page: PageContext) -> tuple[RequestErrorRow, ...]:
    """Return the recent request errors of all brokers that the user of `page` may see."""
    by_node, _ = await read_from_all(page, read_request_errors)
    return select_shown_errors(chain.from_iterable(by_node.values()))
