"""The schema registry options of `consume`, `produce` and `schemas`. The client is imported only if they are used."""

from __future__ import annotations

import os
import re
from argparse import Namespace
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING

from odradek._files import read_text
from odradek.broker.client.config import ClientConfig, parse_bootstrap_servers
from odradek.broker.client.errors import ClientError
from odradek.broker.schemas.formats.model import AVRO, JSON, MAX_SOURCE_LENGTH, PROTOBUF, SchemaError
from odradek.broker.tools.cli.errors import CommandError
from odradek.broker.tools.cli.options import CommandParser, check_required, parse_key_values, parse_non_negative_int

if TYPE_CHECKING:
    from ssl import SSLContext

    from odradek.broker.schemas.blocking import SchemaCodec
    from odradek.broker.schemas.transport import HttpTransport
    from odradek.protocol.stored.schema_registry import SchemaDefinition

PROPERTY_PREFIX = "schema.registry."
DEFAULT_REGISTRY_PORT = 8081
TYPES_BY_SUFFIX = {".avsc": AVRO, ".proto": PROTOBUF, ".json": JSON}
DEFAULT_SCHEMAS = {"key": "none", "value": "latest"}

Encoder = Callable[[Sequence[bytes]], list[bytes]]
"""Converts JSON texts to keys or values."""


def add_registry_option(parser: CommandParser, purpose: str, default: str | None = None) -> None:
    """Add --schema-registry to a command's options. Its value is empty if the URL is omitted."""
    help_text = (
        f"{purpose} (default URL: that of the --command-config file, or http://127.0.0.1:{DEFAULT_REGISTRY_PORT})"
    )
    parser.add_argument("--schema-registry", nargs="?", const="", default=default, metavar="URL", help=help_text)


@contextmanager
def open_codec(url: str | None, properties: Mapping[str, str]) -> Iterator[SchemaCodec | None]:
    """Yield a codec unless `url` is None, and report a SchemaError of the block as CommandError."""
    if url is None:
        yield None
        return
    from odradek.broker.schemas.blocking import SchemaCodec

    try:
        try:
            transport = _create_transport(url, properties)
        except ClientError as error:
            raise CommandError(error.message) from None
        with closing(SchemaCodec(transport)) as codec:
            yield codec
    except SchemaError as error:
        hint = "; the setting odradek.schema.registry.listener enables the built-in one"
        is_disabled = not url and "connection refused" in str(error)
        raise CommandError(format_reason(error) + (hint if is_disabled else "")) from None


def _create_transport(urls: str, properties: Mapping[str, str]) -> HttpTransport:
    """Select the first of the comma-separated URLs that responds. Requests are not repeated, because some delete."""
    from odradek.broker.client.security import with_security
    from odradek.broker.schemas.interfaces import RestRequest
    from odradek.broker.schemas.transport import HttpTransport
    from odradek.config.listeners import format_local_address
    from odradek.config.sources import find_jaas_file

    if properties.get("security.protocol", "").upper().endswith("SSL") and properties.get("bootstrap.servers"):
        broker_hosts = [host.lower() for host, _ in parse_bootstrap_servers(properties["bootstrap.servers"])]
        default = f"https://{format_local_address(broker_hosts[0], DEFAULT_REGISTRY_PORT)}"
    else:
        broker_hosts, default = [], f"http://127.0.0.1:{DEFAULT_REGISTRY_PORT}"
    own = {key.removeprefix(PROPERTY_PREFIX): properties[key] for key in properties if key.startswith(PROPERTY_PREFIX)}
    login = {**properties, **own}
    user_info, token = login.get("basic.auth.user.info", ""), login.get("bearer.auth.token", "")
    own_context = _create_ssl_context({key: own[key] for key in own if key.startswith("ssl.")})

    def create(url: str) -> HttpTransport:
        context, authorization = own_context, f"Bearer {token}" if token else ""
        # The Kafka login is sent only over TLS, and only to a broker's host.
        if any(re.fullmatch(rf"https://\[?{re.escape(host)}\]?(:\d+)?/?", url) for host in broker_hosts):
            kafka = with_security(ClientConfig(), properties, find_jaas_file(os.environ))
            if not (context or "ssl.ca.location" in own):
                context = kafka.ssl_context
            if kafka.sasl and not (user_info or token):
                authorization = kafka.sasl.get_http_authorization()
        ca_file = own.get("ssl.ca.location", "")
        return HttpTransport(
            url, user_info=user_info, authorization=authorization, ca_file=ca_file, ssl_context=context
        )

    *preferred, last = map(create, re.split(r",\s*(?=https?://)", urls or own.get("url") or default))
    for transport in preferred:
        with suppress(SchemaError):
            if transport.send(RestRequest("GET", "/")).status < 500:
                return transport
    return last


