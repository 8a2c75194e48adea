"""The route table of the HTTP port."""

from contextlib import nullcontext
from unittest import mock

from odradek.broker.runtime.instruments import BrokerStats
from odradek.broker.web import monitoring
from odradek.broker.web.application import MAX_CONCURRENT_LOGINS
from odradek.broker.web.health import PROBE_PATHS
from tests.support.clients.http_client import HTTP_ROUTES


def test_every_route_is_fuzzed_and_leaves_connections_for_the_probes() -> None:
    stats = BrokerStats()
    with mock.patch.multiple(monitoring, MetricsEndpoint=mock.DEFAULT):
        routes = monitoring.MonitoringServer(mock.Mock(stats=stats), mock.Mock(), nullcontext, None).routes
    assert [route.path for route in routes] == HTTP_ROUTES
    slots = {route.slots.limit for route in routes if route.path not in PROBE_PATHS}
    assert MAX_CONCURRENT_LOGINS + sum(limit.maximum for limit in slots) < stats.limits.http_connections.maximum
