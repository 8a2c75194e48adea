"""`odradek consume`: write records to standard output, like kafka-console-consumer.sh.

Records are formatted as by Kafka's DefaultMessageFormatter, or as JSON Lines. With `--group`, the command joins the
group and commits the offsets of the records it has written. Ctrl-C and SIGTERM trigger a graceful shutdown.

The default isolation level is read_committed with `--json`, `--exit-at-end` or a positional topic, so that a copy never
commits aborted records. A command line that Kafka's script accepts keeps Kafka's default.
"""

from __future__ import annotations

import gc
import signal
import struct
import sys
import time
import uuid
from argparse import Namespace
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import chain, compress, islice, repeat
from operator import itemgetter
from typing import TYPE_CHECKING, Any, NamedTuple

from odradek._json import parse_json
from odradek.broker.admin.parsing import parse_integer, parse_time_ms
from odradek.broker.client.client import ClusterClient
from odradek.broker.client.cluster import TopicPartition
from odradek.broker.client.config import ClientConfig
from odradek.broker.client.consumer import (
    CompletedFetch,
    ConsumerBatch,
    ManualAssignment,
    MembershipManager,
    PartitionSource,
    SimpleConsumer,
    StartPosition,
    TopicSubscription,
    parse_reset_strategy,
)
from odradek.broker.client.errors import ClientError
from odradek.broker.client.offsets import list_offsets
from odradek.broker.client.record_json import DATA_FIELDS, TIMESTAMP_TYPE_NAMES, format_json
from odradek.broker.client.requests import READ_COMMITTED, READ_UNCOMMITTED
from odradek.broker.schemas.formats.framing import Encoded, find_schema
from odradek.broker.tools.cli.client_options import (
    add_connection_options,
    as_option_type,
    load_command_properties,
    open_client,
    read_property_file,
)
from odradek.broker.tools.cli.errors import CommandError
from odradek.broker.tools.cli.filter_options import MessageFilter, add_filter_options, create_filter
from odradek.broker.tools.cli.options import CommandParser, has_option, parse_key_values, parse_non_negative_int
from odradek.broker.tools.cli.output import format_names, print_warning, write_stdout_bytes
from odradek.broker.tools.cli.schema_options import add_registry_option, format_reason, open_codec
from odradek.config.regex import InvalidRegularExpression, compile_pattern, quote_names
from odradek.protocol.messages.list_offsets import EARLIEST, LATEST
from odradek.protocol.records.batch import NO_TIMESTAMP
from odradek.protocol.records.schema_id import guess_schema_id

if TYPE_CHECKING:
    from odradek.broker.schemas.blocking import SchemaCodec
    from odradek.broker.schemas.formats.model import SchemaError

Deserializer = Callable[[bytes], bytes]
Formatter = Callable[[ConsumerBatch], bytes]

NOT_PRESENT = b"NOT_PRESENT"
"""Printed for an unknown leader epoch. Also printed for the delivery count, which only share groups have."""
PRINTABLE_FIELDS = ("timestamp", "partition", "offset", "delivery", "epoch", "headers", "key", "value")
FORMATTER_DEFAULTS = {"key.separator": "\t", "line.separator": "\n", "headers.separator": ",", "null.literal": "null"}
DESERIALIZER_PROPERTIES = ("key.deserializer", "value.deserializer", "headers.deserializer")

ISOLATION_LEVELS = {"read_uncommitted": READ_UNCOMMITTED, "read_committed": READ_COMMITTED}
NAMED_OFFSETS = {
    **dict.fromkeys(("earliest", "beginning", "start", "oldest"), EARLIEST),
    **dict.fromkeys(("latest", "end", "newest"), LATEST),
}
MAX_INT64 = (1 << 63) - 1
DEFAULT_FORMATTER = "DefaultMessageFormatter"
NO_OP_FORMATTER = "NoOpMessageFormatter"

