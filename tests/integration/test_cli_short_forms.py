"""Daily use of the command line: short forms, suggestions, start and end positions, and copying records as JSON."""

from __future__ import annotations

import json
import os
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import closing
from unittest.mock import patch

import pytest
from confluent_kafka import Consumer, Producer

from odradek.testing import EmbeddedBroker, Record
from tests.support.clients import cli
from tests.support.clients.raw_client import eventually


@pytest.fixture(scope="module")
def broker() -> Iterator[EmbeddedBroker]:
    with EmbeddedBroker(schema_registry=True, config={"log.cleaner.backoff.ms": 50}) as broker:
        cli.run("topics", "create", "orders", "-p3", "-c", "retention.ms=-1", bootstrap=broker.bootstrap_servers)
        broker.produce("orders", *(Record(str(n), partition=n % 2, timestamp_ms=1000 * (n + 1)) for n in range(6)))
        cli.run("consume", "orders", "-e", "-g", "billing", bootstrap=broker.bootstrap_servers)
        yield broker


@pytest.fixture(autouse=True)
def address(broker: EmbeddedBroker, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ODRADEK_BOOTSTRAP_SERVER", broker.bootstrap_servers)


def run(line: str, stdin: str = "", *, succeeds: bool = True) -> str:
    """Run a command line, and return its output or its error message."""
    with tempfile.TemporaryFile() as file, patch.object(sys, "stdin", file):
        file.write(stdin.encode())
        file.seek(0)
        result = cli.run_unchecked(*shlex.split(line))
    assert (result.code == 0) == succeeds, result
    return result.out if succeeds else result.err


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        ("topics list", "orders"),
        ("topic ls --brokers {address}", "orders"),
        ("topics -b {address} list -X client.id=me", "orders"),
        ("topic describe orders", "PartitionCount: 3"),
        ("topics create {new} -p 3 -r 1 -c retention.ms=5000; topic describe {new}", "retention.ms=5000"),
        ("topic create {new}; topic alter {new} -p 2; topics --describe -t {new}", "PartitionCount: 2"),
        ("topic create {new}.a; topic create {new}-a; topic rm {new}.a; topic ls {new}.*", "{new}-a"),
        ("topic create {new}a {new}b; topic rm {new}a {new}b no --if-exists --json", '["{new}a","{new}b"]'),
        ("topic create {new} -c retention.bytes=2GiB; topic describe {new}", "retention.bytes=2147483648"),
        ("topic create {new}; topic alter {new} -c retention.ms=7d; configs describe -t {new}", "ms=604800000 "),
        ("topic create {new}.a {new}-a; topics --alter -t {new}.a -c retention.ms=1d --json", '["{new}.a"]'),
        ("topic create {new}; topic alter {new} -p 2 -c retention.ms=1w; topic describe {new}", "PartitionCount: 2"),
        (
            "topic create {new} -c flush.ms=1s; topic alter {new} --delete-config flush.ms;"
            "configs describe -t {new} --json",
            '"configs":[]',
        ),
        ("configs alter --user {new} --add-config producer_byte_rate=5MB; configs describe --user {new}", "=5000000"),
        ("config --override log.retention.hours=3d", "log.retention.hours=72"),
        ("config --override log.retention.ms=1m5ms", "log.retention.ms=60005"),
        ("config --override broker.rack=1d", "broker.rack=1d"),
        ("topics list -X request.timeout.ms=30s", "orders"),
        ("group reset-offsets billing -t orders --by-duration 1h --dry-run", "NEW-OFFSET"),
        ("group list", "billing"),
        ("groups describe billing", "orders"),
        ("group reset-offsets billing -t orders --to-earliest --dry-run", "NEW-OFFSET"),
        ("configs describe -t orders", "retention.ms=-1"),
        ("get-offsets orders -p 1", "orders:1:3"),
        ("log-dirs describe", "orders-0"),
        ("schema set-compatibility full {new} --schema-registry {registry}", "{new} to FULL"),
        ("topic produce {new} -z lz4; topic consume {new} -n 1", "hello"),
        ("produce {new} -k id; consume {new} -e --json", '"key":"id"'),
        ("produce -t {new} -H a=1 -H a:2 -H b; consume {new} -e --json", '[["a","1"],["a","2"],["b",null]]'),
        ("topic create {new} -p 9; produce {new} -p 7; consume {new} -p 7 -e", "hello"),
    ],
)
def test_short_form_works(broker: EmbeddedBroker, unique: str, lines: str, expected: str):
    names = {"new": unique, "address": broker.bootstrap_servers, "registry": broker.schema_registry_url}
    outputs = [run(line, "hello\n") for line in lines.format(**names).split(";")]
    assert expected.format(**names) in outputs[-1]


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("topcis list", "`topics`"),
        ("topics craete orders", "`create`"),
        ("topics", "--list"),
        ("topic delete orders other", "'other' does not exist"),
        ("topic delete orders*", "--topic"),
        ("consume orders other", "one topic"),
        ("groups --delete --group other billing", "unrecognized"),
        ("topic add-partitions orders --num 2", "topics alter"),
        ("topic alter-config orders --set a=b", "topics alter"),
        ("group seek billing --to start", "groups reset-offsets GROUP -t TOPIC --to-earliest`"),
        ("group seek start --to end", "--to-latest`"),
        ("group seek end --to 1700000000", "TOPIC` with"),
        ("group commit billing --offset newest", "--to-latest`"),
        ("group reset-offsets billing --to=end", "`--to-latest`"),
        ("share-group reset-offsets billing --to-start", "`--to-earliest`"),
        ("streams-group seek billing --to end", "--input-topic TOPIC --to-latest`"),
        ("topic alter orders -c retention.ms=1M", "m, h, d"),
        ("topic alter orders -c retention.bytes=7d", "GiB"),
        ("config --override log.retention.hours=90m", "whole number of hours"),
        ("topic purge __consumer_offsets --yes", "internal"),
        ("topics --purge --topic order. --yes", "does not exist"),
        ("topics --alter --topic .* --config retention.ms=7d", "does not exist"),
        ("topics --alter --topic order. --delete-config retention.ms", "does not exist"),
        ("acl create", "`add`"),
        ("cluster info", "describe"),
        ("nodes", "cluster describe"),
        ("-b host -L", "topics describe"),
        ("-C -t orders", "odradek consume"),
        ("-b host topics list", "must come before"),
        ("consume orders --from-begining", "`--from-beginning`"),
        ("consume orders -c 1", "`-n`"),
        ("consume orders -J", "`--json`"),
        ("consume orders --tail 5", "`--last`"),
        ("consume orders -o s@1000", "--since"),
        ("consume orders -o :end", "-e"),
        ("consume orders -o -5 -g billing", "reset-offsets"),
        ("consume orders --since soon", "15m"),
        ("consume odrers", "does not exist"),
        ("consume orders -p 3 -e", "no partition 3"),
        ("produce orders -p 3", "no partition 3"),
        ("produce orders -K:", "parse.key"),
        ("topic list -X brokers=127.0.0.1:1", "cannot connect"),
        ("topic list -b 127.0.0.1:1", "cannot connect"),
    ],
)
def test_error_gives_advice(line: str, advice: str):
    assert advice in run(line, succeeds=False)


