"""An installation that is a member of a cluster, and the join file. See docs/design/adr/0049-cluster-members.md.

A member's config is a single node's config with a few more keys. A further member copies it, and changes only the
keys that describe its machine.
"""

from __future__ import annotations

import asyncio
import json
import os
import re
import shutil
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple
from urllib.parse import quote, unquote

from odradek._files import MAX_DOCUMENT_BYTES, read_text, sync_directory, write_file
from odradek._properties import MalformedEscape, parse_properties, set_properties
from odradek.broker.client.config import parse_bootstrap_servers
from odradek.broker.cluster.database_durability import REPLICATED_STORAGE_KEY
from odradek.broker.cluster.postgres_url import parse_url
from odradek.broker.metadata.bootstrap import build_bootstrap_records, parse_credentials
from odradek.broker.security.jaas import SCRAM_LOGIN_MODULE
from odradek.broker.tools.cluster import setup
from odradek.broker.tools.cluster.exporter import ClusterExport
from odradek.broker.tools.cluster.importer import ClusterImport
from odradek.broker.tools.cluster.session import MigrationSummary
from odradek.broker.tools.installation import templates
from odradek.broker.tools.installation.certificates import AUTHORITY_FILE
from odradek.broker.tools.installation.client_files import (
    DEFAULT_MECHANISM,
    JAVA_FAILOVER_SETTINGS,
    find_password,
    format_credentials,
    generate_password,
)
from odradek.broker.tools.installation.layout import (
    ADMIN,
    ADMIN_FILE,
    BACKUP_ALERTS_FILE,
    CA_FILE,
    CONFIG_FILE,
    METRICS_PASSWORD_FILE,
    METRICS_USER,
    PROMETHEUS_FILE,
    Installation,
    InstallationError,
)
from odradek.broker.tools.installation.members import HTTP_LISTENER, REGISTRY_LISTENER, Member
from odradek.broker.tools.inventory import Progress
from odradek.config.constants import BROKER_USER
from odradek.config.extras import require_configured_extras
from odradek.config.listeners import format_local_address, is_loopback
from odradek.config.loader import load_config
from odradek.config.resolver import POSTGRES_URL_KEY, ConfigResolver
from odradek.protocol.uuids import format_uuid, random_uuid
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.segment.names import MIGRATED_FILE

STORE_URL_KEY = "odradek.object.store.url"
BUCKET_FILE = "bucket.env"
PENDING_CONFIG_FILE = f"{CONFIG_FILE}.cluster"
EXPORTED_CONFIG_FILE = "cluster.properties"
POSTGRES_FILES = {name: f"tls/postgres.{name}" for name in ("sslrootcert", "sslcrl", "sslcert", "sslkey")}
"""The copies of the files that a parameter of the URL names."""
SERVICE_FILES = (BUCKET_FILE, *POSTGRES_FILES.values())
JOIN_FILES = (CONFIG_FILE, ADMIN_FILE, METRICS_PASSWORD_FILE, CA_FILE, AUTHORITY_FILE, *SERVICE_FILES)
JOIN_FORMAT = "odradek-join-1"

_LISTENER = "SASL_SSL"
_JAAS_KEY = f"listener.name.{_LISTENER}.{DEFAULT_MECHANISM}.sasl.jaas.config".lower()
_ADDRESS_KEYS = ("listeners", "advertised.listeners", HTTP_LISTENER, REGISTRY_LISTENER)
_MACHINE_KEYS = ("broker.id", "broker.rack", "cordoned.log.dirs", "log.dir", "node.id")
_CLUSTER_KEYS = (
    *(POSTGRES_URL_KEY, STORE_URL_KEY, REPLICATED_STORAGE_KEY),
    *("inter.broker.listener.name", "sasl.mechanism.inter.broker.protocol", _JAAS_KEY),
)
_DATA_DIR, _CACHE, _EXPORT_DIR = "${config.dir}/data", "/cache", "new@export"


def parse_config(text: str) -> dict[str, str]:
    """Return the values of a properties file as they are written."""
    try:
        return {entry.key: entry.value.strip() for entry in parse_properties(text)}
    except MalformedEscape as error:
        raise InstallationError(f"{error} in line {error.line_number} of {CONFIG_FILE} or {ADMIN_FILE}") from None


def read_member_file(path: Path) -> str:
    """Read properties or PEM text that the operator may have edited."""
    return read_text(path, max_bytes=MAX_DOCUMENT_BYTES, allow_latin1=True)