POLL_TIMEOUT_S = 0.5
GC_THRESHOLD = 200_000


class DeserializationError(Exception):
    """A key, value or header could not be deserialized."""


def _numeric_deserializer(struct_format: str) -> Deserializer:
    codec = struct.Struct(struct_format)

    def deserialize(data: bytes) -> bytes:
        try:
            (number,) = codec.unpack(data)
        except struct.error:
            raise DeserializationError(f"Size of data received is not {codec.size}") from None
        return str(number).encode()

    return deserialize


def _identity(data: bytes) -> bytes:
    return data


def _deserialize_uuid(data: bytes) -> bytes:
    try:
        return str(uuid.UUID(data.decode())).encode()
    except ValueError:
        raise DeserializationError("Error parsing data into UUID") from None


def _deserialize_boolean(data: bytes) -> bytes:
    if data not in (b"\x00", b"\x01"):
        raise DeserializationError("Unexpected byte received by BooleanDeserializer")
    return b"true" if data == b"\x01" else b"false"


BUILTIN_DESERIALIZERS: Mapping[str, Deserializer] = {
    "StringDeserializer": _identity,
    "ByteArrayDeserializer": _identity,
    "BytesDeserializer": _identity,
    "ShortDeserializer": _numeric_deserializer(">h"),
    "IntegerDeserializer": _numeric_deserializer(">i"),
    "LongDeserializer": _numeric_deserializer(">q"),
    "FloatDeserializer": _numeric_deserializer(">f"),
    "DoubleDeserializer": _numeric_deserializer(">d"),
    "UUIDDeserializer": _deserialize_uuid,
    "BooleanDeserializer": _deserialize_boolean,
}
"""Kafka's deserializers by simple class name.

ByteArrayDeserializer prints the bytes themselves, whereas Kafka's tool prints a Java reference like `[B@1b6d3586`.
"""


class DefaultMessageFormatter:
    """Formats the selected fields of a record, joined by a separator.

    Args:
        properties: Formatter properties. Unknown keys are ignored, as in Kafka.

    Raises:
        CommandError: A deserializer class is unknown.
    """

    def __init__(self, properties: Mapping[str, str]) -> None:

        print_flags = {name: properties.get(f"print.{name}") for name in PRINTABLE_FIELDS}
        self._fields = [
            name
            for name in PRINTABLE_FIELDS
            if (name == "value" if print_flags[name] is None else str(print_flags[name]).strip().lower() == "true")
        ]
        literals = {name: properties.get(name, text).encode() for name, text in FORMATTER_DEFAULTS.items()}
        self._field_separator, self._line_separator = literals["key.separator"], literals["line.separator"]
        self._header_separator, self._null_literal = literals["headers.separator"], literals["null.literal"]
        self.raw_fields = [
            name for name in DATA_FIELDS if name in self._fields and f"{name}.deserializer" not in properties
        ]
        """The fields that are printed without a deserializer."""
        self._deserializers = {
            name: get_deserializer(properties[name]) for name in DESERIALIZER_PROPERTIES if name in properties
        }

    def __call__(self, batch: ConsumerBatch, **decoded: list[bytes | None]) -> bytes:
        """Return the output lines for the records, or raise DeserializationError.

        Args:
            **decoded: Replaces the `key` or the `value` of each record.
        """
        if not (self._fields and batch.views):
            return b""
        columns = [
            self._deserialize(f"{name}.deserializer", decoded.get(name) or batch.list_data(name))
            if name in DATA_FIELDS
            else getattr(self, f"_format_{name}")(batch)
            for name in self._fields
        ]
        lines = columns[0] if len(columns) == 1 else map(self._field_separator.join, zip(*columns, strict=True))
        return self._line_separator.join([*lines, b""])

    def _format_timestamp(self, batch: ConsumerBatch) -> list[bytes]:
        template = f"{TIMESTAMP_TYPE_NAMES[batch.batch_headers[0].timestamp_type]}:%d".encode()
        return [b"NO_TIMESTAMP" if ms == NO_TIMESTAMP else template % ms for _, ms, _, _, _ in batch.list_fields()]

    def _format_partition(self, batch: ConsumerBatch) -> list[bytes]:
        return [b"Partition:%d" % batch.partition.partition] * len(batch.views)

    def _format_offset(self, batch: ConsumerBatch) -> list[bytes]:
        return [b"Offset:%d" % batch.get_offset(index) for index in range(len(batch.views))]

    def _format_delivery(self, batch: ConsumerBatch) -> list[bytes]:
        return [b"Delivery:" + NOT_PRESENT] * len(batch.views)

    def _format_epoch(self, batch: ConsumerBatch) -> list[bytes]:
        epoch = batch.batch_headers[0].partition_leader_epoch
        return [b"Epoch:" + (NOT_PRESENT if epoch < 0 else b"%d" % epoch)] * len(batch.views)

    def _format_headers(self, batch: ConsumerBatch) -> list[bytes]:
        header_lists = batch.list_headers()
        pairs = list(chain.from_iterable(header_lists))
        names = [name.encode(errors="surrogateescape") for name, _ in pairs]
        values = self._deserialize("headers.deserializer", [value for _, value in pairs])
        texts = map(b":".join, zip(names, values, strict=True))
        return [
            self._header_separator.join(islice(texts, len(each))) if each else b"NO_HEADERS" for each in header_lists
        ]

    def _deserialize(self, deserializer_property: str, items: list[bytes | None]) -> list[bytes]:
        deserialize, null = self._deserializers.get(deserializer_property), self._null_literal
        return [null if data is None else deserialize(data) if deserialize else data for data in items]


