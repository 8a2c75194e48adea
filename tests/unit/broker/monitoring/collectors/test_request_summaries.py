"""JMX-compatible request time summaries."""

from unittest.mock import Mock

from odradek.broker.monitoring.collectors.network import _jmx_request_sources
from odradek.broker.monitoring.metrics.catalog import jmx
from odradek.broker.monitoring.metrics.sources import SummarySource
from odradek.broker.runtime.instruments import RequestStats


def test_first_scrape_reports_same_quantiles_for_fetch_and_fetch_consumer() -> None:
    stats = RequestStats()
    stats.latency.observe(0.01)
    sources = _jmx_request_sources(lambda: [("fetch", stats)], Mock(), lambda: 0)
    [total] = [source for source in sources if isinstance(source, SummarySource) and source.metric is jmx.TOTAL_TIME]
    summaries = dict(total.summaries())
    assert summaries[("FetchConsumer",)] == summaries[("Fetch",)]
