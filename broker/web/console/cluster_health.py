"""Gathers the problems and the request errors of all brokers, so that any broker's console shows the whole cluster."""

from __future__ import annotations

from itertools import chain

from odradek.broker.web.console import PagePath
from odradek.broker.web.console.context import PageContext
from odradek.broker.web.console.diagnosis.problems import get_visibility
from odradek.broker.web.console.model import MemberState, RequestErrorRow
from odradek.broker.web.console.peers import read_from_all, read_from_peers
from odradek.broker.web.console.readers.cluster import read_member_state
from odradek.broker.web.console.readers.diagnosis import diagnose, read_issues
from odradek.broker.web.console.readers.health import DIAGNOSED_ISSUES, check_members
from odradek.broker.web.console.readers.request_errors import read_request_errors, select_shown_errors


async def gather_issues(page: PageContext) -> None:
    """Find the problems that the user of `page` may see, for `read_broker_summary` during the current request."""
    by_node, silent_ids = await read_from_peers(page, read_issues)
    issues = await diagnose(page.components, page.user, may_be_stale=page.request.route != PagePath.STATUS)
    issues += (issue._replace(node_id=node_id) for node_id, found in sorted(by_node.items()) for issue in found)
    for finding in check_members(page.components, silent_ids):
        issues += filter(None, [finding.to_issue(page.user, get_visibility(page.user))])
    DIAGNOSED_ISSUES.set((page.user, issues))


async def gather_member_states(page: PageContext) -> dict[int, MemberState]:
    """Return the reports of a cluster's brokers by node id, if the user of `page` may describe the cluster."""
    if not page.components.is_clustered or not page.user.may_describe_cluster():
        return {}
    return (await read_from_all(page, read_member_state))[0]


async def gather_request_errors(page: PageContext) -> tuple[RequestErrorRow, ...]:
    """Return the recent request errors of all brokers that the user of `page` may see."""
    by_node, _ = await read_from_all(page, read_request_errors)
    return select_shown_errors(chain.from_iterable(by_node.values()))