def _create_ssl_context(settings: dict[str, str]) -> SSLContext | None:
    """Apply Java's ssl.* settings, if there are any. Unlike a CA file alone, they need the `security` extra."""
    ca_file = settings.pop("ssl.ca.location", "")
    if not settings:
        return None
    from odradek.broker.security.keystores import InvalidSslConfig
    from odradek.broker.security.tls import create_client_context
    from odradek.config.keys import BROKER_KEYS

    if not all(key in BROKER_KEYS for key in settings):
        raise CommandError(f"A {PROPERTY_PREFIX}ssl.* property is unknown; use ca.location, truststore.* or keystore.*")
    if ca_file:
        settings |= {"ssl.truststore.type": "PEM", "ssl.truststore.location": ca_file}
    try:
        return create_client_context(settings)
    except InvalidSslConfig as error:
        raise CommandError(f"Invalid TLS settings for the schema registry: {error}") from None


def format_reason(reason: object) -> str:
    """Return an error message as one line. It may quote a schema or a record, so control characters are removed."""
    return re.sub(r"[\x00-\x20\x7f-\x9f\ud800-\udfff]+", " ", str(reason)).strip()


def read_schema(path: str, schema_type: str | None = None, references: Sequence[str] = ()) -> SchemaDefinition:
    """Read a schema file, or raise CommandError. A reference has the form NAME=SUBJECT:VERSION."""
    from odradek.broker.schemas.client import parse_reference
    from odradek.protocol.stored.schema_registry import SchemaDefinition

    if (schema_type := schema_type or TYPES_BY_SUFFIX.get(os.path.splitext(path)[1])) is None:
        raise CommandError(f"{path}: the name of a schema file must end with one of {', '.join(TYPES_BY_SUFFIX)}")
    parsed = []
    for name, target in parse_key_values("--reference", references).items():
        try:
            parsed.append(parse_reference(f"{name}={target}"))
        except ValueError as error:
            raise CommandError(f"Invalid value {target[:80]!r} for option --reference: {error}") from None
    try:
        return SchemaDefinition(schema_type, read_text(path, max_bytes=MAX_SOURCE_LENGTH), tuple(parsed))
    except OSError as error:
        raise CommandError(f"{path}: {error.strerror}") from None


def add_encoding_options(parser: CommandParser) -> None:
    """Add the options that `create_encoders` reads."""
    add_registry_option(parser, "encode JSON input with the schemas of this registry")
    for field, default in DEFAULT_SCHEMAS.items():
        parser.add_argument(
            f"--{field}-schema",
            metavar="SCHEMA",
            help=f"'latest' version of the subject TOPIC-{field}, a schema id, an .avsc, .proto or .json file to "
            f"register under that subject, or 'none' (default: {default})",
        )
        parser.add_argument(
            f"--{field}-message", metavar="NAME", help=f"Protobuf message type of the {field}s (default: the first)"
        )


def create_encoders(parser: CommandParser, options: Namespace, codec: SchemaCodec | None) -> dict[str, Encoder]:
    """Look up or register the schemas, and return the encoders of "key" and "value" if they have a schema."""
    if codec is None:
        if options.key_schema or options.value_schema or options.key_message or options.value_message:
            check_required(parser, options, "schema-registry")
        return {}
    from odradek.broker.schemas.blocking import run_blocking

    encoders: dict[str, Encoder] = {}
    for field, default in DEFAULT_SCHEMAS.items():
        subject, choice = f"{options.topic}-{field}", getattr(options, f"{field}_schema") or default
        if choice == "none":
            continue
        if choice == "latest":
            schema_id = run_blocking(codec.client.get_version(subject)).id
        elif (number := parse_non_negative_int(choice)) is not None:
            schema_id = number
        else:
            schema_id = run_blocking(codec.client.register(subject, read_schema(choice)))
        encoders[field] = partial(codec.encode, schema_id, message_name=getattr(options, f"{field}_message") or "")
    return encoders
