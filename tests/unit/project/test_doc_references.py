"""Every `odradek` command line, config key and metric name in the documentation exists, as does every linked page."""

from __future__ import annotations

import argparse
import fnmatch
import re
import shlex
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from itertools import takewhile
from pathlib import Path

import pytest

from odradek.broker.monitoring.collectors.docs import render_metrics
from odradek.broker.tools.cli import client_options
from odradek.broker.tools.cli.options import CommandParser
from odradek.config.keys import CLIENT_METRICS_KEYS, GROUP_KEYS, TOPIC_KEYS, find_broker_key
from odradek.config.mirror import MIRROR_KEYS
from odradek.testing import EmbeddedBroker, EmbeddedCluster, pytest_plugin
from tests.support.brokers.process import ROOT
from tests.support.checkers.guides import CLIENT_COMMANDS, parse_blocks
from tests.support.clients import cli

PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
DOTTED_NAME = r"[a-z][a-z0-9]*(?:\.[a-z][a-z0-9]*)+"
FOREIGN_NAME = re.compile(
    r"""
    # Configs of clients and Kafka Streams
    auto.commit.interval.ms | batch.num.messages | enable.metrics.push | enable.partition.eof | fetch.max.wait.ms
    | fetch.min.bytes | linger.ms | max.in.flight.requests.per.connection | max.poll.(interval.ms|records)
    | max.task.idle.ms | metadata.recovery.strategy | reconnect.backoff.max.ms | repartition.purge.interval.ms
    | transaction.timeout.ms | replication.factor
    | schema.registry.ssl.ca.location | fetch.wait.max.ms | queued.(min.messages|max.messages.kbytes)
    # Configs of MirrorMaker 2 and of Kafka's plugins
    | (old|new|emit|sync)\..+ | (checkpoints.topic|heartbeats.topic|\w+.storage).replication.factor
    | offset.flush.interval.ms | offset.lag.max | replication.policy.class | remote.log.metadata.topic.num.partitions
    | config.providers\..+
    # Configs of Kafka Connect
    | \w+.storage.topic | value.converter.schemas.enable
    # Values of the Helm chart, names in PostgreSQL, other programs, and file names
    | cluster.cache.size | odradek.wal | odradek_test_ | kafka_exporter | spring.config.import | kafka_2
    | .+\.(conf|json|md|pem|properties|py|ya?ml) | broker.example.org | kafka_cleanshutdown
    """,
    re.VERBOSE,
)


def list_files(*directories: str) -> list[Path]:
    paths = (path for name in directories for path in (ROOT / name).rglob("*"))
    return [p for p in paths if p.is_file() and p.suffix not in (".pyc", ".so") and "node_modules" not in p.parts]


class Accepted(Exception):
    """Ends a command after it has checked its arguments, and before it has any effect."""


def stop_command(*_: object) -> None:
    raise Accepted


def inline_code(markdown: str) -> list[str]:
    prose = re.sub(r"```.*?```", "", markdown, flags=re.DOTALL)
    return [" ".join(code.split()) for code in re.findall(r"`([^`]+)`", prose)]


def find_command_error(arguments: list[str]) -> str:
    """Return the usage error of a complete command line, if any."""
    with pytest.MonkeyPatch.context() as patch, suppress(Accepted, SystemExit):
        if arguments[0] in set(CLIENT_COMMANDS) - {"cluster", "schemas"}:  # these call `open_client` before they act
            patch.setattr(client_options, "parse_client_config", stop_command)
        else:
            patch.setattr(CommandParser, "parse_args", lambda *a: stop_command(argparse.ArgumentParser.parse_args(*a)))
        error = cli.run_unchecked(*arguments).err
        return "" if "No such file" in error else error
    return ""


@cache
def help_text(*command: str) -> str:
    texts = []
    with pytest.MonkeyPatch.context() as patch, suppress(SystemExit):
        patch.setattr(CommandParser, "print_help", lambda parser: texts.append(parser.format_help()))
        texts.append(cli.run_unchecked(*command, "--help").out)
    return texts[0]


