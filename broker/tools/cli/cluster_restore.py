"""`odradek cluster restore` and `snapshots`: recovery of a cluster's database from its object store."""

from __future__ import annotations

import argparse
import asyncio
from collections.abc import Sequence

from odradek.broker.cluster.snapshots.format import Snapshot, list_snapshots
from odradek.broker.tools.cli.broker_options import add_broker_options
from odradek.broker.tools.cli.migration import EXIT_CANNOT_MIGRATE, resolve_cluster_config, translate_errors
from odradek.broker.tools.cli.options import CommandParser
from odradek.broker.tools.cli.output import format_time, print_json, print_lines
from odradek.broker.tools.cli.progress import ProgressBar, format_si
from odradek.config.resolver import ConfigResolver

EXIT_OBJECTS_MISSING = 1
DESCRIPTIONS = {
    "snapshots": "List the cluster snapshots in the object store, oldest first. Pass the config of a broker. The "
    "database is not needed.",
    "restore": "Fill an empty database from a cluster snapshot in the object store. Changes after the snapshot are "
    "lost, and ALL BROKERS THAT USE THE STORE WITH ANOTHER DATABASE STOP. Pass the config of a broker, with the URL of "
    "the empty database. A cluster without odradek.object.store.url has no snapshots: restore PostgreSQL's own "
    "backup, and add --from-database. If the command is interrupted, run it again. Exit status: 0 on success, "
    f"{EXIT_OBJECTS_MISSING} if it has succeeded although objects are missing, otherwise {EXIT_CANNOT_MIGRATE}.",
}


def run(action: str, arguments: Sequence[str]) -> int:
    """Run one of the actions in DESCRIPTIONS and return the exit status. Raise CommandError if it fails."""
    parser = CommandParser(f"cluster {action}", DESCRIPTIONS[action], usage_error_status=EXIT_CANNOT_MIGRATE)
    add_broker_options(parser)
    if action == "restore":
        source = parser.add_mutually_exclusive_group()
        source.add_argument("--snapshot", metavar="NAME", help="restore this snapshot instead of the latest one")
        source.add_argument(
            "--from-database",
            action="store_true",
            help="load no snapshot, but continue with what the database holds, such as a restored dump",
        )
        parser.add_argument("--dry-run", action="store_true", help="run all steps, and then roll them back")
        parser.add_argument(
            "--allow-missing-objects", action="store_true", help="restore even if objects with records are missing"
        )
    parser.add_argument("--json", action="store_true", help="print one JSON object per line")
    options = parser.parse_args(arguments)
    resolver = resolve_cluster_config(parser, options)
    if not resolver.get("odradek.object.store.url") and not (action == "restore" and options.from_database):
        parser.error(
            "a cluster without odradek.object.store.url has no snapshots; restore PostgreSQL's own backup, and then "
            "run `odradek cluster restore --from-database`"
        )
    with translate_errors():
        return asyncio.run((_restore if action == "restore" else _list)(resolver, options))


async def _list(resolver: ConfigResolver, options: argparse.Namespace) -> int:
    # Imported here, because asyncpg is optional.
    from odradek.broker.tools.cluster.restorer import read_cluster_id
    from odradek.broker.tools.cluster.session import connect

    async with connect(resolver) as context:
        await read_cluster_id(context.store)
        snapshots = await list_snapshots(context.store)
    if options.json:
        for snapshot in snapshots:
            print_json({"name": snapshot.name, "time": _format_time(snapshot), "bytes": snapshot.size_bytes})
    else:
        rows = [(_format_time(each), f"{format_si(each.size_bytes)}B", each.name) for each in snapshots]
        print_lines("{:20}  {:>7}  {}".format(*row) for row in [("TIME", "SIZE", "NAME"), *rows])
    return 0


async def _restore(resolver: ConfigResolver, options: argparse.Namespace) -> int:
    from odradek.broker.tools.cluster.restorer import DatabaseRestore
    from odradek.broker.tools.cluster.session import connect

    async with connect(resolver) as context:
        snapshot, image, missing_count = await DatabaseRestore(
            context,
            ProgressBar,
            snapshot_name=options.snapshot,
            keeps_database=options.from_database,
            allows_missing_objects=options.allow_missing_objects,
            is_dry_run=options.dry_run,
        ).run()
    topics = {name: len(topic.partitions) for name, topic in sorted(image.topics_by_name.items())}
    if options.json:
        fields = {"clusterId": image.cluster_id, "snapshot": snapshot and snapshot.name, "topics": topics}
        print_json({"type": "summary", "executed": not options.dry_run, **fields, "missingObjects": missing_count})
    else:
        print_lines(f"topic {name}: {count} partitions" for name, count in topics.items())
        source = f"snapshot {snapshot.name} of {_format_time(snapshot)}" if snapshot else "the database"
        verb = "this was a dry run; would restore" if options.dry_run else "restored"
        damage = f"; {missing_count} objects are missing, so run `odradek cluster repair`" if missing_count else ""
        if url := context.config.store_url:
            print_lines([f"a restore stops all brokers that use {url} with another database"])
        print_lines([f"{verb} cluster {image.cluster_id} from {source}{damage}"])
    return EXIT_OBJECTS_MISSING if missing_count else 0


def _format_time(snapshot: Snapshot) -> str:
    return format_time(snapshot.time_ms)
