"""`odradek dump-log`: print the contents of log files, like kafka-dump-log.sh.

Text output is identical to Kafka's; `--json` prints JSON Lines. Errors go to standard error. As in Kafka,
inconsistencies such as index mismatches do not affect the exit status. Use `odradek verify` to check integrity.
"""

from __future__ import annotations

import os
import sys
from argparse import Namespace
from collections.abc import Sequence

from odradek.broker.tools.cli.errors import CommandError
from odradek.broker.tools.cli.options import CommandParser
from odradek.broker.tools.cli.progress import ProgressBar
from odradek.broker.tools.dump.decoders import (
    RecordDecoder,
    cluster_metadata_decoder,
    offsets_decoder,
    raw_decoder,
    remote_log_metadata_decoder,
    share_group_state_decoder,
    transaction_log_decoder,
)
from odradek.broker.tools.dump.dumper import DumpOptions, dump_files
from odradek.broker.tools.dump.printers import DumpPrinter, JsonPrinter, TextPrinter
from odradek.broker.tools.files import SizeLimitedFileSystem

DESCRIPTION = (
    "Print the contents of files in a log directory: .log, .index, .timeindex, .txnindex, .snapshot, .checkpoint, "
    "offset and leader epoch checkpoints, meta.properties, partition.metadata and quorum-state."
)
STRING_DECODER_CLASS = "org.apache.kafka.tools.api.StringDecoder"
_SUPPORTED_DECODER_CLASSES = (STRING_DECODER_CLASS, "kafka.serializer.StringDecoder")
_MAX_INT32 = (1 << 31) - 1
_INTERNAL_TOPIC_DECODERS: tuple[tuple[str, RecordDecoder], ...] = (
    ("offsets_decoder", offsets_decoder),
    ("transaction_log_decoder", transaction_log_decoder),
    ("cluster_metadata_decoder", cluster_metadata_decoder),
    ("remote_log_metadata_decoder", remote_log_metadata_decoder),
    ("share_group_state_decoder", share_group_state_decoder),
)


def run(arguments: Sequence[str]) -> int:
    """Dump the files. Return 1 if any file could not be read completely."""
    options = _build_parser().parse_args(arguments)
    paths = [path for path in options.files.split(",") if path]
    dump_options = DumpOptions(
        decoder=_select_decoder(options),
        deep_iteration=options.deep_iteration,
        verify_index_only=options.verify_index_only,
        index_sanity_check=options.index_sanity_check,
        max_bytes=None if options.max_bytes == _MAX_INT32 else options.max_bytes,
    )
    if hasattr(sys.stdout, "reconfigure"):
        sys.stdout.reconfigure(encoding="utf-8")
    with ProgressBar("reading", _total_size_bytes(paths)) as progress:
        on_progress = _ignore_progress if sys.stdout.isatty() else progress.advance
        succeeded = dump_files(SizeLimitedFileSystem(), _create_printer(options), paths, dump_options, on_progress)
    return 0 if succeeded else 1


def _build_parser() -> CommandParser:
    parser = CommandParser("dump-log", DESCRIPTION)
    parser.add_argument("--files", required=True, help="comma-separated list of files to dump")
    parser.add_argument(
        "--print-data-log", action="store_true", help="print record keys and values (implies --deep-iteration)"
    )
    parser.add_argument("--deep-iteration", action="store_true", help="print individual records as well as batches")
    parser.add_argument(
        "--verify-index-only", action="store_true", help="verify indexes against the log without printing their entries"
    )
    parser.add_argument(
        "--index-sanity-check",
        action="store_true",
        help="run only the index sanity check that the broker performs at startup",
    )
    parser.add_argument(
        "--skip-record-metadata", action="store_true", help="omit record metadata when printing records"
    )
    parser.add_argument(
        "--max-bytes", type=int, default=_MAX_INT32, help="maximum number of bytes to read from each .log file"
    )
    parser.add_argument("--max-message-size", type=int, help="ignored; accepted for compatibility")
    parser.add_argument("--offsets-decoder", action="store_true", help="decode __consumer_offsets records")
    parser.add_argument("--transaction-log-decoder", action="store_true", help="decode __transaction_state records")
    parser.add_argument("--share-group-state-decoder", action="store_true", help="decode __share_group_state records")
    parser.add_argument("--cluster-metadata-decoder", action="store_true", help="decode __cluster_metadata records")
    parser.add_argument(
        "--remote-log-metadata-decoder", action="store_true", help="decode __remote_log_metadata records"
    )
    for name in ("--key-decoder-class", "--value-decoder-class"):
        parser.add_argument(
            name,
            nargs="?",
            const=STRING_DECODER_CLASS,
            help=f"decoder class; must be {' or '.join(_SUPPORTED_DECODER_CLASSES)}",
        )
    parser.add_argument("--json", action="store_true", help="print one JSON object per line")
    return parser


def _select_decoder(options: Namespace) -> RecordDecoder | None:
    for name in (options.key_decoder_class, options.value_decoder_class):
        if name is not None and name not in _SUPPORTED_DECODER_CLASSES:
            raise CommandError(
                f"unsupported decoder {name}: Java classes cannot be loaded; use --json for Base64 output"
            )
    for name, decoder in _INTERNAL_TOPIC_DECODERS:
        if getattr(options, name):
            return decoder
    print_contents = options.print_data_log or options.key_decoder_class or options.value_decoder_class
    return raw_decoder if print_contents else None


def _create_printer(options: Namespace) -> DumpPrinter:
    if options.json:
        return JsonPrinter(sys.stdout, sys.stderr)
    return TextPrinter(sys.stdout, sys.stderr, skip_record_metadata=options.skip_record_metadata)


def _total_size_bytes(paths: Sequence[str]) -> int:
    return sum(os.path.getsize(path) for path in paths if os.path.isfile(path))


def _ignore_progress(count: int) -> None:
    """Discard a progress update. No progress bar is needed when the dump itself is printed to a terminal."""
