"""Parser for JAAS login configuration: the value of `sasl.jaas.config`, and JAAS files.

An entry is `<login module> <control flag> <option>=<value> ...;`. A file groups entries in sections, such as
`KafkaServer { ... };`. Names and values may be quoted, with Java's escapes. Comments are `//` and `/* */`.

The text holds passwords, so errors report only a line number.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Mapping
from typing import NamedTuple

from odradek.broker.security.scram import SCRAM_MECHANISMS

PLAIN_LOGIN_MODULE = "org.apache.kafka.common.security.plain.PlainLoginModule"
SCRAM_LOGIN_MODULE = "org.apache.kafka.common.security.scram.ScramLoginModule"
OAUTHBEARER_LOGIN_MODULE = "org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginModule"
LOGIN_MODULES = {
    "PLAIN": PLAIN_LOGIN_MODULE,
    **dict.fromkeys(SCRAM_MECHANISMS, SCRAM_LOGIN_MODULE),
    "OAUTHBEARER": OAUTHBEARER_LOGIN_MODULE,
}
"""The login module of each supported SASL mechanism."""

_CONTROL_FLAGS = ("required", "requisite", "sufficient", "optional")
_TOKEN = re.compile(
    r"""(?P<space>\s+|//[^\n]*|/\*(?s:.*?)\*/)
    |(?P<word>[\w.$*-]+)
    |(?P<quoted>"(?:[^"\\\n]|\\.)*+"|'(?:[^'\\\n]|\\.)*+')
    |(?P<symbol>[={};])""",
    re.VERBOSE,
)
_ESCAPE = re.compile(r"\\(?:([0-3][0-7]{2}|[0-7]{1,2})|(.))")
_CONTROL_CHARACTERS = dict(zip("abfnrtv", "\a\b\f\n\r\t\v", strict=True))


class JaasError(ValueError):
    """The JAAS configuration is malformed. The message contains no part of it."""


class JaasEntry(NamedTuple):
    """A login module's class name and options."""

    login_module: str
    options: Mapping[str, str]

    def __repr__(self) -> str:
        return f"JaasEntry({self.login_module!r}, [hidden])"


def parse_jaas_config(text: str) -> JaasEntry:
    """Parse a value of `sasl.jaas.config`.

    Args:
        text: Exactly one entry.

    Raises:
        JaasError: The text is malformed.
    """
    parser = _Parser(text)
    entry = parser.read_entry()
    if not parser.is_at_end:
        raise JaasError("expected only one login module")
    return entry


def parse_jaas_file(text: str) -> dict[str, list[JaasEntry]]:
    """Parse a JAAS file.

    Returns:
        The entries by section name.

    Raises:
        JaasError: The text is malformed, or has two sections with the same name.
    """
    parser = _Parser(text)
    sections: dict[str, list[JaasEntry]] = {}
    while not parser.is_at_end:
        name = parser.read("text", "a section name")
        if name in sections:
            raise parser.error("a unique section name")
        parser.read("{", "'{'")
        sections[name] = []
        while not parser.skip("}"):
            sections[name].append(parser.read_entry())
        parser.read(";", "';'")
    return sections


class _Token(NamedTuple):
    kind: str  # "text", or the symbol itself
    value: str
    line: int


class _Parser:
    def __init__(self, text: str) -> None:
        self._tokens: deque[_Token] = deque()
        self._line = 1
        position = 0
        while position < len(text):
            match = _TOKEN.match(text, position)
            if match is None:
                raise self.error("a closing quote, or quotes around a value with special characters")
            value, position = match[0], match.end()
            if match.lastgroup == "quoted":
                self._tokens.append(_Token("text", _ESCAPE.sub(_unescape, value[1:-1]), self._line))
            elif match.lastgroup != "space":
                self._tokens.append(_Token("text" if match.lastgroup == "word" else value, value, self._line))
            self._line += value.count("\n")

    @property
    def is_at_end(self) -> bool:
        return not self._tokens

    def error(self, expected: str) -> JaasError:
        return JaasError(f"expected {expected} in line {self._line}")

    def skip(self, kind: str) -> bool:
        """Consume the next token if it is of this kind."""
        is_present = bool(self._tokens) and self._tokens[0].kind == kind
        if is_present:
            self._tokens.popleft()
        return is_present

    def read(self, kind: str, expected: str) -> str:
        if self._tokens:
            token = self._tokens.popleft()
            self._line = token.line
            if token.kind == kind:
                return token.value
        raise self.error(expected)

    def read_entry(self) -> JaasEntry:
        login_module = self.read("text", "a login module")
        expected_flag = f"a control flag ({', '.join(_CONTROL_FLAGS)})"
        if self.read("text", expected_flag).lower() not in _CONTROL_FLAGS:
            raise self.error(expected_flag)
        options = {}
        while not self.skip(";"):
            name = self.read("text", "an option or ';'")
            self.read("=", "'='")
            options[name] = self.read("text", "a value")
        return JaasEntry(login_module, options)


def _unescape(match: re.Match[str]) -> str:
    return chr(int(match[1], 8)) if match[1] else _CONTROL_CHARACTERS.get(match[2], match[2])


def quote_option(value: str) -> str:
    """Return the value of an option as a quoted string."""
    return '"' + value.replace("\\", "\\\\").replace('"', '\\"') + '"'
