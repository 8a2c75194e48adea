"""Runs a reader on another broker of the cluster, as the user of the page.

Kafka's APIs do not expose segments, lag history or rebalance reasons, so the broker that has the state runs the same
reader as for its own pages and returns the model as JSON. The call travels in an Envelope (`api.forwarding`), and the
reader applies the user's ACLs. `peer_calls` defines the encoding.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from itertools import chain
from typing import Any, TypeVar

from odradek.broker.monitoring.components import MonitoredComponents
from odradek.broker.runtime.executors import Pool
from odradek.broker.runtime.names import looks_shortened
from odradek.broker.runtime.timeouts import timeout
from odradek.broker.security.acl import GROUP_DESCRIBE
from odradek.broker.web.console.client import UNAVAILABLE
from odradek.broker.web.console.context import PageContext
from odradek.broker.web.console.model import GroupDetail, OffsetRow, TopicRow
from odradek.broker.web.console.peer_calls import Reader, decode_call, decode_reply, encode_reply, send_call
from odradek.broker.web.console.readers.activity import read_broker_traffic
from odradek.broker.web.console.readers.cluster import read_member_state
from odradek.broker.web.console.readers.diagnosis import read_issues
from odradek.broker.web.console.readers.groups import (
    find_coordinator,
    find_long_group_id,
    merge_group_ranges,
    read_fetched_offsets,
    read_group,
    read_group_range,
    read_groups,
    read_members,
    read_record_timestamps,
    read_unread_groups,
)
from odradek.broker.web.console.readers.next_records import read_next_records
from odradek.broker.web.console.readers.request_errors import read_request_errors
from odradek.broker.web.console.readers.resources import read_partition_range, read_topic_range
from odradek.broker.web.console.readers.retention import read_retention
from odradek.broker.web.console.readers.streams_groups import read_streams_group
from odradek.broker.web.console.readers.topic_usage import read_topic_usage
from odradek.broker.web.server import HttpError, HttpUser

T = TypeVar("T")

READERS: dict[str, Reader[Any]] = {
    reader.__name__: reader
    for reader in (
        find_long_group_id,
        read_broker_traffic,
        read_fetched_offsets,
        read_group_range,
        read_groups,
        read_issues,
        read_member_state,
        read_members,
        read_next_records,
        read_partition_range,
        read_record_timestamps,
        read_request_errors,
        read_retention,
        read_streams_group,
        read_topic_range,
        read_topic_usage,
        read_unread_groups,
    )
}
TIMEOUT_S = 3.0
"""A page that asks all brokers is shown without those that take longer for a reply."""


async def read_from(page: PageContext, node_id: int, reader: Reader[T], *args: object) -> T:
    """Run any reader on this broker, or one of READERS on another broker.

    Raises:
        HttpError: The reader raised it, or the broker is unavailable or response memory is exhausted (503).
    """
    result = await _call(page, node_id, reader, *args)
    page.reserve_memory(result)
    return result


async def _call(page: PageContext, node_id: int, reader: Reader[T], *args: object) -> T:
    components, user = page.components, page.user
    if node_id == components.config.node_id:
        async with components.console_readers:
            return await reader(components, user, *args)
    reply = await send_call(components, user, node_id, reader, *args)
    return await page.run_in_executor(partial(decode_reply, reader, reply))


async def read_from_all(page: PageContext, reader: Reader[T], *args: object) -> tuple[dict[int, T], list[int]]:
    """Run one of READERS on this broker and on every other live one.

    Returns:
        The results by node id, this broker's first, and the ids of the brokers that did not return one.
    """
    own_result = await read_from(page, page.components.config.node_id, reader, *args)
    results, silent_ids = await read_from_peers(page, reader, *args)
    return {page.components.config.node_id: own_result, **results}, silent_ids


def list_peers(page: PageContext) -> list[int]:
    """Return the ids of the other live brokers. A single node has no peers, because it fences all other brokers."""
    components = page.components
    if components.lifecycle.current_phase != "running":
        return []
    return sorted({each.broker_id for each in page.client.image.unfenced_brokers()} - {components.config.node_id})


async def read_from_peers(page: PageContext, reader: Reader[T], *args: object) -> tuple[dict[int, T], list[int]]:
    """Like `read_from_all`, without this broker."""
    peer_ids = list_peers(page)
    results: dict[int, T] = {}

    async def read_peer(node_id: int) -> None:
        with suppress(HttpError, TimeoutError):
            async with timeout(TIMEOUT_S):
                results[node_id] = await _call(page, node_id, reader, *args)

    await asyncio.gather(*map(read_peer, peer_ids))
    for result in results.values():
        page.reserve_memory(result)
    return results, [node_id for node_id in peer_ids if node_id not in results]


async def _read_ranges(
    page: PageContext,
    node_id: int,
    reader: Reader[tuple[T, str]],
    *args: object,
    timeout_s: float | None = None,
) -> list[T]:
    """Fetch a long list from another broker, in replies of bounded size.

    Args:
        page: The request, whose response memory counts the rows.
        reader: Takes `args` and the key after which a range begins. Returns the range and the next key, which is empty
            after the last range.
        *args: The arguments of the reader, without the key.
        timeout_s: The time limit for each range.
    """
    ranges: list[T] = []
    after = ""
    while after or not ranges:
        async with timeout(timeout_s):
            received, after = await _call(page, node_id, reader, *args, after)
        page.reserve_memory(received)
        ranges.append(received)
    return ranges


async def read_peer_ranges(
    page: PageContext, peer_ids: Iterable[int], reader: Reader[tuple[T, str]], *args: object
) -> dict[int, list[T]]:
    """Fetch a long list from each of several brokers. See `_read_ranges` for the arguments.

    Returns:
        The ranges by node id, without the brokers that did not send all of them or exceed the response memory.
    """
    results: dict[int, list[T]] = {}

    async def read_peer(node_id: int) -> None:
        with suppress(HttpError, TimeoutError):
            results[node_id] = await _read_ranges(page, node_id, reader, *args, timeout_s=TIMEOUT_S)

    await asyncio.gather(*map(read_peer, peer_ids))
    return results


async def read_peer_topics(page: PageContext, peer_ids: Iterable[int]) -> dict[int, list[TopicRow]]:
    """Return the topics of other brokers by node id, without the brokers that `read_peer_ranges` omits."""
    results = await read_peer_ranges(page, peer_ids, read_topic_range)
    return {node_id: list(chain(*ranges)) for node_id, ranges in results.items()}


async def read_group_from(page: PageContext, node_id: int) -> GroupDetail | None:
    """Like `read_from` with `read_group` and the page's group, but in replies of bounded size."""
    if node_id == page.components.config.node_id:
        return await read_from(page, node_id, read_group, page.name)
    return merge_group_ranges(await _read_ranges(page, node_id, read_group_range, page.name))


