"""Offset lookups with the ListOffsets API."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial

from odradek.broker.client.client import ClusterClient
from odradek.broker.client.cluster import TopicPartition
from odradek.broker.client.errors import ResponseError
from odradek.broker.client.requests import READ_UNCOMMITTED, build_list_offsets, parse_list_offsets

OffsetResults = dict[TopicPartition, tuple[ResponseError | None, int | None]]


def list_offsets(
    client: ClusterClient,
    partitions: Iterable[TopicPartition],
    timestamp: int,
    *,
    isolation_level: int = READ_UNCOMMITTED,
    wait_if_offline: bool = True,
) -> OffsetResults:
    """Look up partition offsets by timestamp.

    Args:
        timestamp: Epoch milliseconds, or a special value such as LATEST.
        isolation_level: READ_UNCOMMITTED or READ_COMMITTED.
        wait_if_offline: Whether to retry offline partitions until the timeout, instead of returning their error.

    Returns:
        An (error, offset) pair for each partition. The error is None on success.

    Raises:
        BrokerConnectionError: A leader is unreachable.
    """
    timeout_ms = int(client.config.request_timeout_s * 1000)
    build = partial(build_list_offsets, timestamp=timestamp, timeout_ms=timeout_ms, isolation_level=isolation_level)
    return client.request_from_leaders(partitions, build, parse_list_offsets, wait_if_offline=wait_if_offline)


def require_offsets(results: OffsetResults) -> dict[TopicPartition, int]:
    """Return the offsets from lookup results, raising the first partition error if there is one."""
    offsets = {}
    for partition, (error, offset) in results.items():
        if error is not None:
            raise error
        assert offset is not None, "a successful lookup has an offset"
        offsets[partition] = offset
    return offsets
