"""Cluster id generation and log directory formatting with `odradek storage`."""

from __future__ import annotations

from pathlib import Path

import pytest

from odradek.broker.tools.cli import main
from odradek.storage.checkpoints.metadata_files import read_meta_properties
from odradek.storage.env.posix import PosixFileSystem

CLUSTER_ID = "5L6g3nShT-eMCtK--X86sw"


@pytest.fixture
def config(tmp_path: Path) -> str:
    path = tmp_path / "server.properties"
    path.write_text(f"node.id=7\nlog.dirs={tmp_path}/a,{tmp_path}/b\n", encoding="utf-8")
    return str(path)


def read_ids(directory: Path) -> tuple[str, int] | None:
    properties = read_meta_properties(PosixFileSystem(), str(directory))
    return properties and (properties.cluster_id, properties.node_id)


def test_random_uuid_is_valid_and_unique(capsys: pytest.CaptureFixture[str]) -> None:
    assert [main(["storage", "random-uuid"]) for _ in range(2)] == [0, 0]
    first, second = capsys.readouterr().out.splitlines()
    assert len(first) == len(second) == 22 and first != second
    assert not first.startswith("-")


def test_format_writes_cluster_and_node_ids(config: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["storage", "info", "-c", config]) == 1
    assert main(["storage", "format", "-t", CLUSTER_ID, "-c", config, "--standalone"]) == 0
    assert [read_ids(tmp_path / name) for name in "ab"] == [(CLUSTER_ID, 7)] * 2
    capsys.readouterr()
    assert main(["storage", "info", "-c", config]) == 0
    assert capsys.readouterr().out.splitlines() == [
        f"{tmp_path}/{name}: cluster.id={CLUSTER_ID} node.id=7" for name in "ab"
    ]


def test_reformat_fails_without_ignore_formatted(
    config: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    format_again = ["storage", "format", "--cluster-id", "another", "--config", config]
    assert main(["storage", "format", "-t", CLUSTER_ID, "-c", config]) == 0
    assert main(format_again) == 1
    assert f"{tmp_path}/a is already formatted" in capsys.readouterr().err
    assert main([*format_again, "--ignore-formatted"]) == 0
    assert read_ids(tmp_path / "a") == (CLUSTER_ID, 7)


@pytest.mark.parametrize("arguments", [["format"], ["info"], ["format", "-c", "/no/such"], ["fly"]])
def test_invalid_arguments_print_one_line_error(arguments: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["storage", *arguments]) == 1
    assert capsys.readouterr().err.count("\n") == 1


def test_ignored_options_print_warnings(config: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    options = ("--release-version", "3.9", "--add-scram", "SCRAM-SHA-256=[name=alice,password=secret]")
    assert main(["storage", "format", "-t", CLUSTER_ID, "-c", config, *options]) == 0
    assert capsys.readouterr().err.splitlines() == [
        "odradek: warning: --release-version is ignored",
        "odradek: warning: --add-scram is ignored",
    ]
