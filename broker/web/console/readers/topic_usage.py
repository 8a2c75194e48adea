"""Finds the topics that fill a log directory or the cluster's database."""

from __future__ import annotations

import os.path
from collections import Counter
from heapq import nlargest
from typing import NamedTuple

from odradek.broker.monitoring.components import MonitoredComponents
from odradek.broker.runtime.slicing import sliced
from odradek.broker.security.acl import TOPIC_DESCRIBE
from odradek.broker.web.server import HttpUser

MAX_TOPICS = 100


class TopicUsage(NamedTuple):
    """A topic's size, and its write rate over the last five to ten minutes."""

    topic: str
    size_bytes: int
    bytes_per_second: float


async def read_topic_usage(components: MonitoredComponents, user: HttpUser, log_dir: str) -> list[TopicUsage]:
    """List the MAX_TOPICS largest and the MAX_TOPICS fastest-growing topics of this broker that `user` may describe.

    Args:
        log_dir: The directory to measure, or an empty string for the object store. It needs DESCRIBE on the cluster.
    """
    sizes, record_counts, total_counts = Counter[str](), Counter[str](), Counter[str]()
    async for partition in sliced(tuple(components.partitions) if user.may_describe_cluster() else ()):
        log, topic = partition.log, partition.tp.topic
        total_counts[topic] += log.log_end_offset
        if not log_dir or os.path.dirname(log.path) == log_dir:
            tiered = None if log_dir or components.remote is None else components.remote.describe_log(log)
            sizes[topic] += log.size_bytes if tiered is None else tiered.remote_bytes
            record_counts[topic] += log.log_end_offset
    # Only topics have counters, so a directory's share of the rate is its share of the records.
    rows = [
        TopicUsage(topic, sizes[topic], components.sampler.get_write_rate(topic) * count / total_counts[topic])
        async for topic, count in sliced(record_counts.items())
        if count and user.is_authorized(TOPIC_DESCRIBE, topic)
    ]
    largest = nlargest(MAX_TOPICS, rows, key=lambda row: row.size_bytes)
    return [*dict.fromkeys(largest + nlargest(MAX_TOPICS, rows, key=lambda row: row.bytes_per_second))]
