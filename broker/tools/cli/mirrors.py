"""`odradek mirrors`: copy topics from another cluster with identical offsets, and promote the copies."""

from __future__ import annotations

import sys
from argparse import Namespace
from collections.abc import Sequence

from odradek.broker.admin.parsing import parse_time_ms
from odradek.broker.client.client import ClusterClient
from odradek.broker.client.mirrors import AlterMirrorError, alter_mirror, describe_mirror, describe_mirrors
from odradek.broker.tools.cli.client_options import (
    add_connection_options,
    as_option_type,
    load_client_properties,
    open_client,
)
from odradek.broker.tools.cli.errors import CommandError
from odradek.broker.tools.cli.mirror_status import (
    format_disk_space,
    format_final_lags,
    format_mirror,
    format_warnings,
    list_disk_warnings,
    to_json,
    wait_for_topics,
    wait_until_caught_up,
    wait_until_promoted,
)
from odradek.broker.tools.cli.options import (
    CommandParser,
    check_allowed_options,
    check_mutually_exclusive,
    check_required,
    parse_key_values,
    require_one_action,
)
from odradek.broker.tools.cli.output import print_json, print_lines, print_warning, to_printable
from odradek.broker.tools.cli.units import convert_units
from odradek.config.mirror import split_truststore
from odradek.config.regex import quote_names
from odradek.config.validation import VALUE_MAX_BYTES
from odradek.protocol.messages.alter_mirror import AlterMirrorResponse, MirrorOperation

_ACTIONS = {
    "create": "check the source and start copying",
    "alter": "change settings, or replace the source's client properties",
    "list": "list the mirrors",
    "describe": "show the state and lag of each topic",
    "pause": "stop copying until the mirror is resumed",
    "resume": "continue copying, retry failed partitions and cancel a promotion that is still waiting",
    "recopy": "discard the local records of --topics, and copy them again",
    "promote": "wait until the source is quiet and fully copied, then make the topics writable",
    "delete": "delete a mirror whose topics have all been promoted or deleted",
}
_CONFIG_ACTIONS = ("create", "alter")
_TOPIC_ACTIONS = ("pause", "resume", "recopy", "promote")
_ALLOWED_ACTIONS: dict[str, tuple[str, ...]] = {
    **dict.fromkeys(
        ("source-config", "exclude-topics", "groups", "acls", "from-offset", "from-datetime", "throttle", "config"),
        _CONFIG_ACTIONS,
    ),
    "delete-config": ("alter",),
    "topics": (*_CONFIG_ACTIONS, *_TOPIC_ACTIONS),
    "dry-run": (*_CONFIG_ACTIONS, *_TOPIC_ACTIONS, "delete"),
    "verbose": ("describe",),
    "wait": ("describe",),
    "force": ("promote",),
    "timeout": ("describe", "promote"),
}


def run(arguments: Sequence[str]) -> int:
    """Run the command and return its exit status."""
    parser = _create_parser()
    options = parser.parse_args(arguments)
    action = require_one_action(parser, options, *_ACTIONS)
    check_allowed_options(parser, options, action, _ALLOWED_ACTIONS)
    check_mutually_exclusive(parser, options, "from-offset", "from-datetime")
    if action not in ("list", "describe") or options.wait:
        check_required(parser, options, "mirror")
    if action == "create":
        check_required(parser, options, "source-config", "topics")
    if action == "recopy":
        check_required(parser, options, "topics")
    if action == "describe" and options.timeout is not None:
        check_required(parser, options, "wait")
    with open_client(options) as client:
        if action == "list":
            names = sorted(mirror.name for mirror in describe_mirrors(client, options.mirror))
            (print_json if options.json else print_lines)(names)
        elif action == "describe":
            _describe(client, options)
        else:
            _change(client, action, options)
    return 0


def _create_parser() -> CommandParser:
    parser = CommandParser(
        "mirrors", "Copy topics from another cluster with identical offsets. --bootstrap-server is the destination."
    )
    add_connection_options(parser)
    add = parser.add_argument
    for action, text in _ACTIONS.items():
        add(f"--{action}", action="store_true", help=text)
    add("--mirror", metavar="NAME", help="the name of the mirror")
    add("--source-config", metavar="FILE", help="client properties for the source, including bootstrap.servers")
    add(
        "--topics",
        type=quote_names,
        metavar="REGEX",
        help="the topics to copy, such as 'a|b' or '.*'; also limits --pause, --resume, --recopy and --promote",
    )
    add("--exclude-topics", type=quote_names, metavar="REGEX", help="topics not to copy")
    add(
        "--groups",
        type=quote_names,
        metavar="REGEX",
        help="the groups whose offsets are copied (default: all; '' for none)",
    )
    add("--acls", action="store_true", help="also copy the ACLs of the topics and groups")
    add("--from-offset", type=int, metavar="OFFSET", help="start copying each partition at this offset")
    add(
        "--from-datetime",
        type=as_option_type(parse_time_ms),
        metavar="DATETIME",
        help="start copying at this time (YYYY-MM-DDTHH:mm:ss, UTC by default)",
    )
    add("--throttle", type=int, metavar="BYTES", help="bytes per second that each broker copies (default: 0, no limit)")
    add("--config", action="append", default=[], metavar="KEY=VALUE", help="a mirror.* setting; may be repeated")
    add("--delete-config", action="append", default=[], metavar="KEY", help="with --alter: reset a mirror.* setting")
    add("--dry-run", action="store_true", help="only show the topics, config differences, disk space and obstacles")
    add("--verbose", action="store_true", help="with --describe: show the settings and each partition")
    add("--wait", action="store_true", help="with --describe: wait until records and group offsets have caught up")
    add("--force", action="store_true", help="with --promote: do not wait for the source; uncopied records are lost")
    add("--timeout", type=int, metavar="MS", help="how long --promote and --wait wait (default: no limit)")
    parser.accept_positionals(_ACTIONS, name_option="mirror")
    return parser


