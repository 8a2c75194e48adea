"""Parsing of properties files, environment variables and command-line overrides."""

from __future__ import annotations

import pytest

from odradek.config.errors import InvalidConfig
from odradek.config.sources import parse_environment, parse_overrides, read_properties


@pytest.fixture
def path(tmp_path):
    return tmp_path / "f"


@pytest.fixture
def parse_values(path):
    def parse(text, **options):
        path.write_bytes(text.encode())
        return {name: value.text for name, value in read_properties(str(path), **options).items()}

    return parse


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("a=b", {"a": "b"}),
        ("a = b", {"a": "b"}),
        ("a:b", {"a": "b"}),
        ("a b", {"a": "b"}),
        ("a\t=\tb c ", {"a": "b c"}),
        ("a", {"a": ""}),
        ("a=", {"a": ""}),
        ("a==b", {"a": "=b"}),
        ("  a=b", {"a": "b"}),
        ("# a=b", {}),
        ("  ! a=b", {}),
        ("a=b#c", {"a": "b#c"}),
        (r"a\=b=c", {"a=b": "c"}),
        (r"a\ b=c", {"a b": "c"}),
        (r"a=\u0041\tx\\y\q", {"a": "A\tx\\yq"}),
        ("a=1\\\n   ,2", {"a": "1,2"}),
        ("a=1\\\\\nb=2", {"a": "1\\", "b": "2"}),
        (r"a=\ud83d\ude00", {"a": "\U0001f600"}),
        ("a=\\ud83d\\\n \\ude00", {"a": "\U0001f600"}),
        (r"a=\ude00\ud83dx", {"a": "??x"}),
        ("a=é\U0001f600", {"a": "é\U0001f600"}),
        ("\\\n#a=1", {}),
        ("a=1\\", {"a": "1"}),
        ("a=1\r\nb=2\rc=3", {"a": "1", "b": "2", "c": "3"}),
        ("a=1\na=2", {"a": "2"}),
        ("listeners=PLAINTEXT://:9092,X://h:1", {"listeners": "PLAINTEXT://:9092,X://h:1"}),
    ],
)
def test_java_properties_syntax(parse_values, line, expected):
    assert parse_values(line) == expected


def test_continuation_line_is_not_a_comment(parse_values):
    """Inside a continued value # is data, as in Java."""
    assert parse_values("a=1\\\n#2\nb=3") == {"a": "1#2", "b": "3"}


@pytest.mark.parametrize("line", [r"a=\u12", r"\uxyz=1", r"a=\\\u004"])
def test_incomplete_unicode_escape_is_rejected_with_line_number(parse_values, line):
    with pytest.raises(InvalidConfig, match=r"^Malformed \\uxxxx encoding in a properties file \(f:2\)$"):
        parse_values(f"b=1\n{line}")


def test_origin_is_the_first_line_of_the_value(path):
    path.write_text("# comment\n\na=1\\\n2\nb=3")
    assert [value.origin for value in read_properties(str(path)).values()] == ["f:3", "f:5"]


def test_trailing_whitespace_can_be_kept(parse_values):
    assert parse_values("key.separator=\\t\na=, ", trim=False) == {"key.separator": "\t", "a": ", "}


def test_file_in_latin_1(tmp_path):
    path = tmp_path / "server.properties"
    path.write_bytes(b"broker.rack=caf\xe9\n")
    assert read_properties(str(path))["broker.rack"].text == "café"


def test_missing_file_raises_invalid_config(tmp_path):
    with pytest.raises(InvalidConfig, match=r"Cannot read the properties file .*: No such file or directory"):
        read_properties(str(tmp_path / "nowhere.properties"))


@pytest.mark.parametrize(
    ("variable", "name"),
    [
        ("KAFKA_LOG_DIRS", "log.dirs"),
        ("KAFKA_NODE_ID", "node.id"),
        ("KAFKA_TLS_CLIENT_AUTH", "ssl.client.auth"),
        ("KAFKA_TLS_SASL_SSL_CLIENT_AUTH", "listener.name.sasl_ssl.ssl.client.auth"),
        ("KAFKA_SOME__KEY", "some_key"),
        ("KAFKA_SOME___KEY", "some-key"),
        (
            "KAFKA_LISTENER_NAME_INTERNAL_SCRAM___SHA___256_SASL_JAAS_CONFIG",
            "listener.name.internal.scram-sha-256.sasl.jaas.config",
        ),
    ],
)
def test_environment_mapping(variable, name):
    layer = parse_environment({variable: "x", "PATH": "/bin"})
    assert list(layer) == [name]
    assert layer[name] == ("x", f"environment {variable}", None)


def test_jvm_and_image_variables_are_ignored():
    names = ["HEAP_OPTS", "OPTS", "JMX_PORT", "JMX_OPTS", "LOG4J_OPTS", "TOOLS_LOG4J_LOGLEVEL", "CLUSTER_ID", "VERSION"]
    assert parse_environment({f"KAFKA_{name}": "x" for name in names}) == {}


def test_overrides_split_at_first_equals_sign_and_last_wins():
    layer = parse_overrides(["a=1", "b=x=y", "a=2"])
    assert {name: value.text for name, value in layer.items()} == {"a": "2", "b": "x=y"}


@pytest.mark.parametrize("override", ["nothing", "=value"])
def test_override_without_key_or_value(override):
    with pytest.raises(InvalidConfig, match="expected key=value"):
        parse_overrides([override])
