"""`odradek verify`: check the log directories of a stopped broker, or a copy, for corruption.

Prints one line per finding, with one of two severities. An "error" is corrupt or inconsistent data. "info" is
harmless, for example a partial write that the next startup repairs. The command exits with 1 if there are errors and
with 2 if verification could not run; info findings do not affect the exit status.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Sequence

from odradek._platform import usable_cpu_count
from odradek.broker.tools.cli.errors import CommandError
from odradek.broker.tools.cli.options import CommandParser
from odradek.broker.tools.cli.output import print_json, print_lines
from odradek.broker.tools.cli.progress import ProgressBar, format_si
from odradek.broker.tools.offline.readers import SizeLimitedFileSystem
from odradek.broker.tools.offline.verify.verifier import LogDirVerifier, VerificationError, VerificationReport

DESCRIPTION = (
    "Check the log directories of a stopped broker, or a copy of them, for corrupt or inconsistent batches, records, "
    "indexes, snapshots and checkpoints. No files are modified. Pass all of a broker's log directories to enable "
    "cross-directory checks, or a partition directory to check only that partition. Each finding has the severity "
    "'error' (corrupt or inconsistent data) or 'info' (harmless, e.g. a partial write that the next startup "
    "repairs). Exit status: 0 if there are no errors, 1 if there are errors, 2 on a usage error or if a directory is "
    "missing or in use."
)
EXIT_ERRORS_FOUND = 1
EXIT_CANNOT_VERIFY = 2


def run(arguments: Sequence[str]) -> int:
    """Verify the directories and return the exit status. Raise CommandError if they cannot be checked."""
    parser = CommandParser("verify", DESCRIPTION, usage_error_status=EXIT_CANNOT_VERIFY)
    parser.add_argument(
        "directories", nargs="+", metavar="DIRECTORY", help="log directory or partition directory to check"
    )
    parser.add_argument("--topic", action="append", default=[], help="check only this topic (repeatable)")
    parser.add_argument(
        "--jobs", type=int, default=usable_cpu_count(), help="number of worker processes (default: number of CPUs)"
    )
    parser.add_argument(
        "--force",
        action="store_true",
        help="check directories that are in use by a broker; writes in progress may be reported as corruption",
    )
    parser.add_argument("--json", action="store_true", help="print one JSON object per line")
    options = parser.parse_args(arguments)
    start_time_s = time.monotonic()
    try:
        verifier = LogDirVerifier(
            SizeLimitedFileSystem(),
            options.directories,
            topics=options.topic,
            jobs=options.jobs,
            force=options.force,
        )
        with ProgressBar("verifying", verifier.size_bytes) as progress:
            report = verifier.run(progress.advance)
    except VerificationError as error:
        raise CommandError(str(error), status=EXIT_CANNOT_VERIFY) from error
    warn_about_missing_topics(options.topic, report)
    _print_report(report, time.monotonic() - start_time_s, as_json=options.json)
    return EXIT_ERRORS_FOUND if report.error_count else 0


def warn_about_missing_topics(topics: Sequence[str], report: VerificationReport) -> None:
    """Warn about each `--topic` that matched no log, so that a misspelled name does not look like an intact topic."""
    for topic in sorted(set(topics) - {result.tp.topic for result in report.results}):
        sys.stderr.write(f"odradek: warning: no log of topic {topic} was found in these directories\n")


def _print_report(report: VerificationReport, duration_s: float, *, as_json: bool) -> None:
    info_count = len(report.findings) - report.error_count
    stats = {
        "logs": len(report.results),
        "segments": sum(result.segment_count for result in report.results),
        "batches": sum(result.batch_count for result in report.results),
        "records": sum(result.record_count for result in report.results),
        "bytes": sum(result.size_bytes for result in report.results),
    }
    if as_json:
        for finding in report.findings:
            print_json(finding.to_json())
        totals = {"errors": report.error_count, "info": info_count, "seconds": round(duration_s, 3)}
        print_json({"type": "summary", **stats, **totals})
        return
    sys.stdout.reconfigure(errors="backslashreplace")  # type: ignore[union-attr]
    print_lines(finding.format_line() for finding in report.findings)
    counts = ", ".join(f"{count} {name}" for name, count in stats.items())
    rate = format_si(stats["bytes"] / max(duration_s, 1e-3))
    print_lines([f"{counts} in {duration_s:.1f} s ({rate}B/s): {report.error_count} errors, {info_count} info"])
