"""The documented settings keep the records that an outdated config would delete after a metadata repair."""

from __future__ import annotations

from pathlib import Path

import pytest

from odradek.testing import EmbeddedBroker, Record
from tests.support.checkers.guides import code_blocks
from tests.support.clients import cli
from tests.support.clients.raw_client import eventually
from tests.support.faults.damage import METADATA, repair

LOST_VALUE = "987654321987"
RECORD_COUNT = 36


@pytest.mark.parametrize(
    ("entity", "key", "outdated_value", "topic_config"),
    [
        pytest.param("--topic=t", "retention.ms", 1, {"retention.strict": True}, id="strict retention"),
        pytest.param("--topic=t", "retention.ms", 1, {"remote.storage.enable": True}, id="tiered storage"),
        pytest.param("--broker-defaults", "odradek.log.dir.max.bytes", 32 << 20, {}, id="disk budget"),
    ],
)
def test_outdated_config_deletes_nothing(tmp_path: Path, entity: str, key: str, outdated_value: int, topic_config):
    data_dir = tmp_path / "data"
    config = {"odradek.object.store.url": (tmp_path / "store").as_uri()}
    with EmbeddedBroker(config, data_dir=data_dir, tiered=True) as broker:
        broker.create_topic("t", config={"segment.bytes": 4 << 20, **topic_config})
        for value in (outdated_value, LOST_VALUE):
            cli.run("configs", "-b", broker.bootstrap_servers, "--alter", entity, f"--add-config={key}={value}")
        broker.create_topic("later")
        broker.produce("t", *[Record(bytes(1_000_000))] * RECORD_COUNT)
        if "remote.storage.enable" in topic_config:
            eventually(lambda: len(list(tmp_path.glob("store/t-*/0/*.rsm-manifest"))) > 1, timeout_s=120)
    [segment] = (data_dir / METADATA).glob("*.log")
    segment.write_bytes(segment.read_bytes().replace(LOST_VALUE.encode(), b"?" * len(LOST_VALUE)))
    assert repair(data_dir, "--execute", "--accept-metadata-loss")[0] == 0

    [block] = code_blocks("how-to/recover-from-corruption", "properties", "The metadata log is corrupt")
    settings = dict(line.split("=") for line in block.splitlines())
    with EmbeddedBroker(config | settings, data_dir=data_dir, tiered=True) as broker:
        broker.advance_clock(60)
        assert len(broker.read("t")) == RECORD_COUNT

    with EmbeddedBroker(config, data_dir=data_dir, tiered=True) as broker:
        command = ("get-offsets", "t", "-b", broker.bootstrap_servers, "--time=earliest")
        eventually(lambda: cli.run(*command).strip() != "t:0:0", timeout_s=120)
