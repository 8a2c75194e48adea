"""`odradek mirrors` against a scripted broker: its requests, its reports, and when it stops waiting."""

from __future__ import annotations

import json
from itertools import chain, repeat
from typing import Any
from unittest.mock import Mock

import pytest

from odradek.broker.tools.cli import mirror_status
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.alter_mirror import AlterMirrorResponse, MirrorOperation
from odradek.protocol.messages.describe_mirrors import DescribeMirrorsResponse, MirrorDescription, MirrorPartitionStatus
from tests.support.brokers.scripted_broker import DISCONNECT, ScriptedBroker
from tests.support.clients import cli


@pytest.fixture
def broker(monkeypatch, tmp_path):
    monkeypatch.setattr(mirror_status, "POLL_INTERVAL_S", 0)
    monkeypatch.chdir(tmp_path)
    (tmp_path / "source").write_text("bootstrap.servers=old:9092\n")
    handlers = {ApiKey.ALTER_MIRROR: lambda _: AlterMirrorResponse(topics=["orders"])}
    with ScriptedBroker(handlers, versions={ApiKey.METADATA: (0, 12)}) as broker:
        yield broker


def run(broker: ScriptedBroker, arguments: str, *descriptions: Any):
    """Run the command. DescribeMirrors returns the descriptions in turn, and repeats the last one."""
    if descriptions:
        broker.handlers[ApiKey.DESCRIBE_MIRRORS] = Mock(side_effect=chain(descriptions, repeat(descriptions[-1])))
    return cli.run_unchecked("mirrors", "--mirror", "m", *arguments.split(), bootstrap=broker.address)


def status(state="MIRRORING", lag=0, end=100, **fields):
    fields = {"topic": "orders", "lag_ms": 0, "source_end_offset": end + lag if lag >= 0 else -1, **fields}
    return MirrorPartitionStatus(state=state, lag_records=lag, end_offset=end, **fields)


def describe(*partitions, **fields):
    fields.setdefault("state", "STOPPED")
    return DescribeMirrorsResponse(mirrors=[MirrorDescription(name="m", partitions=list(partitions), **fields)])


@pytest.mark.parametrize(
    ("arguments", "operation", "topics", "configs"),
    [
        (
            "--create --source-config source --topics o.* --exclude-topics x --groups= --acls --from-offset 7",
            "CREATE",
            None,
            {
                "bootstrap.servers": "old:9092",
                "mirror.topics.include": "o.*",
                "mirror.topics.exclude": "x",
                "mirror.groups.include": "",
                "mirror.acls.enable": "true",
                "mirror.start.offset": "7",
            },
        ),
        ("--alter --throttle 0", "ALTER", None, {"mirror.max.bytes.per.second": "0"}),
        ("--alter --from-datetime 1970-01-01T00:00:02", "ALTER", None, {"mirror.start.timestamp": "2000"}),
        ("--alter --config mirror.a=1 --delete-config mirror.b", "ALTER", None, {"mirror.a": "1", "mirror.b": None}),
        ("--pause --topics o.*", "PAUSE", "o.*", {}),
        ("--resume", "RESUME", None, {}),
        ("--recopy --topics=orders", "RECOPY", "orders", {}),
        ("--promote --dry-run", "PROMOTE", None, {}),
        ("--promote --force --topics o.* --dry-run", "FORCE_PROMOTE", "o.*", {}),
        ("--delete", "DELETE", None, {}),
    ],
)
def test_options_become_the_request(broker, arguments, operation, topics, configs):
    assert json.loads(run(broker, f"{arguments} --json", describe(status())).out)["topics"] == ["orders"]
    [(_, _, request)] = broker.requests(ApiKey.ALTER_MIRROR)
    assert (request.name, request.operation, request.topics) == ("m", MirrorOperation[operation], topics)
    assert {entry.name: entry.value for entry in request.configs} == configs
    assert request.validate_only == ("--dry-run" in arguments)


@pytest.mark.parametrize(
    "arguments", ["--create --topics x", "--pause --force", "--delete --topics x", "--alter", "--alter --config a=b"]
)
def test_usage_error_sends_nothing(broker, arguments):
    assert run(broker, arguments).code == 1 and not broker.received


def test_create_returns_once_the_topics_exist(broker):
    result = run(broker, "--create --source-config source --topics .*", describe(), describe(status()))
    assert (result.code, result.err, len(broker.requests(ApiKey.DESCRIBE_MIRRORS))) == (0, "", 2)


def test_all_findings_are_printed_without_control_characters(broker):
    response = AlterMirrorResponse(error_code=ErrorCode.INVALID_CONFIG, errors=["E1", "E2\x1b[2J"], warnings=["W1"])
    broker.handlers[ApiKey.ALTER_MIRROR] = lambda _: response
    result = run(broker, "--create --source-config source --topics .*")
    assert result.code == 1 and all(text in result.err for text in ("E1", "E2", "W1")) and "\x1b" not in result.err


@pytest.mark.parametrize("arguments", ["--list", "--describe --wait"])
def test_broker_without_mirrors_is_explained(broker, arguments):
    result = run(broker, arguments, DISCONNECT)
    assert result.code == 1 and "Odradek" in result.err


