"""The traffic of a cluster never counts a missing sample as zero."""

from __future__ import annotations

import pytest

from odradek.broker.web.console.model import BrokerTraffic, TimeSeries
from odradek.broker.web.console.traffic import sum_traffic


@pytest.mark.parametrize(
    ("histories", "total"), [([(1, 2, 3), (10, 20)], (12, 23)), ([(), (1, 2)], (1, 2)), ([(), ()], ())]
)
def test_total_covers_the_common_history(histories: list[tuple[float, ...]], total: tuple[float, ...]) -> None:
    reports = [BrokerTraffic(i, (TimeSeries("Requests", "", values, 5),), 0, 0) for i, values in enumerate(histories)]
    assert sum_traffic(reports).totals[0].values == total
