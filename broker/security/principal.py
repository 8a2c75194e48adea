"""The principal of a client certificate: its subject as Java formats it, mapped by ssl.principal.mapping.rules.

ACLs that were written for Kafka name these principals, so both steps must give exactly Java's result.
"""

from __future__ import annotations

import re
from typing import Any, NamedTuple

from pyasn1.codec.ber.decoder import decode
from pyasn1.error import PyAsn1Error
from pyasn1.type import univ

from odradek.broker.security.keystores import InvalidSslConfig
from odradek.config.regex import InvalidRegularExpression, compile_pattern

_KEYWORDS = {
    "2.5.4.3": "CN",
    "2.5.4.6": "C",
    "2.5.4.7": "L",
    "2.5.4.8": "ST",
    "2.5.4.9": "STREET",
    "2.5.4.10": "O",
    "2.5.4.11": "OU",
    "0.9.2342.19200300.100.1.1": "UID",
    "0.9.2342.19200300.100.1.25": "DC",
}
_ENCODINGS_BY_TAG = {12: "utf-8", 19: "utf-8", 20: "latin-1", 22: "utf-8", 27: "utf-8", 30: "utf-16-be"}
_VERSION_TAG = 0xA0
_SEQUENCE, _SET = univ.SequenceOf(componentType=univ.Any()), univ.SetOf(componentType=univ.Any())
_ESCAPES = {ord(character): "\\" + character for character in ',=+<>#;"\\'} | {0: "\\00"}
_OUTER_SPACES = re.compile(r"\A[ \r]+|(?<![ \r])[ \r]+\Z")

_RULE = re.compile(r"\s*(?:(DEFAULT)|RULE:((?:\\.|[^\\/])*)/((?:\\.|[^\\/])*)/([LU]?)|)\s*(?:,|\Z)")
_REPLACEMENT_TOKEN = re.compile(r"\\(.)|\$\{(\w+)\}|\$([0-9]+)|([^$])", re.DOTALL)


class NoMatchingRule(Exception):
    """A certificate has no principal."""


def read_subject(certificate: bytes) -> bytes:
    """Return the subject of a DER certificate, still encoded."""
    fields = _split(_split(certificate)[0])
    return fields[5 if fields[0][0] == _VERSION_TAG else 4]


def format_subject(certificate: bytes) -> str:
    """Return the subject of a DER certificate in RFC 2253 format, like Java's X500Principal.getName.

    An attribute without a keyword, such as emailAddress, is written as its OID and the hexadecimal DER of its value.
    """
    subject = read_subject(certificate)
    return ",".join("+".join(map(_format_attribute, _split(rdn, _SET))) for rdn in reversed(_split(subject)))


def _split(encoded: bytes, container: Any = _SEQUENCE) -> list[bytes]:
    return [bytes(element) for element in decode(encoded, asn1Spec=container)[0]]


def _format_attribute(attribute: bytes) -> str:
    encoded_oid, value = _split(attribute)
    oid = str(decode(encoded_oid)[0])
    keyword, encoding = _KEYWORDS.get(oid), _ENCODINGS_BY_TAG.get(value[0])
    if keyword is None or encoding is None:
        return f"{keyword or oid}=#{value.hex()}"
    text = decode(value)[0].asOctets().decode(encoding).translate(_ESCAPES)
    return keyword + "=" + _OUTER_SPACES.sub(lambda spaces: "".join("\\" + space for space in spaces[0]), text)


class _Rule(NamedTuple):
    pattern: Any
    replacement: list[str | int]
    """Literal text and group numbers."""
    case: str

    def apply(self, name: str) -> str:
        result: str = self.pattern.sub(
            lambda match: "".join(part if isinstance(part, str) else match[part] or "" for part in self.replacement),
            name,
        )
        return result.lower() if self.case == "L" else result.upper() if self.case == "U" else result


class SslPrincipalMapper:
    """Maps distinguished names to principals. It may be used from any thread.

    Args:
        rules: The value of ssl.principal.mapping.rules.

    Raises:
        InvalidSslConfig: A rule is malformed, or uses regular expression syntax that RE2 lacks.
    """

    def __init__(self, rules: str) -> None:
        self._rules: list[_Rule | None] = []  # None is DEFAULT
        position = 0
        while position < len(rules):
            match = _RULE.match(rules, position)
            if match is None:
                raise InvalidSslConfig(f"ssl.principal.mapping.rules has an invalid rule: {rules[position:]!r}")
            position = match.end()
            if match[1]:
                self._rules.append(None)
            elif match[2] is not None:
                self._rules.append(_parse_rule(match[2], match[3], match[4]))

    def get_name(self, distinguished_name: str) -> str:
        """Apply the first rule that matches the whole name, or raise NoMatchingRule."""
        for rule in self._rules:
            if rule is None:
                return distinguished_name
            if rule.pattern.fullmatch(distinguished_name):
                return rule.apply(distinguished_name)
        raise NoMatchingRule(f"no principal mapping rule matches {distinguished_name}")

    def get_principal(self, certificate: bytes) -> str:
        """Return the principal of a verified DER certificate, such as "User:alice", or raise NoMatchingRule."""
        try:
            subject = format_subject(certificate)
        except (PyAsn1Error, ValueError):
            raise NoMatchingRule("the certificate's subject is malformed") from None
        return f"User:{self.get_name(subject)}"


def _parse_rule(expression: str, replacement: str, case: str) -> _Rule:
    try:
        pattern = compile_pattern(expression)
    except InvalidRegularExpression as error:
        raise InvalidSslConfig(f"ssl.principal.mapping.rules has an unsupported pattern: {error}") from None
    tokens = list(_REPLACEMENT_TOKEN.finditer(replacement))
    if sum(len(token[0]) for token in tokens) < len(replacement) or any(
        token[2] and token[2] not in pattern.groupindex for token in tokens
    ):
        raise InvalidSslConfig(f"ssl.principal.mapping.rules has an invalid group reference: {replacement!r}")
    parts: list[str | int] = []
    for escaped, group_name, digits, literal in (token.groups() for token in tokens):
        if digits:
            # The group number is the longest prefix that exists. Without one, the reference is literal text.
            length = sum(int(digits[: end + 1]) <= pattern.groups for end in range(len(digits)))
            parts += [int(digits[:length]), digits[length:]] if length else [f"${digits}"]
        else:
            parts.append(pattern.groupindex[group_name] if group_name else escaped or literal)
    return _Rule(pattern, parts, case)
