"""`odradek status`: check a running broker, and print one screen with a verdict.

The problems are those of the console (`/status.json`). The other checks use the Kafka protocol.
"""

from __future__ import annotations

import json
from argparse import Namespace
from collections.abc import Iterable, Sequence
from contextlib import suppress
from enum import IntEnum
from functools import cached_property
from math import inf
from typing import Any, NamedTuple

from odradek.broker.client.client import ClusterClient
from odradek.broker.client.cluster import TopicPartition
from odradek.broker.client.errors import AuthenticationError, BrokerConnectionError, ClientError, raise_for_error
from odradek.broker.client.groups import fetch_committed_offsets, list_groups
from odradek.broker.client.requests import BROKER_RESOURCE, TOPIC_RESOURCE, build_describe_configs
from odradek.broker.client.share_groups import SHARE_PROTOCOL_TYPE, list_share_offsets
from odradek.broker.security.http_client import ClientResponse, HttpClient, HttpClientError
from odradek.broker.tools.cli.client_options import (
    add_connection_options,
    add_url_option,
    load_command_properties,
    open_client,
    probe_advertised_address,
    resolve_url,
)
from odradek.broker.tools.cli.errors import CommandError
from odradek.broker.tools.cli.log_dirs import fetch_forecasts
from odradek.broker.tools.cli.options import CommandParser
from odradek.broker.tools.cli.output import format_names, print_json, print_lines, to_printable
from odradek.broker.tools.installation.members import fetch_members
from odradek.broker.web.console.formatting import format_bytes, format_duration, format_timestamp, pluralize
from odradek.config.listeners import format_local_address, is_loopback
from odradek.protocol.errors import ErrorCode

MIN_TIME_UNTIL_FULL_MS = 4 * 3_600_000
MAX_BACKUP_AGE_S = 2 * 86_400
MAX_SPACE_FRACTION = 0.8
MAX_PROBLEMS = 5
MAX_LISTED_NAMES = 3
MAX_LISTED_GROUPS = 20
TOPICS_PER_REQUEST = 1000
CERTIFICATE_PROBLEMS = ("certificate_expired", "certificate_expiring")
CHECKED_PROBLEMS = (*CERTIFICATE_PROBLEMS, "disk_fills_soon", "broker_silent", "cluster_shrank")
"""The checks already state these problems of the broker that serves the console."""
NEXT_STEPS = {
    "backed up": "See the guide “Back up and restore”. If you use the timer, read `sudo journalctl -u odradek-backup`.",
    "certificate": "Renew it with `odradek init DIR --renew`, or replace the keystore. No restart is needed.",
    "database": "Raise odradek.cluster.postgres.max.bytes with `odradek configs alter`, or reduce retention. Deleted "
    "records count for about two more minutes.",
    "secured": "See the guide “Run in production”.",
}
CONNECTION_STEPS = {
    BrokerConnectionError: "For an installation, run `systemctl status odradek` and `sudo journalctl -u odradek`.",
    AuthenticationError: "Use the current admin.properties, or see “Regain access as the administrator” in the guide "
    "“Secure an existing broker”.",
}
DISK_PROBLEMS = ("log_dir_offline", "disk_stalled", "slow_disk", "disk_full", "low_disk")


class Level(IntEnum):
    """The result of a check. The worst one is the command's exit status."""

    UNKNOWN = -1
    """The broker cannot know the result, so it does not affect the verdict."""
    OK = 0
    WARNING = 1
    ERROR = 2


class Check(NamedTuple):
    """One line of the report."""

    name: str
    level: Level
    detail: str
    next_step: str = ""


Result = tuple[Level, str] | tuple[Level, str, str]
"""A level, a detail and possibly a next step, which defaults to the one in NEXT_STEPS."""