def format_no_op(batch: ConsumerBatch) -> bytes:
    """Return no output, like Kafka's NoOpMessageFormatter."""
    return b""


def get_deserializer(class_name: str) -> Deserializer:
    """Look up a deserializer by Java class name, raising CommandError if it is unknown."""
    deserializer = BUILTIN_DESERIALIZERS.get(class_name.rpartition(".")[2])
    if deserializer is None:
        raise CommandError(
            f"Unknown deserializer {class_name[:120]}: expected one of {', '.join(BUILTIN_DESERIALIZERS)}"
        )
    return deserializer


class DecodedField(NamedTuple):
    """For each record of a batch, the result of `find_schema` and of `SchemaCodec.decode` for its key or its value."""

    items: list[Encoded | None]
    results: list[bytes | SchemaError | None]


class DecodedBatch(NamedTuple):
    """Records with their decoded "key" and "value". A field that was not decoded is missing."""

    batch: ConsumerBatch
    fields: dict[str, DecodedField]

    def select(self, select_from: Callable[[list[Any]], list[Any]]) -> DecodedBatch:
        """Return some of the records, given a function that selects them from a list."""
        fields = {
            name: DecodedField(select_from(field.items), select_from(field.results))
            for name, field in self.fields.items()
        }
        return DecodedBatch(self.batch.select(select_from), fields)


def decode_batches(batches: Sequence[DecodedBatch], fields: Sequence[str], codec: SchemaCodec) -> None:
    """Decode fields of all batches together, because each schema costs an exchange with the schema process.

    Raises:
        SchemaError: See `SchemaCodec.decode`.
    """
    columns = [(each, field) for each in batches for field in fields]
    items = [
        list(map(find_schema, repeat(field), each.batch.list_data(field), each.batch.list_headers()))
        for each, field in columns
    ]
    results = iter(codec.decode(list(chain.from_iterable(items))))
    for (each, field), column in zip(columns, items, strict=True):
        each.fields[field] = DecodedField(column, list(islice(results, len(column))))