def _describe(client: ClusterClient, options: Namespace) -> None:
    mirrors = describe_mirrors(client, options.mirror)  # unlike the wait, fails if the broker is unreachable
    if options.wait:
        mirrors = [wait_until_caught_up(client, options.mirror, options.timeout)]
    for index, mirror in enumerate(sorted(mirrors, key=lambda mirror: mirror.name)):
        if options.json:
            print_json(to_json(mirror))
        else:
            print_lines([""] if index else [])
            print_lines(format_mirror(mirror, is_verbose=options.verbose))


def _change(client: ClusterClient, action: str, options: Namespace) -> None:
    response = _send_change(client, action, options)
    topics = sorted(response.topics)
    result = {"mirror": options.mirror, "dryRun": options.dry_run, "topics": topics, "warnings": response.warnings}
    outcome = "Recopying" if action == "recopy" else f"{action.capitalize().removesuffix('e')}ed"
    verb = f"Would {action}" if options.dry_run else outcome
    count = f"{len(topics)} topic{'' if len(topics) == 1 else 's'}"
    lines = [f"{verb} mirror {options.mirror}{'' if action in ('alter', 'delete') else f' ({count})'}."]
    if options.dry_run:
        lines += [f"  {topic}" for topic in topics]
        if action == "recopy":
            lines.append("Their local records, and the offsets that were committed here, would be discarded.")
        if action == "promote":  # the lag, and the obstacles that only the running mirror knows
            mirror = describe_mirror(client, options.mirror)
            result["status"] = to_json(mirror)
            lines += format_mirror(mirror, is_verbose=False)
    elif action in _CONFIG_ACTIONS and not wait_for_topics(client, options.mirror, topics):
        print_warning("some topics do not exist yet, or you may not describe them")
    elif action == "promote":
        selected = None if options.topics is None else topics
        mirror = wait_until_promoted(client, options.mirror, selected, options.timeout, is_forced=options.force)
        result["partitions"] = to_json(mirror)["partitions"]
        lines += format_warnings(mirror)  # the wait may have added some
        if options.force:
            lines += format_final_lags(mirror)
    lines += format_disk_space(response) if options.dry_run else ()
    sizes = {"neededBytes": response.needed_bytes, "freeBytes": response.free_bytes}
    result |= {name: size for name, size in sizes.items() if size >= 0}
    if options.json:
        print_json(result)
    else:
        print_lines(lines)


def _send_change(client: ClusterClient, action: str, options: Namespace) -> AlterMirrorResponse:
    operation = MirrorOperation.FORCE_PROMOTE if options.force else MirrorOperation[action.upper()]
    topics, configs = (None, _build_configs(options)) if action in _CONFIG_ACTIONS else (options.topics, None)
    try:
        response = alter_mirror(
            client, options.mirror, operation, topics=topics, configs=configs, validate_only=options.dry_run
        )
    except AlterMirrorError as error:
        _print_findings(error.response)
        raise
    response.warnings += list_disk_warnings(response)
    _print_findings(response)
    return response


def _build_configs(options: Namespace) -> dict[str, str | None]:
    configs: dict[str, str | None] = dict.fromkeys(options.delete_config)
    configs.update(convert_units(parse_key_values("--config", options.config)))
    if not all(key.startswith("mirror.") for key in configs):  # one client property would replace all the others
        raise CommandError("--config and --delete-config take mirror.* settings; use --source-config for the others")
    settings = {
        "mirror.topics.include": options.topics,
        "mirror.topics.exclude": options.exclude_topics,
        "mirror.groups.include": options.groups,
        "mirror.acls.enable": "true" if options.acls else None,
        "mirror.start.offset": options.from_offset,
        "mirror.start.timestamp": options.from_datetime,
        "mirror.max.bytes.per.second": options.throttle,
    }
    configs.update((key, str(value)) for key, value in settings.items() if value is not None)
    if options.source_config is not None:
        from odradek.broker.client.security import inline_key_stores  # slow to import

        configs = {**inline_key_stores(load_client_properties(options.source_config)), **configs}
    if not configs:
        raise CommandError("--alter needs at least one setting to change")
    configs = split_truststore(configs)
    for key, text in configs.items():
        if len((text or "").encode()) > VALUE_MAX_BYTES:
            raise CommandError(f"The value of {key:.249} is longer than {VALUE_MAX_BYTES} bytes")
    return configs


def _print_findings(response: AlterMirrorResponse) -> None:
    for level, findings in (("warning", response.warnings), ("error", response.errors)):
        for finding in findings:
            print(f"odradek: {level}: {to_printable(finding)}", file=sys.stderr)
