"""Generated docs are up to date and match the running broker."""

from __future__ import annotations

import socket
import struct
from pathlib import Path

import pytest

from odradek.broker.api.docs import render_apis
from odradek.broker.api.routes import ROUTES
from odradek.broker.monitoring.collectors.docs import render_metrics
from odradek.protocol.codec.serde import decode
from odradek.protocol.messages.api_versions import ApiVersionsResponse
from tests.support.brokers.process import BrokerProcess

ROOT = Path(__file__).resolve().parents[3]


@pytest.mark.pure
def test_api_reference_is_current():
    assert (ROOT / "docs" / "reference" / "apis.md").read_text() == render_apis(), "run: make docs"


def test_metrics_reference_is_current():
    assert (ROOT / "docs" / "reference" / "metrics.md").read_text() == render_metrics(), "run: make docs"


@pytest.mark.pure
def test_advertised_apis_match_documentation(shared_broker: BrokerProcess, is_reference: bool):
    if is_reference:
        return
    host, port = shared_broker.bootstrap.rsplit(":", 1)
    with socket.create_connection((host, int(port)), timeout=10) as client:
        request = struct.pack(">hhih", 18, 0, 1, -1)
        client.sendall(struct.pack(">i", len(request)) + request)
        stream = client.makefile("rb")
        (size,) = struct.unpack(">i", stream.read(4))
        response = decode(ApiVersionsResponse, 0, stream.read(size)[4:])
    advertised = {row.api_key: (row.min_version, row.max_version) for row in response.api_keys}
    assert advertised == {int(key): (item.min_version, item.max_version) for key, item in ROUTES.items()}
