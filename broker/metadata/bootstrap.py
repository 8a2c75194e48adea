"""The first metadata records of a new cluster: its feature levels and SCRAM credentials.

The settings have the syntax of `kafka-storage format --release-version` and `--add-scram`. See KIP-900 and Kafka's
ScramParser.
"""

from __future__ import annotations

import re
import secrets
from base64 import b64decode

from odradek.broker.metadata.access import credential_record
from odradek.broker.metadata.features import (
    KRAFT_VERSION,
    LATEST_RELEASE,
    bootstrap_records,
    default_levels,
    parse_release_version,
)
from odradek.broker.security.scram import MAX_ITERATIONS, MIN_ITERATIONS, SCRAM_MECHANISMS
from odradek.config.errors import InvalidConfig
from odradek.config.resolver import ConfigResolver
from odradek.protocol.stored.cluster import UserScramCredentialRecord

SALT_BYTES = 24

_CREDENTIAL = re.compile(rf"({'|'.join(SCRAM_MECHANISMS)})=\[(.*)\]")
_SEPARATOR = re.compile(r"(?<=\])[\s,;]+(?=SCRAM-)")
_FIELD = re.compile(r'(name|password|saltedpassword|salt|iterations)=(?:"(.*?)"|([^,]*))(?:,|\Z)')


def build_bootstrap_records(
    resolver: ConfigResolver, *, release_version: str | None = None, add_scram: str | None = None
) -> list[object]:
    """Return the first metadata records of a new cluster. Hashes passwords, which is CPU-intensive.

    Args:
        release_version: A command-line option that overrides `odradek.release.version`.
        add_scram: A command-line option that overrides `odradek.add.scram`.

    Raises:
        InvalidConfig: The release version or a credential is invalid.
    """
    source = "--release-version" if release_version else "odradek.release.version"
    try:
        level = parse_release_version(release_version or resolver.get(source) or LATEST_RELEASE)
    except ValueError as error:
        raise InvalidConfig(f"{source}: {error}") from None
    if not default_levels(level)[KRAFT_VERSION]:  # a new metadata log stores its voter set
        raise InvalidConfig(f"{source}: a new cluster needs release version 3.9 or later")
    source = "--add-scram" if add_scram else "odradek.add.scram"
    return [*bootstrap_records(level), *parse_credentials(add_scram or resolver.get(source) or "", source)]


def parse_credentials(text: str, source: str) -> list[UserScramCredentialRecord]:
    """Create the records for credentials such as `SCRAM-SHA-256=[name=alice,password=secret]`.

    Args:
        text: Any number of credentials, separated by white space, commas or semicolons.
        source: The option or config key, for error messages.

    Raises:
        InvalidConfig: A credential is invalid. The message contains no part of it.
    """
    try:
        return [_parse_credential(item) for item in _SEPARATOR.split(text.strip()) if item]
    except InvalidConfig as error:
        raise InvalidConfig(f"{source}: {error}") from None


def _parse_credential(text: str) -> UserScramCredentialRecord:
    match = _CREDENTIAL.fullmatch(text)
    if match is None or _FIELD.sub("", match[2]):
        raise InvalidConfig(f"expected {' or '.join(SCRAM_MECHANISMS)}, followed by =[name=NAME,password=PASSWORD]")
    mechanism = SCRAM_MECHANISMS[match[1]]
    fields = {name: quoted or unquoted for name, quoted, unquoted in _FIELD.findall(match[2])}
    if not fields.get("name") or not (fields.get("password") or (fields.get("saltedpassword") and fields.get("salt"))):
        raise InvalidConfig("a credential needs name and password, or name, salt and saltedpassword")
    try:
        iterations = int(fields.get("iterations", MIN_ITERATIONS))
        salt = b64decode(fields.get("salt", ""), validate=True) or secrets.token_bytes(SALT_BYTES)
        salted_password = b64decode(fields.get("saltedpassword", ""), validate=True)
    except ValueError:
        raise InvalidConfig("iterations must be an integer, and salt and saltedpassword must be Base64") from None
    if not MIN_ITERATIONS <= iterations <= MAX_ITERATIONS:
        raise InvalidConfig(f"iterations must be between {MIN_ITERATIONS} and {MAX_ITERATIONS}")
    if fields.get("password"):
        salted_password = mechanism.salt_password(fields["password"], salt, iterations)
    credential = mechanism.derive_credential(salted_password, salt, iterations)
    return credential_record((fields["name"], mechanism.code), credential)