@pytest.mark.parametrize(
    ("options", "values"),
    [
        ("", "012345"),
        ("-o beginning", "012345"),
        ("-o end", ""),
        ("-o -2", "2345"),
        ("-o -5", "012345"),
        ("-p 1 -o 1", "35"),
        ("-p 0 -n2", "02"),
        ("-p 2", ""),
        ("-o 2", "45"),
        ("--max-messages -1", "012345"),
        ("-g billing", ""),
        ("--last 3", "345"),
        ("--last 0", ""),
        ("--since 1970-01-01T00:00:06Z", "5"),
        ("--since 1970-01-01T00:00:04", "345"),
        ("--since 1h30m", ""),
        ("--since 99999d", "012345"),
    ],
)
def test_consume_selects_records(options: str, values: str):
    assert sorted(run(f"consume -t orders -e {options}").split()) == list(values)


@pytest.mark.parametrize(("reply", "is_purged"), [("y", True), ("n", False), ("", False)])
def test_purge_asks_on_a_terminal(broker: EmbeddedBroker, unique: str, reply: str, is_purged: bool):
    run(f"topic create {unique} -p 2")
    broker.produce(unique, Record("a", partition=0), Record("b", partition=1))
    master, slave = os.openpty()
    with open(master, "w") as keyboard, open(slave) as terminal, patch.object(sys, "stdin", terminal):
        print(reply, file=keyboard, flush=True)
        result = cli.run_unchecked("topic", "purge", unique)
    assert unique in result.err
    assert (result.code, len(broker.read(unique))) == ((0, 0) if is_purged else (1, 2))