def format_decoded(formatter: Formatter, decoded: DecodedBatch) -> bytes:
    """Format records with their decoded fields as JSON. An undecodable field is left as it is."""
    batch = decoded.batch
    fields = {name: decoded.fields[name] for name in _list_printed_fields(formatter) if name in decoded.fields}
    if fields and formatter is format_json:
        overrides: list[dict[str, object]] = [{} for _ in batch.views]
        for name, field in fields.items():
            for members, item, result in zip(overrides, *field, strict=True):
                if item and isinstance(result, bytes):
                    members[name], members[f"{name}SchemaId"] = parse_json(result), item.schema_id
                elif result is not None:
                    members[f"{name}Error"] = format_reason(result)
        return format_json(batch, overrides)
    if not isinstance(formatter, DefaultMessageFormatter):
        return formatter(batch)
    columns: dict[str, list[bytes | None]] = {}
    for name, field in fields.items():
        pairs = zip(field.results, batch.list_data(name), strict=True)
        columns[name] = [result if isinstance(result, bytes) else stored for result, stored in pairs]
    return formatter(batch, **columns)


def _list_printed_fields(formatter: Formatter) -> Sequence[str]:
    """Return the fields that are printed as decoded, if they have a schema."""
    return formatter.raw_fields if isinstance(formatter, DefaultMessageFormatter) else DATA_FIELDS


def _report_undecodable(formatter: Formatter, decoded: DecodedBatch) -> None:
    failures = [
        (index, name, result)
        for name in _list_printed_fields(formatter)
        if name in decoded.fields
        for index, result in enumerate(decoded.fields[name].results)
        if isinstance(result, Exception)
    ]
    for index, name, error in sorted(failures, key=lambda failure: failure[0]):
        location = f"{decoded.batch.partition} at offset {decoded.batch.get_offset(index)}"
        print(f"odradek: cannot decode the {name} in {location}: {format_reason(error)}", file=sys.stderr)


class ConsoleConsumerConfig(NamedTuple):
    """Consumer configuration resolved from options and properties."""

    group_id: str | None
    start_position: StartPosition
    isolation_level: int
    auto_commit: bool
    formatter: Formatter
    properties: Mapping[str, str]
    filter: MessageFilter | None = None


