"""Adds up the traffic of a cluster's brokers."""

from __future__ import annotations

from collections.abc import Iterable

from odradek.broker.web.console.context import PageContext
from odradek.broker.web.console.model import BrokerTraffic, ClusterTraffic
from odradek.broker.web.console.peers import read_from_all
from odradek.broker.web.console.readers.activity import read_broker_traffic


async def gather_traffic(page: PageContext) -> ClusterTraffic | None:
    """Return the traffic of all brokers, or None on a single node or if the user may not describe the cluster."""
    if not page.components.is_clustered or not page.user.may_describe_cluster():
        return None
    reports, _ = await read_from_all(page, read_broker_traffic)
    return await page.run_in_executor(lambda: sum_traffic(reports.values()))


def sum_traffic(reports: Iterable[BrokerTraffic]) -> ClusterTraffic:
    """Add up at least one report, aligned at the newest samples.

    The totals cover only the time for which every broker has samples, because a missing sample is not a rate of zero.
    A broker that has no sample yet is left out.
    """
    brokers = sorted(reports)
    sampled = [broker.series for broker in brokers if broker.series[0].values] or [brokers[0].series]
    totals = []
    for series in zip(*sampled, strict=True):
        newest_first = zip(*(reversed(each.values) for each in series), strict=False)
        totals.append(series[0]._replace(values=tuple(map(sum, newest_first))[::-1]))
    return ClusterTraffic(tuple(totals), tuple(brokers))
