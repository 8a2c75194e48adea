"""`odradek acls`: add, remove and list ACLs, like kafka-acls.sh. Resources and entries are printed in sorted order."""

from __future__ import annotations

import shlex
import sys
from argparse import Namespace
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import product
from typing import NamedTuple

from odradek.broker.admin.acls import (
    ANY_RESOURCE,
    CLUSTER,
    AclPlan,
    ResourcePattern,
    apply_acl_plan,
    describe_acls,
    plan_acl_change,
    plan_acl_removal,
)
from odradek.broker.admin.client import BlockingAdminClient, run_blocking
from odradek.broker.admin.credentials import describe_accounts
from odradek.broker.admin.operator import Operator
from odradek.broker.admin.rights import ROLE_OPERATIONS
from odradek.broker.client.client import ClusterClient
from odradek.broker.client.errors import ClientError
from odradek.broker.security.acl import (
    PATTERN_HINT,
    VALID_OPERATIONS,
    WILDCARD,
    WILDCARD_PRINCIPAL,
    Acl,
    AclOperation,
    AclPermissionType,
    PatternType,
    ResourceType,
    find_denial_mistake,
    parse_pattern,
)
from odradek.broker.tools.cli.client_options import add_connection_options, add_controller_option, open_client
from odradek.broker.tools.cli.errors import CommandError
from odradek.broker.tools.cli.options import (
    CommandParser,
    check_allowed_options,
    check_mutually_exclusive,
    option_dest,
    require_one_action,
)
from odradek.broker.tools.cli.output import print_json, print_warning, to_printable
from odradek.config.constants import ANONYMOUS_PRINCIPAL

RESOURCE_OPTIONS = {
    "topic": ResourceType.TOPIC,
    "group": ResourceType.GROUP,
    "transactional-id": ResourceType.TRANSACTIONAL_ID,
    "delegation-token": ResourceType.DELEGATION_TOKEN,
    "user-principal": ResourceType.USER,
}
ENTRY_OPTIONS = ("producer", "consumer", "allow-principal", "allow-host", "deny-principal", "deny-host")
ALLOWED_ACTIONS = {"principal": ("list",), **dict.fromkeys(ENTRY_OPTIONS, ("add", "remove"))}
OPERATIONS = {
    operation.name.title().replace("_", ""): operation for operation in AclOperation if operation != AclOperation.ANY
}


class AccessControlEntry(NamedTuple):
    """An ACL without its resource pattern, as in Kafka."""

    principal: str
    host: str
    operation: AclOperation
    permission_type: AclPermissionType

    @property
    def mistake(self) -> str:
        """Why this denial does not apply to the clients that it appears to, or ""."""
        return find_denial_mistake(self.principal, self.host, self.permission_type)

    def __str__(self) -> str:
        return (
            f"(principal={self.principal}, host={self.host}, operation={self.operation.name}, "
            f"permissionType={self.permission_type.name})"
        )


AclsByResource = dict[ResourcePattern, set[AccessControlEntry]]


def run(arguments: Sequence[str]) -> int:
    """Run the command and return its exit status."""
    parser = _build_parser()
    options = parser.parse_args(arguments)
    action = require_one_action(parser, options, "list", "add", "remove")
    _validate_options(parser, options, action)
    if action == "list":
        principals = _parse_principals(options.principal)
        with open_client(options) as client:
            acls = _describe(create_operator(client), _select_resources(options) or [ANY_RESOURCE])
        _print_listing(acls, principals, as_json=options.json)
        for resource, entries in sorted((_filter_by_principal(acls, principals) if principals else acls).items()):
            for entry in sorted(entries):
                if mistake := resource.mistake or entry.mistake:
                    print_warning(to_printable(f"the ACL {entry} on {resource} {mistake}"))
        return 0
    requested = _requested_acls(parser, options)
    with open_client(options) as client:
        changed = (_add if action == "add" else _remove)(create_operator(client), requested, options)
    if options.json:
        print_json({"added" if action == "add" else "removed": to_json_rows(changed)})
    return 0


# --- options


