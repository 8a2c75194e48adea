"""The bootstrap records that Kafka 4.4 stores in the snapshot at offset 0 (KIP-1170)."""

from __future__ import annotations

from contextlib import closing

import pytest

from odradek.broker.metadata.bootstrap import build_bootstrap_records
from odradek.broker.metadata.controller.result import ControllerResult
from odradek.broker.metadata.snapshot import BOOTSTRAP_SNAPSHOT_ID, encode_snapshot
from odradek.config.resolver import ConfigResolver
from odradek.protocol.stored.cluster import RemoveUserScramCredentialRecord
from tests.unit.broker.conftest import Node


@pytest.mark.parametrize("is_first_startup_interrupted", [False, True])
async def test_deleted_bootstrap_credential_stays_deleted(node: Node, is_first_startup_interrupted: bool) -> None:
    records = build_bootstrap_records(
        ConfigResolver({}), release_version="4.2", add_scram="SCRAM-SHA-256=[name=alice,password=secret]"
    )
    content = encode_snapshot(iter(records), metadata_version=29, epoch=0, last_timestamp_ms=0, now_ms=0)
    node.log_path.mkdir()
    (node.log_path / BOOTSTRAP_SNAPSHOT_ID.file_name).write_bytes(content)
    if is_first_startup_interrupted:
        with closing(node.open_log()) as log:
            log.load()
            log.begin_epoch()

    controller = await node.start()
    assert list(controller.image.access.credentials) == [("alice", 1)]
    removal = RemoveUserScramCredentialRecord(name="alice", mechanism=1)
    await controller.execute(lambda _: ControllerResult([removal], None))
    await controller.close()

    controller = await node.start()
    assert not controller.image.access.credentials and controller.image.features["metadata.version"] == 29
    await controller.close()
