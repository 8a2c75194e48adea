"""`odradek groups --describe` for many groups."""

from __future__ import annotations

import io
from collections.abc import Iterator
from contextlib import redirect_stderr, redirect_stdout
from unittest.mock import patch

import pytest

from odradek.broker.client.client import ClusterClient
from odradek.broker.client.cluster import TopicPartition
from odradek.broker.client.groups import commit_offsets
from odradek.broker.tools.cli import group_commands, main, progress
from odradek.protocol.api_keys import ApiKey
from odradek.testing import EmbeddedBroker, Record
from tests.support.clients import cli

GROUPS = [f"group-{number:02}" for number in range(30)]


@pytest.fixture(scope="module")
def address() -> Iterator[str]:
    with EmbeddedBroker() as broker, ClusterClient(broker.bootstrap_servers) as client:
        cli.run("topics", "create", "orders", "-p2", bootstrap=broker.bootstrap_servers)
        broker.produce("orders", *(Record(str(n), partition=n % 2) for n in range(70)))
        for number, group in enumerate(GROUPS):
            commit_offsets(client, group, {TopicPartition("orders", number % 2): number})
        yield broker.bootstrap_servers


@pytest.mark.parametrize("mode", ["--offsets", "--members", "--state"])
def test_groups_share_requests_and_are_shown_as_if_described_separately(address: str, mode: str, monkeypatch):
    monkeypatch.setattr(group_commands, "MAX_GROUPS_PER_REQUEST", 20)
    options = [f"--group={name}" for name in sorted([*GROUPS, "group-07-missing"])]
    separate = [cli.run_unchecked("groups", "--describe", mode, option, bootstrap=address) for option in options]
    with patch.object(ClusterClient, "request", autospec=True, side_effect=ClusterClient.request) as request:
        together = cli.run_unchecked("groups", "--describe", mode, *options, bootstrap=address)
    assert together == (1, "".join(each.out for each in separate), "".join(each.err for each in separate))
    assert request.call_count < len(GROUPS)


@pytest.mark.parametrize(("api_key", "version"), [(ApiKey.FIND_COORDINATOR, 3), (ApiKey.OFFSET_FETCH, 7)])
def test_broker_without_batched_requests_gives_the_same_output(address: str, api_key: ApiKey, version: int):
    expected, send = cli.run("groups", "--describe", "--all-groups", bootstrap=address), ClusterClient.request

    def send_old_version(client, message, **options):
        return send(client, message, **options | ({"max_version": version} if api_key == message.API_KEY else {}))

    with patch.object(ClusterClient, "request", send_old_version):
        assert cli.run("groups", "--describe", "--all-groups", bootstrap=address) == expected


def test_progress_is_shown_on_a_terminal_if_the_output_is_redirected(address: str, monkeypatch):
    monkeypatch.setattr(progress, "INITIAL_DELAY_S", 0)
    terminal = io.StringIO()
    terminal.isatty = lambda: True
    with redirect_stdout(io.TextIOWrapper(io.BytesIO())), redirect_stderr(terminal):
        assert main(["groups", "--bootstrap-server", address, "--describe", "--all-groups"]) == 0
    assert "describing groups" in terminal.getvalue()