def test_purge_without_a_terminal_needs_yes_and_reports_failures(broker: EmbeddedBroker, unique: str):
    compacted, plain = f"{unique}-a", f"{unique}-b"
    run(f"topic create {compacted} -c cleanup.policy=compact")
    broker.produce(plain, "a")
    assert "--yes" in run(f"topic purge {plain}", "y\n", succeeds=False)
    assert broker.read(plain)
    error = run(f"topic purge {compacted} {plain} --yes", succeeds=False)
    assert compacted in error and "cleanup.policy" in error and not broker.read(plain)


def test_offset_beyond_the_end_does_not_replay_the_partition():
    assert run("consume orders -o 99 --timeout-ms 700") == ""


def test_member_without_a_partition_is_at_the_end(broker: EmbeddedBroker, unique: str):
    broker.produce(unique, "a")
    config = {"bootstrap.servers": broker.bootstrap_servers, "group.id": unique, "group.protocol": "consumer"}
    with closing(Consumer(config)) as owner:
        owner.subscribe([unique])
        eventually(lambda: owner.poll(0.05) or owner.assignment())
        result = cli.run_unchecked("consume", unique, "-e", "-g", unique)
    assert (result.code, result.out) == (0, "") and "other members" in result.err


def test_end_of_transactional_partition(broker: EmbeddedBroker, unique: str):
    run(f"topic create {unique}")
    producer = Producer({"bootstrap.servers": broker.bootstrap_servers, "transactional.id": unique})
    producer.init_transactions()
    producer.list_topics(unique)
    steps = {"committed": producer.commit_transaction, "aborted": producer.abort_transaction, "open": producer.flush}
    for value, finish in steps.items():
        producer.begin_transaction()
        producer.produce(unique, value)
        producer.flush()
        finish()
        assert run(f"consume {unique} -e -o -1 --isolation-level read_uncommitted").split() == [value]
    assert run(f"consume {unique} -e --last 1") == "committed\n"


def test_end_of_compacted_partition(broker: EmbeddedBroker, unique: str):
    run(f"topic create {unique} -c cleanup.policy=compact -c segment.ms=1000")
    for timestamp_ms, keys in ((1000, "abbbbbbbb"), (9000, "c")):  # the second batch starts a new segment
        broker.produce(unique, *(Record(key, key=key, timestamp_ms=timestamp_ms) for key in keys))
    eventually(lambda: run(f"consume {unique} -e").split() == ["a", "b", "c"])
    assert run(f"consume {unique} -e --last 3").split() == ["a", "b", "c"]


def test_end_of_scheduled_partition(unique: str):
    run(f"topic create {unique} -c delivery.mode=scheduled")
    run(f"produce {unique}", "due")
    run(f"produce {unique} --delay-ms 1800000", "later")
    eventually(lambda: run(f"consume {unique} -e --last 1") == "due\n")


def test_json_copy_has_equal_records(broker: EmbeddedBroker, unique: str):
    data = [None, b"", b"null", bytes(range(256)), "é\r\n\u2028".encode(), b'{"base64":"AA=="}', b'{ "a": 1.0 }']
    headers = [("h", each) for each in data]
    for topic in (unique, f"{unique}-copy"):
        run(f"topic create {topic} -p 2 -c retention.ms=-1")
    for n, key in enumerate(data):
        broker.produce(
            unique,
            *(Record(value, key=key, headers=headers[:n], partition=n % 2, timestamp_ms=9 - n) for value in data),
        )
    run(f"produce {unique}-copy --json", run(f"consume {unique} -e --json"))
    original, copy = (
        {(each.partition, each.offset): (each, each.timestamp_ms) for each in broker.read(topic)}
        for topic in (unique, f"{unique}-copy")
    )
    assert copy == original and len(copy) == len(data) ** 2


