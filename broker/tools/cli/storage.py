"""`odradek storage`: the `random-uuid`, `format` and `info` subcommands of kafka-storage.sh.

Unless `odradek.log.dir.auto.format` is false, `format` is only needed to set the cluster id, the release version or the
first SCRAM users in advance. Options for single features and voters are ignored with a warning.
"""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Sequence

from odradek.broker.metadata.bootstrap import build_bootstrap_records
from odradek.broker.metadata.loader import find_metadata_dir, metadata_log_path, open_dedicated_dir
from odradek.broker.metadata.log import Voter, format_metadata_dir
from odradek.broker.tools.cli.broker_options import resolve_broker_config
from odradek.broker.tools.cli.errors import CommandError
from odradek.broker.tools.cli.options import CommandParser, has_option
from odradek.broker.tools.cli.output import print_lines, print_warning
from odradek.config.builders import build_broker_config
from odradek.config.errors import InvalidConfig
from odradek.config.loader import load_config
from odradek.config.resolver import ConfigResolver
from odradek.config.views import BrokerConfig
from odradek.protocol.uuids import format_uuid, random_uuid
from odradek.storage.checkpoints.metadata_files import read_meta_properties
from odradek.storage.dirs.manager import LogManager
from odradek.storage.env.clock import SystemClock, SystemRng
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.errors import StorageError

IGNORED_OPTIONS = ("--feature", "--initial-controllers")


def run(arguments: Sequence[str]) -> int:
    """Run the command and return its exit status."""
    options = _build_parser().parse_args(arguments)
    for name in IGNORED_OPTIONS:
        if has_option(options, name.removeprefix("--")):
            print_warning(f"{name} is ignored")
    if options.action == "random-uuid":
        print_lines([_random_cluster_id()])
        return 0
    if options.config is None:
        raise CommandError(f"{options.action} requires --config")
    resolver = resolve_broker_config(
        Namespace(properties=options.config, override=[], defaults=None), print_warnings=False
    )
    try:
        config = build_broker_config(resolver)
        return _format_log_dirs(resolver, config, options) if options.action == "format" else _print_info(config)
    except (StorageError, InvalidConfig, OSError) as error:
        raise CommandError(str(error)) from error


def _build_parser() -> CommandParser:
    parser = CommandParser("storage", "Generate cluster IDs, and format or inspect log directories.")
    parser.add_argument(
        "action",
        choices=("random-uuid", "format", "info"),
        help="print a random UUID, format the log directories, or show their cluster and node IDs",
    )
    parser.add_argument("--config", "-c", metavar="FILE", help="broker properties file (required for format and info)")
    parser.add_argument("--cluster-id", "-t", metavar="ID", help="ID of a new cluster (default: a random one)")
    parser.add_argument(
        "--ignore-formatted", "-g", action="store_true", help="skip directories that are already formatted"
    )
    parser.add_argument(
        "--add-scram",
        "-S",
        action="append",
        metavar="CREDENTIAL",
        help="create a user, such as 'SCRAM-SHA-256=[name=alice,password=secret]'; may be repeated",
    )
    parser.add_argument(
        "--release-version",
        "-r",
        metavar="VERSION",
        help="use the feature levels of this Kafka release, such as 4.2, so that it can read the directories",
    )
    for name in ("--standalone", "--no-initial-controllers"):
        parser.add_argument(name, action="store_true", help="ignored; this node is always the only controller")
    for name in IGNORED_OPTIONS:
        parser.add_argument(name, action="append", metavar="VALUE", help="not supported; ignored with a warning")
    return parser


def _random_cluster_id() -> str:
    """Generate an id without a leading dash, which would be parsed as an option."""
    rng = SystemRng()
    while (cluster_id := format_uuid(random_uuid(rng.random_bytes))).startswith("-"):
        pass
    return cluster_id


