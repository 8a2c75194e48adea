"""Static config sources. Each value records its origin for error messages.

Properties files use Java syntax and are read as UTF-8, falling back to Latin-1. The last entry for a key wins.

Environment variables are mapped as in the official Kafka image: the KAFKA_ prefix is removed, the name is lowercased,
and "___", "__" and "_" become "-", "_" and ".". The image's JVM and tool variables are ignored.

Command-line overrides are split at the first equals sign.

Mirrors java.util.Properties.load, kafka.docker.KafkaDockerWrapper and kafka.Kafka --override.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from os.path import basename
from typing import NamedTuple

from odradek.config.errors import InvalidConfig


class SourcedValue(NamedTuple):
    """An unparsed config value and a description of where it was set."""

    text: str
    origin: str


ConfigLayer = Mapping[str, SourcedValue]

_JAAS_FILE_OPTION = re.compile(r"""-Djava\.security\.auth\.login\.config==?["']?(?:file:)?([^\s"']+)""")
_NON_CONFIG_VARIABLES = frozenset(
    {
        "KAFKA_CLUSTER_ID",
        "KAFKA_DEBUG",
        "KAFKA_GC_LOG_OPTS",
        "KAFKA_HEAP_OPTS",
        "KAFKA_HOME",
        "KAFKA_JVM_PERFORMANCE_OPTS",
        "KAFKA_OPTS",
        "KAFKA_VERSION",
    }
)
_NON_CONFIG_PREFIXES = ("KAFKA_JMX_", "KAFKA_LOG4J_", "KAFKA_TOOLS_")


def read_properties(path: str) -> ConfigLayer:
    """Read a Java properties file. Blocks on disk.

    Args:
        path: File to read.

    Returns:
        Values by key, with file:line origins.

    Raises:
        InvalidConfig: The file cannot be read or contains a malformed escape.
    """
    try:
        with open(path, "rb") as file:
            data = file.read()
    except OSError as error:
        raise InvalidConfig(f"Cannot read the properties file {path}: {error.strerror}") from error
    try:
        text = data.decode("utf-8")
    except UnicodeDecodeError:
        text = data.decode("latin-1")
    return parse_properties(text, basename(path))


def parse_properties(text: str, file_name: str) -> ConfigLayer:
    """Parse Java properties syntax.

    Args:
        text: File contents.
        file_name: Name to use in origins.

    Returns:
        Values by key, with file:line origins.

    Raises:
        InvalidConfig: A Unicode escape is incomplete.
    """
    values = {}
    for line_number, line in _logical_lines(text):
        origin = f"{file_name}:{line_number}"
        try:
            key, value = map(_unescape, _split_key_value(line))
        except InvalidConfig as error:
            raise InvalidConfig(f"{error.message} in a properties file ({origin})") from error
        values[key] = SourcedValue(value.rstrip(), origin)
    return values


def parse_environment(environ: Mapping[str, str]) -> ConfigLayer:
    """Convert KAFKA_ environment variables to config values.

    Args:
        environ: Environment variables. Those without the prefix, and JVM and tool options, are ignored, except
            for the JAAS file in KAFKA_OPTS.

    Returns:
        Values by config key, each with its variable name as the origin.
    """
    values = {}
    if paths := _JAAS_FILE_OPTION.findall(environ.get("KAFKA_OPTS", "")):
        values["odradek.sasl.jaas.file"] = SourcedValue(paths[-1], "environment KAFKA_OPTS")
    for variable in sorted(environ):
        if (
            not variable.startswith("KAFKA_")
            or variable in _NON_CONFIG_VARIABLES
            or variable.startswith(_NON_CONFIG_PREFIXES)
        ):
            continue
        name = variable.removeprefix("KAFKA_").lower().replace("_", ".").replace("...", "-").replace("..", "_")
        values[name] = SourcedValue(environ[variable], f"environment {variable}")
    return values


def parse_overrides(overrides: Iterable[str]) -> ConfigLayer:
    """Parse key=value command-line arguments. The last value for a key wins.

    Args:
        overrides: The arguments of the --override options, in command-line order.

    Returns:
        Trimmed values by config key.

    Raises:
        InvalidConfig: An argument has no equals sign or an empty key.
    """
    values = {}
    for number, override in enumerate(overrides, start=1):
        name, equals, text = override.partition("=")
        if not equals or not name.strip():
            # The argument is not quoted, because it may contain a password.
            raise InvalidConfig(f"Invalid value for option --override number {number}: expected key=value")
        values[name.strip()] = SourcedValue(text.strip(), "--override")
    return values


_WHITESPACE = " \t\f"


def _logical_lines(text: str) -> Iterator[tuple[int, str]]:
    """Yield (first line number, content) with continuation lines joined, comments and blank lines left out."""
    pending = ""
    first_line_number = 0
    for line_number, raw in enumerate(re.split(r"\r\n|\n|\r", text), start=1):
        line = raw.lstrip(_WHITESPACE)
        if not pending:
            if not line or line[0] in "#!":
                continue
            first_line_number = line_number
        backslashes = len(line) - len(line.rstrip("\\"))
        if backslashes % 2:
            # An odd number of trailing backslashes continues the line. Each pair is one escaped backslash.
            pending += line[:-1]
            first_line_number = first_line_number or line_number
            continue
        yield first_line_number, pending + line
        pending = ""
    if pending:
        yield first_line_number, pending


def _split_key_value(line: str) -> tuple[str, str]:
    """Split at the first unescaped "=", ":" or whitespace. Whitespace may be followed by one "=" or ":"."""
    position = 0
    while position < len(line) and line[position] not in "=:" + _WHITESPACE:
        position += 2 if line[position] == "\\" else 1
    key, rest = line[:position], line[position:].lstrip(_WHITESPACE)
    if rest[:1] in ("=", ":"):
        rest = rest[1:].lstrip(_WHITESPACE)
    return key, rest


_ESCAPE = re.compile(r"\\(u[0-9a-fA-F]{4}|.)", re.DOTALL)
_CONTROL_CHARACTER_ESCAPES = {"t": "\t", "n": "\n", "r": "\r", "f": "\f"}


def _unescape(text: str) -> str:
    if "\\" not in text:
        return text
    return _ESCAPE.sub(_replace_escape, text)


def _replace_escape(match: re.Match[str]) -> str:
    escaped = match.group(1)
    if escaped == "u":
        raise InvalidConfig(r"Malformed \uxxxx encoding")
    if len(escaped) == 5:
        return chr(int(escaped[1:], 16))
    return _CONTROL_CHARACTER_ESCAPES.get(escaped, escaped)
