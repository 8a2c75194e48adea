"""The commands carry records, names and offsets unchanged, or stop before they write."""

from __future__ import annotations

import io
import json
import os
import pty
import re
import shlex
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import redirect_stderr, suppress
from pathlib import Path
from unittest.mock import Mock, patch

import pytest
from confluent_kafka import Producer

from odradek.broker.tools.cli import main
from odradek.testing import EmbeddedBroker, Record
from tests.support.clients import cli
from tests.support.clients.raw_client import eventually
from tests.support.clients.tool_host import CommandResult

MONTH_AGO_MS = int(time.time() * 1000) - 30 * 86_400_000
OLD_RECORD = json.dumps({"key": "id", "value": "old", "timestamp": MONTH_AGO_MS})


@pytest.fixture(scope="module")
def broker() -> Iterator[EmbeddedBroker]:
    with EmbeddedBroker() as broker:
        cli.run("topics", "create", "orders", "-p2", bootstrap=broker.bootstrap_servers)
        broker.produce("orders", *(Record(str(n), partition=n % 2) for n in range(10)))
        yield broker


@pytest.fixture(autouse=True)
def address(broker: EmbeddedBroker, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ODRADEK_BOOTSTRAP_SERVER", broker.bootstrap_servers)


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def run(line: str, stdin: str | bytes = "", *, status: int = 0) -> CommandResult:
    with tempfile.TemporaryFile() as file, patch.object(sys, "stdin", file):
        file.write(stdin.encode() if isinstance(stdin, str) else stdin)
        file.seek(0)
        result = cli.run_unchecked(*shlex.split(line))
    assert result.code == status, result
    return result


def export(topic: str, options: str = "") -> list[dict]:
    return [json.loads(line) for line in run(f"consume {topic} -e --json {options}").out.splitlines()]


def follow_advice(error: str) -> None:
    (command,) = re.findall("`odradek (.*?)`", error)
    run(command)


# --- produce


@pytest.mark.parametrize("configs", [None, "", "-c cleanup.policy=compact,delete", "-c retention.ms=29d"])
def test_expired_record_is_refused_with_a_remedy(unique: str, configs: str | None):
    if configs is not None:
        run(f"topics create {unique} {configs}")
    error = run(f"produce {unique} --json", OLD_RECORD, status=1).err
    assert export(unique) == []
    follow_advice(error)
    run(f"produce {unique} --json", OLD_RECORD)
    assert [record["timestamp"] for record in export(unique)] == [MONTH_AGO_MS]


@pytest.mark.parametrize(
    ("config", "option", "is_restamped"),
    [
        ("retention.ms=31d", "", False),
        ("cleanup.policy=compact", "", False),
        ("message.timestamp.type=LogAppendTime", "", True),
        ("retention.ms=1d", "--reset-timestamps", True),
    ],
)
def test_old_record_that_the_topic_keeps_is_sent(unique: str, config: str, option: str, is_restamped: bool):
    run(f"topics create {unique} -c {config}")
    assert run(f"produce {unique} --json {option}", OLD_RECORD).err == ""
    assert [record["timestamp"] > MONTH_AGO_MS for record in export(unique)] == [is_restamped]


@pytest.mark.parametrize("exists", [True, False])
def test_delay_needs_a_scheduled_topic(unique: str, exists: bool):
    if exists:
        run(f"topics create {unique}")
    follow_advice(run(f"produce {unique} --delay-ms 600000 --reset-timestamps", "early", status=1).err)
    run(f"produce {unique}", "now")
    run(f"produce {unique} --delay-ms 600000", "later")
    eventually(lambda: [record["value"] for record in export(unique)] == ["now"])


def test_later_record_does_not_delay_the_earlier_lines(unique: str):
    run(f"topics create {unique} -c delivery.mode=scheduled")
    now_ms = time.time_ns() // 10**6
    lines = (json.dumps({"value": str(delay), "timestamp": now_ms + delay}) + "\n" for delay in (0, 300, 600_000))
    run(f"produce {unique} --json", "".join(lines))
    eventually(lambda: [record["value"] for record in export(unique)] == ["0", "300"])


def test_user_who_may_not_describe_configs_can_send_only_current_records(unique: str):
    config = {"authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer"}
    with EmbeddedBroker({**config, "allow.everyone.if.no.acl.found": True}) as broker:
        topic = f"--topic {unique} -b {broker.bootstrap_servers}"
        run(f"topics create {topic} -c retention.ms=-1 -c delivery.mode=scheduled")
        run(f"acls add {topic} --allow-principal User:ANONYMOUS --operation Write --operation Read")
        eventually(lambda: cli.run_unchecked("configs", "describe", *topic.split()).code)
        assert (
            run(f"produce {topic} --json", json.dumps({"value": "new", "timestamp": time.time_ns() // 10**6})).err == ""
        )
        assert "DescribeConfigs" in run(f"produce {topic} --json", OLD_RECORD, status=1).err
        error = run(f"produce {topic} --delay-ms 1", "refused", status=1).err
        follow_advice(error.replace("User:NAME", f"User:ANONYMOUS -b {broker.bootstrap_servers}"))
        eventually(lambda: not cli.run_unchecked("configs", "describe", *topic.split()).code)
        run(f"produce {topic} --json", OLD_RECORD)
        run(f"produce {topic} --delay-ms 1", "later")
        eventually(lambda: run(f"consume {topic} -e").out.split() == ["new", "old", "later"])


def test_input_from_windows(unique: str):
    command = f"produce {unique} --reader-property parse.key=true"
    assert "UTF-16" in run(command, "k\t1\r\nk\t2\r\n".encode("utf-16"), status=1).err
    run(command, "k\t3\r\n".encode("utf-8-sig"))
    assert [(record["key"], record["value"]) for record in export(unique)] == [("k", "3")]


# --- consume


def test_export_has_only_committed_records(broker: EmbeddedBroker, unique: str):
    run(f"topics create {unique}")
    producer = Producer({"bootstrap.servers": broker.bootstrap_servers, "transactional.id": unique})
    producer.init_transactions()
    producer.list_topics(unique)
    for value, finish in (
        ("aborted", producer.abort_transaction),
        ("paid", producer.commit_transaction),
        ("open", producer.flush),
    ):
        assert "warning" not in run(f"consume {unique} -e").err
        producer.begin_transaction()
        producer.produce(unique, value)
        producer.flush()
        finish()
        eventually(lambda value=value: value != "paid" or "paid" in run(f"consume {unique} -e").out)
    kafka_form = f"consume --topic {unique} --from-beginning"
    assert json.loads(run(f"{kafka_form} --json -n 1").out)["value"] == "paid"
    assert run(f"consume {unique} -n 1").out == "paid\n"
    assert run(f"{kafka_form} -n 1").out == "aborted\n"
    for selection in (unique, f"--include {unique}", f"{unique} -p 0"):
        result = run(f"consume {selection} -e")
        assert result.out == "paid\n" and f"open transaction in {unique}-0 at offset 4" in result.err
    for option in ("--isolation-level read_uncommitted", "-X isolation.level=read_uncommitted"):
        assert [record["value"] for record in export(unique, option)] == ["aborted", "paid", "open"]


def test_header_name_that_is_not_utf8_is_copied(unique: str):
    run(f"produce {unique} --property parse.headers=true", b"caf\xe9:v\tvalue")
    run(f"produce {unique} --json", run(f"consume {unique} -e --json").out)
    command = [sys.executable, "-m", "odradek", "consume", unique, "-e", "--property=print.headers=true"]
    assert subprocess.check_output(command) == b"caf\xe9:v\tvalue\n" * 2


# --- names


def test_topic_name_is_literal(broker: EmbeddedBroker, unique: str):
    dotted, dashed = f"{unique}.eu", f"{unique}-eu"
    for topic in (dotted, dashed):
        run(f"produce {topic}", topic)
    for line in (
        f"topics list {dotted}",
        f"topics --describe --topic {dotted}",
        f"topics --alter --topic {dotted} --partitions 2 --json",
        f"get-offsets --topic {dotted}",
        f"get-offsets --topic-partitions {dotted}:0",
        f"consume --include {dotted} -e",
        f"consume --include {dotted} -e --group {unique}",
        f"topics --delete --topic {dotted} --json",
    ):
        output = run(line).out
        assert dotted in output and dashed not in output, line
    run(f"topics --delete --topic {dotted}", status=1)
    assert run(f"topics list '{unique}.*'").out.split() == [dashed]


def test_mirrored_topic_name_is_literal(broker: EmbeddedBroker, unique: str, tmp_path: Path):
    dotted, dashed = f"{unique}.eu", f"{unique}-eu"
    run(f"topics create {dotted} {dashed}")
    (path := tmp_path / "source.properties").write_text(f"bootstrap.servers={broker.bootstrap_servers}")
    with EmbeddedBroker() as destination:
        create = f"mirrors create m -b {destination.bootstrap_servers} --source-config {path} --dry-run --json"
        assert json.loads(run(f"{create} --topics {dotted}").out)["topics"] == [dotted]
        assert json.loads(run(f"{create} --topics '{unique}.*' --exclude-topics {dotted}").out)["topics"] == [dashed]


def test_every_added_config_is_applied(unique: str):
    run(f"topics create {unique}")
    run(f"configs alter -t {unique} --add-config retention.ms=-1 --add-config segment.ms=60000")
    assert "retention.ms=-1,segment.ms=60000" in run(f"topics describe {unique}").out


def test_iterations_after_the_password_are_refused(unique: str):
    error = run(f"configs alter --user {unique} --add-config SCRAM-SHA-512=[password=secret,iterations=8192]", status=1)
    assert "iterations" in error.err and "secret" not in error.err


def run_on_terminal(*arguments: str) -> str:
    """Return what a command writes to a terminal that is its standard output and standard error."""
    screen, terminal = pty.openpty()
    output = b""
    with subprocess.Popen([sys.executable, "-m", "odradek", *arguments], stdout=terminal, stderr=terminal):
        os.close(terminal)
        with suppress(OSError):  # Linux reports the end as EIO
            while chunk := os.read(screen, 4096):
                output += chunk
    os.close(screen)
    return output.decode().replace("\r\n", "\n")


def test_control_characters_are_escaped_only_on_a_terminal(broker: EmbeddedBroker, unique: str):
    text, escaped = "é\x1b[2J\x9b\a\rx", r"é\x1b[2J\u009b\x07\x0dx"
    broker.produce(unique, Record(text, key=text, headers=[(text, b"\x9b")]))
    assert run(f"consume {unique} -e --group '{text}'").out == f"{text}\n"
    assert text in run("groups list").out
    fields = ("--property", "print.key=true", "--property", "print.headers=true")
    assert f"{escaped}:\\x9b\t{escaped}\t{escaped}\n" in run_on_terminal("consume", unique, "-e", *fields)
    line = run_on_terminal("consume", unique, "-e", "--json").partition("\n")[0]
    assert line.isprintable() and json.loads(line)["value"] == text
    assert f"{escaped}\n" in run_on_terminal("groups", "list")
    assert escaped in run_on_terminal("topics", "describe", text)


# --- confirmations


@pytest.mark.parametrize(
    ("line", "reply", "loss"),
    [
        ("topics delete {}", "n", "(about 1 now) in 1 partition"),
        ("topics delete --topic {}.*", "y", "(about 1 now) in 1 partition"),
        ("topics delete {} --yes", "n", ""),
        ("topics --delete --topic {}", "n", ""),
        ("topics alter {} -c retention.ms=36h", "", "older than 36h"),
        ("topics alter {} -c retention.ms=30d", "n", ""),
        ("configs alter -t {} --add-config cleanup.policy=compact", "n", "Compaction will delete"),
        ("configs --alter --topic {} --add-config cleanup.policy=compact", "n", ""),
    ],
)
def test_own_spellings_ask_on_a_terminal(broker: EmbeddedBroker, unique: str, line: str, reply: str, loss: str):
    broker.produce(unique, "record")
    before = run(f"topics describe {unique}").out
    with patch.object(sys, "stdin", Terminal(f"{reply}\n")), redirect_stderr(Terminal()) as screen:
        status = main(line.format(unique).split())
    assert loss in screen.getvalue() and ("[y/N]" in screen.getvalue()) == bool(loss)
    is_changed = reply == "y" or not loss
    assert status == int(not is_changed)
    assert (cli.run_unchecked("topics", "describe", unique).out != before) == is_changed


@pytest.mark.parametrize("verb", ["delete", "purge"])
def test_records_that_were_not_shown_survive_a_confirmation(broker: EmbeddedBroker, unique: str, verb: str):
    def reply() -> str:
        if verb == "delete":
            run(f"topics delete {unique}")
        broker.produce(unique, "later")
        return "y"

    broker.produce(unique, "shown")
    with patch.object(sys, "stdin", Mock(isatty=lambda: True, readline=reply)), redirect_stderr(Terminal()):
        assert main(["topics", verb, unique]) == int(verb == "delete")
    assert [record["value"] for record in export(unique)] == ["later"]


# --- offsets files


def plan_from_file(path: Path, groups: str) -> list[tuple[str, int, int]]:
    lines = run(f"groups reset-offsets {groups} --from-file {path} --dry-run --json").out.splitlines()
    return sorted((row["group"], row["partition"], row["newOffset"]) for row in map(json.loads, lines))


@pytest.mark.parametrize("names", [["billing"], ["billing, eu", 'a "b"', "c;1;2"], [" padded ", "two\nlines"]])
def test_exported_offsets_can_be_loaded(names: list[str], tmp_path: Path):
    groups = " ".join(f"--group '{name}'" for name in names)
    exported = run(f"groups reset-offsets {groups} -t orders --to-datetime 2200-01-01T00:00:00 --dry-run --export").out
    (path := tmp_path / "offsets.csv").write_text(exported)
    assert plan_from_file(path, groups) == sorted((name, partition, 5) for name in names for partition in (0, 1))


@pytest.mark.parametrize(
    "text",
    [
        "\ufeffg,orders,0,3\r\ng,orders,1,4\r\n",
        "\ufefforders,0,3\rorders,1,4",
        "GROUP,TOPIC,PARTITION,NEW-OFFSET\ng,orders,0,3\n,,,\n\ng,orders,1,4,\n",
        "sep=;\nTopic;Partition;Offset\norders;0;3\norders;1;4\n",
        "g\torders\t0\t3\ng\torders\t1\t4\n",
        '"g", "orders", "0", "3"\ng, orders , 1 , 4 \n',
    ],
)
def test_offsets_as_spreadsheets_save_them(text: str, tmp_path: Path):
    (path := tmp_path / "offsets.csv").write_bytes(text.encode())
    assert plan_from_file(path, "g") == [("g", 0, 3), ("g", 1, 4)]


def test_all_groups_are_those_of_the_file(tmp_path: Path, unique: str):
    run(f"groups reset-offsets {unique}-other -t orders --to-earliest --execute")
    (path := tmp_path / "offsets.csv").write_text(f"{unique},orders,0,3\n")
    assert plan_from_file(path, "--all-groups") == [(unique, 0, 3)]


@pytest.mark.parametrize("second_line", ["", "{}-b,missing,0,3"])
def test_mistake_for_one_group_changes_no_group(tmp_path: Path, unique: str, second_line: str):
    (path := tmp_path / "offsets.csv").write_text(f"{unique}-a,orders,0,3\n{second_line.format(unique)}")
    run(f"groups reset-offsets --group {unique}-a --group {unique}-b --from-file {path} --execute", status=1)
    assert unique not in run("groups list").out


def test_reset_of_an_unknown_group_or_past_the_last_record_is_reported():
    result = run("groups reset-offsets biling --topic orders --to-datetime 2090-01-01 --dry-run")
    assert "'biling' has no offsets" in result.err and "no record since" in result.out


def test_line_with_a_mistyped_group_is_reported(tmp_path: Path):
    command = f"groups reset-offsets billing --from-file {(path := tmp_path / 'offsets.csv')} --dry-run"
    path.write_text("billing,orders,0,3\nbilling ,orders,1,4\n")
    assert "line 2: the group 'billing '" in run(command, status=1).err
    path.write_text("billing,orders,0,3\nBilling,orders,1,4\n")
    assert "Billing" in run(command).err


@pytest.mark.parametrize(
    ("data", "cause"),
    [
        (b"orders,0,3\n\norders,1,1.2E+11\n", "line 3: the offset '1.2E+11'"),
        (b"orders,0,3\norders,1,1,234\n", "line 2: expected topic,partition,offset"),
        (b"orders,0,3\norders,0,4\n", "line 2: an earlier line"),
        (b"orders,0,3\norders,1,\n", "line 2: expected"),
        (b"Offsets of Monday\norders,0,3\n", "line 1: expected"),
        (b"topic,offset,partition\norders,1,0\n", "line 1: the partition 'offset'"),
        (b'orders,0,3\n"' + b"x" * 200_000, "line 2: field larger"),
        ("orders,0,3\r\n".encode("utf-16"), "UTF-16"),
    ],
    ids=range(8),
)
def test_invalid_offsets_are_reported_with_line_and_cause(data: bytes, cause: str, tmp_path: Path, unique: str):
    (path := tmp_path / "offsets.csv").write_bytes(data)
    assert cause in run(f"groups reset-offsets {unique} --from-file {path} --execute", status=1).err
    assert unique not in run("groups list").out
