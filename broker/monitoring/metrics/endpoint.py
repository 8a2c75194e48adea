"""The `/metrics` endpoint, which reads and renders all metrics without blocking the event loop for long.

Broker state is not thread-safe, so values must be read on the event loop thread. Rendering stays there too, because
another thread would hold the GIL and delay the event loop just as much. To keep serving clients, the scrape yields to
the event loop after each time slice.

Concurrent scrapes share one result if they ask for the same format and encoding. Reading the `process_*` metrics and
compressing the response happen in an executor.
"""

from __future__ import annotations

import asyncio
import io
import zlib
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, NamedTuple

from odradek.broker.monitoring.metrics.exposition import render_exposition
from odradek.broker.monitoring.metrics.table import MetricSource
from odradek.broker.runtime.executors import RunInExecutor
from odradek.broker.runtime.instruments import ScrapeStats
from odradek.broker.runtime.resource_limit import ResourceLimit
from odradek.broker.runtime.slicing import TimeSlice
from odradek.broker.runtime.tasks import TaskOwner
from odradek.config.views import MetricsConfig

if TYPE_CHECKING:
    from odradek.broker.monitoring.metrics.prometheus_adapter import ExpositionFormat

GZIP_LEVEL = 1
"""Level 1 compresses about tenfold; higher levels gain little."""
GZIP_WINDOW_BITS = 31


class ScrapeResult(NamedTuple):
    """The encoded response to one scrape."""

    content_type: str
    body: bytes
    is_gzip: bool


class MetricsEndpoint:
    """Renders the broker's metrics.

    Args:
        load_sources: Returns the metric sources in response order. The first scrape calls it in the executor.
        stats: Records each scrape's duration and the event loop time that it used.
        size_limit: The maximum size of a response before compression. None means no limit.
    """

    def __init__(
        self,
        load_sources: Callable[[], Sequence[MetricSource]],
        get_config: Callable[[], MetricsConfig],
        run_in_executor: RunInExecutor,
        monotonic_ns: Callable[[], int],
        stats: ScrapeStats,
        size_limit: ResourceLimit | None = None,
    ) -> None:
        self._size_limit = size_limit
        self._render_lock = asyncio.Lock()  # the buffers of scrapes in different formats must not add up
        self._load_sources = load_sources
        self._sources: Sequence[MetricSource] = ()
        self._get_config = get_config
        self._run_in_executor = run_in_executor
        self._monotonic_ns = monotonic_ns
        self._tasks = TaskOwner("metrics")
        self._scrapes_in_progress: dict[tuple[str, bool], asyncio.Task[ScrapeResult]] = {}
        self._negotiate_format: Callable[[str], ExpositionFormat] | None = None  # set by the first scrape
        self._stats = stats

    async def scrape(self, accept: str, accept_encoding: str = "") -> ScrapeResult:
        """Render all enabled metrics, or join a scrape in progress with the same format and encoding.

        Args:
            accept: The Accept header, which selects Prometheus text or OpenMetrics.
            accept_encoding: The Accept-Encoding header. Only gzip is supported.

        Returns:
            The response body with its content type and encoding.
        """
        if self._negotiate_format is None:
            self._negotiate_format = await self._run_in_executor(_import_negotiate_format)
        exposition_format = self._negotiate_format(accept)
        is_gzip = accepts_gzip(accept_encoding)
        key = exposition_format.content_type, is_gzip
        task = self._scrapes_in_progress.get(key)
        if task is None:
            task = self._scrapes_in_progress[key] = self._tasks.spawn(
                "scrape", self._scrape(exposition_format, is_gzip)
            )
            task.add_done_callback(lambda _: self._scrapes_in_progress.pop(key))
        return await asyncio.shield(task)

    async def close(self) -> None:
        """Cancel the scrapes in progress."""
        await self._tasks.close()

    async def _scrape(self, exposition_format: ExpositionFormat, is_gzip: bool) -> ScrapeResult:
        started_ns = self._monotonic_ns()
        async with self._render_lock:
            self._sources = self._sources or await self._run_in_executor(self._load_sources)
            chunks = render_exposition(
                self._sources,
                self._get_config(),
                is_openmetrics=exposition_format.is_openmetrics,
                size_limit=self._size_limit,
            )
            with io.BytesIO() as buffer:  # unlike joining a list, `getvalue` does not copy the response
                await self._write_in_time_slices(chunks, buffer)
                buffer.write(await self._run_in_executor(exposition_format.render_process_metrics))
                text = buffer.getvalue()
            body = await self._run_in_executor(lambda: gzip_compress(text)) if is_gzip else text
        self._stats.duration_seconds.observe((self._monotonic_ns() - started_ns) / 1e9)
        return ScrapeResult(exposition_format.content_type, body, is_gzip)

    async def _write_in_time_slices(self, chunks: Iterator[str], buffer: io.BytesIO) -> None:
        clock = self._monotonic_ns
        time_slice, resumed_ns, durations_ns = TimeSlice(clock), clock(), []
        for chunk in chunks:
            buffer.write(chunk.encode(errors="replace"))
            elapsed_ns = clock() - resumed_ns
            if await time_slice.maybe_yield():
                durations_ns.append(elapsed_ns)
                resumed_ns = clock()
        durations_ns.append(clock() - resumed_ns)
        self._stats.busy_ns += sum(durations_ns)
        self._stats.longest_time_slice_ns = max(durations_ns)


def _import_negotiate_format() -> Callable[[str], ExpositionFormat]:
    from odradek.broker.monitoring.metrics.prometheus_adapter import negotiate_format

    return negotiate_format


def gzip_compress(data: bytes) -> bytes:
    """Compress the data in the gzip format."""
    return zlib.compress(data, GZIP_LEVEL, wbits=GZIP_WINDOW_BITS)


def accepts_gzip(accept_encoding: str) -> bool:
    """Return whether an Accept-Encoding header lists gzip with a non-zero quality value."""
    for coding in accept_encoding.lower().split(","):
        name, _, weight = coding.partition(";")
        if name.strip() in ("gzip", "x-gzip"):
            return weight.replace(" ", "") not in ("q=0", "q=0.0", "q=0.00", "q=0.000")
    return False