def test_decoded_record_is_copied_exactly_unless_it_was_edited(broker: EmbeddedBroker, unique: str, tmp_path):
    (schema := tmp_path / "a.proto").write_text('syntax = "proto3"; message A {} message B { string name = 1; }')
    registry = f"--json --schema-registry={broker.schema_registry_url}"
    run(f"produce {unique} {registry} --value-schema={schema} --value-message=B", '{"value": {"name": "Ann"}}')
    line = run(f"consume {unique} -e {registry}")
    assert json.loads(line)["value"] == {"name": "Ann"}
    run(f"produce {unique}-copy --json", line)
    assert broker.read(f"{unique}-copy") == broker.read(unique)
    edited = line.replace("Ann", "Bob")
    assert "registry" in run(f"produce {unique}-copy --json", edited, succeeds=False)
    run(f"produce {unique}-copy {registry} --value-message=B", edited)
    assert broker.read_values(f"{unique}-copy") == [{"name": "Ann"}, {"name": "Bob"}]


@pytest.mark.parametrize(
    "line",
    [
        "text",
        "[]",
        '{"id":1}',
        '{"value":1,"kye":1}',
        '{"value":{"base64":"?"}}',
        '{"value":1,"headers":[1]}',
        '{"value":1,"timestamp":"now"}',
    ],
)
def test_bad_line_is_reported_with_the_count_written(broker: EmbeddedBroker, unique: str, line: str):
    good = '{"value":{"a":1}}'
    error = run(f"produce {unique} --json", "\n".join([good, "", good, line, good]), succeeds=False)
    assert "line number 4" in error and "written: 2" in error
    assert broker.read(unique) == [Record('{"a":1}')] * 2


@pytest.mark.parametrize(("key", "size"), [(None, 1), ("k", 2000), ("k", 2_000_000)])
def test_rejected_record_is_reported_by_line(broker: EmbeddedBroker, unique: str, key: str | None, size: int):
    run(f"topic create {unique} -c cleanup.policy=compact -c max.message.bytes=1000")
    good, bad = '{"key":"k","value":1}', json.dumps({"key": key, "value": "x" * size})
    error = run(f"produce {unique} --json", "\n".join([good, "", good, bad, good]), succeeds=False)
    assert "line number 4" in error and f"written: {len(broker.read(unique))}" in error


def test_json_numbers_keep_their_text(broker: EmbeddedBroker, unique: str):
    value = '{"é":[10.50,1.000000000000000001,1e400,7,null,true,{}]}'
    run(f"produce {unique} --json", f'{{"value":{value}}}')
    assert broker.read(unique) == [Record(value)]


@pytest.mark.parametrize(
    "line",
    [
        "consume orders -X sasl.jaas.config=Module required password=hush",
        "topics list -X ssl.key.password:hush",
        "-Xssl.key.password=hush topics list",
    ],
)
def test_usage_error_omits_secrets(line: str):
    assert "hush" not in run(line, succeeds=False)


def test_address_in_the_properties_file_is_the_last_choice(monkeypatch: pytest.MonkeyPatch, tmp_path):
    (path := tmp_path / "client.properties").write_text("bootstrap.servers=127.0.0.1:1")
    run(f"topics list --command-config {path}")
    monkeypatch.delenv("ODRADEK_BOOTSTRAP_SERVER")
    assert "127.0.0.1:1" in run(f"topics list --command-config {path}", succeeds=False)


def test_precedence_of_client_properties(monkeypatch: pytest.MonkeyPatch, tmp_path):
    (path := tmp_path / "client.properties").write_text("request.timeout.ms=from-file")
    monkeypatch.setenv("ODRADEK_COMMAND_CONFIG", str(path))
    assert "from-file" in run("topics list", succeeds=False)
    monkeypatch.setenv("ODRADEK_CLIENT_REQUEST_TIMEOUT_MS", "from-variable")
    assert "from-variable" in run("topics list", succeeds=False)
    run("topics list -X request.timeout.ms=30000")
    assert "ODRADEK_C" not in cli.run_unchecked("config").text


@pytest.mark.parametrize(("line", "word"), [("top", "topics"), ("topic cr", "create"), ("consume a --sin", "--since")])
def test_completion_in_bash(line: str, word: str):
    script = f"""
        odradek() {{ "{sys.executable}" -m odradek "$@"; }}
        {run("completion bash")}
        _python_argcomplete odradek; echo $COMPREPLY
    """
    environment = {**os.environ, "COMP_LINE": f"odradek {line}", "COMP_POINT": str(len(f"odradek {line}"))}
    assert subprocess.check_output(["bash", "-c", script], env=environment, text=True).split() == [word]
