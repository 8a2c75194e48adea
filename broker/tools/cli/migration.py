"""`odradek cluster import`, `export` and `activate`: offline migration between a single node and a cluster."""

from __future__ import annotations

import asyncio
import sys
from argparse import Namespace
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial

from odradek._extras import require_extras
from odradek.broker.cluster.errors import ClusterError, DatabaseUnavailable, WriterFenced
from odradek.broker.metadata.errors import MetadataError
from odradek.broker.tools.cli.broker_options import add_broker_options, resolve_broker_config
from odradek.broker.tools.cli.errors import CommandError
from odradek.broker.tools.cli.options import CommandParser
from odradek.broker.tools.cli.output import print_json, print_lines
from odradek.broker.tools.cli.progress import ProgressBar, format_si
from odradek.broker.tools.cli.repair import EXIT_DAMAGE_REMAINS, print_changes
from odradek.broker.tools.repair.plan import Change
from odradek.broker.tools.restore.plan import RestoreError
from odradek.broker.tools.verify.verifier import VerificationError
from odradek.config.errors import InvalidConfig
from odradek.config.resolver import ConfigResolver
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.errors import StorageError

EXIT_CANNOT_MIGRATE = 2
_CONFIG_HELP = (
    "Add odradek.cluster.postgres.url, and odradek.object.store.url if the cluster has a bucket, for example with "
    "--override. If the command is "
    f"interrupted, run it again. Exit status: 0 on success, otherwise {EXIT_CANNOT_MIGRATE}."
)
DESCRIPTIONS = {
    "import": "Import a cleanly stopped single node into an empty database, and activate the "
    "cluster. The directories are then marked so that no broker uses them, and nothing is deleted from them. Pass the "
    f"config of the single node. {_CONFIG_HELP}",
    "export": "Deactivate a cluster whose brokers are all stopped, and write its data to the empty directories of a "
    "single node. Nothing is deleted from the database or the object store. Pass the config with which the single node "
    f"will run. {_CONFIG_HELP} Unreadable records are omitted and listed, with exit status {EXIT_DAMAGE_REMAINS}.",
    "activate": "Let brokers join an exported cluster again. It has none of the changes made on the single node, which "
    "must not be used any more. Pass the config of a broker.",
}


def run(action: str, arguments: Sequence[str]) -> int:
    """Run one of the actions in DESCRIPTIONS and return the exit status. Raise CommandError if it fails."""
    parser = CommandParser(f"cluster {action}", DESCRIPTIONS[action], usage_error_status=EXIT_CANNOT_MIGRATE)
    add_broker_options(parser)
    parser.add_argument("--json", action="store_true", help="print the summary as a JSON object")
    options = parser.parse_args(arguments)
    resolver = resolve_cluster_config(parser, options)
    with translate_errors():
        text, fields, changes = _migrate(action, resolver)
    print_changes(changes, as_json=options.json)
    if options.json:
        print_json({"type": "summary", **fields})
    else:
        print_lines([text])
    return EXIT_DAMAGE_REMAINS if changes else 0


def resolve_cluster_config(parser: CommandParser, options: Namespace) -> ConfigResolver:
    """Return the config that `add_broker_options` selects, which must enable cluster mode."""
    # The warnings would describe a cluster member, for example that it ignores metadata.log.dir.
    resolver = resolve_broker_config(options, error_status=EXIT_CANNOT_MIGRATE, print_warnings=False)
    if not resolver.is_clustered:
        parser.error("the config must set odradek.cluster.postgres.url")
    return resolver


@contextmanager
def translate_errors() -> Iterator[None]:
    """Raise CommandError for the failures of a command that uses the database and the object store."""
    fail = partial(CommandError, status=EXIT_CANNOT_MIGRATE)
    require_extras(cluster="cluster mode")
    from odradek.broker.tools.cluster.session import MigrationError

    try:
        yield
    except WriterFenced as error:
        raise fail("another import, export, repair or activation of this cluster has started") from error
    except (DatabaseUnavailable, OSError, StorageError) as error:
        raise fail(f"{error}; fix the cause and run the command again") from error
    except (MigrationError, RestoreError, VerificationError, ClusterError, MetadataError, InvalidConfig) as error:
        raise fail(str(error)) from error


def _migrate(action: str, resolver: ConfigResolver) -> tuple[str, dict[str, object], Sequence[Change]]:
    """Return the summary as text and as fields, and the changes to damaged partitions."""
    from odradek.broker.tools.cluster.exporter import ClusterExport
    from odradek.broker.tools.cluster.importer import ClusterImport
    from odradek.broker.tools.cluster.session import activate

    if action == "activate":
        cluster_id = asyncio.run(activate(resolver))
        return f"cluster {cluster_id} is active", {"clusterId": cluster_id}, ()
    migration = ClusterImport if action == "import" else ClusterExport
    notify = partial(print, "odradek:", file=sys.stderr)
    cluster_id, topics, partitions, size, changes = migration(PosixFileSystem(), resolver, ProgressBar, notify).run()
    text = f"{action}ed cluster {cluster_id}: {topics} topics, {partitions} partitions ({format_si(size)}B)"
    return text, {"clusterId": cluster_id, "topics": topics, "partitions": partitions, "bytes": size}, changes