async def require_group(page: PageContext) -> GroupDetail:
    """Return the group in the path, or raise HttpError (404) if it does not exist or the user may not describe it."""
    detail = None
    if page.user.is_authorized(GROUP_DESCRIBE, page.name, is_audited=True):
        detail = await read_group_from(page, find_coordinator(page.components, page.name))
    if detail is None:
        raise HttpError("404 Not Found", "group not found")
    return detail


async def find_fetched_offsets(page: PageContext, rows: Iterable[OffsetRow]) -> dict[tuple[str, int], int]:
    """Ask the leaders for the known fetched offsets of one page of `rows`, by topic and partition."""
    owned = [(row.topic, row.partition, row.client_hash) for row in rows if row.client_hash is not None]
    if not owned:
        return {}
    results, _ = await read_from_all(page, read_fetched_offsets, *map(list, zip(*owned, strict=True)))
    return {
        (topic, index): offset
        for offsets in results.values()
        for (topic, index, _), offset in zip(owned, offsets, strict=True)
        if offset is not None
    }


async def resolve_group(page: PageContext) -> PageContext:
    """Return `page` with the full group id, if its path has a shortened one.

    Raises:
        HttpError: No group has that shortened id (404), or a broker that may have it is unavailable (503).
    """
    if not looks_shortened(page.name):
        return page
    results, silent_ids = await read_from_all(page, find_long_group_id, page.name)
    if parts := next(filter(None, results.values()), None):
        return page._replace(name="".join(parts))
    if silent_ids:
        raise HttpError(UNAVAILABLE, f"broker {silent_ids[0]} is not available")
    raise HttpError("404 Not Found", "group not found")


async def serve_read(components: MonitoredComponents, call: bytes, principal: str, host: str) -> bytes:
    """Run the reader that another broker has called, and return the reply for `decode_reply`."""
    user = HttpUser(principal, host, None if components.security is None else components.security.authorizer)
    async with components.console_readers:
        try:
            reader, args = decode_call(READERS, call)
            reply = ["", await reader(components, user, *args)]
        except HttpError as error:
            reply = [error.status, str(error)]
        return await components.executors.run(Pool.MONITORING, partial(encode_reply, reply))
