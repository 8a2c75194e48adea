"""Detects that a broker without a lease is cut off from the rest of the cluster, although clients may still reach it.

Such a broker cannot read that it has been fenced, and keeps naming itself as a leader. A client that is connected only
to it would never find the new leaders. If PostgreSQL is down for all brokers, however, their metadata remains current,
and they keep serving cached records. The other brokers' answers distinguish the two cases.
"""

from __future__ import annotations

import asyncio
from typing import Final

from odradek.broker.client.peers import Peers, PeerUnavailable
from odradek.broker.cluster.context import ClusterContext
from odradek.broker.runtime.timeouts import loop_time_s
from odradek.broker.runtime.waiting import gather_inline
from odradek.protocol.messages.describe_cluster import DescribeClusterRequest

LEASE_POLL_INTERVAL_S: Final = 0.5
CHECK_INTERVAL_S: Final = 2.0
MAX_FAILED_CHECKS: Final = 3


async def wait_until_isolated(context: ClusterContext, peers: Peers) -> str:
    """Return an error message once this broker has no lease, and the others have fenced it or cannot be reached."""
    failure_count = 0
    while True:
        started_s = loop_time_s()
        problem = None if context.writer.has_lease() else await _ask_peers(context, peers)
        if problem is None or context.writer.has_lease():
            failure_count = 0
            await asyncio.sleep(LEASE_POLL_INTERVAL_S)
            continue
        failure_count += 1
        if failure_count == MAX_FAILED_CHECKS:
            return f"this broker has no lease from PostgreSQL, and {problem}"
        await asyncio.sleep(started_s + CHECK_INTERVAL_S - loop_time_s())


async def _ask_peers(context: ClusterContext, peers: Peers) -> str | None:
    """Return why this broker is isolated, or None. A single silent peer may have failed together with PostgreSQL."""
    own_id = context.writer.node_id

    async def is_listed_by(node_id: int) -> bool | None:
        try:
            response = await peers.request(node_id, DescribeClusterRequest(), 0, timeout_s=CHECK_INTERVAL_S)
        except PeerUnavailable:
            return None
        return any(broker.broker_id == own_id for broker in response.brokers)

    peer_ids = [broker.broker_id for broker in context.image().unfenced_brokers() if broker.broker_id != own_id]
    answers = await gather_inline(map(is_listed_by, peer_ids))
    if False in answers:
        return "the other brokers have fenced it"
    return "cannot reach any other broker" if len(answers) > 1 and not any(answers) else None
