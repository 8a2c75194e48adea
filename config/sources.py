"""Static config sources. Each value records its origin for error messages.

Properties files use Java syntax and are read as UTF-8, with Latin-1 for other bytes. The last entry for a key wins.

Environment variables are mapped as in the official Kafka image: the KAFKA_ prefix is removed, the name is lowercased,
and "___", "__" and "_" become "-", "_" and ".". The image's JVM and tool variables are ignored. Bitnami's prefix,
KAFKA_CFG_, is accepted too.

Command-line overrides are split at the first equals sign.

Mirrors kafka.docker.KafkaDockerWrapper and kafka.Kafka --override.
"""

from __future__ import annotations

import errno
import re
from collections.abc import Callable, Iterable, Mapping
from os.path import basename
from typing import NamedTuple

from odradek._files import read_text
from odradek._properties import MalformedEscape, parse_properties
from odradek.config.errors import InvalidConfig


class SourcedValue(NamedTuple):
    """An unparsed config value and a description of where it was set."""

    text: str
    origin: str
    template: str | None = None
    """The value as it was written, if a config provider has replaced a variable in it."""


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
_SERVICE_LINK = re.compile(
    r"\w+_(SERVICE_HOST=|SERVICE_PORT(_\w+)?=|PORT_\d+_(TCP|UDP|SCTP)(_[A-Z]+)?=|PORT=(tcp|udp|sctp)://)"
)
"""The start of the NAME=value pairs that Kubernetes injects for a Service, whose name may begin with kafka."""
_BITNAMI_PREFIX = "KAFKA_CFG_"
_BITNAMI_CLIENT_AUTH = re.compile(r"KAFKA_TLS_(?:(\w+)_)?CLIENT_AUTH")
_SHELL_SYNTAX = {
    r"(^|\s)#|\s//|\s;(?!\s*\w+:)": "the comment would be part of the value; move it to its own line",
    r"""(^|,)\s*["'\u2018\u201c\u201e]""": "the quotes would be part of the value; remove them",
    r"(^|,)\s*(~/|\$\w|\$\{\w+(:-[^}]*)?\})": "~ and variables are not expanded; write the value in full",
}
_LIBRDKAFKA_LOGIN = re.compile(r"^sasl\.(username|password)=.*", re.MULTILINE)


def read_properties(
    path: str, *, trim: bool = True, is_checked: Callable[[str], object] = lambda _: False
) -> ConfigLayer:
    """Read a Java properties file. Blocks on disk.

    Args:
        trim: Whether to remove trailing whitespace from values, as Kafka does when it parses a config.
        is_checked: Selects the keys for `reject_shell_syntax`. A password may contain anything.

    Returns:
        Values by key, with file:line origins.

    Raises:
        InvalidConfig: The file cannot be read, is not text, or contains a malformed escape or a rejected value.
    """
    try:
        text = read_text(path, allow_latin1=True)
    except OSError as error:
        hint = "; if it is a backup, use `odradek backup restore`" * (error.errno in (errno.EINVAL, errno.EFBIG))
        raise InvalidConfig(f"Cannot read the properties file {path}: {error.strerror}{hint}") from error
    if path.endswith(".conf"):  # librdkafka's files have no escapes
        text = _LIBRDKAFKA_LOGIN.sub(lambda match: match[0].replace("\\", "\\\\"), text)
    name = basename(path)
    try:
        entries = {entry.key: entry for entry in parse_properties(text)}
    except MalformedEscape as error:
        raise InvalidConfig(f"{error} in a properties file ({name}:{error.line_number})") from error
    values = {}
    for key, entry in entries.items():
        values[key] = SourcedValue(entry.value.rstrip() if trim else entry.value, f"{name}:{entry.line_number}")
        if re.search("[\x80-\x9f]", entry.escaped_value):  # control characters in Latin-1
            raise InvalidConfig(f"A value is encoded as Windows-1252; save the file as UTF-8 ({values[key].origin})")
        if is_checked(key):
            reject_shell_syntax(key, values[key]._replace(text=entry.escaped_value))
    return values


def reject_shell_syntax(name: str, value: SourcedValue) -> None:
    """Raise InvalidConfig if a value has a comment, quotes or a variable. Kafka would use them as part of a path."""
    is_url = name.endswith("url")  # it may have a password, in which a comma does not start another item
    for pattern, reason in _SHELL_SYNTAX.items():
        if re.search(pattern, value.text.replace(",", "_") if is_url else value.text):
            setting = name if is_url else f"{name}={' '.join(value.text.split())[:200]}"
            raise InvalidConfig(f"Invalid setting {setting} ({value.origin}): {reason}")


def find_jaas_file(environ: Mapping[str, str]) -> str | None:
    """Return the path of the JAAS file that KAFKA_OPTS names, if any."""
    paths = _JAAS_FILE_OPTION.findall(environ.get("KAFKA_OPTS", ""))
    return paths[-1] if paths else None


def parse_environment(environ: Mapping[str, str]) -> ConfigLayer:
    """Convert KAFKA_ environment variables to config values.

    Args:
        environ: Environment variables. Those without the prefix, and JVM and tool options, are ignored, except
            for the JAAS file in KAFKA_OPTS.

    Returns:
        Values by config key, each with its variable name as the origin.

    Raises:
        InvalidConfig: Two variables give one key different values.
    """
    defaults = {}
    if path := find_jaas_file(environ):
        defaults["odradek.sasl.jaas.file"] = SourcedValue(path, "environment KAFKA_OPTS")
    if any(variable.startswith(_BITNAMI_PREFIX) for variable in environ):
        defaults["ssl.client.auth"] = SourcedValue("required", "Bitnami's default for KAFKA_TLS_CLIENT_AUTH")
    values: dict[str, SourcedValue] = {}
    for variable in sorted(environ):
        if (
            not variable.startswith("KAFKA_")
            or variable in _NON_CONFIG_VARIABLES
            or variable.startswith(_NON_CONFIG_PREFIXES)
            or _SERVICE_LINK.match(f"{variable}={environ[variable]}")
        ):
            continue
        name, value = _to_config_key(variable), SourcedValue(environ[variable], f"environment {variable}")
        if values.setdefault(name, value).text != value.text:
            raise InvalidConfig(f"{name} has two different values; remove one ({values[name].origin}, {variable})")
    return defaults | values


def _to_config_key(variable: str) -> str:
    if match := _BITNAMI_CLIENT_AUTH.fullmatch(variable):
        return f"listener.name.{match[1].lower()}.ssl.client.auth" if match[1] else "ssl.client.auth"
    if variable.startswith(_BITNAMI_PREFIX):  # these two listener names keep their underscore
        variable = re.sub("SASL_(SSL|PLAINTEXT)", r"SASL__\1", variable.replace(_BITNAMI_PREFIX, "KAFKA_", 1))
    return variable.removeprefix("KAFKA_").lower().replace("_", ".").replace("...", "-").replace("..", "_")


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