def invalid_commands(markdown: str) -> Iterator[str]:
    """Validate the commands in code blocks. In sentences they may be incomplete, so check only their options."""
    for block in parse_blocks(markdown):
        script = block.code.replace("\\\n", " ") if block.language in ("sh", "bash", "console", "") else ""
        for line in re.findall(r"(?:^ *|[|$&] |-- |bin/|exec .* |=\S* )odradek ([a-z-].*)", script, re.MULTILINE):
            words = takewhile(lambda word: word[:1] not in tuple("|<>&"), shlex.split(line, comments=True))
            if error := find_command_error(list(words)):
                yield f"{line}: {error}"
    for code in inline_code(markdown):
        if command := re.match(r"odradek((?: [a-z][a-z-]*(?= |$)){1,2})", code):
            text = help_text(*command[1].split())
            if not text or set(re.findall(r"--[\w-]+", code)) - set(re.findall(r"--[\w-]+", text)):
                yield code


@cache
def names_in_source() -> set[str]:
    """Return the names of modules, and the strings that name limits, features and properties of the commands."""
    names = set()
    for package in ("broker", "config", "protocol", "storage", "src/odradek/testing"):
        for path in (ROOT / package).rglob("*.py"):
            module = ".".join(path.relative_to((ROOT / package).parent).with_suffix("").parts).removesuffix(".__init__")
            names.update(re.findall(rf'"({DOTTED_NAME})"', path.read_text()), [module, f"odradek.{module}"])
    return names


def unknown_configs(markdown: str) -> Iterator[str]:
    """Check the dotted names. Most with two parts are topics, files or attributes, so those must resemble a key."""
    names = re.findall(rf"(?:^|[` ',\"])({DOTTED_NAME})=", markdown, re.MULTILINE)
    names += [code for code in inline_code(markdown) if re.fullmatch(DOTTED_NAME, code)]
    for name in names:
        if name.count(".") == 1 and not re.search(r"^(odradek|log|num|delivery|flush)\.|\.(ms|bytes|policy)$", name):
            continue
        tables = (TOPIC_KEYS, GROUP_KEYS, CLIENT_METRICS_KEYS, MIRROR_KEYS, names_in_source())
        if not (find_broker_key(name) or any(name in table for table in tables) or FOREIGN_NAME.fullmatch(name)):
            yield name


@cache
def metric_names() -> list[str]:
    return re.findall(r"^\| `(\w+)`", render_metrics(), re.MULTILINE)


def unknown_metrics(markdown: str) -> Iterator[str]:
    known = {*metric_names(), *vars(pytest_plugin)}  # fixtures also start with `kafka_`
    for name in set(re.findall(r"(?<![\w./])(?:odradek|kafka)_\w+\*?", markdown)) - known:
        if not fnmatch.filter(known, re.sub(r"_(bucket|count|sum)$", "", name)) and not FOREIGN_NAME.fullmatch(name):
            yield name


@pytest.fixture(autouse=True)
def empty_working_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("check", [invalid_commands, unknown_configs, unknown_metrics])
def test_documentation_names_only_what_exists(check):
    faults = [f"{page.relative_to(ROOT)}: {fault}" for page in PAGES for fault in check(page.read_text())]
    assert not faults, "\n".join(["Fix these, or add another program's names to FOREIGN_NAME:", *faults])