class Addresses(NamedTuple):
    """The advertised host and the ports in a member's config, which may have been edited. A port is None if unused."""

    host: str
    port: int
    http_port: int | None
    registry_port: int | None

    @classmethod
    def of(cls, config: Mapping[str, str]) -> Addresses:
        """Raise InstallationError if the config lacks the listener that `init` generates."""
        if not (match := re.search(rf"\b{_LISTENER}://([^,]+)", config.get("advertised.listeners", ""))):
            raise InstallationError(f"the members of a cluster need a listener {_LISTENER} in advertised.listeners")
        [(host, port)] = parse_bootstrap_servers(match[1])
        http, registry = (config.get(key, "").rpartition(":")[2] for key in (HTTP_LISTENER, REGISTRY_LISTENER))
        return cls(host, port, int(http) if http.isdecimal() else None, int(registry) if registry.isdecimal() else None)


@dataclass(frozen=True)
class ClusterServices:
    """How a member reaches PostgreSQL and the bucket.

    Attributes:
        settings: Broker configs.
        files: The text of some of SERVICE_FILES.
    """

    settings: Mapping[str, str] = field(repr=False)
    files: Mapping[str, str] = field(repr=False)

    @classmethod
    def build(
        cls, url: str, password: str, *, bucket: str | None, bucket_env: Path | None, is_storage_replicated: bool
    ) -> ClusterServices:
        """Add the password to a valid URL, and read the files that it names, which the service could not read."""
        base, _, query = url.partition("?")
        pairs, files = [], {}
        for pair in filter(None, query.split("&")):
            name, _, value = map(unquote, pair.partition("="))
            if name in POSTGRES_FILES and value != "system":
                files[POSTGRES_FILES[name]] = read_member_file(Path(value))
            pairs.append(
                f"{name}=${{config.dir}}/{POSTGRES_FILES[name]}" if POSTGRES_FILES.get(name) in files else pair
            )
        pairs += [f"password={quote(password, safe='')}"] if password else []
        settings = {POSTGRES_URL_KEY: f"{base}?{'&'.join(pairs)}".removesuffix("?")}
        if bucket:
            settings[STORE_URL_KEY] = bucket
        if bucket_env:
            files[BUCKET_FILE] = read_text(bucket_env)
        if is_storage_replicated:
            settings[REPLICATED_STORAGE_KEY] = "true"
        return cls(settings, files)

    def install(self, directory: Path) -> None:
        """Write the files, and make this process use them."""
        _set_environment(self.files.get(BUCKET_FILE, ""))  # first, because it rejects an invalid file
        for name, text in self.files.items():
            write_file(directory / name, text, owner=(directory / name).parent.stat())


def _set_environment(bucket_variables: str) -> None:
    """Use the service's environment variables, so that the checks do not depend on the caller's credentials."""
    for name in [name for name in os.environ if name.startswith("PG")]:
        del os.environ[name]
    os.environ["HOME"] = os.devnull  # the service has no ~/.pgpass and no ~/.postgresql
    for number, line in enumerate(map(str.strip, bucket_variables.splitlines()), 1):
        if match := re.fullmatch(r"((?:AWS|AZURE|GOOGLE)_\w+)=(['\"]?)(.*)\2", line):
            os.environ[match[1]] = match[3]
        elif line and not line.startswith("#"):
            raise InstallationError(f"line {number} of the bucket's variables must have the form AWS_NAME=value")


def _replace_siblings(source: Path) -> None:
    """Move the contents of a directory into its parent, whose previous contents move to a new directory `old@*`."""
    parent = source.parent
    old = Path(tempfile.mkdtemp(prefix="old@", dir=parent))
    for path in [path for path in parent.iterdir() if "@" not in path.name and path.name != "lost+found"]:
        path.rename(old / path.name)
    for path in list(source.iterdir()):
        path.rename(parent / path.name)
    source.rmdir()
    for directory in (old, parent):
        sync_directory(directory)