def test_describe_sums_partitions_and_always_shows_failures(broker):
    failed = status("FAILED", 4, partition=1, lag_ms=2500, error="truncated")
    summary = run(broker, "--describe", describe(failed, status(topic="new", lag=-1, lag_ms=-1), status(lag=3))).out
    rows = [line.split() for line in summary.splitlines()[2:4]]
    assert rows == [["new", "1", "MIRRORING", "-", "-"], ["orders", "2", "FAILED,MIRRORING", "7", "2.5"]]
    assert "orders-1: truncated" in summary and "mirrors recopy" in summary
    assert "orders 1 FAILED 100 104 4 2.5" in " ".join(run(broker, "--describe --verbose").out.split())


def test_wait_ignores_stale_progress_and_ends_under_load(broker):
    behind = [status(lag=-1), status(lag=-1), status(lag=50), status(end=150, lag_ms=60_000), status(error="refused")]
    result = run(broker, "--describe --wait --json --timeout 30000", *map(describe, [*behind, status(end=160, lag=5)]))
    assert json.loads(result.out)["partitions"][0]["endOffset"] == 160


def test_wait_prints_an_error_once_while_its_partitions_recover(broker):
    retrying = [status(partition=index, error="refused") for index in range(3)]
    script = [describe(*retrying[recovered_count:]) for recovered_count in range(3)]
    assert run(broker, "--describe --wait", *script, describe(status())).err.count("refused") == 1


def test_promotion_waits_for_its_topics_across_a_restart(broker):
    script = [
        describe(status("DRAINING"), notes=["open transaction"]),
        *[DISCONNECT] * 3,
        DescribeMirrorsResponse(error_code=ErrorCode.REQUEST_TIMED_OUT),
        describe(status("STOPPING")),
        describe(status("STOPPED"), status(topic="other")),
    ]
    result = run(broker, "--promote --topics orders --timeout 30000", *script)
    assert result.code == 0 and "open transaction" in result.err
    assert len(broker.requests(ApiKey.DESCRIBE_MIRRORS)) == len(script)


@pytest.mark.parametrize(
    ("arguments", "description", "message"),
    [
        ("--promote", describe(status("DRAINING")), "mirrors resume"),
        ("--promote", describe(state="DRAINING"), "mirrors resume"),
        ("--promote", describe(status("DRAINING"), errors=["Cannot reach the source"]), "--force"),
        ("--promote", describe(status("MIRRORING")), "cancelled"),
        ("--promote", describe(status("FAILED")), "FAILED"),
        ("--promote --topics orders", describe(status("STOPPED", topic="other")), "orders"),
        ("--describe --wait", describe(status("PAUSED")), "PAUSED"),
        ("--describe --wait", describe(), "no topics"),
        ("--describe --wait", describe(status(), errors=["name clash"]), "name clash"),
    ],
)
def test_unfinished_wait_is_an_error(broker, arguments, description, message):
    result = run(broker, f"{arguments} --timeout 0", description)
    assert (result.code, result.out) == (1, "") and message in result.err


def test_interrupted_promotion_explains_how_to_cancel(broker, monkeypatch):
    monkeypatch.setattr(mirror_status, "describe_mirror", Mock(side_effect=KeyboardInterrupt))
    result = run(broker, "--promote")
    assert result.code == 130 and "mirrors resume" in result.err


def test_forced_promotion_reports_the_last_known_lag(broker):
    partitions = [status("STOPPED", lag, partition=index) for index, lag in enumerate([0, 42, -1])]
    output = run(broker, "--promote --force", describe(*partitions)).out
    assert "42 records" in output and output.splitlines()[-2:] == ["  orders-1: 42", "  orders-2: unknown"]


def test_wait_fails_if_no_topic_appears(broker, monkeypatch):
    monkeypatch.setattr(mirror_status, "CREATION_TIMEOUT_S", 0)
    result = run(broker, "--describe --wait", describe(), describe(), describe(status()))
    assert result.code == 1 and "no topics" in result.err


def test_wait_needs_group_offsets_that_are_newer_than_the_records(broker):
    script = [describe(status(lag=50)), *[describe(status(), group_lag_ms=3_600_000)] * 3, describe(status(end=200))]
    assert json.loads(run(broker, "--describe --wait --json", *script).out)["partitions"][0]["endOffset"] == 200


@pytest.mark.parametrize("option", ["--alter --groups", "--pause --topics", "--describe --mirror"])
def test_a_value_that_is_too_long_is_a_short_error(broker, option):
    result = run(broker, f"{option} {'x' * 40_000}")
    assert result.code == 1 and "long" in result.err and len(result.err) < 200


@pytest.mark.parametrize(("free_bytes", "warning_count"), [(9, 1), (10, 0), (-1, 0)])
def test_a_lack_of_disk_space_is_a_warning(broker, free_bytes, warning_count):
    broker.handlers[ApiKey.ALTER_MIRROR] = lambda _: AlterMirrorResponse(needed_bytes=10, free_bytes=free_bytes)
    result = run(broker, "--create --source-config source --topics .* --dry-run")
    assert "MiB" in result.out and len(result.err.splitlines()) == warning_count
