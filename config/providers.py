"""Config providers, which replace `${provider:path:key}` and `${provider:key}` variables in broker and client configs.

Kafka's three built-in providers are supported (KIP-297, KIP-421, KIP-887, KIP-993). Unlike in Kafka, a variable that
its provider cannot resolve is an error, because its text would otherwise become the password. Dynamic configs may use
variables only for TLS secrets, because a client could otherwise read the broker's files and environment.
"""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Callable, Mapping

from odradek._files import MAX_DOCUMENT_BYTES, read_text
from odradek.config.errors import InvalidConfig, invalid_value
from odradek.config.sources import ConfigLayer, SourcedValue, read_properties

_VARIABLE = re.compile(r"\$\{([^}:]*):(?:([^}:]*):)?([^}]*)\}")
_JAAS_STRING = re.compile(r""""(?:[^"\\]|\\.)*+"|'(?:[^'\\]|\\.)*+'""")
_JAAS_ESCAPES = str.maketrans({"\\": "\\\\", '"': '\\"', "'": "\\'", "\n": "\\n"})
_PACKAGE = "org.apache.kafka.common.config.provider."

_Provider = Callable[[str, str], str | None]
"""Returns the value for a path and key, or None if there is none."""


def has_variable(text: str) -> bool:
    """Return whether a value contains a config provider variable. It takes linear time, so a client may supply it."""
    return any(":" in part.partition("${")[2] for part in text.split("}")[:-1])


def is_variable(text: str) -> bool:
    """Return whether a value is one variable and nothing else."""
    return _VARIABLE.fullmatch(text.strip()) is not None


class ConfigProviders:
    """The providers that a config lists in `config.providers`.

    Args:
        values: The config, before or after its variables were replaced.
        environ: The environment variables that EnvVarConfigProvider reads.

    Raises:
        InvalidConfig: A provider is not supported.
    """

    def __init__(self, values: ConfigLayer, environ: Mapping[str, str]) -> None:
        texts = {name: value.template or value.text for name, value in values.items()}
        aliases = (alias.strip() for alias in texts.get("config.providers", "").split(","))
        self._providers = {alias: _create_provider(alias, texts, environ) for alias in aliases if alias}

    def resolve(self, name: str, value: SourcedValue) -> SourcedValue:
        """Replace the variables of these providers in the value of a key, or raise InvalidConfig. Blocks on disk."""

        def replace(match: re.Match[str]) -> str:
            alias, path, key = match.groups("")
            if alias not in self._providers:
                return match[0]
            try:
                text = self._providers[alias](path, key)
                if text is None:
                    raise InvalidConfig("it does not exist, or the provider's parameters do not allow it")
            except InvalidConfig as error:
                raise InvalidConfig(f"Cannot resolve {match[0]} in {name} ({value.origin}): {error}") from None
            strings = _JAAS_STRING.finditer(value.text) if name.endswith("sasl.jaas.config") else ()
            if any(string.start() < match.start() < string.end() for string in strings):
                return text.rstrip("\r\n").translate(_JAAS_ESCAPES)  # unlike Kafka, which would change the password
            return text

        resolved = _VARIABLE.sub(replace, value.text)
        return value if resolved == value.text else SourcedValue(resolved, value.origin, template=value.text)


def resolve_variables(values: ConfigLayer, environ: Mapping[str, str]) -> dict[str, SourcedValue]:
    """Replace the variables of the providers in `config.providers`. Blocks on disk.

    Args:
        values: A broker's static config, or client properties.
        environ: The environment variables that EnvVarConfigProvider reads.

    Returns:
        The same keys and origins with resolved values. Variables of providers that are not listed are unchanged.

    Raises:
        InvalidConfig: A provider is not supported, or it cannot resolve a variable.
    """
    providers = ConfigProviders(values, environ)
    return {name: providers.resolve(name, value) for name, value in values.items()}


def _create_provider(alias: str, texts: Mapping[str, str], environ: Mapping[str, str]) -> _Provider:
    prefix = f"config.providers.{alias}."
    class_name = texts.get(prefix + "class", "").strip()
    if class_name == _PACKAGE + "EnvVarConfigProvider":
        name = prefix + "param.allowlist.pattern"
        try:
            allowlist = re.compile(texts.get(name, ".*"))
        except re.error:
            raise invalid_value(name, texts[name], "not a regular expression") from None
        return lambda path, key: environ.get(key) if not path and allowlist.fullmatch(key) else None
    read = {_PACKAGE + "FileConfigProvider": _read_property, _PACKAGE + "DirectoryConfigProvider": _read_file}.get(
        class_name
    )
    if read is None:
        reason = f"only FileConfigProvider, DirectoryConfigProvider and EnvVarConfigProvider in {_PACKAGE[:-1]} work"
        raise invalid_value(prefix + "class", class_name or None, reason)
    allowed = [_real_path(path) for path in texts.get(prefix + "param.allowed.paths", "").split(",") if path]

    def provide(path: str, key: str) -> str | None:
        if allowed:
            path = _real_path(path)  # so that a symbolic link cannot lead out of the allowed paths
            if not any(os.path.join(path, "").startswith(os.path.join(parent, "")) for parent in allowed):
                return None
        return read(path, key) if path else None

    return provide


def _real_path(path: str) -> str:
    try:
        return os.path.realpath(path)  # noqa: TID251 - process set-up
    except ValueError:  # such as a null character
        raise InvalidConfig("invalid path") from None


def _has_content(path: str) -> bool:
    """Return whether a file is not empty. Raise InvalidConfig if reading it might never end, as with a pipe."""
    try:
        status = os.stat(path)  # noqa: TID251 - process set-up
    except (OSError, ValueError) as error:
        raise InvalidConfig(getattr(error, "strerror", "invalid path")) from None
    if not stat.S_ISREG(status.st_mode) or status.st_size > MAX_DOCUMENT_BYTES:
        raise InvalidConfig(f"it is not a regular file of at most {MAX_DOCUMENT_BYTES} bytes")
    return status.st_size > 0  # the endless files in /proc also have size 0


def _read_property(path: str, key: str) -> str | None:
    value = read_properties(path, trim=False).get(key) if _has_content(path) else None
    return None if value is None else value.text


def _read_file(directory: str, name: str) -> str | None:
    if os.sep in name:
        return None
    path = os.path.join(directory, name)
    try:
        return read_text(path, max_bytes=MAX_DOCUMENT_BYTES) if _has_content(path) else ""
    except OSError as error:
        raise InvalidConfig(str(error.strerror)) from None
