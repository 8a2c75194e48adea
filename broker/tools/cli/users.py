"""`odradek users`: manage SCRAM users together with their ACLs and client files.

Each action is ordered so that it can be repeated after an interruption.
"""

from __future__ import annotations

import getpass
import os
import re
import sys
from argparse import ArgumentTypeError, Namespace
from collections.abc import Mapping, Sequence
from itertools import product
from pathlib import Path

from odradek._files import read_text, write_file
from odradek.broker.client.client import ClusterClient
from odradek.broker.client.config import URL_PROPERTY
from odradek.broker.client.errors import AuthenticationError, ResponseError
from odradek.broker.client.requests import BROKER_RESOURCE, build_describe_configs
from odradek.broker.client.security import inline_key_stores
from odradek.broker.security.acl import (
    PATTERN_HINT,
    WILDCARD,
    AclOperation,
    AclPermissionType,
    PatternType,
    ResourceType,
    parse_pattern,
)
from odradek.broker.security.sasl_client import password_login
from odradek.broker.security.scram import SCRAM_MECHANISMS
from odradek.broker.tools.cli import acls
from odradek.broker.tools.cli.acls import AccessControlEntry, AclsByResource, ResourcePattern
from odradek.broker.tools.cli.client_options import (
    add_connection_options,
    get_config_path,
    load_command_properties,
    open_client,
    read_property_file,
)
from odradek.broker.tools.cli.config_quotas import alter_credentials, describe_credentials
from odradek.broker.tools.cli.errors import CommandError
from odradek.broker.tools.cli.options import VERB_ALIASES, CommandParser, option_dest
from odradek.broker.tools.cli.output import print_json, print_lines, print_warning, to_printable
from odradek.broker.tools.installation.client_files import (
    BROKER_USER,
    DEFAULT_MECHANISM,
    ClientFiles,
    ClientPaths,
    find_password,
    generate_password,
)
from odradek.broker.tools.installation.members import fetch_members
from odradek.protocol.errors import ErrorCode

DESCRIPTIONS = {
    "create": "Create a user and its ACLs. Write its client files for Java, librdkafka and other libraries. "
    "A resource name that ends with * is a prefix, and * alone matches every name.",
    "grant": "Add rights to a user. The options are those of create.",
    "revoke": "Remove rights from a user, also for open connections. Nothing is changed if the user lacks one of "
    "them, or would keep it through another ACL. ACLs do not restrict super users.",
    "list": "List the users that have a password or ACLs.",
    "delete": "Delete a user's password and ACLs, and close its connections.",
    "set-password": "Change a user's password, close its connections, and write new client files.",
    "update-files": "Write a user's client files again with the cluster's current brokers, and keep the password. It "
    "is read from the existing NAME.properties.",
}
PENDING_SUFFIX = ".new"
ALLOW_EVERYONE = "allow.everyone.if.no.acl.found"
GRANTS = {
    "produce": ("producer", ResourceType.TOPIC, "TOPIC", "write to this topic, and create it"),
    "consume": ("consumer", ResourceType.TOPIC, "TOPIC", "read this topic"),
    "group": ("consumer", ResourceType.GROUP, "GROUP", "join this group and commit its offsets"),
    "transactional-id": ("producer", ResourceType.TRANSACTIONAL_ID, "ID", "use this transactional id"),
}
"""For each option: its role in `odradek acls`, its resource type, its placeholder and what it allows."""

Right = tuple[ResourcePattern, AclOperation]
MONITOR_RIGHTS = {
    (ResourcePattern(resource_type, name, PatternType.LITERAL), operation)
    for resource_type, name in (
        (ResourceType.TOPIC, WILDCARD),
        (ResourceType.GROUP, WILDCARD),
        (ResourceType.CLUSTER, acls.CLUSTER.name),
    )
    for operation in (AclOperation.DESCRIBE, AclOperation.DESCRIBE_CONFIGS)
} | {(ResourcePattern(ResourceType.TRANSACTIONAL_ID, WILDCARD, PatternType.LITERAL), AclOperation.DESCRIBE)}