def run(arguments: Sequence[str]) -> int:
    """Print the report, and return the worst `Level`."""
    parser = CommandParser(
        "status",
        "Check that a running broker is durable, secured, compiled, backed up and reachable, and list the console's "
        "problems. For a cluster, also check each member, and whether it can lose a machine. The exit status is 0 if "
        "all is well, 1 for warnings, and 2 for errors or if the broker does not respond. A secured broker requires an "
        "administrator.",
        usage_error_status=Level.ERROR,
    )
    add_connection_options(parser)
    add_url_option(parser)
    options = parser.parse_args(arguments)
    try:
        properties = load_command_properties(options)
        with open_client(options, properties=properties, check_address=False) as client:
            checks = _Report(client).run_checks(options, properties)
    except CommandError as error:
        steps = (step for kind, step in CONNECTION_STEPS.items() if isinstance(error.__cause__, kind))
        checks = [Check("connection", Level.ERROR, error.message, next(steps, ""))]
    verdict = max(check.level for check in checks)
    if options.json:
        rows = [
            {"name": name, "level": level.name.lower(), "detail": detail, "nextStep": next_step}
            for name, level, detail, next_step in checks
        ]
        print_json({"verdict": verdict.name.lower(), "checks": rows})
    else:
        print_lines(to_printable(line.replace("\N{NO-BREAK SPACE}", " ")) for line in _format_report(checks))
    return verdict.value


def _format_report(checks: list[Check]) -> list[str]:
    problems = [check for check in checks if check.name == "problem"]
    lines = []
    for name, level, detail, next_step in checks[: len(checks) - max(len(problems) - MAX_PROBLEMS, 0)]:
        lines.append(f"{level.name if level > Level.OK else level.name.lower():<8} {name:<12} {detail}")
        lines += [f"{'':<22}{next_step}"] if next_step else []
    if len(problems) > MAX_PROBLEMS:
        lines.append(f"{'':<22}and {len(problems) - MAX_PROBLEMS} more; see the console or --json")
    counts = {level: sum(check.level is level for check in checks) for level in (Level.ERROR, Level.WARNING)}
    summary = " and ".join(pluralize(count, level.name.lower()) for level, count in counts.items() if count)
    return [*lines, "", f"Verdict: {summary or 'healthy'}"]


def _warn_about(gaps: Iterable[tuple[str, str]]) -> Result:
    """Combine pairs of a description and a remedy."""
    descriptions, remedies = zip(*gaps, strict=True)
    return Level.WARNING, " ".join(descriptions), " ".join(remedies).strip()


