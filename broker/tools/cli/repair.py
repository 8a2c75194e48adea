"""`odradek repair`: repair the log directories of a stopped broker. A dry run unless `--execute` is given."""

from __future__ import annotations

import os.path
import sys
from collections.abc import Sequence

from odradek._platform import usable_cpu_count
from odradek.broker.tools.cli.errors import CommandError
from odradek.broker.tools.cli.options import CommandParser
from odradek.broker.tools.cli.output import print_json, print_lines
from odradek.broker.tools.cli.progress import ProgressBar
from odradek.broker.tools.cli.verify import load_optional_config, warn_about_missing_topics
from odradek.broker.tools.files import SizeLimitedFileSystem
from odradek.broker.tools.repair.plan import Change, RepairError, replay_journals
from odradek.broker.tools.repair.repairer import LogDirRepairer, lock_log_dirs
from odradek.broker.tools.verify.verifier import LogDirVerifier, VerificationError, VerificationReport
from odradek.storage.errors import StorageError
from odradek.storage.segment.names import META_PROPERTIES

DESCRIPTION = (
    "Repair the log directories of a stopped broker. Every intact batch keeps its offset, lost offsets are listed and "
    "never reused, and indexes and snapshots are rebuilt. The original of each changed segment is saved in the "
    "partition's quarantine directory. A transaction whose marker may be lost is aborted unless its outcome can be "
    "proved. Nothing is changed without --execute. If a repair is interrupted, run it again. Exit status: 0 if no "
    "damage remains, 1 if some does (as after a dry run), 2 on a usage or I/O error or if a directory is in use."
)
EXIT_DAMAGE_REMAINS = 1
EXIT_CANNOT_REPAIR = 2


def run(arguments: Sequence[str]) -> int:
    """Repair the directories and return the exit status. Raise CommandError if the repair cannot run."""
    parser = CommandParser("repair", DESCRIPTION, usage_error_status=EXIT_CANNOT_REPAIR)
    parser.add_argument("directories", nargs="+", metavar="DIRECTORY", help="all log directories of the broker")
    parser.add_argument("--execute", action="store_true", help="make the changes instead of only listing them")
    parser.add_argument("--topic", action="append", default=[], help="repair only this topic (repeatable)")
    parser.add_argument(
        "--accept-metadata-loss",
        action="store_true",
        help="if cluster metadata is lost, reconstruct it from the remaining records and the partition directories",
    )
    parser.add_argument(
        "--jobs", type=int, default=usable_cpu_count(), help="number of worker processes (default: number of CPUs)"
    )
    parser.add_argument("--config", metavar="FILE", help="broker properties file, for the flush and cleanup policies")
    parser.add_argument("--json", action="store_true", help="print one JSON object per line")
    options = parser.parse_args(arguments)
    fs, config = SizeLimitedFileSystem(), load_optional_config(options.config)
    paths = list(dict.fromkeys(map(os.path.abspath, options.directories)))
    if options.execute and os.geteuid() == 0:
        _ensure_owned_by_root(paths)

    def verify(topics: Sequence[str]) -> tuple[LogDirVerifier, VerificationReport]:
        # `force`, because this process holds the locks.
        verifier = LogDirVerifier(fs, paths, config=config, topics=topics, jobs=options.jobs, force=True)
        with ProgressBar("verifying", verifier.total_work) as progress:
            return verifier, verifier.run(progress.advance)

    try:
        with lock_log_dirs(fs, paths):
            changes = replay_journals(fs, paths, ProgressBar) if options.execute else []
            verifier, report = verify(options.topic)
            warn_about_missing_topics(options.topic, report)
            repairer = LogDirRepairer(verifier, report, accept_metadata_loss=options.accept_metadata_loss)
            with ProgressBar("planning") as progress:
                changes += repairer.plan(progress.advance)
            print_changes(changes, as_json=options.json)
            unrepaired = [change for change in changes if change.kind == "unrepaired"]
            if options.execute:
                with ProgressBar("repairing", len(repairer.logs)) as progress:
                    repairer.apply(progress.advance)
                if repairer.logs and not unrepaired:
                    findings = verify([log.context.tp.topic for log in repairer.logs])[1].findings
                    unrepaired = [
                        Change("unrepaired", f.path, f.description, f.position) for f in findings if f.is_error
                    ]
                    print_changes(unrepaired, as_json=options.json)
                    changes = [*changes, *unrepaired]
    except (RepairError, VerificationError) as error:
        raise CommandError(str(error), status=EXIT_CANNOT_REPAIR) from error
    except (OSError, StorageError) as error:
        raise CommandError(f"{error}; fix the cause and run the repair again", status=EXIT_CANNOT_REPAIR) from error
    return print_summary(changes, is_executed=options.execute, as_json=options.json)


def _ensure_owned_by_root(paths: Sequence[str]) -> None:
    """Raise CommandError for another user's log directory. That user's broker could not open root's new files."""
    for path in paths:
        file = os.path.join(path, META_PROPERTIES)
        if os.path.exists(file) and (owner := os.stat(file).st_uid) != 0:
            message = f"{file} belongs to user {owner}; run the repair as that user, for example with `sudo -u`"
            raise CommandError(message, status=EXIT_CANNOT_REPAIR)


def print_summary(changes: Sequence[Change], *, is_executed: bool, as_json: bool) -> int:
    """Print the last line of a report, and return the exit status."""
    unrepaired = [change for change in changes if change.kind == "unrepaired"]
    change_count = len(changes) - len(unrepaired)
    lost_count = sum(len(change.offsets or ()) for change in changes if change.kind == "lost")
    is_pending = change_count and not is_executed
    if as_json:
        counts = {"changes": change_count, "lostOffsets": lost_count, "unrepaired": len(unrepaired)}
        print_json({"type": "summary", "executed": is_executed, **counts})
    else:
        hint = "; this was a dry run, add --execute to make the changes" if is_pending else ""
        print_lines([f"{change_count} changes, {lost_count} lost offsets, {len(unrepaired)} unrepaired{hint}"])
    return EXIT_DAMAGE_REMAINS if unrepaired or is_pending else 0


def print_changes(changes: Sequence[Change], *, as_json: bool) -> None:
    """Print the lines of a report, and flush them."""
    for kind, path, description, position, offsets in changes:
        if as_json:
            bounds = {"firstOffset": offsets[0], "lastOffset": offsets[-1]} if offsets else {}
            print_json({"type": kind, "path": path, "position": position, **bounds, "what": description})
        else:
            location = path if position is None else f"{path}:{position}"
            prefix = f"offsets {offsets[0]}-{offsets[-1]}: " if offsets else ""
            print_lines([f"{kind}: {location}: {prefix}{description}"])
    sys.stdout.flush()  # a repair that is interrupted cannot list the same losses again
