"""Markers and aborted records are not a lag, but a record among them is."""

from __future__ import annotations

import asyncio
from collections import Counter
from pathlib import Path
from threading import Event
from unittest.mock import Mock

import pytest

from odradek.broker.coordinator.group.consumer.group import ConsumerGroup
from odradek.broker.coordinator.group.consumer.member import ConsumerGroupMember
from odradek.broker.web.console.readers import disk, next_records
from odradek.broker.web.console.readers.diagnosis import diagnose
from odradek.broker.web.server import HttpUser
from odradek.protocol.records.builder import build_batch
from odradek.protocol.records.control import build_marker
from odradek.storage.log.next_record import NextRecordLookup
from odradek.storage.producers.verification import VERIFICATION_DISABLED
from odradek.storage.types import AppendOrigin
from tests.support.harnesses.clocks import NOW_MS
from tests.support.harnesses.console import StatusHarness


@pytest.mark.parametrize(
    ("steps", "offset", "expected"),
    [
        ("send:1 commit:1 wait", 1, None),
        ("send:1 send:2 commit:1 commit:2 wait", 2, None),
        ("send:1 commit:1 send:1 send:2 abort:1 abort:2 wait", 1, None),
        ("send:1 commit:1 wait send:1 commit:1", 1, None),
        ("send:1 abort:1 wait send:1", 0, None),
        ("send:1 abort:1 wait send:1 commit:1", 0, None),
        ("send:1 abort:1 wait send:1 commit:1 wait", 0, "consumer"),
        ("send:1 send:2 abort:1 commit:2 wait", 0, "consumer"),
        ("send:1 commit:1 send:-1 wait", 2, "consumer"),
        ("send:-1 send:1 wait", 0, "consumer"),
        ("send:1 abort:1 send:1 wait", 0, "transaction"),
    ],
)
async def test_only_a_waiting_record_stalls_a_group(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, steps: str, offset: int, expected: str | None
) -> None:
    monkeypatch.setattr(next_records, "TIMEOUT_S", 120)
    monkeypatch.setattr(disk, "TIMEOUT_S", 120)
    harness, group, sequences = StatusHarness(tmp_path), ConsumerGroup("g"), Counter[str]()
    partition = harness.host.create("t")
    group.members["m"] = ConsumerGroupMember("m")
    harness.groups.add(group, {"t": {0: offset}})
    for action, _, producer in (step.partition(":") for step in steps.split()):
        fields = {"producer_id": int(producer or 0), "producer_epoch": 0, "timestamp": NOW_MS}
        if action == "wait":
            await harness.observe(1_000_000)
        elif producer == "-1":
            partition.append(build_batch([(None, b"x")], timestamp=NOW_MS))
        elif action == "send":
            batch = build_batch([(None, b"x")], base_sequence=sequences[producer], is_transactional=True, **fields)
            with partition.log.transactions.use_guard(VERIFICATION_DISABLED):
                partition.append(batch)
            sequences[producer] += 1
        else:
            marker = build_marker(is_abort=action == "abort", coordinator_epoch=0, **fields)
            partition.append(marker, origin=AppendOrigin.COORDINATOR)
    evidence = [issue.evidence for issue in await diagnose(harness.context, HttpUser()) if issue.group_id]
    assert ["transaction" if "open transaction" in each else "consumer" for each in evidence] == [expected] * bool(
        expected
    )


async def test_slow_disk_does_not_block_the_diagnosis(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    harness, group, disk_responds = StatusHarness(tmp_path), ConsumerGroup("g"), Event()
    monkeypatch.setattr(NextRecordLookup, "run", run := Mock(side_effect=disk_responds.wait))
    monkeypatch.setattr(next_records, "TIMEOUT_S", 0.01)
    harness.host.create("t").append(build_batch([(None, b"x")] * 2, timestamp=NOW_MS))
    group.members["m"] = ConsumerGroupMember("m")
    harness.groups.add(group, {"t": {0: 0}})
    try:
        await harness.observe(400_000)
        issues = await asyncio.wait_for(diagnose(harness.context, HttpUser()), 30)
        assert "g" in [issue.group_id for issue in issues]
    finally:
        disk_responds.set()
        await harness.context.console_tasks.join()
    assert run.call_count == 1