class _Report:
    """The checks. One that cannot get its facts raises ClientError, and is reported as a warning."""

    def __init__(self, client: ClusterClient) -> None:
        self._client = client
        self._metadata = client.fetch_metadata()
        self._url = ""
        self._address_problems: dict[int, str] = {}  # by node id
        self._overview: dict[str, Any] = {}

    def run_checks(self, options: Namespace, properties: dict[str, str]) -> list[Check]:
        reachable, host = Check("reachable", *self._check_addresses()), self._client.connection().host
        try:
            self._url = resolve_url(options, properties, self._client.config, host)
            self._overview = self._fetch_overview(self._url) if options.url else self._fetch_any_overview()
        except ClientError as error:
            detail = f"The other checks need the console{self._url and ' at '}{self._url}: {error}"
            return [reachable, Check("console", Level.WARNING, detail, "If it has another address, pass --url.")]
        checks = [reachable]
        for name, check in (
            ("durable", self._check_durability),
            ("secured", self._check_security),
            ("compiled", self._check_build),
            ("backed up", self._check_database_backup if self._database else self._check_backup),
            ("certificate", self._check_certificate),
            ("disk", self._check_disks),
            *([("database", self._check_database_size)] if self._database else []),
            *([("failover", self._check_failover)] if self._cluster else []),
        ):
            try:
                row = Check(name, *check())
                checks.append(row._replace(next_step=row.next_step or NEXT_STEPS.get(name, "")) if row.level else row)
            except ClientError as error:
                checks.append(Check(name, Level.WARNING, f"Unknown: {error.message}"))
        checks += (Check("member", *self._check_member(broker)) for broker in self._cluster.get("brokers", ()))
        health = self._overview["broker"]["health"]
        if (count := health.get("issue_count", 0)) > len(health["issues"]):
            detail = f"The broker has {count:,} problems. This report covers only {len(health['issues'])} of them."
            checks.append(Check("incomplete", Level.WARNING, detail))
        for issue in health["issues"]:
            next_step = f"{issue['next_step']} {issue['command']}".strip()
            message = issue["message"] + (self._name_waiting_groups(issue) if issue["kind"] == "records_lost" else "")
            if issue["kind"] not in CHECKED_PROBLEMS or issue["node_id"] is not None:
                checks.append(Check("problem", Level[issue["level"].upper()], message, next_step))
        return list(dict.fromkeys(checks))  # several brokers can report the same problem

    def _name_waiting_groups(self, issue: dict[str, Any]) -> str:
        """Return a sentence with the groups whose offset is not above the last lost one."""
        tp, last_offset = TopicPartition(issue["topic"], issue["record_partition"]), issue["record_offset"]
        try:
            names = [name for name, offsets in self._group_offsets.items() if offsets.get(tp, inf) <= last_offset]
        except ClientError as error:
            return f" The groups are unknown: {error.message}"
        return f" Groups that have not passed them: {format_names(names, MAX_LISTED_GROUPS) or 'none'}."

    @cached_property
    def _group_offsets(self) -> dict[str, dict[TopicPartition, int]]:
        """The committed offsets of each group. Those of a share group are its start offsets."""
        offsets = {}
        for group in list_groups(self._client, protocol_types=None):
            if group.protocol_type == SHARE_PROTOCOL_TYPE:
                shared = list_share_offsets(self._client, group.group_id).items()
                offsets[group.group_id] = {
                    tp: each.start_offset for tp, each in shared if each.start_offset is not None
                }
            else:
                committed = fetch_committed_offsets(self._client, group.group_id).items()
                offsets[group.group_id] = {tp: each.offset for tp, each in committed}
        return offsets

    def _get(self, url: str) -> ClientResponse:
        config = self._client.config
        headers = {} if config.sasl is None else {"Authorization": config.sasl.get_http_authorization()}
        client = HttpClient(
            timeout_s=config.request_timeout_s,
            max_response_bytes=config.max_response_bytes,
            ssl_context=config.ssl_context,
            uses_proxy=False,
        )
        try:
            return client.send("GET", url, headers=headers)
        except HttpClientError as error:
            raise ClientError(str(error)) from None

    def _fetch_any_overview(self) -> dict[str, Any]:
        """Use the console of another member if the configured one fails, because its machine may be lost."""
        try:
            return self._fetch_overview(self._url)
        except ClientError:
            for member in fetch_members(self._client) if self._url.startswith("https:") else ():
                if member.node_id in self._metadata.brokers and member.http_url not in ("", self._url):
                    with suppress(ClientError):
                        return self._fetch_overview(member.http_url)
            raise

    def _fetch_overview(self, url: str) -> dict[str, Any]:
        response = self._get(f"{url}/status.json")
        if response.status != 200:
            raise ClientError(f"HTTP status {response.status}: {response.body[:200].decode(errors='replace').strip()}")
        try:
            overview: dict[str, Any] = json.loads(response.body)
            is_same_cluster = overview["broker"]["info"]["cluster_id"] == self._metadata.cluster_id
        except (ValueError, LookupError, TypeError):
            is_same_cluster = False
        if not is_same_cluster:
            raise ClientError("it is not the console of this broker; pass --url")
        if overview["broker"]["visibility"] != "everything":
            raise ClientError("this user may not describe everything; use an administrator's --command-config")
        return overview

    @property
    def _info(self) -> dict[str, Any]:
        info: dict[str, Any] = self._overview["broker"]["info"]
        return info

    @property
    def _cluster(self) -> dict[str, Any]:
        """The `ClusterSummary`, which is empty for a single node."""
        return self._overview.get("cluster") or {}

    @property
    def _database(self) -> dict[str, Any]:
        """The `DatabaseRow`, which is empty unless the broker keeps its objects in PostgreSQL."""
        return self._cluster.get("database") or {}

    def _get_level(self, kinds: Sequence[str]) -> Level:
        """Return the worst level among this broker's problems of these kinds."""
        issues = (each for each in self._overview["broker"]["health"]["issues"] if each["node_id"] is None)
        return max((Level[each["level"].upper()] for each in issues if each["kind"] in kinds), default=Level.OK)

    @cached_property
    def _config(self) -> dict[str, str]:
        """The broker's configs."""
        node_id = self._info["node_id"]
        return self._describe_configs(BROKER_RESOURCE, [str(node_id)], None, node_id)[str(node_id)]

    def _describe_configs(
        self, resource_type: int, names: list[str], keys: list[str] | None, broker: int | None = None
    ) -> dict[str, dict[str, str]]:
        request, configs = build_describe_configs(resource_type, names, keys=keys), {}
        for result in self._client.request_results(request, "results", broker=broker):
            if result.error_code != ErrorCode.UNKNOWN_TOPIC_OR_PARTITION:  # it was deleted a moment ago
                raise_for_error(result.error_code)
                configs[result.resource_name] = {each.name: (each.value or "").lower() for each in result.configs}
        return configs

    def _check_build(self) -> Result:
        info = self._info
        text = (
            f"Broker {info['node_id']} has run Odradek {info['version']} for {format_duration(info['uptime_seconds'])}"
        )
        if info["form"] == "compiled":
            return Level.OK, f"{text}, with its compiled modules."
        return Level.WARNING, f"{text} as pure Python, which is much slower.", self._overview.get("build_advice", "")

    def _check_addresses(self) -> Result:
        addresses, problems, owners = [], self._address_problems, dict[str, int]()
        for broker in sorted(self._metadata.brokers.values()):
            address = format_local_address(broker.host, broker.port)
            if (owner := owners.setdefault(address, broker.id)) != broker.id:
                problems[broker.id] = f"Brokers {owner} and {broker.id} advertise the same address, {address}."
            elif problem := probe_advertised_address(broker, self._metadata.cluster_id, self._client.config):
                problems[broker.id] = f"Clients here cannot use the advertised address {address}: {problem}"
            addresses.append(address + (" (loopback only)" if is_loopback(broker.host) else ""))
        if problems:
            return Level.ERROR, problems[min(problems)]
        listed = format_names(addresses, MAX_LISTED_NAMES)
        return Level.OK, f"The advertised address works from this machine: {listed}."

    def _check_durability(self) -> Result:
        if self._info["is_clustered"]:
            return self._check_database_durability()
        if paths := self._info.get("volatile_dirs"):
            listed = format_names(sorted(paths), MAX_LISTED_NAMES)
            detail = f"Records do not survive a power failure or a reboot: the file system of {listed} is in memory."
            return Level.WARNING, detail, "Move log.dirs and metadata.log.dir from tmpfs or ramfs to a disk."
        if self._config["odradek.log.flush.on.append"] == "true":
            return Level.OK, "Every acknowledged write survives a power failure."
        if self._config["odradek.log.journal.enable"] != "true":
            return Level.WARNING, "A power failure can lose acknowledged records: odradek.log.journal.enable is false."
        topics, unsafe = sorted(self._metadata.topics), []
        for start in range(0, len(topics), TOPICS_PER_REQUEST):
            names = topics[start : start + TOPICS_PER_REQUEST]
            for topic, config in self._describe_configs(
                TOPIC_RESOURCE, names, ["journal.enable", "flush.messages"]
            ).items():
                if config.get("journal.enable") == "false" and config.get("flush.messages") != "1":
                    unsafe.append(topic)
        if unsafe:
            listed = format_names(unsafe, MAX_LISTED_NAMES)
            return Level.WARNING, f"A power failure can lose records of {listed}: journal.enable is false."
        return Level.OK, "Records with acks=all, and transactions, survive a power failure."

    def _check_database_durability(self) -> Result:
        bucket = "" if self._database else " Records also depend on the object store."
        if (risks := self._cluster.get("database_risks")) is None:
            return Level.UNKNOWN, f"Records are as durable as PostgreSQL's storage, which brokers cannot see.{bucket}"
        if risks := [risk for risk in risks if risk["kind"] != "failover"]:
            return _warn_about((risk["description"], risk["remedy"]) for risk in risks)
        return Level.OK, f"PostgreSQL flushes each commit, and waits for a synchronous standby.{bucket}"

    def _check_failover(self) -> Result:
        """Answer whether the cluster can lose any one machine."""
        brokers = [broker for broker in self._metadata.brokers.values() if broker.id not in self._address_problems]
        risks, gaps = self._cluster.get("database_risks"), []
        if len({broker.host for broker in brokers}) < 2:
            text = "Only one broker is available." if len(brokers) < 2 else "All brokers have the same host."
            gaps.append((text, "Add a member on another machine; see the guide “Run a cluster”."))
        if not self._cluster["is_database_available"]:
            gaps.append(("PostgreSQL is unavailable.", "See the problems below."))
        else:
            gaps += ((risk["description"], risk["remedy"]) for risk in risks or () if risk["kind"] != "setting")
        if gaps:
            return _warn_about([("Losing one machine can stop the cluster.", ""), *gaps])
        text = f"Any of the {len(brokers)} brokers can fail."
        if self._config.get("odradek.object.store.url", "").startswith("file:"):
            return Level.UNKNOWN, f"{text} Brokers cannot see whether the machine with the file:// store can."
        if risks is None:
            return Level.UNKNOWN, f"{text} Brokers cannot see whether PostgreSQL can."
        return Level.OK, f"{text} So can any PostgreSQL server, if it is replaced automatically."

    def _check_member(self, broker: dict[str, Any]) -> Result:
        node_id, report = broker["node_id"], broker.get("report")
        name = f"Broker {node_id} at {broker['listeners'][0].partition('://')[2]}"
        if broker["state"] == "fenced":
            remedy = f"Start it, or if it will not return, run `odradek cluster unregister --id {node_id}`."
            return Level.WARNING, f"{name} has left the cluster.", remedy
        if node_id in self._address_problems:
            return Level.WARNING, f"{name} is not reachable from this machine.", "Check its address and its firewall."
        if report is None:
            remedy = "Check that the brokers can reach each other, and upgrade any that run a version before 0.5.0."
            return Level.WARNING, f"{name} has not reported its version and its certificate.", remedy
        text = f"{name} runs Odradek {report['version']}."
        if expiry_ms := report["certificate_expiry_ms"]:
            text += f" Its certificate is valid until {format_timestamp(expiry_ms)[:10]}."
        if report["version"] != self._info["version"]:
            return Level.WARNING, text, f"Broker {self._info['node_id']} runs another version. Finish the upgrade."
        return Level.OK, text

    def _list_listeners(self) -> list[dict[str, Any]]:
        return self._overview["security"]["listeners"] if self._overview["security"] else []

    def _check_security(self) -> Result:
        listeners = [each for each in self._list_listeners() if not each["protocol"].startswith("HTTP")]
        if not listeners:
            return Level.WARNING, "Anyone who can connect may read and delete everything, and nothing is encrypted."
        security, gaps = self._overview["security"], []
        for listener in listeners:
            if not listener["protocol"].endswith("SSL"):
                gaps.append(f"the listener {listener['name']} is not encrypted")
            key = f"listener.name.{listener['name'].lower()}.ssl.client.auth"
            client_auth = self._config.get(key) or self._config["ssl.client.auth"]
            if not listener["mechanisms"] or (listener["protocol"] == "SSL" and client_auth != "required"):
                gaps.append(f"the listener {listener['name']} needs no login")
        if security["acl_count"] is None:
            gaps.append("there is no authorizer")
        elif security["is_permissive"]:
            gaps.append("allow.everyone.if.no.acl.found or an anonymous super user grants access without ACLs")
        if self._config["odradek.http.metrics.access"] == "open":
            gaps.append("the metrics need no login")
        if gaps:
            return Level.WARNING, f"Not completely: {'; '.join(gaps)}."
        return Level.OK, "Clients need TLS, a login and ACLs."

    def _check_certificate(self) -> Result:
        expiries = [each["certificate_expiry_ms"] for each in self._list_listeners() if each["certificate_expiry_ms"]]
        if not expiries:
            return Level.OK, "There is none."
        days = (min(expiries) - self._info["now_ms"]) // 86_400_000
        level, date = self._get_level(CERTIFICATE_PROBLEMS), format_timestamp(min(expiries))[:10]
        return level, f"It expires on {date}, in {pluralize(days, 'day')}." if days >= 0 else f"It expired on {date}."

    def _check_backup(self) -> Result:
        info = self._info
        if info["is_clustered"]:
            noun, age_s = "cluster snapshot", self._overview["cluster"]["snapshot_age_seconds"]
        else:
            noun, age_s = "backup", (info["now_ms"] - info["last_backup_ms"]) / 1000 if info["last_backup_ms"] else None
        text = f"No {noun} has been taken."
        if age_s is not None:
            text = f"The last {noun} is {format_duration(max(age_s, 0))} old."
        if failure := info.get("backup_failure"):
            return Level.WARNING, f"{text} The latest attempt has failed: {failure}"
        is_overdue = age_s is None or age_s > MAX_BACKUP_AGE_S
        if max_bytes := info.get("max_backup_log_bytes"):
            log_bytes = sum(each["size_bytes"] or 0 for each in self._overview["inventory"]["log_dirs"])
            text += f" Backups fit until the logs grow from {format_bytes(log_bytes)} to {format_bytes(max_bytes)}."
            if log_bytes > MAX_SPACE_FRACTION * max_bytes:
                return Level.WARNING, f"{text} Give them more space, or reduce retention."
        return Level.WARNING if is_overdue else Level.OK, text

    def _check_database_backup(self) -> Result:
        archiving, age_s = self._database["archiving"], self._database["archive_age_seconds"]
        text = "PostgreSQL's own backup is the cluster's backup, and the broker cannot see it."
        if archiving is not None:
            text += f" WAL archiving is {archiving}."
        if archiving != "off" and age_s is not None:
            text += f" The last WAL file was archived {format_duration(max(age_s, 0))} ago."
        if archiving == "failing":
            return Level.WARNING, text, "Read PostgreSQL's log. It keeps all unarchived WAL files, which fill its disk."
        return Level.UNKNOWN, text, "See the guide “Back up and restore a cluster”."

    def _check_database_size(self) -> Result:
        if not self._overview["cluster"]["is_database_available"]:
            return Level.UNKNOWN, "Its size cannot be measured.", "See the problems below."
        usage = self._database
        stored_bytes, growth_bytes, max_bytes = usage["stored_bytes"], usage["growth_bytes"], usage["max_bytes"]
        text = f"It stores {format_bytes(stored_bytes)}, and its tables take {format_bytes(usage['table_bytes'])}."
        if growth_bytes:
            change = f"{'grown' if growth_bytes > 0 else 'shrunk'} by {format_bytes(abs(growth_bytes))}"
            text += f" The stored data has {change} in the last {format_duration(usage['growth_seconds'])}."
        if max_bytes is None:
            return Level.OK, f"{text} There is no limit, and the broker cannot see PostgreSQL's free space."
        level = Level.WARNING if stored_bytes >= MAX_SPACE_FRACTION * max_bytes else Level.OK
        return level, f"{text} Producers are rejected once it stores {format_bytes(max_bytes)}."

    def _check_disks(self) -> Result:
        rows = fetch_forecasts(self._client, [self._info["node_id"]])
        free_bytes = {each["path"]: each["usable_bytes"] for each in self._overview["inventory"]["log_dirs"]}
        fills_soon = any(row.get("fullInMs") is not None and row["fullInMs"] < MIN_TIME_UNTIL_FULL_MS for row in rows)
        level, sentences = self._get_level(DISK_PROBLEMS), []
        for row in rows:
            free = free_bytes.get(row["logDir"])
            sentences.append(
                row["logDir"] + (" cannot be measured." if free is None else f" has {format_bytes(free)} free.")
            )
            sentences.append(row["summary"].splitlines()[0])
        if fills_soon and level is Level.OK:
            return (
                Level.WARNING,
                " ".join(sentences),
                "Enlarge the disk, or find what grows with `odradek log-dirs forecast` and `du -x`.",
            )
        return level, " ".join(sentences)
