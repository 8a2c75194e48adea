"""Divides the process's file descriptor and memory limits among their uses.

Log segments get up to half of the descriptors, a fixed number is reserved for other files, and connections get the
rest. Otherwise too many clients could make opening a file fail.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass

from odradek._platform import memory_limit_bytes
from odradek.broker.runtime.fair_semaphore import FairSemaphore
from odradek.broker.runtime.resource_limit import ResourceLimit
from odradek.broker.runtime.state_budget import STATE_BUDGET_KEY, WARNING_FRACTION, StateBudget
from odradek.storage.segment.open_files import FILES_PER_SEGMENT

logger = logging.getLogger(__name__)

FETCHED_PARTITION_BYTES = 400
SHARE_SESSION_PARTITION_BYTES = 200
MIN_LOGIN_BYTES = 4 * 1024 * 1024
MAX_LOGIN_BYTES = 16 * 1024 * 1024

HIT_LOG_INTERVAL_MS = 10_000
USAGE_LOG_INTERVAL_MS = 600_000
RECENT_HIT_MS = 300_000
SUSTAINED_USAGE_MS = 30_000
"""A high usage that lasts for less than this is ordinary back-pressure, and is not reported."""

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

MIN_CACHE_BYTES = 16 * 1024 * 1024

PAGE_CACHE_FRACTION = 0.5
"""The default limit on recently written log data in the page cache, as a fraction of the memory limit."""


@dataclass
class _Warnings:
    """The state for rate-limiting the warnings about one limit. The timestamps use the monotonic clock."""

    hit_count: int = 0
    hit_message: str = ""
    hit_logged_ms: float = float("-inf")
    high_since_ms: float = float("inf")
    usage_logged_ms: float = float("-inf")


class ResourceLimits:
    """The broker-wide limits. Metrics, health checks and log messages are derived from this table.

    Args:
        maximums: The result of `build_resource_limits`. None disables all limits.

    Attributes:
        samplers: For a limit, a function that returns some client ids and addresses of a tenant that uses it.
    """

    def __init__(self, maximums: Mapping[str, int] | None = None) -> None:
        def configured(key: str) -> ResourceLimit:
            return ResourceLimit(key, -1 if maximums is None else maximums[key])

        self.state = StateBudget(-1 if maximums is None else maximums[STATE_BUDGET_KEY])
        self.state_memory = self.state.limit
        self.request_memory = configured("odradek.request.memory.bytes")

        # The parts are independent, so that one use cannot block another. They are rarely all full, so they add up to
        # more than the budget.
        budget_bytes = self.request_memory.maximum
        self._budget_parts: dict[str, ResourceLimit] = {}
        self.queued_requests = configured("queued.max.request.bytes")
        self.queued_requests.budget = self.request_memory
        is_configured = self.queued_requests.maximum < sys.maxsize
        self.requests = self.queued_requests if is_configured else self._add_part("requests", budget_bytes // 4 * 3)
        self.responses = self._add_part("unsent responses", budget_bytes // 2)
        self.waiting_responses = self._add_part("unfinished responses", budget_bytes // 4)
        self.waiting_requests = self._add_part("requests of closed connections", budget_bytes // 8)
        self.waiting_fetches = self._add_part("delayed fetches", budget_bytes // 2)
        self.login_requests = self._add_part("logins", max(MIN_LOGIN_BYTES, min(budget_bytes // 16, MAX_LOGIN_BYTES)))
        self.coordinator_queues = self._add_part("coordinator queues", budget_bytes // 4)

        # These bounds derive from the budget, but their usage does not count towards it.
        self.fetch_sessions = self.request_memory.derive(budget_bytes // 4 // FETCHED_PARTITION_BYTES)
        self.share_session_partitions = self.request_memory.derive(budget_bytes // 4 // SHARE_SESSION_PARTITION_BYTES)
        self.http_bodies = self.request_memory.derive(max(budget_bytes // 8, 2 * 1024 * 1024))
        self.registry_list_bytes = budget_bytes // 16  # per response
        self.tail_cache_bytes = budget_bytes // 4
        self.telemetry_instance_bytes = self.cache_bytes // 4
        self.disk_waiting_bytes = self.requests.maximum // 4  # for the requests that wait for any of the disks
        self.max_rejected_producers = max(10_000, budget_bytes // 8192)

        self.large_request_slots = FairSemaphore(MAX_LARGE_REQUESTS + 1)
        self.large_rebalance_slots = FairSemaphore(MAX_LARGE_REQUESTS + 1)

        self.tls_handshakes = ResourceLimit("tls.handshakes", 1024)
        self.connections = ResourceLimit("max.connections")  # sized by the socket server
        self.request_elements = configured("odradek.request.max.elements")  # per request, so it has no usage
        self.response_size = configured("odradek.response.max.bytes")  # per response, so it has no usage
        self.fetch_session_slots = ResourceLimit("max.incremental.fetch.session.cache.slots")  # sized by its cache
        self.share_sessions = ResourceLimit("group.share.max.share.sessions")  # sized by its cache
        self.coordinator_threads = FairSemaphore(4)  # for assignments and regular expressions
        self.descriptors = ResourceLimit("file.descriptors")  # counts only hits; the process metrics have the usage
        self.pinned_files = ResourceLimit()  # closed files that responses or flushes keep open
        self.http_connections = ResourceLimit("http.connections", 64)
        self.registry_connections = ResourceLimit("schema.registry.connections")  # see `size_registry_connections`
        self.samplers: dict[ResourceLimit, Callable[[str], list[str]]] = {}
        self._warnings = {limit: _Warnings() for limit in self}

    def _add_part(self, use: str, maximum: int) -> ResourceLimit:
        part = self._budget_parts[use] = self.request_memory.derive(maximum)
        part.budget = self.request_memory
        return part

    @property
    def cache_bytes(self) -> int:
        """The memory for each large cache: remote reads, quota sensors, the lag history and share-partition ranges."""
        return max(MIN_CACHE_BYTES, self.request_memory.maximum // 4)

    def size_registry_connections(self, fd_limit: int) -> None:
        """Set the schema registry's part of `max_client_sockets`. It exceeds the slots for requests and logins."""
        count = min(8192, fd_limit // 8, self.request_memory.maximum // HTTP_CONNECTION_BYTES)
        self.registry_connections.resize(max(64, count))

    def __iter__(self) -> Iterator[ResourceLimit]:
        limits = dict.fromkeys(limit for limit in vars(self).values() if isinstance(limit, ResourceLimit))
        return (limit for limit in limits if limit.name and not limit.parent)

    def log_warnings(self, now_ms: float) -> None:
        """Log the limits that took effect or stay nearly used up. Call every second with the monotonic time."""
        for limit, state in self._warnings.items():
            if limit.hit_count > state.hit_count and now_ms - state.hit_logged_ms >= HIT_LOG_INTERVAL_MS:
                affected = f" affected={limit.last_hit_tenant[:200]!r}" if limit.last_hit_tenant else ""
                hit_count = limit.hit_count - state.hit_count
                state.hit_message = f"limit reached {limit} hits={hit_count}{affected}{self._explain(limit)}"
                state.hit_count, state.hit_logged_ms = limit.hit_count, now_ms
                logger.warning("%s", state.hit_message)
            state.high_since_ms = min(state.high_since_ms, now_ms) if self._is_nearly_used(limit) else float("inf")
            is_due = now_ms - state.usage_logged_ms >= USAGE_LOG_INTERVAL_MS
            if is_due and (message := self._describe_sustained_usage(limit, now_ms)):
                state.usage_logged_ms = now_ms
                logger.warning("%s", message)

    def list_warnings(self, now_ms: float) -> list[str]:
        """Return a message for each limit that was recently reached or stays nearly used up.

        The messages name principals and clients. `StateBudget.report_growth` covers a high usage of the state budget.

        Args:
            now_ms: Monotonic time.
        """
        reached = self.recently_hit(now_ms)
        messages = [
            state.hit_message if limit in reached else self._describe_sustained_usage(limit, now_ms)
            for limit, state in self._warnings.items()
        ]
        return [message for message in messages if message]

    def recently_hit(self, now_ms: float) -> list[ResourceLimit]:
        """Return the limits whose hits were logged within RECENT_HIT_MS before the monotonic time `now_ms`."""
        return [limit for limit, state in self._warnings.items() if now_ms - state.hit_logged_ms < RECENT_HIT_MS]

    def is_normally_full(self, limit: ResourceLimit) -> bool:
        """Return whether a high usage of `limit` is healthy, because idle entries are evicted for new ones."""
        return limit in (self.state_memory, self.fetch_session_slots)

    def _is_nearly_used(self, limit: ResourceLimit) -> bool:
        if self.is_normally_full(limit):
            return False
        return max(_get_percent(limit), _get_percent(self._find_fullest_part(limit)[1])) >= 100 * WARNING_FRACTION

    def _find_fullest_part(self, limit: ResourceLimit) -> tuple[str, ResourceLimit]:
        parts = self._budget_parts if limit is self.request_memory else {"": limit}
        return max(parts.items(), key=lambda item: _get_percent(item[1]))

    def _describe_sustained_usage(self, limit: ResourceLimit, now_ms: float) -> str | None:
        if now_ms - self._warnings[limit].high_since_ms < SUSTAINED_USAGE_MS:
            return None
        return f"limit nearly reached {limit}{self._explain(limit)}"

    def _explain(self, limit: ResourceLimit) -> str:
        """Return the end of a warning: what is using a limit, and how to raise it."""
        use, part = self._find_fullest_part(limit)
        details = ""
        if percent := _get_percent(part):
            details = (f" use={use!r}" if use else "") + f" used_percent={percent}"
            if tenant := part.find_heaviest_tenant():
                details += f" largest_user={tenant[:200]!r}"
                if limit in self.samplers:
                    details += f" clients={self.samplers[limit](tenant)}"
        setting = {
            self.connections: "max.connections and ulimit -n",
            self.descriptors: "ulimit -n",
            self.registry_connections: f"ulimit -n and {self.request_memory.name}",
            self.tls_handshakes: None,
            self.http_connections: None,
        }.get(limit, limit.name)
        return f"{details}; fix the clients" + (f" or raise {setting}" if setting else "")


def _get_percent(limit: ResourceLimit) -> int:
    return 100 * limit.used // max(1, limit.maximum)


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


def default_page_cache_bytes() -> int:
    """Return how many bytes of recently written log data may stay in the page cache by default."""
    return int(memory_limit_bytes() * PAGE_CACHE_FRACTION)
