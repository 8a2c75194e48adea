"""Certificate subjects and principal mapping rules give the same names as in Java."""

import subprocess
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.name import _ASN1Type
from cryptography.x509.oid import NameOID

from odradek.broker.security.keystores import InvalidSslConfig
from odradek.broker.security.principal import NoMatchingRule, SslPrincipalMapper, format_subject
from odradek.testing.certificates import CertificateAuthority
from tests.support.services import java

PROGRAM = Path(java.__file__).parents[1] / "jvm" / "Principals.java"
CA = CertificateAuthority()


def common_name(value, string_type=None):
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, value, string_type)])


SUBJECTS = [
    *((name, name) for name in ("CN=a,OU=b,O=c,L=d,ST=e,C=DE", "UID=a,DC=b,DC=c,STREET=d", "CN=Zoë 東京 🙂")),
    ("OU=long+CN=b,O=c", "CN=b+OU=long,O=c"),
    ("1.2.840.113549.1.9.1=a@b,CN=c", "1.2.840.113549.1.9.1=#1603614062,CN=c"),
    ("2.5.4.5=12,2.5.4.4=x", "2.5.4.5=#13023132,2.5.4.4=#0c0178"),
    (common_name('a,b=c+d<e>f#g;h"i\\j/k'), r"CN=a\,b\=c\+d\<e\>f\#g\;h\"i\\j/k"),
    (common_name("  a b \r"), "CN=\\ \\ a b\\ \\\r"),
    (common_name("  "), "CN=\\ \\ "),
    (common_name("a\0b\nc"), "CN=a\\00b\nc"),
    (common_name("ab", _ASN1Type.T61String), "CN=ab"),
    (common_name("ab", _ASN1Type.VisibleString), "CN=#1a026162"),
]
MAPPINGS = [
    ("DEFAULT", "CN=a,O=b", "CN=a,O=b"),
    ("RULE:^CN=(.*?),OU=x.*$/$1/, DEFAULT", "CN=A,OU=x,O=b", "A"),
    ("RULE:^CN=(.*?),OU=x.*$/$1/ ,, DEFAULT ", "CN=A,OU=y", "CN=A,OU=y"),
    ("RULE:^CN=(.*),O=(.*)$/$1@$2/L", "CN=Ä,O=B", "ä@b"),
    ("RULE:^CN=([a-z]{1,3}),O=.*$/$1/U,DEFAULT", "CN=ab,O=c", "AB"),
    ("RULE:CN=a/x/", "CN=ab", None),
    ("", "CN=a", None),
    (r"RULE:^CN=(.*)\/(.*)$/$2\/$1\$/", "CN=a/b", "b/a$"),
    ("RULE:^CN=(.*)$/$1-$4-$12-$0/", "CN=a", "a-$4-a2-CN=a"),
    ("RULE:^CN=(?<user>.*)$/${user}!/", "CN=a", "a!"),
    ("RULE:^CN=(x)?(.*)$/[$1]$2/", "CN=a", "[]a"),
    ("RULE:(.*)/<$1>/", "CN=é", "<CN=é><>"),
    ("RULE:CN=(.*?)/<$1>/", "CN=ab", "<>ab"),
    ("RULE:.*/x/", "CN=a", "xx"),
    ("RULE:^.*[Cc][Nn]=([a-zA-Z0-9.]*).*$/$1/L", "OU=x,cn=A.b,O=c", "a.b"),
    (r"RULE:^CN=(\w+)$/$1/", "CN=é", None),
]


def encode(subject) -> bytes:
    return CA.issue_client(subject).certificate.public_bytes(Encoding.DER)


@pytest.mark.parametrize(("subject", "expected"), SUBJECTS)
def test_subjects_are_formatted_like_java(subject, expected):
    assert format_subject(encode(subject)) == expected


@pytest.mark.parametrize(("rules", "name", "expected"), MAPPINGS)
def test_the_first_matching_rule_applies(rules, name, expected):
    mapper = SslPrincipalMapper(rules)
    if expected is None:
        with pytest.raises(NoMatchingRule):
            mapper.get_name(name)
    else:
        assert mapper.get_name(name) == expected


@pytest.mark.parametrize(
    "rules",
    ["default", "DEFAULT x", "RULE:a/b", "RULE:a/b/LU", "RULE:(/b/", "RULE:(?=a)a/b/", "RULE:a/$/", "RULE:a/${x}/"],
)
def test_invalid_rules_are_rejected(rules):
    with pytest.raises(InvalidSslConfig):
        SslPrincipalMapper(rules)


@pytest.mark.jvm
def test_java_agrees_with_the_expected_names():
    arguments = [encode(subject).hex() for subject, _ in SUBJECTS]
    arguments += [f"{rules.encode().hex()}:{name.encode().hex()}" for rules, name, _ in MAPPINGS]
    output = subprocess.check_output(java.program_command(PROGRAM, *arguments), text=True, timeout=java.TIMEOUT_S)
    names = [None if line == "-" else bytes.fromhex(line).decode() for line in output.splitlines()]
    assert names == [case[-1] for case in SUBJECTS + MAPPINGS]
