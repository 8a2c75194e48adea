"""EmbeddedBroker with tiered storage."""

from __future__ import annotations

from pathlib import Path

import pytest

from odradek.testing import EmbeddedBroker
from tests.support.brokers.tiered import create_tiered_topic, fill_segments
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.formats import batches


def test_records_move_to_a_temporary_store_that_survives_a_restart() -> None:
    with EmbeddedBroker({"log.retention.ms": -1}, tiered=True) as broker:
        host, _, port = broker.bootstrap_servers.partition(":")
        with RawClient((host, int(port))) as client:
            create_tiered_topic(client, "t")
            fill_segments(client, "t", 1)
        eventually(lambda: not (broker.data_dir / "t-0" / f"{0:020d}.log").exists(), what="local deletion")
        broker.restart()
        with RawClient((host, int(port))) as client:
            assert [batch.base_offset for batch in batches.parse(client.fetch_all("t"))] == [0, 1, 2]


def test_a_kept_log_directory_needs_a_kept_store(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match=r"odradek\.object\.store\.url"):
        EmbeddedBroker(data_dir=tmp_path, tiered=True)
