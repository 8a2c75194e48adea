"""`odradek restore`: rebuild a lost broker's tiered topics, or only its catalog, from the object store."""

from __future__ import annotations

import asyncio
import os.path
from collections.abc import Sequence
from functools import partial

from odradek.broker.metadata.errors import MetadataError
from odradek.broker.remote.store import ObjectStore
from odradek.broker.tools.cli.broker_options import add_broker_options, resolve_broker_config
from odradek.broker.tools.cli.errors import CommandError
from odradek.broker.tools.cli.options import CommandParser
from odradek.broker.tools.cli.output import print_json, print_lines
from odradek.broker.tools.cli.progress import ProgressBar, format_si
from odradek.broker.tools.cli.repair import print_changes
from odradek.broker.tools.restore.catalog_rebuild import CatalogRebuild
from odradek.broker.tools.restore.plan import DAMAGED, RestoreError
from odradek.broker.tools.restore.restorer import ClusterRestore
from odradek.config.builders import build_broker_config
from odradek.config.errors import InvalidConfig
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.errors import RemoteStorageError, StorageError
from odradek.storage.segment.names import CLUSTER_CACHE_FILE

DESCRIPTION = (
    "Rebuild the tiered topics of a lost broker in empty log directories, up to the last uploaded segment. Pass the "
    "config with which the broker will run. The object store is only read, but the lost broker must not be using it "
    "any more. If a restore is interrupted, run it again. Exit status: 0 on success, 1 if objects are missing or "
    "corrupt and the rest was restored, 2 on a usage or I/O error, if the store is unreachable, or if a directory is "
    "in use or not empty."
)
EXIT_DAMAGE_FOUND = 1
EXIT_CANNOT_RESTORE = 2

NOT_RESTORED = (
    "records after the last uploaded segment, whose offsets will be reused",
    "topics without remote.storage.enable",
    "consumer groups and their committed offsets",
    "transactional ids",
    "ACLs, SCRAM users, quotas and dynamic broker configs",
)


def run(arguments: Sequence[str]) -> int:
    """Restore the broker and return the exit status. Raise CommandError if the restore cannot run."""
    parser = CommandParser("restore", DESCRIPTION, usage_error_status=EXIT_CANNOT_RESTORE)
    add_broker_options(parser)
    parser.add_argument("--dry-run", action="store_true", help="print what would be restored, and write nothing")
    parser.add_argument(
        "--catalog-only",
        action="store_true",
        help="keep the log directories, and only replace a damaged or lost __remote_log_metadata",
    )
    parser.add_argument(
        "--lost-partitions",
        action="store_true",
        help="like --catalog-only, and also create the tiered partitions of a log directory that is lost for good",
    )
    parser.add_argument(
        "--delete-stray",
        action="append",
        metavar="PREFIX",
        help="like --catalog-only, and make the broker delete the segments of an unknown topic, given as NAME-ID",
    )
    parser.add_argument(
        "--take-over",
        action="store_true",
        help="like --catalog-only, and let this fenced broker replace the stopped one that has claimed the store",
    )
    parser.add_argument("--json", action="store_true", help="print one JSON object per line")
    options = parser.parse_args(arguments)
    resolver = resolve_broker_config(options, error_status=EXIT_CANNOT_RESTORE)
    config = build_broker_config(resolver)
    if resolver.is_clustered or any(os.path.exists(os.path.join(path, CLUSTER_CACHE_FILE)) for path in config.log_dirs):
        reason = "the log directories of a cluster member are a cache; run `odradek cluster restore` instead"
        raise CommandError(reason, status=EXIT_CANNOT_RESTORE)
    url = resolver.get("odradek.object.store.url")
    if not (url and resolver.get("remote.log.storage.system.enable")):
        parser.error("the config must set remote.log.storage.system.enable=true and odradek.object.store.url")
    keeps_logs = options.catalog_only or options.lost_partitions or options.delete_stray or options.take_over
    rebuild = partial(
        CatalogRebuild,
        restore_lost_logs=options.lost_partitions,
        stray_prefixes=options.delete_stray or (),
        take_over=options.take_over,
    )
    try:
        store, fs = ObjectStore(url), PosixFileSystem()
        restore = (
            rebuild(fs, store, resolver, ProgressBar)
            if keeps_logs
            else ClusterRestore(fs, store, resolver, ProgressBar)
        )
        partitions = asyncio.run(restore.run(dry_run=options.dry_run))
    except (RestoreError, RemoteStorageError, InvalidConfig, MetadataError) as error:
        raise CommandError(str(error), status=EXIT_CANNOT_RESTORE) from error
    except (OSError, StorageError) as error:
        raise CommandError(f"{error}; fix the cause and run the restore again", status=EXIT_CANNOT_RESTORE) from error
    print_changes(sorted(restore.report, key=lambda line: line.kind == DAMAGED), as_json=options.json)
    sizes = [manifest.segment.size for plan in partitions for manifest in plan.manifests]
    counts = {
        "topics": len({plan.partition.topic for plan in partitions}),
        "partitions": len(partitions),
        "segments": len(sizes),
    }
    damaged_count = sum(line.kind == DAMAGED for line in restore.report)
    not_restored = () if keeps_logs else NOT_RESTORED
    if options.json:
        totals = {"bytes": sum(sizes), "damaged": damaged_count, "notRestored": not_restored}
        print_json({"type": "summary", "executed": not options.dry_run, **counts, **totals})
    else:
        print_lines(f"not restored: {text}" for text in not_restored)
        summary = ", ".join(f"{count} {name}" for name, count in counts.items())
        hint = "; this was a dry run" if options.dry_run else ""
        print_lines([f"{summary} ({format_si(sum(sizes))}B): {damaged_count} damaged{hint}"])
    return EXIT_DAMAGE_FOUND if damaged_count else 0