@pytest.mark.parametrize(
    ("check", "markdown"),
    [
        (invalid_commands, "Run:\n\n    echo a | odradek produce --topic a \\\n        --delay 5\n"),
        (invalid_commands, "```sh\nodradek groups --delete\n```"),
        (invalid_commands, "1. Run:\n\n    ```sh\n    odradek repair --execute\n    ```"),
        (invalid_commands, "Run `odradek cluster\nrestore --everything`."),
        (invalid_commands, "Run `odradek cluster rebuild`."),
        (invalid_commands, "Run `odradek topcis`."),
        (unknown_configs, "Set `log.cleaner.thread`."),
        (unknown_configs, "    odradek configs --add-config retention.ms=1,segments.ms=1"),
        (unknown_metrics, "rate(odradek_limit_hit_total[5m])"),
        (unknown_metrics, "`odradek_limits_*`"),
    ],
)
def test_mistake_is_found(check, markdown: str):
    assert len(list(check(markdown))) == 1


ACTION_FLAG = re.compile(
    r"odradek (?:topics|configs|acls|(?:share-|streams-)?groups|schemas|mirrors|log-dirs)(?: (?:\\\n|[^\n`|&<])*)? "
    r"--(?:add|alter|create|delete(?:-offsets)?|describe|forecast|list|pause|promote|purge|recopy|register|remove"
    r"|reset-offsets|resume)(?![\w-])"
)


def test_examples_write_actions_as_verbs():
    """Only the compatibility page shows Kafka's spelling, `topics --create`."""
    assert ACTION_FLAG.search("odradek acls --command-config admin.properties \\\n    --add")
    paths = [page for page in PAGES if page.name != "compatibility.md"]
    faults = [
        f"{path.relative_to(ROOT)}: {command}"
        for path in [*paths, *list_files("broker", "config", "src", "docker", "examples")]
        for command in ACTION_FLAG.findall(path.read_text(errors="replace"))
    ]
    assert not faults, "\n".join(faults)


def test_index_lists_every_guide():
    index = (ROOT / "docs/index.md").read_text()
    guides = [f"{page.parent.name}/{page.name}" for page in PAGES if page.parent.name in ("tutorial", "how-to")]
    assert not [guide for guide in guides if f"({guide})" not in index]


def to_anchor(heading: str) -> str:
    return "-".join(re.sub(r"[^\w\s-]", "", heading).lower().split())


@cache
def anchors(page: Path) -> set[str]:
    prose = re.sub(r"```.*?```", "", page.read_text(), flags=re.DOTALL)
    headings = re.findall(r"^#+ (.+)", prose, re.MULTILINE)
    return {"", *(to_anchor(heading) for heading in headings), *re.findall(r'<a id="(.+?)"', prose)}


def broken_references(text: str) -> Iterator[str]:
    """Check paths with their anchors or quoted headings, and the titles of guides that the console quotes."""
    for heading, path, fragment in re.findall(r'(?:"([\w ]+)" in )?\b(docs/[\w/-]+\.md)(?:#([\w.-]*\w))?', text):
        anchor = fragment or to_anchor(heading)
        if not (ROOT / path).exists() or anchor not in anchors(ROOT / path):
            yield f"{path}#{anchor}"
    for title in re.findall(r"guide “(.+?)”", text):
        if not any(to_anchor(title) in anchors(page) for page in PAGES):
            yield title


def test_references_to_the_documentation_exist():
    """MkDocs checks only the links between its own pages."""
    directories = ("broker", "config", "protocol", "storage", "src", "docker", "examples", "scripts", ".github")
    paths = [*filter(Path.is_file, ROOT.glob("*")), *list_files(*directories)]
    faults = [
        f"{path.relative_to(ROOT)}: {fault}"
        for path in paths
        for fault in broken_references(path.read_text(errors="replace"))
    ]
    assert not faults, "\n".join(faults)


@pytest.mark.parametrize("text", ["docs/gone.md", "docs/index.md#gone", '"Gone" in docs/index.md', "the guide “Gone”"])
def test_broken_reference_is_found(text: str):
    assert len(list(broken_references(text))) == 1


def test_fixture_reference_lists_every_member():
    listed = set(re.findall(r"`(\w+)", (ROOT / "docs/reference/fixtures.md").read_text()))
    assert {name for name in dir(EmbeddedBroker) + dir(EmbeddedCluster) if not name.startswith("_")} <= listed