def check_postgres_url(url: str, warn: Callable[[str], None]) -> None:
    """Raise InstallationError or InvalidParameter if a URL has a secret, or depends on the caller's environment."""
    values = parse_url(url)
    if "password" in values or "sslpassword" in values:
        raise InstallationError(
            "the URL must not contain a password, because other users can see a command's arguments; enter it when "
            "asked, or use --postgres-password-file"
        )
    if "service" in values or "passfile" in values or not values.keys() >= {"user", "host"}:
        raise InstallationError(
            "the URL must have the form postgresql://USER@HOST/DATABASE, without a service or passfile"
        )
    if values.get("sslmode", "").startswith("verify-") and "sslrootcert" not in values:
        raise InstallationError("add sslrootcert=FILE to the URL, with the authority of PostgreSQL's certificate")
    is_local = all(host.startswith("/") or is_loopback(host) for host in values["host"].split(","))
    if not is_local and not values.get("sslmode", "").startswith("verify-"):
        advice = "add ?sslmode=verify-full&sslrootcert=FILE to the URL, with the authority of PostgreSQL's certificate"
        if "sslmode" not in values:
            raise InstallationError(f"{advice}, or choose another sslmode")
        warn(f"an attacker on the network could read and change all records and credentials; {advice}")


@dataclass(frozen=True)
class JoinFile:
    """The text of some of JOIN_FILES, from an existing member. It gives full access to the cluster."""

    files: Mapping[str, str] = field(repr=False)

    @classmethod
    def collect(cls, directory: Path) -> JoinFile:
        """Read the files of a member, or raise InstallationError if the service's user may have redirected one."""
        if any(path.is_symlink() for path in (directory / "tls").iterdir()):
            raise InstallationError(f"the files in {directory}/tls must not be symbolic links")
        return cls({name: read_member_file(directory / name) for name in JOIN_FILES if (directory / name).exists()})

    @classmethod
    def parse(cls, text: str) -> JoinFile:
        """Raise InstallationError unless `text` is the result of `format`."""
        try:
            content = json.loads(text)
            join_file = cls({name: content[name] + "" for name in JOIN_FILES if name in content})
            if content["format"] == JOIN_FORMAT and all(join_file.passwords.values()) and join_file.services.settings:
                return join_file
        except (ValueError, LookupError, TypeError, RecursionError):
            pass
        raise InstallationError("--join needs the complete output of `odradek init DIR --write-join-file` on a member")

    def format(self) -> str:
        """Return the contents of the file."""
        return json.dumps({"format": JOIN_FORMAT, **self.files}, indent=2) + "\n"

    @property
    def config(self) -> dict[str, str]:
        """The existing member's config."""
        return parse_config(self.files[CONFIG_FILE])

    @property
    def admin_properties(self) -> dict[str, str]:
        """The administrator's client properties."""
        return parse_config(self.files[ADMIN_FILE])

    @property
    def passwords(self) -> dict[str, str]:
        """The passwords that every member stores, by user name."""
        return {ADMIN: find_password(self.admin_properties, ADMIN), METRICS_USER: self.files[METRICS_PASSWORD_FILE]}

    @property
    def services(self) -> ClusterServices:
        """The database and the bucket."""
        files = {name: self.files[name] for name in SERVICE_FILES if name in self.files}
        return ClusterServices({POSTGRES_URL_KEY: self.config[POSTGRES_URL_KEY]}, files)


