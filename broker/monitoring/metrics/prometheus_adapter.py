"""Content negotiation and process metrics, provided by prometheus_client.

prometheus_client imports an HTTP server, an email parser and codecs, which take several megabytes of memory. This
module is therefore not imported until the first scrape.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from prometheus_client import CollectorRegistry, ProcessCollector
from prometheus_client.exposition import choose_encoder
from prometheus_client.registry import Collector

_PROCESS_REGISTRY = CollectorRegistry()
ProcessCollector(registry=_PROCESS_REGISTRY)


class ExpositionFormat(NamedTuple):
    """The exposition format negotiated with a scraper."""

    content_type: str
    encode: Callable[[Collector], bytes]

    @property
    def is_openmetrics(self) -> bool:
        """Whether this is OpenMetrics rather than the Prometheus text format."""
        return self.content_type.startswith("application/openmetrics-text")

    def render_process_metrics(self) -> bytes:
        """Render the process metrics, followed by `# EOF` for OpenMetrics. Blocks while reading /proc."""
        return self.encode(_PROCESS_REGISTRY)


def negotiate_format(accept: str) -> ExpositionFormat:
    """Choose a format from an Accept header. Use Prometheus text if the header's `version` parameter is invalid."""
    try:
        encode, content_type = choose_encoder(accept)
    except (TypeError, ValueError):
        encode, content_type = choose_encoder("")
    return ExpositionFormat(content_type, encode)