def _build_parser() -> CommandParser:
    parser = CommandParser("acls", "Add, remove and list access control lists (ACLs).")
    add_connection_options(parser)
    add_controller_option(parser)
    add = parser.add_argument
    add("--list", action="store_true", help="list the ACLs of the given resources, or all ACLs")
    add("--add", action="store_true", help="add ACLs")
    add("--remove", action="store_true", help="remove the given ACLs, or all ACLs of the given resources")
    add("--cluster", action="store_true", help="select the cluster resource")
    for name in RESOURCE_OPTIONS:
        add(f"--{name}", action="append", default=[], metavar="NAME", help="resource name; * means all (repeatable)")
    add(
        "--resource-pattern-type",
        type=str.lower,
        choices=[pattern_type.name.lower() for pattern_type in PatternType],
        help="literal (the default), or prefixed for prefixes such as 'orders.*'; list and remove also accept any, "
        "which selects both, and match, which selects every ACL that applies to the resource",
    )
    for name, metavar, help_text in (
        ("operation", "OPERATION", f"one of {', '.join(OPERATIONS)} (default: All)"),
        ("allow-principal", "TYPE:NAME", "principal to allow, e.g. User:alice or User:*"),
        ("allow-host", "IP", "client address or CIDR block that --allow-principal applies to (default: *)"),
        ("deny-principal", "TYPE:NAME", "principal to deny; a denial overrides every allow rule"),
        ("deny-host", "IP", "client address or CIDR block that --deny-principal applies to (default: *)"),
        ("principal", "TYPE:NAME", "list only this principal's ACLs"),
    ):
        add(f"--{name}", action="append", default=[], metavar=metavar, help=f"{help_text} (repeatable)")
    add(
        "--producer",
        action="store_true",
        help="Write, Describe and Create on the topics; Write and Describe on the transactional IDs",
    )
    add("--idempotent", action="store_true", help="with --producer, also IdempotentWrite on the cluster")
    add("--consumer", action="store_true", help="Read and Describe on the topics; Read on the groups")
    add("--force", action="store_true", help="remove without asking for confirmation")
    parser.accept_positionals(("list", "add", "remove"))
    return parser


def _validate_options(parser: CommandParser, options: Namespace, action: str) -> None:
    check_allowed_options(parser, options, action, ALLOWED_ACTIONS)
    for role in ("producer", "consumer"):
        check_mutually_exclusive(parser, options, role, "operation", "deny-principal", "deny-host")
    if options.producer and not options.topic:
        parser.error("With --producer you must specify a --topic")
    if options.idempotent and not options.producer:
        parser.error("--idempotent requires --producer")
    if options.consumer and not (options.topic and options.group):
        parser.error("With --consumer you must specify a --topic and a --group")
    if options.consumer and not options.producer:
        check_mutually_exclusive(parser, options, "consumer", "cluster", "transactional-id")
    if options.add and options.resource_pattern_type not in (None, "literal", "prefixed"):
        parser.error("--add requires a --resource-pattern-type of literal or prefixed")


def _select_resources(options: Namespace) -> list[ResourcePattern]:
    pattern_type = PatternType[(options.resource_pattern_type or "literal").upper()]
    resources = {
        resource
        for option, type_ in RESOURCE_OPTIONS.items()
        for name in getattr(options, option_dest(option))
        for resource in _parse_resource(options, option, ResourcePattern(type_, name, pattern_type))
    }
    if options.idempotent or (options.cluster and pattern_type == PatternType.LITERAL):
        resources.add(CLUSTER)
    return sorted(resources)


def _parse_resource(options: Namespace, option: str, given: ResourcePattern) -> list[ResourcePattern]:
    """Return the pattern to add, or the filters for a name. A filter also selects ACLs that have a mistake."""
    text = given.name or ""
    text = text if given.resource_type == ResourceType.TRANSACTIONAL_ID else text.strip()
    exact, intended = given._replace(name=text), ResourcePattern(given.resource_type, *parse_pattern(text))
    is_prefix = intended.pattern_type == PatternType.PREFIXED
    resource = intended if is_prefix and (options.list or given.pattern_type != PatternType.LITERAL) else exact
    if not options.add:
        return [exact, resource]
    is_deliberate = options.resource_pattern_type == "literal" and given.resource_type != ResourceType.TOPIC
    if resource.mistake and not is_deliberate:
        argument = f"--{option} {shlex.quote(to_printable(text[:80]))}"
        hint = f"For a prefix, write {argument} --resource-pattern-type prefixed"
        raise CommandError(
            f"{argument} {resource.mistake}. {hint if is_prefix and not intended.mistake else PATTERN_HINT}"
        )
    return [resource]


