"""Log state survives the deletion of local segments that are in the remote tier."""

from __future__ import annotations

import time
from pathlib import Path

from tests.support.brokers import log_dirs
from tests.support.brokers.process import BrokerFactory
from tests.support.brokers.tiered import local_base_offsets, remote_objects, tiered_properties, wait_until_remote_only
from tests.support.clients.admin import set_configs
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.formats import batches

TOPIC_CONFIGS = {"remote_storage_enable": "true", "local_retention_ms": "1"}


def test_log_start_and_producers_survive_a_move_and_a_crash(broker_factory: BrokerFactory, tmp_path: Path) -> None:
    source, destination = log_dirs.new_directories(tmp_path, 2)
    broker = broker_factory(tiered_properties(tmp_path / "store") | log_dirs.log_dirs(source, destination))
    with RawClient((broker.host, broker.port)) as client:
        log_dirs.create_in(client, "t", source, **TOPIC_CONFIGS)
        producer = {"producer_id": client.producer_id(), "producer_epoch": 0, "base_sequence": 0}
        batch = batches.from_values("a", "b", timestamp=int(time.time() * 1000), **producer)
        client.append("t", batch)
        wait_until_remote_only(broker, "t", 2)  # local retention has rolled the active segment
        expected = client.fetch_all("t")
        assert log_dirs.move(client, destination, "t") == 0
        log_dirs.wait_until_only_in(client, destination, "t")
        assert (client.append("t", batch), client.fetch_all("t")) == (0, expected)
    broker.kill()
    (destination / "log-start-offset-checkpoint").unlink()
    broker.start()
    with RawClient((broker.host, broker.port)) as client:
        assert (client.append("t", batch), client.start_offset("t"), client.end_offset("t")) == (0, 0, 2)
        assert client.fetch_all("t") == expected
    assert not broker.logged_errors()


def test_total_retention_deletes_both_tiers_after_copying_is_disabled(
    broker_factory: BrokerFactory, tmp_path: Path
) -> None:
    broker = broker_factory(tiered_properties(tmp_path / "store"))
    with RawClient((broker.host, broker.port)) as client:
        client.create_topic("t", **TOPIC_CONFIGS)
        client.append("t", batches.from_values("remote"))
        wait_until_remote_only(broker, "t", 1)
        set_configs(client, "t", remote_log_copy_disable="true", local_retention_ms="-2")
        set_configs(client, "t", retention_ms="1")
        eventually(lambda: not remote_objects(broker, "t", "0/*"))
        client.append("t", batches.from_values("local"))
        eventually(lambda: local_base_offsets(broker, "t") == [2])
        assert client.start_offset("t") == 2
