"""`odradek schemas`: manage the subjects of the built-in or any other Confluent-compatible schema registry."""

from __future__ import annotations

import sys
from argparse import Namespace
from collections.abc import Sequence
from typing import Any, NamedTuple

from odradek.broker.schemas.blocking import run_blocking
from odradek.broker.schemas.client import RegistryClient, RegistryRequestError
from odradek.broker.schemas.errors import RegistryErrorCode
from odradek.broker.schemas.formats.model import SCHEMA_TYPES
from odradek.broker.tools.cli.client_options import add_property_option, load_command_properties
from odradek.broker.tools.cli.options import CommandParser, check_allowed_options, check_required, require_one_action
from odradek.broker.tools.cli.output import print_json, print_lines
from odradek.broker.tools.cli.schema_options import add_registry_option, format_reason, open_codec, read_schema

ALLOWED_ACTIONS = {
    "subject": ("describe", "register", "check", "set-compatibility", "delete"),
    "global": ("set-compatibility",),
    "schema-version": ("describe", "delete"),
    "type": ("register", "check"),
    "reference": ("register", "check"),
    "permanent": ("delete",),
}


class _Result(NamedTuple):
    document: dict[str, Any]
    lines: list[str]
    exit_status: int = 0


def run(arguments: Sequence[str]) -> int:
    """Run the command and return its exit status."""
    parser = _build_parser()
    options = parser.parse_args(arguments)
    action = require_one_action(parser, options, *ACTIONS)
    check_allowed_options(parser, options, action, ALLOWED_ACTIONS)
    if action != "list" and not getattr(options, "global"):
        check_required(parser, options, "subject")
    with open_codec(options.schema_registry, load_command_properties(options)) as codec:
        assert codec is not None
        result = run_blocking(ACTIONS[action](codec.client, options))
    if options.json:
        print_json(result.document)
    else:
        print_lines(result.lines)
    return result.exit_status


def _build_parser() -> CommandParser:
    parser = CommandParser("schemas", "List, describe, register, check and delete the schemas of a schema registry.")
    add = parser.add_argument
    add_registry_option(parser, "registry to connect to", "")
    add("--command-config", metavar="FILE", help="client properties file with the login and TLS settings")
    add_property_option(parser)
    add("--json", action="store_true", help="print output as JSON")
    add("--list", action="store_true", help="list the subjects")
    add("--describe", action="store_true", help="print a subject's versions, compatibility level and latest schema")
    add("--register", metavar="FILE", help="add a schema to a subject")
    add("--check", metavar="FILE", help="exit with status 1 if a schema is incompatible with a subject")
    add("--set-compatibility", type=str.upper, metavar="LEVEL", help="set a level, e.g. BACKWARD, FULL or NONE")
    add("--delete", action="store_true", help="soft-delete a subject; its records stay readable")
    scope = parser.add_mutually_exclusive_group()
    scope.add_argument("--subject", help="the subject, usually TOPIC-value or TOPIC-key")
    scope.add_argument("--global", action="store_true", help="set the level of all subjects that have none")
    add("--schema-version", metavar="VERSION", help="describe or delete this version: a number or 'latest'")
    add("--type", type=str.upper, choices=SCHEMA_TYPES, help="needed unless FILE ends with .avsc, .proto or .json")
    add("--reference", action="append", default=[], metavar="NAME=SUBJECT:VERSION", help="a reference (repeatable)")
    add(
        "--permanent",
        action="store_true",
        help="remove a soft-deleted subject or version, which can make its records undecodable",
    )
    parser.accept_positionals(ACTIONS, name_option="subject")
    return parser


async def _list(client: RegistryClient, options: Namespace) -> _Result:
    subjects = sorted(await client.list_subjects())
    return _Result({"subjects": subjects}, subjects)


async def _describe(client: RegistryClient, options: Namespace) -> _Result:
    subject, version, schema_id, schema, *_ = await client.get_version(
        options.subject, options.schema_version or "latest"
    )
    versions, level = await client.list_versions(subject), await client.get_compatibility(subject)
    document = {"subject": subject, "versions": versions, "compatibility": level, "version": version, "id": schema_id}
    lines = [
        f"Subject: {subject}\tVersions: {','.join(map(str, versions))}\tCompatibility: {level}",
        f"Version: {version}\tId: {schema_id}\tType: {schema.schema_type}",
        *(f"Reference: {each.name}={each.subject}:{each.version}" for each in schema.references),
        schema.text.rstrip(),
    ]
    return _Result(document | {"schemaType": schema.schema_type, "references": []} | schema.to_json(), lines)


async def _register(client: RegistryClient, options: Namespace) -> _Result:
    schema_id = await client.register(options.subject, read_schema(options.register, options.type, options.reference))
    line = f"Registered the schema with id {schema_id} under subject {options.subject}."
    return _Result({"subject": options.subject, "id": schema_id}, [line])


async def _check(client: RegistryClient, options: Namespace) -> _Result:
    schema = read_schema(options.check, options.type, options.reference)
    is_compatible, messages = await client.check_compatibility(options.subject, schema)
    reasons = list(map(format_reason, messages))
    try:
        await client.list_versions(options.subject)
    except RegistryRequestError as error:  # only a warning, because the first schema of a subject must pass
        if error.error_code == RegistryErrorCode.SUBJECT_NOT_FOUND:
            print(f"WARN: The subject '{options.subject}' does not exist, so any valid schema passes.", file=sys.stderr)
    line = f"The schema is {'compatible' if is_compatible else 'incompatible'} with subject {options.subject}."
    return _Result({"compatible": is_compatible, "reasons": reasons}, [line, *reasons], 0 if is_compatible else 1)


async def _set_compatibility(client: RegistryClient, options: Namespace) -> _Result:
    subject, body = options.subject, {"compatibility": options.set_compatibility}
    await client.call("PUT", "config", *([] if subject is None else [subject]), body=body)
    line = f"Set the compatibility level of {subject or 'the registry'} to {options.set_compatibility}."
    return _Result({"subject": subject, **body}, [line])


async def _delete(client: RegistryClient, options: Namespace) -> _Result:
    path = () if options.schema_version is None else ("versions", options.schema_version)
    query = "permanent=true" if options.permanent else ""
    deleted = await client.call("DELETE", "subjects", options.subject, *path, query=query)
    versions = deleted if isinstance(deleted, list) else [deleted]
    lines = [f"Deleted version {version} of subject {options.subject}." for version in versions]
    return _Result({"subject": options.subject, "deleted": versions}, lines)


ACTIONS = {
    "list": _list,
    "describe": _describe,
    "register": _register,
    "check": _check,
    "set-compatibility": _set_compatibility,
    "delete": _delete,
}