def _requested_acls(parser: CommandParser, options: Namespace) -> AclsByResource:
    """Return the ACLs to add or remove. For --remove, a resource without entries stands for all its ACLs."""
    resources = _select_resources(options)
    if not resources:
        parser.error("You must provide at least one resource, such as --topic, --group or --cluster")
    roles = [role for role in ("producer", "idempotent", "consumer") if getattr(options, role)]
    acls: AclsByResource = {}
    for resource in resources:
        type_ = resource.resource_type
        if roles:
            operations = [operation for role in roles for operation in ROLE_OPERATIONS.get((role, type_), ())]
        else:
            operations = [_parse_operation(parser, name, type_) for name in options.operation] or [AclOperation.ALL]
        if operations:
            acls[resource] = _build_entries(options, operations)
    if options.add and not all(acls.values()):
        parser.error("You must specify one of: --allow-principal, --deny-principal")
    for entry in (entry for entries in acls.values() for entry in entries if options.add and entry.mistake):
        raise CommandError(
            f"the denial for {entry.principal!r} from {entry.host!r} {entry.mistake}. Name one user, as in User:alice, "
            "or User:* for everyone. A host must be an IPv4 address or a CIDR block, such as 10.1.0.0/16 or ::1/128"
        )
    return acls


def _build_entries(options: Namespace, operations: list[AclOperation]) -> set[AccessControlEntry]:
    return {
        AccessControlEntry(principal, host.strip(), operation, permission_type)
        for permission_type, principals, hosts in (
            (AclPermissionType.ALLOW, options.allow_principal, options.allow_host),
            (AclPermissionType.DENY, options.deny_principal, options.deny_host),
        )
        for principal, host, operation in product(_parse_principals(principals), hosts or [WILDCARD], operations)
    }


def _parse_operation(parser: CommandParser, text: str, resource_type: ResourceType) -> AclOperation:
    valid = {
        name: operation
        for name, operation in OPERATIONS.items()
        if operation == AclOperation.ALL or operation in VALID_OPERATIONS[resource_type]
    }
    for name, operation in valid.items():
        if name.lower() == text.strip().lower():
            return operation
    parser.error(f"ResourceType {resource_type.name} only supports operations {', '.join(valid)}")


def _parse_principals(texts: list[str]) -> list[str]:
    for text in texts:
        if ":" not in text:
            raise CommandError(f"Invalid principal {text[:80]!r}: expected type:name, such as User:alice")
    return sorted({text.strip() for text in texts})


# --- actions


def create_operator(client: ClusterClient) -> Operator:
    """Return the user of a connection, for the operations on users and ACLs."""
    login = client.config.sasl
    principal = f"User:{login.user}" if login and login.user else ""
    return Operator(BlockingAdminClient(client), principal, login.mechanism if login else "")


def group_by_resource(acls: Iterable[Acl]) -> AclsByResource:
    """Return the entries of each resource."""
    grouped: AclsByResource = {}
    for acl in acls:
        entry = AccessControlEntry(
            acl.principal, acl.host, AclOperation(acl.operation), AclPermissionType(acl.permission_type)
        )
        grouped.setdefault(ResourcePattern.of(acl), set()).add(entry)
    return grouped


def _describe(operator: Operator, filters: Iterable[ResourcePattern]) -> AclsByResource:
    return group_by_resource(acl for each in filters for acl in run_blocking(describe_acls(operator, each)))


def _add(operator: Operator, requested: AclsByResource, options: Namespace) -> AclsByResource:
    """Create the ACLs that do not exist yet, and return them."""
    added: AclsByResource = {}
    for resource, entries in requested.items():
        existing = entries & _describe(operator, [resource]).get(resource, set())
        added[resource] = entries - existing
        if not options.json:
            for entry in sorted(existing):
                print(f"Acl (pattern={resource}, entry={entry}) already exists.")
        if not added[resource]:
            continue
        if not options.json:
            print(f"Adding ACLs for resource `{resource}`: \n {_format_entries(added[resource])}\n")
        acls = [Acl._make((*resource, *entry)) for entry in added[resource]]
        print_side_effects(plan := run_blocking(plan_acl_change(operator, create=acls)))
        run_blocking(apply_acl_plan(operator, plan))
    if denied := {*_parse_principals(options.deny_principal)} - {WILDCARD_PRINCIPAL, ANONYMOUS_PRINCIPAL}:
        with suppress(ClientError):  # the ACLs exist, even if the users cannot be listed
            users = {f"User:{account.name}" for account in run_blocking(describe_accounts(operator))}
            for principal in sorted(denied - users) if users else ():
                print_warning(f"{to_printable(principal)} is not a SCRAM user; see `odradek users list`")
    return added