@dataclass(frozen=True, kw_only=True)
class ClusterMember(Installation):
    """The first member of a cluster. The methods also raise the errors of `tools.cluster.setup`.

    Attributes:
        services: Empty if an existing member is only updated.
        warn: Receives a line for the operator.
    """

    services: ClusterServices
    warn: Callable[[str], None]

    def grow(self, progress: Progress) -> MigrationSummary:
        """Import the stopped single node in the directory, and make it this member. It can be repeated.

        The new config is pending until the import is complete, because it has the brokers' password in that import.
        """
        config, pending = self.directory / CONFIG_FILE, self.directory / PENDING_CONFIG_FILE
        self.check_options()
        if not pending.exists() and (self.directory / "data" / MIGRATED_FILE).exists():
            raise InstallationError(
                f"`odradek cluster import` has already imported {self.directory}; see the guide “Migrate between a "
                "single node and a cluster”"
            )
        self.services.install(self.directory)
        previous = parse_config(read_member_file(pending)) if pending.exists() else {}
        password = find_password({"sasl.jaas.config": previous.get(_JAAS_KEY, "")}, BROKER_USER) or generate_password()
        text = self._add_cluster_settings(
            read_member_file(config), password, has_ca=(self.directory / CA_FILE).exists()
        )
        write_file(pending, text, owner=config.stat())
        with self._act_as_service_user():  # the broker can put links in its directories
            member = self._load_and_check(pending)
            urls = [f"{key}={member.get(key)}" for key in (POSTGRES_URL_KEY, STORE_URL_KEY) if member.get(key)]
            summary = ClusterImport(
                PosixFileSystem(),
                load_config(str(config), {}, urls).resolver,
                progress,
                self.warn,
                broker_config=member,
                extra_records=parse_credentials(format_credentials({BROKER_USER: password}), CONFIG_FILE),
            ).run()
            asyncio.run(setup.reserve_node_id(member, member.get("node.id")))
        (self.directory / BACKUP_ALERTS_FILE).unlink(missing_ok=True)
        pending.rename(config)
        sync_directory(self.directory)
        return summary

    def export(self, progress: Progress) -> MigrationSummary:
        """Export the stopped cluster, and make this member a single node. It can be repeated."""
        path = self.directory / CONFIG_FILE
        self.check_options()
        config = parse_config(text := read_member_file(path))
        if config.get("remote.log.storage.system.enable") == "true":
            raise InstallationError("a node with tiered storage needs a new prefix; use `odradek cluster export`")
        bucket = self.directory / BUCKET_FILE
        _set_environment(read_text(bucket) if bucket.exists() else "")
        log_dirs = ",".join(each.strip().removesuffix(_CACHE) for each in config["log.dirs"].split(","))
        targets = [
            Path(each, _EXPORT_DIR) for each in log_dirs.replace("${config.dir}", str(self.directory)).split(",")
        ]
        with self._act_as_service_user():
            resolver = load_config(str(path), {}, [f"log.dirs={','.join(map(str, targets))}"]).resolver
            for target in targets:
                shutil.rmtree(target, ignore_errors=True)
            summary = ClusterExport(PosixFileSystem(), resolver, progress, self.warn).run()
            for target in targets:
                _replace_siblings(target)
        super_users = (user for user in config.get("super.users", "").split(";") if user != f"User:{BROKER_USER}")
        changes = dict.fromkeys(_CLUSTER_KEYS) | {"log.dirs": log_dirs, "super.users": ";".join(super_users)}
        self.list_members([])
        self._prepare_backups(self.directory)
        write_file(self.directory / EXPORTED_CONFIG_FILE, text, owner=path.stat())
        write_file(path, set_properties(text.replace(templates.CLUSTER_COMMENT, ""), changes), owner=path.stat())
        return summary

    def update_services(self) -> None:
        """Replace the files of an existing member's services, or raise InstallationError if it has other services."""
        self.check_options()
        config = parse_config(read_member_file(self.directory / CONFIG_FILE))
        if key := next((key for key, value in self.services.settings.items() if config.get(key) != value), None):
            raise InstallationError(
                f"{self.directory} is already a member, with another {key} or password; nothing was changed. "
                f"Edit {CONFIG_FILE}"
            )
        self.services.install(self.directory)

    def list_members(self, members: Sequence[Member]) -> list[str]:
        """Put these brokers and this one in the administrator's file and Prometheus's. Return their addresses."""
        config = parse_config(read_member_file(self.directory / CONFIG_FILE))
        host, port, *_ = Addresses.of(config)
        everyone = [Member.of(-1, host, port, config), *members]  # commands try the first address first
        addresses = list(dict.fromkeys(member.address for member in everyone))
        admin, prometheus = self.directory / ADMIN_FILE, self.directory / PROMETHEUS_FILE
        properties, changes = parse_config(text := read_member_file(admin)), {"bootstrap.servers": ",".join(addresses)}
        if registry_urls := dict.fromkeys(member.registry_url for member in everyone if member.registry_url):
            changes["schema.registry.url"] = ",".join(registry_urls)
        if len(addresses) > 1:
            changes |= {key: value for key, value in JAVA_FAILOVER_SETTINGS.items() if key not in properties}
        write_file(admin, set_properties(text, changes), owner=admin.lstat())
        targets = sorted({member.http_url.removeprefix("https://") for member in everyone} - {""})
        if prometheus.exists():  # the operator may have moved it
            text = re.sub(
                r"targets: \[.*?\]\}", lambda _: f"targets: {json.dumps(targets)}}}", read_text(prometheus), count=1
            )
            write_file(prometheus, text, 0o644)
        return addresses

    def _stage_storage(self, draft: Path, passwords: Mapping[str, str]) -> None:
        self._stage_services(draft.parent)
        password, has_ca = generate_password(), (draft.parent / CA_FILE).exists()
        write_file(draft, self._add_cluster_settings(read_member_file(draft), password, has_ca=has_ca))
        resolver = self._load_and_check(draft)
        records = build_bootstrap_records(resolver, add_scram=format_credentials({**passwords, BROKER_USER: password}))
        asyncio.run(setup.create_cluster(resolver, format_uuid(random_uuid(os.urandom)), records))
        self._assign_node_id(draft, resolver)

    def _stage_services(self, staging: Path) -> None:
        (staging / "data").mkdir()
        self.services.install(staging)

    def _add_cluster_settings(self, text: str, password: str, *, has_ca: bool) -> str:
        """Turn a single node's config into a member's. Each cache is inside a directory that the unit may write to."""
        config = parse_config(text)
        Addresses.of(config)
        log_dirs = (config.get("log.dirs") or config.get("log.dir") or _DATA_DIR).split(",")
        changes = {
            **self.services.settings,
            "log.dirs": ",".join(path.strip() + _CACHE for path in log_dirs),
            "metadata.log.dir": None,
            "super.users": ";".join(filter(None, (config.get("super.users"), f"User:{BROKER_USER}"))),
            "inter.broker.listener.name": _LISTENER,
            "sasl.mechanism.inter.broker.protocol": DEFAULT_MECHANISM,
            _JAAS_KEY: f'{SCRAM_LOGIN_MODULE} required username="{BROKER_USER}" password="{password}";',
        }
        if has_ca and not any(key.startswith("ssl.truststore.") for key in config):
            changes |= {"ssl.truststore.type": "PEM", "ssl.truststore.location": f"${{config.dir}}/{CA_FILE}"}
        return set_properties(text + templates.CLUSTER_COMMENT, changes)

    def _load_and_check(self, path: Path) -> ConfigResolver:
        resolver = load_config(str(path), {}, ()).resolver
        require_configured_extras(resolver)
        asyncio.run(setup.check_database(resolver, self.warn))
        return resolver

    def _assign_node_id(self, draft: Path, resolver: ConfigResolver) -> None:
        node_id = asyncio.run(setup.reserve_node_id(resolver))
        write_file(draft, set_properties(read_member_file(draft), {"node.id": str(node_id)}))

    def _list_unit_templates(self) -> dict[str, str]:
        return {
            "odradek.service": templates.BROKER_SERVICE + templates.MEMBER_SETTINGS,
            "odradek-renew.service": templates.RENEWAL_SERVICE,
            "odradek-renew.timer": templates.RENEWAL_TIMER,
        }

    @contextmanager
    def _act_as_service_user(self) -> Iterator[None]:
        if self.user.pw_uid == os.geteuid():
            yield
            return
        groups, group_id = os.getgroups(), os.getegid()
        try:
            os.setgroups(os.getgrouplist(self.user.pw_name, self.user.pw_gid))
            os.setegid(self.user.pw_gid)
            os.seteuid(self.user.pw_uid)
            yield
        finally:
            os.seteuid(0)
            os.setegid(group_id)
            os.setgroups(groups)


