"""`odradek backup`: create, verify and restore the backups of a single node."""

from __future__ import annotations

import argparse
import os
import signal
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from itertools import groupby
from operator import attrgetter
from typing import Any, BinaryIO

from odradek.broker.background.backup.archive import ArchiveReader
from odradek.broker.background.backup.errors import BackupError
from odradek.broker.tools.backup.comparison import describe_damage, find_reason_to_keep
from odradek.broker.tools.backup.destination import Destination, choose_destination
from odradek.broker.tools.backup.download import BackupClient, verify_archive
from odradek.broker.tools.backup.restic import ResticDestination
from odradek.broker.tools.cli.client_options import add_http_options, load_http_config
from odradek.broker.tools.cli.errors import CommandError
from odradek.broker.tools.cli.options import CommandParser
from odradek.broker.tools.cli.output import Column, format_names, format_table, print_json, print_lines, to_printable
from odradek.broker.tools.cli.progress import ProgressBar, format_si

DESCRIPTIONS = {
    "create": "Write a backup of a running single node: one instant of its records, transactions, groups, schemas, "
    "configs, users and ACLs, as a tar archive. A secured broker requires a super user. FILE gets mode 0600, and is "
    "replaced only by a complete backup. The command fails if records are damaged. If the new backup has damage that "
    "FILE lacks, is of another cluster, or is of an earlier state of the log directories, it is stored as FILE.new.",
    "verify": "Check the checksums of a backup and of every batch in it, and print its time, topics, offsets and "
    "groups. No broker is needed.",
    "restore": "Create log directories from a backup. Open transactions are aborted, and groups lose their members. "
    "The command checks the free space first, and removes its files if it fails or is interrupted.",
}
MAX_LISTED_NAMES = 10
REPAIR_ADVICE = "See the guide “Recover from corruption”."


def run(arguments: Sequence[str]) -> int:
    """Run one of the actions and return the exit status. Raise CommandError if it fails."""
    parser = CommandParser("backup", "Back up a running single node. Each action has its own --help.")
    parser.add_argument("action", choices=tuple(DESCRIPTIONS), help="take, check or unpack a backup")
    action = parser.parse_args(arguments[:1]).action
    parser = CommandParser(f"backup {action}", DESCRIPTIONS[action])
    stream = "output" if action == "create" else "input"
    parser.add_argument("file", metavar="FILE", help=f"the archive, or - for standard {stream}")
    if action == "create":
        parser.add_argument(
            "--restic-host",
            metavar="HOST",
            help="treat FILE as the directory from `odradek init --restic`, and store snapshots for this host name",
        )
        add_http_options(parser)
    elif action == "verify":
        parser.add_argument("--json", action="store_true", help="print the manifest, with every partition, as JSON")
    else:
        parser.add_argument("--to", required=True, metavar="DIR", help="empty directory, or several as in log.dirs")
        parser.add_argument("--metadata-log-dir", metavar="DIR", help="empty directory, if you set metadata.log.dir")
    options = parser.parse_args(arguments[1:])
    try:
        {"create": _create, "verify": _verify, "restore": _restore}[action](options)
    except BackupError as error:
        raise CommandError(to_printable(str(error))) from None
    return 0


def _create(options: argparse.Namespace) -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the partial file is removed
    with load_http_config(options) as (url, config):
        client = BackupClient(url, config)
        try:
            path, host = options.file, options.restic_host
            _back_up(client, ResticDestination(path, host) if host else choose_destination(path))
        except KeyboardInterrupt:
            client.report({"failure": "the command was stopped, or has timed out"})
            raise
        except (BackupError, OSError) as error:
            reason = f"cannot write {options.file}: {error.strerror}" if isinstance(error, OSError) else str(error)
            client.report({"failure": reason})
            if isinstance(error, OSError) and options.file == "-":
                raise
            raise BackupError(reason) from None


def _back_up(client: BackupClient, destination: Destination) -> None:
    """Store a backup, and raise BackupError afterwards if it is damaged or has not replaced the previous one."""
    with destination.open_output() as output:
        reader = client.download(destination, output, ProgressBar)
        reason_to_keep = find_reason_to_keep(reader, destination, ProgressBar)
        other_backups = destination.commit(replaces_previous=not reason_to_keep)
    messages = sys.stderr if destination.path in ("-", "/dev/stdout") else sys.stdout
    print(f"created a {_summarize(reader)}", *_list_caveats(reader), sep="\n", file=messages, flush=True)
    if (damage := describe_damage(reader)) or reason_to_keep:
        raise BackupError(" ".join(filter(None, (damage, reason_to_keep, other_backups, damage and REPAIR_ADVICE))))
    if other_backups:
        print(other_backups, file=messages)
    result = {"timeMs": reader.manifest.time_ms, "maxLogBytes": destination.estimate_max_log_bytes(reader)}
    if not client.report(result):
        print("warning: the backup is complete, but the broker has not recorded its time", file=messages)


@contextmanager
def _open_input(path: str) -> Iterator[BinaryIO]:
    with open(sys.stdin.fileno() if path == "-" else path, "rb", closefd=path != "-") as file:
        yield file


def _verify(options: argparse.Namespace) -> None:
    with _open_input(options.file) as file:
        verify_archive(reader := ArchiveReader(file), ProgressBar, "verifying")
    if options.json:
        damage = [_to_json(tp) | {"startOffset": each.start, "endOffset": each.stop} for tp, each in reader.damage]
        print_json(_to_json(reader.manifest) | {"partitions": list(map(_to_json, reader.partitions)), "damage": damage})
    else:
        _print_contents(reader)
    if reader.damage:
        raise BackupError(f"{describe_damage(reader)} The other records can be restored.")


