"""Divides the process's file descriptor and memory limits among their uses.

Log segments get up to half of the descriptors, a fixed number is reserved for other files, and connections get the
rest. Otherwise too many clients could make opening a file fail.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterator, Mapping

from odradek._platform import memory_limit_bytes
from odradek.broker.runtime.fair_semaphore import FairSemaphore
from odradek.broker.runtime.state_budget import STATE_BUDGET_KEY, StateBudget
from odradek.storage.limits import ResourceLimit, TenantShares
from odradek.storage.segment.open_files import FILES_PER_SEGMENT

logger = logging.getLogger(__name__)

PRODUCER_BYTES = 500
SEGMENT_MEMORY_BYTES = 2000
FETCHED_PARTITION_BYTES = 400
HIT_LOG_INTERVAL_MS = 10_000
RECENT_HIT_MS = 300_000

MAX_LARGE_REQUESTS = 2
"""How many large requests of one tenant are processed at a time. There is one more slot for the other tenants."""

RESERVED_FDS = 256
"""Descriptors reserved for HTTP and outgoing connections, logins above the connection limit, and short-lived files.

The reservation is capped at half of the descriptor limit.
"""
MIN_SOCKETS = 8
HTTP_CONNECTION_BYTES = 64 * 1024
MAX_OPEN_SEGMENT_FILES = 20_480
MIN_OPEN_SEGMENT_FILES = 8 * FILES_PER_SEGMENT

PAGE_CACHE_FRACTION = 0.5
"""The default limit on recently written log data in the page cache, as a fraction of the memory limit."""


class ResourceLimits:
    """The broker-wide limits. Metrics, health checks and log messages are derived from this table.

    Args:
        maximums: The result of `build_resource_limits`. None disables all limits.
    """

    def __init__(self, maximums: Mapping[str, int] | None = None) -> None:
        self.shares = TenantShares()

        def fixed(name: str, maximum: int) -> ResourceLimit:
            return ResourceLimit(name, maximum, self.shares)

        def configured(key: str) -> ResourceLimit:
            return fixed(key, -1 if maximums is None else maximums[key])

        self.state = StateBudget(-1 if maximums is None else maximums[STATE_BUDGET_KEY])
        self.state_memory = self.state.limit
        self.request_memory = configured("odradek.request.memory.bytes")

        self.requests = configured("queued.max.request.bytes")
        self.responses = configured("odradek.queued.max.response.bytes")
        self.login_requests = fixed("login.request.bytes", 16 * 1024 * 1024)
        self.tls_handshakes = fixed("tls.handshakes", 1024)
        self.waiting_requests = fixed("waiting.request.bytes", self.requests.maximum // 2)
        self.waiting_responses = fixed("waiting.response.bytes", self.responses.maximum // 2)
        self.large_requests = fixed("large.requests", MAX_LARGE_REQUESTS + 1)
        self.large_request_slots = FairSemaphore(self.large_requests)
        self.large_rebalances = fixed("large.rebalance.requests", MAX_LARGE_REQUESTS + 1)
        self.large_rebalance_slots = FairSemaphore(self.large_rebalances)
        self.connections = fixed("max.connections", -1)  # the socket server sizes this limit and the next
        self.throttled_connections = fixed("throttled.connections", -1)
        self.request_elements = configured("odradek.request.max.elements")  # per request, so it has no usage
        self.response_size = configured("odradek.response.max.bytes")  # per response, so it has no usage
        self.fetch_sessions = configured("odradek.fetch.sessions.max.partitions")
        self.waiting_fetches = fixed("waiting.fetch.partitions", self.fetch_sessions.maximum)
        self.share_ranges = fixed("share.offset.ranges", min(2 * self.fetch_sessions.maximum, sys.maxsize))
        self.fetch_session_slots = fixed("max.incremental.fetch.session.cache.slots", -1)  # sized by its cache
        self.share_sessions = fixed("group.share.max.share.sessions", -1)  # sized by its cache
        self.groups = configured("odradek.groups.max.bytes")
        self.members = configured("odradek.group.members.max.bytes")
        self.offsets = configured("odradek.group.offsets.max.bytes")
        self.open_transactions = configured("odradek.open.transactions.max.bytes")
        self.telemetry_instances = fixed("telemetry.instances", 16_384)
        self.telemetry_series = fixed("telemetry.series", 2_500)  # each costs about 20 µs per scrape
        self.console_scans = fixed("console.scans", 9)
        self.producer_ids = configured("odradek.max.producer.ids")
        self.small_segments = configured("odradek.max.small.segments")
        self.rejected_producers = fixed("rejected.producers", 10_000)
        self.quota_sensors = fixed("quota.sensors", 40_000)
        self.forwarded_requests = fixed("forwarded.requests", 16)
        self.remote_downloads = fixed("remote.downloads", -1)  # derived from remote.log.reader.max.pending.tasks
        self.remote_searches = fixed("remote.searches", 9)  # each holds a chunk in memory
        self.coordinator_queues = configured("odradek.coordinator.queued.max.bytes")
        self.coordinator_threads = fixed("coordinator.threads", 4)  # for assignments and regular expressions
        self.tail_caches = configured("odradek.log.tail.caches.max.bytes")
        self.recompressions = fixed("recompressed.requests", MAX_LARGE_REQUESTS + 1)
        self.recompression_slots = FairSemaphore(self.recompressions)
        self.pinned_files = fixed("pinned.files", -1)  # closed files that responses or flushes keep open
        self.descriptors = fixed("file.descriptors", -1)  # counts only hits; the process metrics have the usage
        self.http_connections = fixed("http.connections", 64)
        self.http_bodies = self.request_memory.derive(max(self.request_memory.maximum // 8, 2 * 1024 * 1024))
        self.registry_connections = fixed("schema.registry.connections", -1)  # sized from the file descriptor limit
        self.replay_count = 0  # coordinator partitions that are being replayed, and whose usage is not known yet
        self._last_logged: dict[ResourceLimit, tuple[int, float]] = {}  # hit count and time

    def __iter__(self) -> Iterator[ResourceLimit]:
        return (
            limit
            for limit in vars(self).values()
            if isinstance(limit, ResourceLimit) and limit.name and not limit.parent
        )

    def log_hits(self, now_ms: float) -> None:
        """Log the limits that took effect, each at most once per HIT_LOG_INTERVAL_MS.

        Args:
            now_ms: Monotonic time.
        """
        for limit in self:
            count, logged_ms = self._last_logged.get(limit, (0, float("-inf")))
            if limit.hit_count > count and now_ms - logged_ms >= HIT_LOG_INTERVAL_MS:
                self._last_logged[limit] = limit.hit_count, now_ms
                logger.warning(
                    "limit reached %s hits=%d tenant=%.200r", limit, limit.hit_count - count, limit.last_hit_tenant
                )

    def list_warnings(self, now_ms: float) -> list[str]:
        """Return a message for each limit that was recently reached. `now_ms` is the monotonic time."""
        return [f"limit reached {limit}" for limit in self.recently_hit(now_ms)]

    def recently_hit(self, now_ms: float) -> list[ResourceLimit]:
        """Return the limits that `log_hits` reported within RECENT_HIT_MS.

        Args:
            now_ms: Monotonic time.
        """
        return [limit for limit, (_, logged_ms) in self._last_logged.items() if now_ms - logged_ms < RECENT_HIT_MS]


def max_open_segment_files(fd_limit: int) -> int:
    """Return how many files the log segments may keep open.

    Returns:
        A quarter of the first 4,096 descriptors and half of the rest, within fixed bounds.
    """
    share = max(fd_limit // 4, fd_limit // 2 - 1024)
    return max(MIN_OPEN_SEGMENT_FILES, min(MAX_OPEN_SEGMENT_FILES, share))


def max_client_sockets(fd_limit: int) -> int:
    """Return how many descriptors the connections on the Kafka ports may use.

    Returns:
        The limit minus the descriptors reserved for segments and other uses.
    """
    return max(MIN_SOCKETS, fd_limit - max_open_segment_files(fd_limit) - min(RESERVED_FDS, fd_limit // 2))


def max_registry_connections(fd_limit: int, request_memory_bytes: int) -> int:
    """Return the schema registry's part of `max_client_sockets`. It exceeds the slots for requests and logins."""
    return max(64, min(8192, fd_limit // 8, request_memory_bytes // HTTP_CONNECTION_BYTES))


def default_page_cache_bytes() -> int:
    """Return how many bytes of recently written log data may stay in the page cache by default."""
    return int(memory_limit_bytes() * PAGE_CACHE_FRACTION)
