"""The command-line tools and the fixture exchange records with the serializers of confluent-kafka."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from urllib.request import urlopen

import pytest
from confluent_kafka.schema_registry import (
    Metadata,
    MetadataProperties,
    Schema,
    SchemaRegistryClient,
    ServerConfig,
    header_schema_id_serializer,
)
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.schema_registry.json_schema import JSONDeserializer, JSONSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufDeserializer, ProtobufSerializer
from confluent_kafka.serialization import SerializationContext
from opentelemetry.proto.common.v1.common_pb2 import InstrumentationScope

from odradek.testing import BrokerFailed, EmbeddedBroker, Record
from tests.support.brokers.process import ROOT
from tests.support.clients import cli
from tests.support.runner.ports import free_port
from tests.support.runner.pytest_subprocess import run_pytest

USER = {"type": "record", "name": "User", "fields": [{"name": "name", "type": "string"}]}
TEAM = {"type": "record", "name": "Team", "fields": [{"name": "lead", "type": "User"}]}
JSON_USER = json.dumps({"title": "User", "type": "object", "properties": {"name": {"type": "string"}}})
VALUE, TEXT = {"name": "Zoë"}, '{"name":"Zoë"}'


@pytest.fixture(scope="module")
def broker() -> Iterator[EmbeddedBroker]:
    with EmbeddedBroker(schema_registry=True) as broker:
        yield broker


@pytest.fixture
def user_file(tmp_path: Path) -> str:
    (path := tmp_path / "user.avsc").write_text(json.dumps(USER))
    return str(path)


def produce(broker: EmbeddedBroker, topic: str, lines: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    connection = ("--bootstrap-server", broker.bootstrap_servers, "--schema-registry", broker.schema_registry_url)
    command = [sys.executable, "-m", "odradek", "produce", "--topic", topic, *connection, *arguments]
    return subprocess.run(command, input=lines, capture_output=True, encoding="utf-8", timeout=60, check=False)


def consume(broker: EmbeddedBroker, topic: str, *arguments: str, decode: bool = True) -> cli.CommandResult:
    selection = ("--topic", topic, "--from-beginning", f"--max-messages={len(broker.read(topic))}")
    registry = [f"--schema-registry={broker.schema_registry_url}"] if decode else []
    return cli.run_unchecked(
        "consume", *selection, "--timeout-ms=30000", *registry, *arguments, bootstrap=broker.bootstrap_servers
    )


@pytest.mark.parametrize("schema_type", ["AVRO", "JSON", "PROTOBUF"])
def test_records_are_exchanged_with_confluent_serializers(broker: EmbeddedBroker, unique: str, schema_type: str):
    context, original, message = SerializationContext(unique, "value"), VALUE, ""
    with SchemaRegistryClient({"url": broker.schema_registry_url}) as client:
        if schema_type == "AVRO":
            serialize, deserialize = AvroSerializer(client, json.dumps(USER)), AvroDeserializer(client)
        elif schema_type == "JSON":
            serialize, deserialize = JSONSerializer(JSON_USER, client), JSONDeserializer(JSON_USER)
        else:  # not the first message of its file
            original, message = InstrumentationScope(**VALUE), InstrumentationScope.DESCRIPTOR.full_name
            serialize, deserialize = ProtobufSerializer(type(original), client), ProtobufDeserializer(type(original))
        broker.produce(unique, serialize(original, context), broker.encode(f"{unique}-value", VALUE, message=message))
        assert produce(broker, unique, TEXT, f"--value-message={message}").stderr == ""
        values = [record.value for record in broker.read(unique)]
        assert [deserialize(value, context) for value in values] == [original] * 3
    assert schema_type == "JSON" or len(set(values)) == 1
    printed = [json.loads(line) for line in consume(broker, unique).out.splitlines()]
    assert printed == broker.read_values(unique)
    assert [value["name"] for value in printed] == ["Zoë"] * 3


def test_consume_filters_plain_and_decoded_records(broker: EmbeddedBroker, unique: str, user_file: str):
    totals = [f'{{"data":{{"total":{total}}}}}' for total in (400, 401, 402)]
    broker.produce(unique, *totals)
    assert produce(broker, unique, TEXT, f"--value-schema={user_file}").stderr == ""
    broker.produce(unique, Record(b"other", key=(42).to_bytes(8), headers=[("trace", b"abc")]))
    for arguments, lines in (
        (["--filter=data.total>400"], totals[1:]),
        (["--filter=data.total>400", "--max-messages=1"], totals[1:2]),
        (["--filter=data.total>400", "--filter=data.total<402"], totals[1:2]),
        (['--filter=name == "Zoë"'], [TEXT]),
        (["--text=name"], [TEXT]),
        (["--key=42"], ["other"]),
        (["--header=trace=b"], ["other"]),
    ):
        assert consume(broker, unique, "-e", *arguments).out.splitlines() == lines, arguments
    assert "--schema-registry" in consume(broker, unique, "-e", "--filter=name=Zoë", decode=False).err
    assert "Invalid expression" in consume(broker, unique, "--filter=total>").err
    for offset, has_hint in (("0", False), ("3", True)):
        result = cli.run_unchecked("consume", unique, "-o", offset, "-n", "1", "-b", broker.bootstrap_servers)
        assert ("--schema-registry" in result.err) == has_hint, result


def test_generated_protobuf_names_are_kept(broker: EmbeddedBroker, unique: str):
    text = 'syntax = "proto3";\npackage pg-main.orders;\n\nmessage V {\n  bool line1 = 1;\n  bool line_1 = 2;\n}\n'
    subject, line = f"{unique}-value", '{"line1":false,"line_1":true}\n'
    with SchemaRegistryClient({"url": broker.schema_registry_url}) as client:
        client.register_schema(subject, Schema(text, "PROTOBUF"))
        assert client.lookup_schema(subject, Schema(f"{text} ", "PROTOBUF")).version == 1
        assert client.get_latest_version(subject).schema.schema_str == text
        assert not client.test_compatibility(subject, Schema(text.replace("bool", "float"), "PROTOBUF"))
    assert produce(broker, unique, line, "--value-message=pg-main.orders.V").stderr == ""
    assert json.loads(consume(broker, unique).out) == json.loads(line)


@pytest.mark.parametrize("has_metadata", [False, True])
@pytest.mark.parametrize("schema_type", ["AVRO", "JSON", "PROTOBUF"])
def test_schema_guid_in_a_header(broker: EmbeddedBroker, unique: str, schema_type: str, has_metadata: bool):
    value = {"name": "Josefine"}  # the deserializers reject fewer than six bytes, even with a header
    serializer, deserializer, schema, original = {
        "AVRO": (AvroSerializer, AvroDeserializer, {"schema_str": json.dumps(USER)}, value),
        "JSON": (JSONSerializer, partial(JSONDeserializer, None), {"schema_str": JSON_USER}, value),
        "PROTOBUF": (
            ProtobufSerializer,
            partial(ProtobufDeserializer, InstrumentationScope),
            {"msg_type": InstrumentationScope},
            InstrumentationScope(**value),
        ),
    }[schema_type]
    broker.create_topic(unique, config={"confluent.value.schema.validation": "true"})
    latest = {"use.latest.with.metadata": {"team": "a"}} if has_metadata else {"use.latest.version": True}
    for config in ({}, {"auto.register.schemas": False}, {"auto.register.schemas": False} | latest):
        with SchemaRegistryClient({"url": broker.schema_registry_url}) as client:
            if has_metadata:
                metadata = Metadata(None, MetadataProperties({"team": "a"}), None)
                client.set_config(f"{unique}-value", ServerConfig(default_metadata=metadata))
            context = SerializationContext(unique, "value", [])
            config["schema.id.serializer"] = header_schema_id_serializer
            data = serializer(schema_registry_client=client, conf=config, **schema)(original, context)
            broker.produce(unique, Record(data, headers=context.headers))
            for _ in range(2):
                assert deserializer(schema_registry_client=client)(data, context) == original
                client.clear_caches()
    printed = [json.loads(line) for line in consume(broker, unique).out.splitlines()]
    assert printed == broker.read_values(unique)
    assert [each["name"] for each in printed] == [value["name"]] * 3


def test_produce_encodes_keys_and_stops_at_an_invalid_line(broker: EmbeddedBroker, unique: str, user_file: str):
    key_id = broker.register_schema("numbers", '"long"')
    schemas = (f"--key-schema={key_id}", f"--value-schema={user_file}")
    lines = f"1\t{TEXT}\n2\t-\n3\t{{}}\n4\t{TEXT}\n"
    result = produce(broker, unique, lines, *schemas, "--property=parse.key=true", "--property=null.marker=-")
    assert result.returncode == 1 and "line number 3" in result.stderr
    assert broker.read(unique) == [
        Record(broker.encode(f"{unique}-value", VALUE), key=key_id.to_bytes(5) + b"\2"),
        Record(None, key=key_id.to_bytes(5) + b"\4"),
    ]
    assert consume(broker, unique, "--property=print.key=true").out == f"1\t{TEXT}\n2\tnull\n"
    arguments = ("--topic", unique, *schemas)
    assert "schema-registry" in cli.run_expecting_error("produce", *arguments, bootstrap=broker.bootstrap_servers)


def test_undecodable_records_are_printed_as_bytes(broker: EmbeddedBroker, unique: str):
    schema_id = broker.register_schema(f"{unique}-value", USER)
    valid = broker.encode(schema_id, VALUE).decode()
    others = [valid[:-1], "\0\0\1\0\0unknown", "plain", ""]
    broker.produce(unique, *(Record(value, key=(7).to_bytes(8)) for value in [valid, *others]))
    assert consume(broker, unique, decode=False).out == "\n".join([valid, *others, ""])
    result = consume(broker, unique, "--property=print.key=true", "--key-deserializer=LongDeserializer")
    assert (result.code, result.out) == (0, "".join(f"7\t{value}\n" for value in [TEXT, *others]))
    assert re.findall(r"at offset (\d)", result.err) == ["1", "2"]
    rows = [json.loads(line) for line in consume(broker, unique, "--json").out.splitlines()]
    assert [row["value"] for row in rows] == [VALUE, *others] and rows[0]["valueSchemaId"] == schema_id
    assert [row["offset"] for row in rows if "valueError" in row] == [1, 2]
    for value in others:
        with pytest.raises(BrokerFailed):
            broker.decode(value.encode())


@pytest.mark.parametrize("is_id_taken", [True, False])
@pytest.mark.parametrize("name", ["Zoë", "edited"])
def test_copy_to_another_registry_needs_the_schema(user_file: str, is_id_taken: bool, name: str):
    with EmbeddedBroker(schema_registry=True) as source, EmbeddedBroker(schema_registry=True) as target:
        schema_id = source.register_schema("users-value", USER)
        if is_id_taken:
            other = USER | {"fields": [{"name": "city", "type": "string"}]}
            assert target.register_schema("other", other) == schema_id
        source.produce_values("users", VALUE)
        line = consume(source, "users", "--json").out.replace("Zoë", name)
        result = produce(target, "users", line, "--json")
        assert result.returncode == 1 and "--value-schema FILE" in result.stderr
        assert produce(target, "users", line, "--json", "--value-schema", user_file).returncode == 0
        new_id = target.register_schema("users-value", USER)
        edits = [json.loads(line) | edit for edit in ({"valueSchemaId": new_id}, {"value": None})]
        assert produce(target, "users", "\n".join(map(json.dumps, edits)), "--json").returncode == 0
        assert target.read_values("users") == [{"name": name}, {"name": name}, None]


def test_group_skips_no_record_while_the_registry_is_down(broker: EmbeddedBroker, unique: str):
    broker.register_schema(f"{unique}-value", USER)
    broker.produce_values(unique, VALUE)
    result = consume(broker, unique, f"--group={unique}", f"--schema-registry=http://127.0.0.1:{free_port()}")
    assert (result.code, result.out) == (1, "")
    assert consume(broker, unique, f"--group={unique}").out == f"{TEXT}\n"


def test_schemas_command_manages_subjects(broker: EmbeddedBroker, user_file: str, tmp_path: Path):
    command = ("schemas", f"--schema-registry={broker.schema_registry_url}")
    schemas, subject = partial(cli.run_json, *command), "--subject=a/b c?"
    (tmp_path / "team").write_text(json.dumps(TEAM))
    team = (str(tmp_path / "team"), "--type=avro", "--reference=User=user:1", subject)
    result = cli.run_unchecked(*command, "--check", user_file, subject)
    assert result.code == 0 and "does not exist" in result.err
    assert schemas("--register", user_file, subject)["id"] == broker.register_schema("user", USER)
    assert schemas("--check", user_file, subject)["compatible"]
    result = cli.run_unchecked(*command, "--check", *team, "--json")
    assert result.code == 1 and json.loads(result.out)["reasons"] and not result.err
    cli.run_expecting_error(*command, "--register", *team)
    cli.run_expecting_error(*command, "--set-compatibility=none")
    schemas("--set-compatibility=none", subject)
    schema_id = schemas("--register", *team)["id"]
    described = schemas("--describe", subject)
    assert (described["id"], described["versions"], described["compatibility"]) == (schema_id, [1, 2], "NONE")
    assert json.loads(cli.run(*command, "--describe", subject, "--schema-version=1").splitlines()[-1]) == USER
    schemas("--set-compatibility=full", "--global")
    assert schemas("--describe", "--subject=user")["compatibility"] == "FULL"
    cli.run_expecting_error(*command, "--delete", subject, "--schema-version=")
    assert schemas("--delete", subject, "--schema-version=1")["deleted"] == [1]
    assert "a/b c?" in schemas("--list")["subjects"]
    assert schemas("--delete", subject)["deleted"] == [2]
    schemas("--delete", "--subject=user")
    assert broker.decode(schema_id.to_bytes(5) + b"\2a") == {"lead": {"name": "a"}}
    assert schemas("--delete", subject, "--permanent")["deleted"] == [1, 2]


@pytest.mark.parametrize("in_process", [True, pytest.param(False, marks=pytest.mark.full)])
def test_fixture_keeps_its_registry_across_a_restart(in_process: bool):
    with EmbeddedBroker(schema_registry=True, in_process=in_process) as broker:
        url = broker.schema_registry_url
        broker.register_schema("user", USER)
        broker.register_schema("teams-value", TEAM, references={"User": "user"})
        broker.produce_values("teams", {"lead": VALUE}, None)
        broker.restart()
        assert broker.schema_registry_url == url
        assert broker.read_values("teams") == [{"lead": VALUE}, None]


def test_secure_registry_serves_the_tools_and_another_broker(tmp_path: Path):
    with EmbeddedBroker({"odradek.http.ssl.enable": True}, schema_registry=True, secure=True) as owner:
        owner.register_schema("users-value", USER)
        url, admin = owner.schema_registry_url, owner.admin
        settings = {"basic.auth.user.info": f"admin:{admin.password}", "ssl.ca.location": str(admin.ca_file)}
        lines = [f"schema.registry.{key}={value}\n" for key, value in settings.items()]
        command = ("schemas", "--list", f"--schema-registry={url}", f"--command-config={tmp_path / 'client'}")
        for line in lines:
            (tmp_path / "client").write_text(line)
            assert admin.password not in cli.run_expecting_error(*command)
        (tmp_path / "client").write_text("".join(lines) + admin.properties_file.read_text())
        assert cli.run(*command) == "users-value\n"
        owner.produce_values("users", VALUE)
        result = consume(owner, "users", command[-1])
        assert result.out == f"{TEXT}\n" and "warning" not in result.err

        config = {f"odradek.schema.registry.{key}": value for key, value in settings.items()}
        with EmbeddedBroker(config, schema_registry=url) as broker:
            broker.create_topic("users", config={"confluent.value.schema.validation": True})
            broker.produce_values("users", VALUE)
            with pytest.raises(BrokerFailed, match="users-value"):
                broker.produce("users", broker.encode(broker.register_schema("other", '"int"'), 1))
            assert broker.read_values("users") == [VALUE]
            for page, text in ("/topics/users/records", "Zoë"), ("/schemas", "users-value"):
                with urlopen(broker.http_url + page, timeout=60) as response:
                    assert text in response.read().decode()
            configs = cli.run("configs", "--describe", "--all", "--broker=1", bootstrap=broker.bootstrap_servers)
            assert admin.password not in configs + broker.log_text


@pytest.mark.parametrize(("url", "is_built_in"), [("http://u:secret@host", True), ("http://u:secret/@host", False)])
def test_invalid_external_registry_fails_the_startup(url: str, is_built_in: bool):
    broker = EmbeddedBroker({"odradek.schema.registry.url": url}, schema_registry=is_built_in, in_process=True)
    with pytest.raises(BrokerFailed, match=r"registry\.url") as failure, broker:
        pass
    assert "secret" not in str(failure.value)


def test_documented_pytest_examples(tmp_path: Path):
    marked, shared = re.findall(r"```python\n(.*?)```", (ROOT / "docs/how-to/schema-records.md").read_text(), re.DOTALL)
    (tmp_path / "test_marked.py").write_text(marked)
    (tmp_path / "test_shared.py").write_text(f"{shared}def test(kafka_broker): assert kafka_broker.schema_registry_url")
    result = run_pytest(tmp_path, "--strict-markers")
    assert result.returncode == 0 and "2 passed" in result.stdout, result.stdout


def test_produce_prints_the_reason_for_a_rejection_once(broker: EmbeddedBroker, unique: str):
    options = ("--create", f"--topic={unique}", "--config=confluent.value.schema.validation=true")
    cli.run_unchecked("topics", *options, bootstrap=broker.bootstrap_servers)
    command = [
        sys.executable,
        "-m",
        "odradek",
        "produce",
        "--topic",
        unique,
        "--bootstrap-server",
        broker.bootstrap_servers,
    ]
    result = subprocess.run(command, input=b"text", capture_output=True, timeout=60, check=False)
    assert result.stderr.count(b"zero byte") == 1
