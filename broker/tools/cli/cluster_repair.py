"""`odradek cluster verify` and `repair`: find and discard the unreadable records of a cluster."""

from __future__ import annotations

import asyncio
from argparse import Namespace
from collections.abc import Sequence

from odradek.broker.cluster.errors import DatabaseOutdated
from odradek.broker.tools.cli.broker_options import add_broker_options
from odradek.broker.tools.cli.migration import EXIT_CANNOT_MIGRATE, resolve_cluster_config, translate_errors
from odradek.broker.tools.cli.options import CommandParser
from odradek.broker.tools.cli.output import print_json, print_lines
from odradek.broker.tools.cli.progress import ProgressBar
from odradek.broker.tools.cli.repair import print_changes, print_summary
from odradek.broker.tools.cli.verify import EXIT_ERRORS_FOUND
from odradek.broker.tools.repair.plan import Change
from odradek.config.resolver import ConfigResolver

DESCRIPTIONS = {
    "verify": "Compare a cluster's catalog and write-ahead logs with its object store. Brokers may be running. Pass "
    "the config of a broker. Exit status: 0 if there are no errors, 1 if there are errors, 2 if the check cannot run.",
    "repair": "Make the partitions of a cluster readable after objects have been lost or corrupted. Brokers may be "
    "running, and upload the records that they still have. Every intact batch keeps its offset, and lost offsets are "
    "listed and never reused. A transaction whose outcome is lost is aborted. Nothing is changed without --execute. "
    "If a repair is interrupted, run it again. Pass the config of a broker. Exit status: 0 if no damage remains, 1 if "
    "some does (as after a dry run), 2 if the repair cannot run.",
}


def run(action: str, arguments: Sequence[str]) -> int:
    """Run one of the actions in DESCRIPTIONS and return the exit status. Raise CommandError if it cannot run."""
    parser = CommandParser(f"cluster {action}", DESCRIPTIONS[action], usage_error_status=EXIT_CANNOT_MIGRATE)
    add_broker_options(parser)
    parser.add_argument("--topic", action="append", default=[], help=f"{action} only this topic (repeatable)")
    if action == "verify":
        parser.add_argument("--download", action="store_true", help="also check all batches and the latest snapshot")
    else:
        parser.add_argument("--execute", action="store_true", help="make the changes instead of only listing them")
    parser.add_argument("--json", action="store_true", help="print one JSON object per line")
    options = parser.parse_args(arguments)
    resolver = resolve_cluster_config(parser, options)
    with translate_errors():
        return asyncio.run((_verify if action == "verify" else _repair)(resolver, options))


async def _verify(resolver: ConfigResolver, options: Namespace) -> int:
    # Imported here, because asyncpg is optional.
    from odradek.broker.cluster.controller import load_image
    from odradek.broker.cluster.snapshots.generations import check_database_is_current
    from odradek.broker.tools.cluster.session import connect, read_complete_cluster
    from odradek.broker.tools.cluster.verifier import ClusterVerifier, check_latest_snapshot, select_partitions

    async with connect(resolver) as context:
        cluster, mismatch = await read_complete_cluster(context), ""
        try:
            await check_database_is_current(context, cluster.generation)
        except DatabaseOutdated as error:
            mismatch = str(error)
        partitions = select_partitions(await load_image(context.database, cluster.cluster_id), options.topic)
        verifier = ClusterVerifier(context, ProgressBar, options.download)
        findings = [each for found in (await verifier.verify(partitions)).values() for each in found]
        snapshot_error = await check_latest_snapshot(context.store, ProgressBar) if options.download else ""
    for partition, kind, description, offsets, _ in findings:
        if options.json:
            bounds = {"firstOffset": offsets[0], "lastOffset": offsets[-1]} if offsets else {}
            print_json({"type": "error", "kind": kind, "path": str(partition), **bounds, "what": description})
        else:
            print_changes([Change("error", str(partition), f"{description} [{kind}]", None, offsets)], as_json=False)
    stats = {"partitions": len(partitions), "segments": verifier.segment_count, "bytes": verifier.size_bytes}
    error_count = len(findings) + bool(mismatch) + bool(snapshot_error)
    for kind, path, description in (("outdated", "database", mismatch), ("corrupt", "snapshots", snapshot_error)):
        if description and options.json:
            print_json({"type": "error", "kind": kind, "path": path, "what": description})
        elif description:
            print_lines([f"error: {path}: {description} [{kind}]"])
    if options.json:
        print_json({"type": "summary", **stats, "errors": error_count})
    else:
        hint = "; put the objects back, or run `odradek cluster repair`" if findings else ""
        if mismatch:
            hint = "; use the current database, or restore it from the object store with `odradek cluster restore`"
        print_lines([f"{', '.join(f'{count} {name}' for name, count in stats.items())}: {error_count} errors{hint}"])
    return EXIT_ERRORS_FOUND if error_count else 0


async def _repair(resolver: ConfigResolver, options: Namespace) -> int:
    from odradek.broker.tools.cluster.repairer import ClusterRepairer
    from odradek.broker.tools.cluster.session import connect

    changes: list[Change] = []

    def report(lines: Sequence[Change]) -> None:
        changes.extend(lines)
        print_changes(lines, as_json=options.json)

    async with connect(resolver) as context:
        await ClusterRepairer(context, ProgressBar, report, options.execute).run(options.topic)
    return print_summary(changes, is_executed=options.execute, as_json=options.json)