def run(arguments: Sequence[str]) -> int:
    """Run one of the actions and return the exit status. Raise CommandError if it fails."""
    parser = CommandParser("users", "Manage users with passwords and ACLs. Each action has its own --help.")
    parser.add_argument("action", choices=tuple(DESCRIPTIONS), help="what to do")
    action = parser.parse_args([VERB_ALIASES.get(word, word) for word in arguments[:1]]).action
    options = _build_parser(action).parse_args(arguments[1:])
    properties = load_command_properties(options)
    pending = f"{get_config_path(options)}{PENDING_SUFFIX}"
    with open_client(options, properties=properties) as client:
        try:
            users = _Users(client, options, properties)
        except AuthenticationError as error:
            hint = f"; a change of the password was interrupted, so try --command-config {pending}"
            raise CommandError(error.message + (hint if os.path.exists(pending) else "")) from None
        actions = {
            "create": users.create,
            "grant": users.grant,
            "revoke": users.revoke,
            "list": users.show,
            "delete": users.delete,
            "set-password": users.set_password,
            "update-files": users.update_files,
        }
        actions[action]()
    return 0


def _build_parser(action: str) -> CommandParser:
    parser = CommandParser(f"users {action}", DESCRIPTIONS[action])
    add_connection_options(parser)
    add, writes_files = parser.add_argument, action in ("create", "set-password", "update-files")
    if action != "list":
        add("name", type=_parse_name if writes_files else str, metavar="NAME", help="the user's name")
    if action in ("create", "grant", "revoke"):
        for option, (_, _, metavar, text) in GRANTS.items():
            add(f"--{option}", action="append", default=[], metavar=metavar, help=f"may {text} (repeatable)")
        add("--monitor", action="store_true", help="may see all metadata, configs and lag, but no records")
    if writes_files:
        source = "NAME.properties" if action == "update-files" else "generating it"
        add("--password-stdin", action="store_true", help=f"read the password from standard input instead of {source}")
        add("--output-dir", type=Path, metavar="DIR", help="the directory for the client files (default: this one)")
    if action in ("create", "set-password"):
        add(
            "--mechanism",
            choices=tuple(SCRAM_MECHANISMS),
            help=f"the mechanism of a new password (default: that of your own login, or {DEFAULT_MECHANISM})",
        )
    return parser


def _parse_name(text: str) -> str:
    # The name becomes part of file names. ACLs for ANONYMOUS would apply to clients without a login.
    if not re.fullmatch(r"\w[\w.@+-]{0,199}", text, re.ASCII) or text == "ANONYMOUS":
        raise ArgumentTypeError("use letters, digits and the characters . _ - + @, and not the name ANONYMOUS")
    return text


def _parse_rights(options: Namespace) -> set[Right]:
    rights = set(MONITOR_RIGHTS if options.monitor else ())
    for option, (role, resource_type, *_) in GRANTS.items():
        for text in getattr(options, option_dest(option)):
            resource = ResourcePattern(resource_type, *parse_pattern(text))
            if resource.mistake or not text:
                raise CommandError(f"--{option} {text[:80]!r} {resource.mistake or 'is empty'}. {PATTERN_HINT}")
            rights.update((resource, operation) for operation in acls.ROLE_OPERATIONS[role, resource_type])
    return rights


def _build_acls(user: str, rights: set[Right]) -> AclsByResource:
    requested: AclsByResource = {}
    for resource, operation in rights:
        entry = AccessControlEntry(f"User:{user}", WILDCARD, operation, AclPermissionType.ALLOW)
        requested.setdefault(resource, set()).add(entry)
    return requested


def _describe_acl(resource: ResourcePattern, entry: AccessControlEntry) -> str:
    return f"{_describe_acls({resource: {entry}})[0].strip()} for {to_printable(entry.principal or '')}"


def _describe_acls(user_acls: AclsByResource) -> list[str]:
    """Return a line for each resource, such as `topic orders*: Write, Describe`."""
    lines = []
    for resource, entries in sorted(user_acls.items()):
        resource_type, name, pattern_type = resource
        operations = ", ".join(
            ("deny " if entry.permission_type == AclPermissionType.DENY else "")
            + entry.operation.name.title().replace("_", "")
            + ("" if entry.host == WILDCARD else f" from {entry.host}")
            for entry in sorted(entries)
        )
        suffix = WILDCARD if pattern_type == PatternType.PREFIXED else ""
        line = f"  {resource_type.name.lower().replace('_', ' ')} {name}{suffix}: {operations}"
        mistake = resource.mistake or max((entry.mistake for entry in entries), default="")
        lines.append(to_printable(line + (mistake and f" (warning: this ACL {mistake})")))
    return lines


