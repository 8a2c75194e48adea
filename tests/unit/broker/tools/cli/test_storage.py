"""Cluster id generation and log directory formatting with `odradek storage`."""

from __future__ import annotations

import hashlib
import hmac
from base64 import b64encode
from pathlib import Path

import pytest

from odradek.broker.metadata.features import feature_levels
from odradek.broker.metadata.snapshot import read_bootstrap_records
from odradek.broker.tools.cli import main
from odradek.protocol.stored.cluster import UserScramCredentialRecord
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
    assert main(["storage", "format", "-t", CLUSTER_ID, "-c", config, "--feature", "group.version=0"]) == 0
    assert capsys.readouterr().err.splitlines() == ["odradek: warning: --feature is ignored"]


@pytest.mark.parametrize(
    ("release", "levels"),
    [
        ("3.9", {"metadata.version": 21}),
        ("4.0-IV1", {"metadata.version": 23, "group.version": 1}),
        ("4.1.2", {"metadata.version": 27, "group.version": 1, "transaction.version": 2}),
        *((release, {}) for release in ("3.8", "4.5", "4", "latest")),
    ],
)
def test_release_version_selects_feature_levels(
    config: str, tmp_path: Path, release: str, levels: dict[str, int]
) -> None:
    assert main(["storage", "format", "-t", CLUSTER_ID, "-c", config, "--release-version", release]) == (not levels)
    assert feature_levels(read_bootstrap_records(PosixFileSystem(), str(tmp_path / "a/__cluster_metadata-0"))) == levels


def test_add_scram_stores_credentials_only_in_a_new_directory(
    config: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def stored() -> list[tuple[str, int, bytes, int]]:
        records = read_bootstrap_records(PosixFileSystem(), str(tmp_path / "a/__cluster_metadata-0"))
        return [
            (r.name, r.mechanism, r.stored_key, r.iterations)
            for r in records
            if isinstance(r, UserScramCredentialRecord)
        ]

    salted = hashlib.pbkdf2_hmac("sha512", b"p,=]", b"salt", 8192)
    stored_key = hashlib.sha512(hmac.digest(salted, b"Client Key", "sha512")).digest()
    command = ["storage", "format", "-t", CLUSTER_ID, "-c", config]
    first = 'SCRAM-SHA-512=[name=alice,password="p,=]",salt=c2FsdA==,iterations=8192]'
    second = f'SCRAM-SHA-512=[name=bob,salt="c2FsdA==",saltedpassword={b64encode(salted).decode()},iterations=8192]'
    assert main([*command, "--add-scram", first, "-S", second]) == 0
    assert stored() == [("alice", 2, stored_key, 8192), ("bob", 2, stored_key, 8192)]
    assert main([*command, "-S", "SCRAM-SHA-256=[name=eve,password=x]"]) == 1
    assert "with `odradek configs`" in capsys.readouterr().err
    assert main([*command, "-g", "-S", "SCRAM-SHA-256=[name=eve,password=x]"]) == 0
    assert "--add-scram is ignored" in capsys.readouterr().err
    assert len(stored()) == 2


@pytest.mark.parametrize(
    "credential",
    [
        "SCRAM-SHA-1=[name=a,password=hunter2]",
        "SCRAM-SHA-256=name=a,password=hunter2",
        "SCRAM-SHA-256=[password=hunter2]",
        "SCRAM-SHA-256=[name=hunter2,password=]",
        "SCRAM-SHA-256=[name=a,password=x,hunter2]",
        "SCRAM-SHA-256=[name=a,saltedpassword=hunter2=]",
        "SCRAM-SHA-256=[name=a,password=x,salt=hunter2!]",
        "SCRAM-SHA-256=[name=a,password=hunter2,iterations=4095]",
        "SCRAM-SHA-256=[name=a,password=hunter2,iterations=16385]",
    ],
)
def test_invalid_add_scram_formats_nothing(
    credential: str, config: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["storage", "format", "-t", CLUSTER_ID, "-c", config, "--add-scram", credential]) == 1
    assert "hunter2" not in capsys.readouterr().err
    assert not (tmp_path / "a").exists()


def test_format_includes_a_dedicated_metadata_directory(config: str, tmp_path: Path) -> None:
    Path(config).write_text(f"{Path(config).read_text()}metadata.log.dir={tmp_path}/metadata\n")
    assert main(["storage", "format", "-c", config]) == 0
    assert read_ids(tmp_path / "metadata") == read_ids(tmp_path / "a") is not None


def test_format_fails_if_one_directory_is_unusable(config: str, tmp_path: Path) -> None:
    (tmp_path / "b").mkdir()
    (tmp_path / "b/.lock").mkdir()
    assert main(["storage", "format", "-c", config]) == 1
    assert read_ids(tmp_path / "a") is None