def build_parser() -> CommandParser:
    """Build the argument parser."""
    parser = CommandParser("consume", "Consume records from topics and write them to standard output.")
    add_connection_options(parser, "--consumer-config", "--consumer.config", property_aliases=("--consumer-property",))
    add = parser.add_argument
    add(
        "--topic",
        metavar="TOPIC",
        help="topic to consume from; unlike a positional TOPIC, starts at the end by default",
    )
    add(
        "--include",
        type=quote_names,
        metavar="REGEX",
        help="consume from all topics that match this regular expression (RE2 syntax); a topic name is literal",
    )
    add("--partition", type=int, metavar="PARTITION", help="partition to consume from")
    add(
        "--offset",
        "-o",
        metavar="OFFSET",
        help="'earliest', 'latest', an offset, or -N for the last N records of each partition",
    )
    add("--last", type=int, metavar="N", help="start with the N newest records of all partitions together")
    add(
        "--since",
        type=as_option_type(lambda text: parse_time_ms(text, now_ms=time.time_ns() // 1_000_000)),
        metavar="TIME",
        help="start at an age such as 15m, an ISO 8601 time (UTC), or epoch seconds or milliseconds",
    )
    add("--exit-at-end", "-e", action="store_true", help="exit at the current end; starts at the beginning by default")
    add("--from-beginning", action="store_true", help="start at the earliest offset if there is no committed offset")
    add("--max-messages", "-n", type=int, metavar="N", help="exit after consuming N records")
    add("--timeout-ms", type=int, metavar="MS", help="exit if no record arrives for MS milliseconds")
    add("--group", metavar="GROUP", help="consumer group to join and commit offsets for")
    add(
        "--isolation-level",
        choices=ISOLATION_LEVELS,
        help="read_committed excludes open and aborted transactions, and is the default with --json, -e or a "
        "positional TOPIC",
    )
    add(
        "--formatter",
        default=DEFAULT_FORMATTER,
        metavar="CLASS",
        help="message formatter: DefaultMessageFormatter (default) or NoOpMessageFormatter",
    )
    add(
        "--formatter-property",
        "--property",
        action="append",
        default=[],
        metavar="KEY=VALUE",
        help="formatter property, e.g. print.key, print.timestamp, print.offset or key.separator (repeatable)",
    )
    add("--formatter-config", metavar="FILE", help="formatter properties file")
    add("--key-deserializer", metavar="CLASS", help="deserializer for keys, e.g. LongDeserializer")
    add("--value-deserializer", metavar="CLASS", help="deserializer for values, e.g. StringDeserializer")
    add(
        "--skip-message-on-error",
        action="store_true",
        help="skip records that cannot be deserialized instead of exiting",
    )
    add_filter_options(parser)
    add_registry_option(parser, "print keys and values that have a schema id of this registry as JSON")
    parser.accept_positionals(name_option="topic")
    return parser


def parse_options(arguments: Sequence[str]) -> tuple[Namespace, ConsoleConsumerConfig]:
    """Parse and validate the arguments, raising CommandError if they are invalid."""
    parser = build_parser()
    options = parser.parse_args(arguments)
    if options.max_messages == -1:  # unlimited, as in Kafka
        options.max_messages = None
    properties = load_command_properties(options)
    group_id = _resolve_group_id(parser, options, properties)
    _validate_options(parser, options, group_id)
    config = ConsoleConsumerConfig(
        group_id,
        _resolve_start_position(parser, options, properties),
        _resolve_isolation_level(options, properties),
        properties.get("enable.auto.commit", "true").strip().lower() == "true",
        _create_formatter(options),
        properties,
        create_filter(options),
    )
    return options, config


def _validate_options(parser: CommandParser, options: Namespace, group_id: str | None) -> None:
    if (options.topic is None) == (options.include is None):
        parser.error("Exactly one of the following arguments is required: --topic, --include")
    if options.partition is not None and options.topic is None:
        parser.error("The topic is required when partition is specified")
    starts = [name for name in ("from-beginning", "offset", "last", "since") if has_option(options, name)]
    if len(starts) > 1:
        parser.error(f"Options {starts[0]} and {starts[1]} cannot be specified together")
    if options.partition is not None and group_id is not None:
        parser.error("Options group and partition cannot be specified together")
    if group_id is not None and starts and not options.from_beginning and options.offset not in NAMED_OFFSETS:
        parser.error(f"Options group and {starts[0]} cannot be specified together; use `odradek groups reset-offsets`")


def _resolve_group_id(parser: CommandParser, options: Namespace, properties: Mapping[str, str]) -> str | None:
    group_ids = {name for name in (options.group, properties.get("group.id")) if name is not None}
    if len(group_ids) > 1:
        parser.error(f"The group ids provided in different places do not match: {', '.join(sorted(group_ids))}")
    return group_ids.pop() if group_ids else None


def _resolve_start_position(parser: CommandParser, options: Namespace, properties: Mapping[str, str]) -> StartPosition:
    if options.since is not None:
        return StartPosition(EARLIEST, timestamp_ms=options.since)
    if options.last is not None:
        count = min(abs(options.last), MAX_INT64)
        return StartPosition(EARLIEST, last_per_partition=count, last_total=count)
    if options.offset is not None and options.offset not in NAMED_OFFSETS:
        text = options.offset.removeprefix("-")
        number = parse_non_negative_int(text) if text.isdecimal() else parse_integer(text)
        if number is None or number < 0:
            parser.error(
                f"The provided offset value '{options.offset}' is incorrect. Valid values are 'earliest', 'latest',"
                " or a number. Use --since to start at a time, and -e to stop at the end"
            )
        if options.offset.startswith("-"):
            return StartPosition(EARLIEST, last_per_partition=min(number, MAX_INT64))
        return StartPosition(EARLIEST, number)
    if options.offset is not None:
        return StartPosition(NAMED_OFFSETS[options.offset])
    reset_strategy = properties.get("auto.offset.reset")
    if reset_strategy is None:
        is_from_beginning = options.from_beginning or options.exit_at_end or options.positional_names
        return StartPosition(EARLIEST if is_from_beginning else LATEST)
    if options.from_beginning and reset_strategy != "earliest":
        parser.error(f"Can't simultaneously specify --from-beginning and 'auto.offset.reset={reset_strategy}'")
    try:
        return StartPosition(parse_reset_strategy(reset_strategy))
    except ClientError as error:
        raise CommandError(error.message) from error


def _resolve_isolation_level(options: Namespace, properties: Mapping[str, str]) -> int:
    default = (
        "read_committed" if options.json or options.exit_at_end or options.positional_names else "read_uncommitted"
    )
    name = options.isolation_level or properties.get("isolation.level", default)
    if name not in ISOLATION_LEVELS:
        raise CommandError(
            f"Invalid value {name[:80]} for configuration isolation.level: expected {' or '.join(ISOLATION_LEVELS)}"
        )
    return ISOLATION_LEVELS[name]


def _create_formatter(options: Namespace) -> Formatter:
    if options.json:
        return format_json
    formatter_class = options.formatter.rpartition(".")[2]
    if formatter_class == NO_OP_FORMATTER:
        return format_no_op
    if formatter_class != DEFAULT_FORMATTER:
        raise CommandError(
            f"Unknown formatter {options.formatter[:120]}: expected {DEFAULT_FORMATTER} or {NO_OP_FORMATTER};"
            " use `odradek dump-log` to inspect internal topics"
        )
    properties = {
        **read_property_file(options.formatter_config, trim=False),
        **parse_key_values("--formatter-property", options.formatter_property),
    }
    for name in ("key", "value"):
        deserializer_class = getattr(options, f"{name}_deserializer")
        if deserializer_class is not None:
            properties[f"{name}.deserializer"] = deserializer_class
    return DefaultMessageFormatter(properties)


def run(arguments: Sequence[str]) -> int:
    """Run the command and return its exit status."""
    options, config = parse_options(arguments)
    with (
        ShutdownSignalHandler() as shutdown,
        _defer_garbage_collection(),
        open_client(options, ClientConfig(client_id="console-consumer"), config.properties) as client,
        open_codec(options.schema_registry, config.properties) as codec,
    ):
        counter = MessageCounter()
        try:
            _consume(_create_consumer(client, options, config), options, config, counter, shutdown, codec)
        finally:
            print(f"Processed a total of {counter.processed_count} messages", file=sys.stderr)
        return shutdown.exit_status


@contextmanager
def _defer_garbage_collection() -> Iterator[None]:
    """Keep the collector from scanning the records of each poll, which are freed without it."""
    thresholds = gc.get_threshold()
    gc.set_threshold(GC_THRESHOLD)
    try:
        yield
    finally:
        gc.set_threshold(*thresholds)


class ShutdownSignalHandler:
    """Context manager that handles SIGINT and SIGTERM.

    The first signal only sets `exit_status`, which the consume loop checks between polls. The loop therefore finishes
    printing before it stops, and the committed offsets match the output. A second signal exits immediately.
    """

    def __init__(self) -> None:
        self.exit_status = 0  # 128 + signal number after the first signal
        self._previous_handlers: dict[signal.Signals, Any] = {}

    def __enter__(self) -> ShutdownSignalHandler:
        self._previous_handlers = {
            signum: signal.signal(signum, self._on_signal) for signum in (signal.SIGINT, signal.SIGTERM)
        }
        return self

    def __exit__(self, *_: object) -> None:
        for signum, handler in self._previous_handlers.items():
            signal.signal(signum, handler)

    def _on_signal(self, signum: int, _: object) -> None:
        if self.exit_status:
            raise SystemExit(self.exit_status)
        self.exit_status = 128 + signum


class MessageCounter:
    """Counts the records that were printed, or skipped because of --skip-message-on-error."""

    def __init__(self) -> None:
        self.processed_count = 0


def _consume(
    consumer: SimpleConsumer,
    options: Namespace,
    config: ConsoleConsumerConfig,
    counter: MessageCounter,
    shutdown: ShutdownSignalHandler,
    codec: SchemaCodec | None,
) -> None:
    idle_since_s = time.monotonic()
    timeout_s = None if options.timeout_ms is None else options.timeout_ms / 1000
    may_suggest_registry = bool(options.positional_names) and not (codec or options.json)
    precondition = config.filter.get_precondition() if config.filter and not codec else None
    poll_timeout_s = POLL_TIMEOUT_S if timeout_s is None else min(POLL_TIMEOUT_S, timeout_s)
    try:
        while not (shutdown.exit_status or consumer.is_finished()) and (
            options.max_messages is None or counter.processed_count < options.max_messages
        ):
            if results := consumer.poll(poll_timeout_s, None if may_suggest_registry else precondition):
                if may_suggest_registry and guess_schema_id(results[0].batches[0].views[0].value() or b""):
                    print("odradek: these values seem to have a schema; add --schema-registry URL", file=sys.stderr)
                may_suggest_registry = False
                remaining = None if options.max_messages is None else options.max_messages - counter.processed_count
                _process(results, config, codec, remaining, options.skip_message_on_error, consumer, counter)
                del results  # frees the records before the next ones are decoded
                idle_since_s = time.monotonic()
            elif timeout_s is not None and time.monotonic() - idle_since_s >= timeout_s:
                return
        if consumer.is_surplus_member:
            print_warning(f"other members of group {config.group_id} own all partitions")
    finally:
        consumer.close()


def _process(
    results: Sequence[CompletedFetch],
    config: ConsoleConsumerConfig,
    codec: SchemaCodec | None,
    max_count: int | None,
    skip_errors: bool,
    consumer: SimpleConsumer,
    counter: MessageCounter,
) -> None:
    """Write the matching records of a poll, and mark them as processed only after they were flushed to stdout."""
    batches = _select_records(results, config, codec, max_count)
    processed: list[ConsumerBatch] = []
    failure: CommandError | None = None
    pending = [each for each in reversed(batches) if each.batch.views]
    while pending and failure is None:
        each = pending.pop()
        try:
            write_stdout_bytes(format_decoded(config.formatter, each))
        except DeserializationError as error:
            if (count := len(each.batch.views)) > 1:  # find out which records fail
                pending += [each.select(itemgetter(slice(i, i + 1))) for i in reversed(range(count))]
                continue
            location = f"{each.batch.partition} at offset {each.batch.get_offset(0)}"
            reason = f"cannot deserialize record in {location}: {error}"
            if not skip_errors:
                failure = CommandError(reason)
                break
            print(f"odradek: {reason}", file=sys.stderr)
        _report_undecodable(config.formatter, each)
        processed.append(each.batch)
    count = sum(len(batch.views) for batch in processed)
    counter.processed_count += count
    last_offsets = {batch.partition: batch.get_offset(-1) for batch in processed}
    is_complete = failure is None and count != max_count  # includes the records after the last match
    for result in results:
        last_offset = last_offsets.get(result.partition)
        if is_complete or (not config.filter and last_offset == result.batches[-1].get_offset(-1)):
            consumer.mark_processed(result.partition, result.next_offset)
        elif last_offset is not None:
            consumer.mark_processed(result.partition, last_offset + 1)
    if failure is not None:
        raise failure


def _select_records(
    results: Sequence[CompletedFetch], config: ConsoleConsumerConfig, codec: SchemaCodec | None, max_count: int | None
) -> list[DecodedBatch]:
    """Filter, limit and decode the records of a poll. Without a filter, only the printed fields are decoded."""
    batches = [DecodedBatch(batch, {}) for result in results for batch in result.batches]
    if config.filter and codec:
        decode_batches(batches, DATA_FIELDS, codec)
    for index, each in enumerate(batches):
        if config.filter:
            matches = config.filter.match(each.batch, *(field.results for field in each.fields.values()))
            each = each.select(partial(_keep, matches))
        if max_count is not None:
            each = each.select(itemgetter(slice(max_count)))
            max_count -= len(each.batch.views)
        batches[index] = each
    if codec and not config.filter:
        decode_batches(batches, _list_printed_fields(config.formatter), codec)
    return batches


def _keep(matches: list[bool], items: list[Any]) -> list[Any]:
    return list(compress(items, matches))


def _create_consumer(client: ClusterClient, options: Namespace, config: ConsoleConsumerConfig) -> SimpleConsumer:
    if options.topic is not None and (options.exit_at_end or options.positional_names):
        _require_partition(client, options.topic, options.partition or 0)
    kwargs: dict[str, Any] = {
        "stop_at_end": options.exit_at_end,
        "isolation_level": config.isolation_level,
        "auto_commit": config.auto_commit,
        "prefetches": options.max_messages is None,
        "on_disconnect": lambda failure: print(f"odradek: {failure.message}; retrying", file=sys.stderr),
    }
    if options.exit_at_end and config.isolation_level == READ_COMMITTED:
        _report_open_transactions(client, _create_partition_source(client, options).poll_assignment() or [])
    if config.group_id is not None:
        kwargs["membership"] = MembershipManager(client, config.group_id, topic=options.topic, regex=options.include)
    return SimpleConsumer(client, _create_partition_source(client, options), config.start_position, **kwargs)


def _create_partition_source(client: ClusterClient, options: Namespace) -> PartitionSource:
    if options.partition is not None:
        return ManualAssignment(TopicPartition(options.topic, options.partition))
    return TopicSubscription(client, options.topic, _compile_topic_filter(options.include))


def _report_open_transactions(client: ClusterClient, partitions: list[TopicPartition]) -> None:
    """Name the partitions in which --exit-at-end stops at an open transaction, which also hides later records."""
    # The high watermarks come first, so that new records are not mistaken for a transaction.
    ends = list_offsets(client, partitions, LATEST, wait_if_offline=False)
    stable = list_offsets(client, partitions, LATEST, isolation_level=READ_COMMITTED, wait_if_offline=False)
    blocked = [
        f"{partition} at offset {offset}"
        for partition, (error, offset) in sorted(stable.items())
        if error is None and offset is not None and offset < (ends[partition][1] or 0)
    ]
    if blocked:
        print_warning(f"the output ends at an open transaction in {format_names(blocked, 5)}, before any later records")


def _require_partition(client: ClusterClient, topic: str, partition: int) -> None:
    """Report a mistyped topic or partition, instead of creating the topic or waiting for it."""
    cluster = client.fetch_metadata([topic])
    if not (partitions := cluster.partitions_for_topic(topic)):
        raise cluster.authorization_error(topic) or CommandError(f"Topic {topic} does not exist")
    if TopicPartition(topic, partition) not in partitions:
        raise CommandError(f"Topic {topic} has no partition {partition}")


def _compile_topic_filter(expression: str | None) -> Callable[[str], bool]:
    if expression is None:
        return lambda name: False
    try:
        pattern = compile_pattern(expression)
    except InvalidRegularExpression as error:
        raise CommandError(f"Invalid regular expression {expression[:80]!r}: {error}") from error
    return lambda name: pattern.fullmatch(name) is not None
