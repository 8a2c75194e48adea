"""`odradek configs`: describe and alter configs and quotas, like kafka-configs.sh.

A command selects a named entity, the default entity or all entities of one type. The only entity types that one command
can select together are `users` and `clients`.

Intentional differences from Kafka: errors are a single line on standard error, values may contain `=` without brackets,
brackets inside a value are kept, and entities are sorted by name.
"""

from __future__ import annotations

import re
from argparse import SUPPRESS, Namespace
from collections.abc import Sequence
from typing import NoReturn

from odradek.broker.tools.cli.client_options import (
    add_connection_options,
    add_controller_option,
    open_client,
    read_property_file,
)
from odradek.broker.tools.cli.config_entities import (
    BROKERS,
    CLIENT_METRICS,
    CLIENTS,
    DEFAULT_ENTITY_NAME,
    GROUPS,
    IPS,
    LOGGERS,
    TOPICS,
    USERS,
    ConfigEntity,
)
from odradek.broker.tools.cli.errors import CommandError
from odradek.broker.tools.cli.imports import fast_import
from odradek.broker.tools.cli.options import CommandParser, check_allowed_options, option_dest, require_one_action
from odradek.broker.tools.cli.units import convert_units

VALID_ENTITY_TYPES = (TOPICS, CLIENTS, USERS, BROKERS, IPS, CLIENT_METRICS, GROUPS, LOGGERS)

ENTITY_FLAGS = {
    "topic": TOPICS,
    "client": CLIENTS,
    "user": USERS,
    "broker": BROKERS,
    "broker-logger": LOGGERS,
    "ip": IPS,
    "client-metrics": CLIENT_METRICS,
    "group": GROUPS,
}
DEFAULT_ENTITY_FLAGS = {
    "client-defaults": CLIENTS,
    "user-defaults": USERS,
    "broker-defaults": BROKERS,
    "ip-defaults": IPS,
}
TYPES_WITH_DEFAULT_ENTITY = (CLIENTS, USERS, BROKERS, IPS)
QUOTA_ENTITY_TYPES = (CLIENTS, USERS, IPS)

CONFIG_ENTRY = re.compile(r"([^,=]*)=(?:\s*\[\s*(.*?)\]\s*(?=,[\s,]*[\w.$-]+\s*=|[\s,]*\Z)|([^,]*))|[^,]+", re.DOTALL)
"""A key with a value in brackets or a plain value, or else a malformed entry. A closing bracket ends the value only
before the next key or at the end."""


def run(arguments: Sequence[str]) -> int:
    """Run the command and return its exit status."""
    parser = _build_parser()
    options = parser.parse_args(arguments)
    action = require_one_action(parser, options, "describe", "alter")
    check_allowed_options(
        parser, options, action, dict.fromkeys(("add-config", "add-config-file", "delete-config"), ("alter",))
    )
    entities = _parse_entities(options)
    module_name = (
        "odradek.broker.tools.cli.config_quotas"
        if entities[0].type in QUOTA_ENTITY_TYPES
        else "odradek.broker.tools.cli.config_resources"
    )
    if action == "describe":
        _check_describe(options, entities)
        with open_client(options) as client:
            fast_import(module_name).describe(client, entities, options)
        return 0
    configs_to_set, keys_to_delete = _parse_changes(options, entities)
    with open_client(options) as client:
        if entities[0].type == TOPICS:
            changes = [*configs_to_set.items(), *((key, None) for key in keys_to_delete)]
            topic_admin = fast_import("odradek.broker.tools.cli.topic_admin")
            topic_admin.change_configs(client, [entities[0].name], changes, options, is_quiet=True)
        else:
            fast_import(module_name).alter(client, entities, configs_to_set, keys_to_delete)
    first = entities[0]
    if options.json:
        fast_import("odradek.broker.tools.cli.output").print_json(
            {"entities": [[entity.type, entity.name] for entity in entities]}
        )
    elif first.name:
        print(f"Completed updating config for {first.singular_type} {first.name}.")
    else:
        print(f"Completed updating default config for {first.type} in the cluster.")
    return 0


def _build_parser() -> CommandParser:
    parser = CommandParser("configs", "Describe and alter configs, log levels, quotas and SCRAM credentials.")
    add_connection_options(parser)
    add_controller_option(parser)
    add = parser.add_argument
    add("--describe", action="store_true", help="list the dynamic configs or quotas of the entity")
    add("--alter", action="store_true", help="alter the configs or quotas of the entity")
    add("--all", action="store_true", help="list all configs, including static and default values")
    add(
        "--entity-type",
        action="append",
        default=[],
        metavar="TYPE",
        help=f"entity type: {', '.join(VALID_ENTITY_TYPES)}",
    )
    add(
        "--entity-name",
        action="append",
        default=[],
        dest="entity_names",
        metavar="NAME",
        help="entity name, e.g. a topic name or broker ID",
    )
    add(
        "--entity-default",
        action="append_const",
        const=DEFAULT_ENTITY_NAME,
        dest="entity_names",
        help="select the default entity (clients, users, brokers and ips only)",
    )
    for flag, type_ in ENTITY_FLAGS.items():
        add(f"--{flag}", metavar="NAME", help=f"same as --entity-type {type_} --entity-name NAME")
    for flag, type_ in DEFAULT_ENTITY_FLAGS.items():
        add(f"--{flag}", action="store_true", help=f"same as --entity-type {type_} --entity-default")
    add(
        "--add-config",
        action="append",
        metavar="KEY=VALUE,...",
        help="configs to set; enclose list values in brackets, e.g. k1=v1,k2=[a,b]",
    )
    add("--add-config-file", metavar="FILE", help="properties file of configs to set")
    add("--delete-config", action="append", default=[], metavar="KEY,...", help="config overrides to remove")
    add("--yes", "-y", action="store_true", help="do not ask before a change of a topic deletes records")
    add("--force", action="store_true", help=SUPPRESS)
    parser.accept_positionals(("describe", "alter"))
    return parser