def _remove(operator: Operator, requested: AclsByResource, options: Namespace) -> AclsByResource:
    """Delete the matching ACLs of each resource that the user confirms, and return them."""
    removed: list[Acl] = []
    mistaken: AclsByResource = {}
    for resource, entries in requested.items():
        if resource.mistake:
            existing = {entry for found in _describe(operator, [resource]).values() for entry in found}
            mistaken[resource] = existing & entries if entries else existing
    unused = [each for each in mistaken if not mistaken[each]]
    if unused and not options.resource_pattern_type:
        raise CommandError(f"{unused[0]} has no such ACLs. For a prefix, add --resource-pattern-type prefixed")
    # If a principal's mistaken ACL has exactly the given name, keep its corrected one, which the same options select.
    corrected = {
        ResourcePattern(each.resource_type, *parse_pattern(each.name or "")): {entry.principal for entry in found}
        for each, found in mistaken.items()
        if found and (each.name or "").endswith(WILDCARD)
    }
    for resource, given in requested.items():
        entries = {entry for entry in given if entry.principal not in corrected.get(resource, ())}
        if resource in unused or (resource in corrected and not entries):
            continue
        print_side_effects(plan := run_blocking(plan_acl_removal(operator, resource, entries)))
        if options.force or _confirm_removal(resource, entries, as_json=options.json):
            removed += run_blocking(apply_acl_plan(operator, plan))
    return group_by_resource(removed)


def _confirm_removal(resource: ResourcePattern, entries: set[AccessControlEntry], *, as_json: bool) -> bool:
    what = f"remove ACLs: \n {_format_entries(entries)}\n from" if entries else "delete all ACLs for"
    stream = sys.stderr if as_json else sys.stdout
    print(f"Are you sure you want to {what} resource filter `{resource}`? (y/n)", file=stream, flush=True)
    reply = sys.stdin.readline()
    if not reply:
        raise CommandError("No confirmation on standard input; use --force to remove ACLs without asking")
    return reply.strip().lower() == "y"


# --- output


def print_side_effects(plan: AclPlan) -> None:
    """Warn of the side effects of a change."""
    for effect in plan.side_effects:
        print_warning(to_printable(effect))


def _print_listing(acls: AclsByResource, principals: list[str], *, as_json: bool) -> None:
    if as_json:
        print_json({"acls": to_json_rows(_filter_by_principal(acls, principals) if principals else acls)})
    elif not principals:
        _print_resources(acls)
    else:
        for principal in principals:
            print(f"ACLs for principal `{principal}`")
            _print_resources(_filter_by_principal(acls, [principal]))


def _filter_by_principal(acls: AclsByResource, principals: list[str]) -> AclsByResource:
    return {resource: {entry for entry in acls[resource] if entry.principal in principals} for resource in acls}


def _print_resources(acls: AclsByResource) -> None:
    for resource in sorted(acls):
        if acls[resource]:
            print(f"Current ACLs for resource `{resource}`:\n{_format_entries(acls[resource])}\n")


def _format_entries(entries: set[AccessControlEntry]) -> str:
    return "\n".join(f"\t{entry}" for entry in sorted(entries))


def to_json_rows(acls: AclsByResource) -> list[dict[str, str | None]]:
    """Return a JSON object for each ACL, in sorted order."""
    return [
        {
            "resourceType": resource.resource_type.name,
            "name": resource.name,
            "patternType": resource.pattern_type.name,
            "principal": entry.principal,
            "host": entry.host,
            "operation": entry.operation.name,
            "permissionType": entry.permission_type.name,
        }
        for resource in sorted(acls)
        for entry in sorted(acls[resource])
    ]