def _print_contents(reader: ArchiveReader) -> None:
    rows = []
    topics = {topic: list(group) for topic, group in groupby(reader.partitions, attrgetter("topic"))}
    for topic, entries in sorted(topics.items(), key=lambda item: (item[0].startswith("_"), item[0])):
        size = f"{format_si(sum(entry.size_bytes for entry in entries))}B"
        offsets = " ".join(f"{entry.start_offset}-{entry.end_offset}" for entry in entries[:MAX_LISTED_NAMES])
        rows.append((topic, len(entries), size, offsets + (" ..." if len(entries) > MAX_LISTED_NAMES else "")))
    columns = [Column("TOPIC", 6), Column("PARTITIONS", 11), Column("SIZE", 8), Column("OFFSETS (START-END)")]
    print_lines(format_table(columns, rows))
    print_lines(["", f"groups: {to_printable(', '.join(reader.manifest.groups)) or 'none'}", *_list_caveats(reader)])
    print_lines([f"{'read' if reader.damage else 'verified'} a {_summarize(reader)}"])


def _restore(options: argparse.Namespace) -> None:
    from odradek.broker.metadata.errors import MetadataError
    from odradek.broker.tools.backup.restorer import BackupRestore
    from odradek.broker.tools.restore.plan import RestoreError
    from odradek.config.errors import InvalidConfig
    from odradek.protocol.errors import KafkaError, ProtocolError
    from odradek.protocol.records.errors import RecordsError
    from odradek.storage.errors import StorageError

    with _open_input(options.file) as file:
        reader = ArchiveReader(file)
        previous_handler = signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the files are removed
        try:
            restore = BackupRestore(reader, options.to, options.metadata_log_dir, ProgressBar)
            restore.run()
        except (RestoreError, InvalidConfig) as error:
            raise BackupError(str(error)) from None
        except OSError as error:
            raise BackupError(f"{error.filename or options.to}: {error.strerror}; nothing was restored") from None
        except KeyboardInterrupt:
            print("odradek: interrupted; nothing was restored, and the command can be repeated", file=sys.stderr)
            raise
        except (BackupError, StorageError, MetadataError, KafkaError, ProtocolError, RecordsError) as error:
            raise BackupError(f"{error}; nothing was restored") from None
        finally:
            signal.signal(signal.SIGTERM, previous_handler)
    lines = [f"restored a {_summarize(reader)}", *_list_caveats(reader)]
    if reader.damage:
        lines.append(f"warning: {describe_damage(reader)} Consumers stop at them. {REPAIR_ADVICE}")
    if restore.aborted_ids:
        lines.append(f"aborted the open transactions of {format_names(restore.aborted_ids, MAX_LISTED_NAMES)}")
    if expiring := [f"{topic} ({count:,} offsets)" for topic, count in sorted(restore.expiring_offsets.items())]:
        lines.append(
            "warning: within an hour, retention deletes restored records of "
            f"{format_names(expiring, MAX_LISTED_NAMES)}; to keep them, "
            "start the broker with --override odradek.log.retention.enable=false"
        )
    if foreign := [
        path for path in options.to.split(",") if os.path.isdir(path) and os.stat(path).st_uid != os.geteuid()
    ]:
        lines.append(f"warning: {foreign[0]} belongs to another user, who needs `chown -R` to use the restored files")
    lines += [
        "",
        "To test the copy, serve it on other ports. To replace the original broker with it:",
        f"1. Start the broker with the restored files, its usual config and node.id={reader.manifest.node_id}.",
        "2. Restart the consumers, and then the producers. Groups continue from their committed offsets in the backup.",
        "3. Reset any offsets that applications store elsewhere. Records after the backup are lost, and their offsets "
        "will be reused.",
    ]
    if reader.manifest.object_store_url:
        lines.append(
            "The broker only reads the object store. If it replaces the original broker, run "
            "`odradek restore server.properties --take-over` before step 1. Retention then deletes the tiered "
            "records that have expired, unless you add --override odradek.log.retention.enable=false."
        )
    print_lines(lines)


def _summarize(reader: ArchiveReader) -> str:
    manifest, partitions = reader.manifest, reader.partitions
    time = datetime.fromtimestamp(manifest.time_ms // 1000, UTC)
    return (
        f"backup of cluster {to_printable(manifest.cluster_id)} at {time:%Y-%m-%dT%H:%M:%SZ}: "
        f"topics={len({entry.topic for entry in partitions})} partitions={len(partitions)} "
        f"groups={len(manifest.groups)} log_size={format_si(reader.log_bytes)}B"
    )


def _list_caveats(reader: ArchiveReader) -> Iterator[str]:
    if url := to_printable(reader.manifest.object_store_url):
        topics = sorted({entry.topic for entry in reader.partitions if entry.local_start_offset > entry.start_offset})
        detail = (
            f"the older records of {format_names(topics, MAX_LISTED_NAMES)} are" if topics else "no records were stored"
        )
        yield f"tiered data is referenced, not copied: {detail} only in {url}"


def _to_json(row: Any) -> dict[str, Any]:
    """Use the camel case of the other commands."""
    return {name[0] + name.title().replace("_", "")[1:]: value for name, value in row._asdict().items()}