# --- entities


def _parse_entities(options: Namespace) -> list[ConfigEntity]:
    """Pair entity types with entity names in command-line order."""
    flag_entities = [(type_, getattr(options, option_dest(flag))) for flag, type_ in ENTITY_FLAGS.items()]
    flag_entities = [(type_, name) for type_, name in flag_entities if name is not None]
    flag_entities += [
        (type_, DEFAULT_ENTITY_NAME)
        for flag, type_ in DEFAULT_ENTITY_FLAGS.items()
        if getattr(options, option_dest(flag))
    ]
    types = [*options.entity_type, *(type_ for type_, _ in flag_entities)]
    names: list[str | None] = [*options.entity_names, *(name for _, name in flag_entities)]
    _check_types(types)
    if flag_entities and (options.entity_type or options.entity_names):
        raise CommandError("--entity-{type,name,default} should not be used in conjunction with specific entity flags")
    if len(names) > len(types):
        raise CommandError("More entity names specified than entity types")
    entities = [ConfigEntity(type_, name) for type_, name in zip(types, [*names, *([None] * len(types))], strict=False)]
    for entity in entities:
        if entity.type in (BROKERS, LOGGERS) and entity.name and not re.fullmatch(r"-?\d+", entity.name):
            _fail(f"The entity name for {entity.type} must be a valid integer broker id, but it is: {entity.name}")
    return entities


def _check_types(types: list[str]) -> None:
    duplicates = [type_ for index, type_ in enumerate(types) if type_ in types[:index]]
    if duplicates:
        _fail(f"Duplicate entity type(s) specified: {','.join(duplicates)}")
    for type_ in types:
        if type_ not in VALID_ENTITY_TYPES:
            _fail(f"Invalid entity type {type_}, the entity type must be one of {', '.join(VALID_ENTITY_TYPES)}")
    if not types:
        _fail("At least one entity type must be specified")
    if len(types) > 1 and set(types) != {USERS, CLIENTS}:
        _fail("Only 'users' and 'clients' entity types may be specified together")


def _check_describe(options: Namespace, entities: list[ConfigEntity]) -> None:
    first = entities[0]
    if first.name == DEFAULT_ENTITY_NAME and first.type not in TYPES_WITH_DEFAULT_ENTITY:
        _fail(f"--entity-default must not be specified with --describe of {first.type}")
    if first.type == LOGGERS and first.name is None:
        _fail(f"An entity name must be specified with --describe of {first.type}")


# --- changes


def _parse_changes(options: Namespace, entities: list[ConfigEntity]) -> tuple[dict[str, str], list[str]]:
    """Return the configs to set and the keys to delete."""
    for entity in entities:
        if not entity.name and entity.type not in TYPES_WITH_DEFAULT_ENTITY:
            _fail(f"An entity name must be specified with --alter of {entity.type}")
    if all(entity.name is None for entity in entities):
        _fail("An entity-name or default entity must be specified with --alter of users, clients, brokers or ips")
    if any(entity.name is None for entity in entities):
        _fail("An entity name must be specified for every entity type")
    if options.add_config is not None and options.add_config_file is not None:
        _fail("Only one of --add-config or --add-config-file must be specified")
    keys_to_delete = [key.strip() for keys in options.delete_config for key in keys.split(",") if key.strip()]
    if options.add_config is None and options.add_config_file is None and not keys_to_delete:
        _fail("At least one of --add-config, --add-config-file, or --delete-config must be specified with --alter")
    configs = read_property_file(options.add_config_file)
    for text in options.add_config or ():
        configs |= parse_configs(text)
    return convert_units(configs), keys_to_delete


def parse_configs(text: str) -> dict[str, str]:
    """Parse `a=1,b=[2,3]`. Brackets group values that contain commas. Only the enclosing pair is removed.

    Raises:
        CommandError: An entry is not of the form key=value.
    """
    configs = {}
    for entry in CONFIG_ENTRY.finditer(text):
        key, bracketed, plain = entry.groups()
        if not (key and key.strip()):
            _fail(
                "Invalid entity config: all configs to be added must be in the format "
                '"key=val" or "key=[val1,val2]" to group values which contain commas.'
            )
        configs[key.strip()] = plain.strip() if bracketed is None else bracketed
    return configs


def _fail(message: str) -> NoReturn:
    raise CommandError(message)