def _format_log_dirs(resolver: ConfigResolver, config: BrokerConfig, options: Namespace) -> int:
    add_scram = " ".join(options.add_scram or ())
    records = build_bootstrap_records(resolver, release_version=options.release_version, add_scram=add_scram)
    bootstrap_options = [name for name in ("add-scram", "release-version") if has_option(options, name)]
    fs = PosixFileSystem()
    if bootstrap_options and fs.exists(config.metadata_log_dir) and read_meta_properties(fs, config.metadata_log_dir):
        if not options.ignore_formatted:
            raise CommandError(
                f"Metadata directory {config.metadata_log_dir} is already formatted. "
                "Add users with `odradek configs`, and change feature levels with `odradek features`."
            )
        for name in bootstrap_options:
            print_warning(f"--{name} is ignored: the metadata directory is already formatted")
        bootstrap_options = []
    paths = dict.fromkeys([*config.log_dirs, config.metadata_log_dir])
    meta_properties_by_dir = {path: read_meta_properties(fs, path) for path in paths if fs.exists(path)}
    for path, meta_properties in meta_properties_by_dir.items():
        if meta_properties is not None and not options.ignore_formatted:
            raise CommandError(
                f"Log directory {path} is already formatted. "
                "Use --ignore-formatted to ignore this directory and format the others."
            )
    stored = meta_properties_by_dir.get(config.metadata_log_dir)
    new_cluster_id = stored.cluster_id if stored else options.cluster_id or _random_cluster_id()
    cluster_id = _format(fs, config, new_cluster_id, records if bootstrap_options else ())
    newly_formatted = [path for path in paths if meta_properties_by_dir.get(path) is None]
    print_lines(f"Formatting log directory {path} with cluster.id {cluster_id}." for path in newly_formatted)
    if not newly_formatted:
        print_lines(["All of the log directories are already formatted."])
    return 0


def format_with_users(properties_path: str, add_scram: str) -> None:
    """Format the new log directories of a config file, whatever the environment says, and create SCRAM users.

    Args:
        add_scram: The credentials, in the syntax of --add-scram.

    Raises:
        CommandError: The directories cannot be formatted.
    """
    try:
        resolver = load_config(properties_path, {}, ()).resolver
        records = build_bootstrap_records(resolver, add_scram=add_scram)
        _format(PosixFileSystem(), build_broker_config(resolver), _random_cluster_id(), records)
    except (StorageError, InvalidConfig) as error:
        raise CommandError(str(error)) from error


def _format(fs: PosixFileSystem, config: BrokerConfig, new_cluster_id: str, records: Sequence[object]) -> str:
    """Return the cluster id. Without `records`, the first startup creates the metadata log."""
    manager = LogManager(fs, SystemClock(), SystemRng(), config.log_dirs)
    cluster_id = manager.open_dirs(config.node_id, new_cluster_id)
    if failures := [log_dir.failure for log_dir in manager.dirs if log_dir.failure is not None]:
        manager.release_locks()
        raise failures[0]
    _format_metadata_dir(fs, manager, config, cluster_id, records)
    for log_dir in manager.dirs:
        log_dir.persist_meta_properties()
    manager.close(clean=False)  # no logs were loaded, so there is nothing to mark as clean
    return cluster_id


def _format_metadata_dir(
    fs: PosixFileSystem, manager: LogManager, config: BrokerConfig, cluster_id: str, records: Sequence[object]
) -> None:
    directory = find_metadata_dir(fs, manager, config)
    if directory not in manager.dirs:
        open_dedicated_dir(fs, SystemRng(), directory, config.node_id, cluster_id)
    try:
        directory.persist_meta_properties()
        if records:
            voter = Voter(config.node_id, directory.directory_id)
            format_metadata_dir(fs, SystemClock(), directory.path, metadata_log_path(directory), voter, records)
    finally:
        if directory not in manager.dirs:
            directory.release()


def _print_info(config: BrokerConfig) -> int:
    fs = PosixFileSystem()
    unformatted_count = 0
    for path in config.log_dirs:
        meta_properties = read_meta_properties(fs, path) if fs.exists(path) else None
        unformatted_count += meta_properties is None
        description = (
            "not formatted"
            if meta_properties is None
            else f"cluster.id={meta_properties.cluster_id} node.id={meta_properties.node_id}"
        )
        print_lines([f"{path}: {description}"])
    return int(bool(unformatted_count))