def _read_password() -> str:
    password = getpass.getpass() if sys.stdin.isatty() else read_text(sys.stdin.fileno()).removesuffix("\n")
    # The file format of librdkafka has no escapes.
    if not 0 < len(password) <= 1024 or not password.isprintable() or password != password.strip():
        raise CommandError("the password must be one line of up to 1,024 characters, without surrounding spaces")
    return password


class _Users:
    """The actions, and the credentials and ACLs that existed when the command began."""

    def __init__(self, client: ClusterClient, options: Namespace, properties: Mapping[str, str]) -> None:
        self._client = client
        self._options = options
        self._properties = properties
        self._mechanisms = {user: sorted(found) for user, found in describe_credentials(client, None)}
        self._acls: dict[str, AclsByResource] = {}
        self._has_authorizer = True
        try:
            for resource, entries in acls.describe_acls(client, [acls.ANY_RESOURCE]).items():
                for entry in entries:
                    kind, _, user = (entry.principal or "").partition(":")
                    if kind == "User":
                        self._acls.setdefault(user, {}).setdefault(resource, set()).add(entry)
        except ResponseError as error:
            if error.code != ErrorCode.SECURITY_DISABLED:
                raise
            self._has_authorizer = False

    def show(self) -> None:
        users = sorted({*self._mechanisms, *self._acls})
        if self._options.json:
            rows = [
                {"user": user, "mechanisms": self._mechanisms.get(user, [])}
                | {"acls": acls.to_json_rows(self._acls.get(user, {}))}
                for user in users
            ]
            return print_json({"users": rows})
        for user in users:
            heading = f"{to_printable(user)} ({', '.join(self._mechanisms.get(user, ['no SCRAM password']))})"
            print_lines([heading, *_describe_acls(self._acls.get(user, {}))])

    def create(self) -> None:
        options, name = self._options, self._options.name
        rights = _parse_rights(options)
        requested, existing = _build_acls(name, rights), self._acls.get(name, {})
        paths = ClientPaths.of(options.output_dir or Path(), name)
        self._check_rights(rights)
        if name in self._mechanisms:
            if existing == requested and paths.java.exists() and not options.password_stdin:
                return self._report(f"The user {name} already exists with these ACLs. Nothing was changed.")
            raise CommandError(f"the user {name} already exists; see `odradek users grant` and `set-password`")
        if any(entries - requested.get(resource, set()) for resource, entries in existing.items()):
            raise CommandError(
                f"User:{name} already has other ACLs; keep them with `odradek users set-password`, or remove them with "
                "`odradek users delete`"
            )
        files = self._prepare_files(paths, generate_password(), options.mechanism)
        # The credential is last. Until it exists, a repeated command starts again with a new password.
        written = files.write(paths)
        acls.create_acls(self._client, requested)
        alter_credentials(self._client, name, {files.mechanism: f"password={files.password}"}, [])
        self._report(f"Created the user {name}.", requested, written)
        if options.consume and not (options.group or options.monitor):
            print_warning("without --group, the user can read only partitions that it assigns itself")

    def grant(self) -> None:
        name, user_acls, rights = self._find_change()
        self._check_rights(rights)
        requested = _build_acls(name, rights)
        acls.create_acls(self._client, requested)
        result = {each: user_acls.get(each, set()) | requested.get(each, set()) for each in {*user_acls, *requested}}
        self._report(f"The user {to_printable(name)} now has these ACLs:", result)

    def revoke(self) -> None:
        name, user_acls, rights = self._find_change()
        allowed = self._list_acls(AclPermissionType.ALLOW)
        own = {(resource, entry.operation) for resource, entry in allowed if entry.principal == f"User:{name}"}
        # Describe belongs to several rights, and stays for as long as one of them does.
        kept = {
            (resource, AclOperation.DESCRIBE)
            for resource, operation in own - rights
            if operation in (AclOperation.READ, AclOperation.WRITE) and resource.resource_type != ResourceType.GROUP
        } | (MONITOR_RIGHTS if (acls.CLUSTER, AclOperation.DESCRIBE_CONFIGS) in own - rights else set())
        removed = {
            resource: {
                entry
                for entry in entries
                if entry.permission_type == AclPermissionType.ALLOW and (resource, entry.operation) in rights - kept
            }
            for resource, entries in user_acls.items()
        }
        remaining = [(resource, entry) for resource, entry in allowed if entry not in removed.get(resource, ())]
        warnings = {f"ACLs do not restrict {name} while it is in super.users"} if name == "admin" else set()
        if self._may_become_open(rights, removed):
            warnings.add(f"a resource has no ACL left, so everyone may use it if {ALLOW_EVERYONE} is true")
        for resource, operation in sorted(rights - kept):
            is_essential = operation not in (AclOperation.CREATE, AclOperation.DESCRIBE)
            for other, entry in remaining:
                if entry.operation not in (operation, AclOperation.ALL):
                    continue
                if is_essential and other.covers(resource):
                    raise CommandError(
                        f"nothing was revoked, because this ACL allows it: {_describe_acl(other, entry)}"
                    )
                if other.covers(resource) or (is_essential and resource.covers(other)):
                    warnings.add(f"this ACL still applies: {_describe_acl(other, entry)}")
            if is_essential and (resource, operation) not in own:
                [entry] = _build_acls(name, {(resource, operation)})[resource]
                raise CommandError(
                    f"nothing was revoked, because this ACL does not exist: {_describe_acl(resource, entry)}"
                )
        for resource, entries in removed.items():
            if entries:
                acls.delete_acls(self._client, resource, entries)
        result = {each: rest for each, entries in user_acls.items() if (rest := entries - removed[each])}
        self._report(f"The user {to_printable(name)} now has {'these ACLs:' if result else 'no ACLs.'}", result)
        for warning in sorted(warnings):
            print_warning(warning)

    def set_password(self) -> None:
        name, _ = self._find_user()
        directory, config_path = self._options.output_dir or Path(), get_config_path(self._options)
        if self._is_own(name) and config_path and not self._options.output_dir:
            paths = ClientPaths.of(Path(config_path).parent, name)  # the backup timer must not keep the old password
        else:
            paths = ClientPaths.of(directory, name)
        files = self._prepare_files(paths, generate_password(), self._options.mechanism)
        # Both passwords are on disk during the change, so that an interruption cannot lock out an administrator.
        pending = Path(f"{paths.java}{PENDING_SUFFIX}")
        write_file(pending, files.format_java())
        # A change closes the connections of its mechanism, so that of this command's own login is last.
        login, mechanisms = self._client.config.sasl, {files.mechanism, *self._mechanisms.get(name, [])}
        for mechanism in sorted(mechanisms, key=lambda each: (login is not None and each == login.mechanism, each)):
            alter_credentials(self._client, name, {mechanism: f"password={files.password}"}, [])
        was_idempotent = paths.librdkafka.exists() and b"enable.idempotence" in paths.librdkafka.read_bytes()
        written = files.write(paths)
        pending.unlink()
        advice = "Its clients are disconnected; restart each one with these files."
        self._report(f"Changed the password of {name}. {advice}", paths=written)
        if self._is_own(name):
            print_warning(
                f"other copies of {paths.java} are outdated; update those of your backup and of other members"
            )
        if was_idempotent:
            print_warning(f"producers now need {paths.producer} or {paths.transactional} instead of {paths.librdkafka}")

    def update_files(self) -> None:
        name, _ = self._find_user()
        paths = ClientPaths.of(self._options.output_dir or Path(), name)
        previous = read_property_file(str(paths.java)) if paths.java.exists() else {}
        files = self._prepare_files(paths, find_password(previous, name), previous.get("sasl.mechanism"))
        if not files.password:
            raise CommandError(
                f"{paths.java} with the user's password is missing; use --output-dir or --password-stdin"
            )
        config = self._client.config._replace(sasl=password_login(files.mechanism, name, files.password))
        try:
            with ClusterClient(self._client.connection().address, config) as client:
                client.connection()
        except AuthenticationError:
            raise CommandError(f"the password of {name} was rejected, so no file was changed") from None
        self._report(f"Updated the files of {name}. The password is unchanged.", paths=files.write(paths))

    def delete(self) -> None:
        name, user_acls = self._find_user()
        if self._is_own(name):
            raise CommandError(f"the user {name} cannot delete itself")
        # The credentials are first, because removing an ACL that denies something would extend the user's rights.
        for mechanism in self._mechanisms.get(name, []):
            alter_credentials(self._client, name, {}, [mechanism])
        for resource, entries in user_acls.items():
            acls.delete_acls(self._client, resource, entries)
        count = sum(map(len, user_acls.values()))
        self._report(f"Deleted the user {to_printable(name)} and its {count} ACLs.")
        if name not in self._mechanisms:
            print_warning("the user had no SCRAM password; if it has another way to log in, it can still connect")

    def _find_user(self) -> tuple[str, AclsByResource]:
        name = self._options.name
        if name == WILDCARD or (name not in self._mechanisms and name not in self._acls):
            raise CommandError(f"the user {to_printable(name)} does not exist")
        if name == BROKER_USER and any(member.is_clustered for member in fetch_members(self._client)):
            raise CommandError(f"the brokers log in to each other as {name}, and would stop working after a change")
        return name, self._acls.get(name, {})

    def _find_change(self) -> tuple[str, AclsByResource, set[Right]]:
        if not (rights := _parse_rights(self._options)):
            raise CommandError("name at least one right, such as --consume TOPIC")
        return *self._find_user(), rights

    def _list_acls(self, permission_type: AclPermissionType) -> list[tuple[ResourcePattern, AccessControlEntry]]:
        """Return the ACLs of one type that apply to the user, including those of `User:*`."""
        return sorted(
            (resource, entry)
            for user in (self._options.name, WILDCARD)
            for resource, entries in self._acls.get(user, {}).items()
            for entry in entries
            if entry.permission_type == permission_type
        )

    def _check_rights(self, rights: set[Right]) -> None:
        """Raise CommandError if granting one of the rights would have no effect."""
        if rights and not self._has_authorizer:
            raise CommandError("the broker has no authorizer, so every user has full access; set authorizer.class.name")
        for (other, entry), (resource, operation) in product(self._list_acls(AclPermissionType.DENY), rights):
            is_denied = entry.operation in (operation, AclOperation.ALL) and operation != AclOperation.CREATE
            if is_denied and entry.host == WILDCARD and other.covers(resource):
                raise CommandError(f"nothing was granted, because this ACL overrides it: {_describe_acl(other, entry)}")

    def _may_become_open(self, rights: set[Right], removed: AclsByResource) -> bool:
        """Return whether a resource loses its last ACL while ALLOW_EVERYONE is set. The broker hides the value."""
        rest = [each for found in self._acls.values() for each in found if found[each] - removed.get(each, set())]
        if all(any(other.covers(resource) for other in rest) for resource, _ in rights):
            return False
        node_id = min(self._client.fetch_metadata([]).brokers)
        request = build_describe_configs(BROKER_RESOURCE, [str(node_id)], keys=[ALLOW_EVERYONE])
        return bool(self._client.request_results(request, "results", broker=node_id)[0].configs)

    def _is_own(self, name: str) -> bool:
        return self._client.config.sasl is not None and self._client.config.sasl.user == name

    def _prepare_files(self, paths: ClientPaths, default_password: str, mechanism: str | None) -> ClientFiles:
        """Copy the other settings from this connection, and check that `paths` may be replaced."""
        options, config = self._options, self._client.config
        # Of the user's mechanisms, prefer that of this connection, because the listener is known to accept it.
        accepted, own = config.sasl and config.sasl.mechanism, self._mechanisms.get(options.name, [])
        known = [mechanism, accepted if accepted in own else None, *own, accepted]
        members = fetch_members(self._client)
        previous = read_property_file(str(paths.java)) if paths.java.exists() else {}
        files = ClientFiles(
            user=options.name,
            password=_read_password() if options.password_stdin else default_password,
            bootstrap_servers=",".join(member.address for member in members),
            security_protocol="SASL_SSL" if config.ssl_context else "SASL_PLAINTEXT",
            mechanism=next((each for each in known if each in SCRAM_MECHANISMS), DEFAULT_MECHANISM),
            ca_pem=inline_key_stores(self._properties).get("ssl.truststore.certificates", ""),
            url=previous.get(URL_PROPERTY, ""),
            registry_url=",".join(member.registry_url for member in members if member.registry_url),
        )
        if existing := files.find_foreign_file(paths, previous):
            raise CommandError(f"{existing} was not generated for this user and broker; move it, or use --output-dir")
        if config.sasl is None and config.ssl_context is None:
            print_warning("this connection is not secured, so the client files may need another address and protocol")
        paths.java.parent.mkdir(parents=True, exist_ok=True)
        return files

    def _report(self, summary: str, user_acls: AclsByResource | None = None, paths: Sequence[Path] = ()) -> None:
        if self._options.json:
            return print_json({"user": self._options.name, "files": list(map(os.fspath, paths))})
        labels = (
            "Java and odradek",
            "librdkafka and kcat",
            "librdkafka producers",
            "  with transactions",
            "Environment",
            "CA certificate",
        )
        print_lines([summary, *_describe_acls(user_acls or {})])
        print_lines(f"{label + ':':<23}{path}" for label, path in zip(labels, paths, strict=False))