@dataclass(frozen=True, kw_only=True)
class JoiningMember(ClusterMember):
    """A further member, which takes its settings and passwords from an existing one."""

    join_file: JoinFile

    def _choose_passwords(self) -> dict[str, str]:
        return self.join_file.passwords

    def _format_config(self) -> str:
        config = self.join_file.config
        old = Addresses.of(config)
        ports = dict(zip(map(str, old[1:]), (self.port, self.http_port, self.registry_port), strict=True))
        old_host, new_host = (format_local_address(host, 0)[:-2] for host in (old.host, self.hosts[0]))

        def replace(match: re.Match[str]) -> str:
            return f"{new_host if match[1] == old_host else match[1]}:{ports.get(match[2], match[2])}"

        changes: dict[str, str | None] = dict.fromkeys(_MACHINE_KEYS)
        changes |= {key: re.sub(r"([^/,\s]*):(\d+)\b", replace, config.get(key, "")) for key in _ADDRESS_KEYS}
        changes |= {"log.dirs": _DATA_DIR + _CACHE, "odradek.http.allowed.hosts": ",".join(self.hosts)}
        body = self.join_file.files[CONFIG_FILE].partition("\n")[2]
        return set_properties(f"{self._format_header()}\n{body}", changes)

    def _stage_storage(self, draft: Path, passwords: Mapping[str, str]) -> None:
        self._stage_services(draft.parent)
        self._assign_node_id(draft, self._load_and_check(draft))
