"""Generated docs are up to date and match the running broker."""

from __future__ import annotations

from pathlib import Path

import pytest

from odradek.broker.api.docs import render_apis
from odradek.broker.api.routes import ROUTES
from odradek.broker.monitoring.collectors.docs import render_metrics
from tests.support.brokers.process import BrokerProcess

ROOT = Path(__file__).resolve().parents[3]


@pytest.mark.pure
def test_api_reference_is_current():
    assert (ROOT / "docs" / "reference" / "apis.md").read_text() == render_apis(), "run: make docs"


def test_metrics_reference_is_current():
    assert (ROOT / "docs" / "reference" / "metrics.md").read_text() == render_metrics(), "run: make docs"


@pytest.mark.pure
def test_served_apis_match_documentation(shared_broker: BrokerProcess, is_reference: bool):
    if is_reference:
        return
    with shared_broker.connect() as client:
        served = client.served_versions()
    assert served == {int(key): (item.min_version, item.max_version) for key, item in ROUTES.items()}
