"""Fuzz targets for the decoders. Each takes bytes, and raises only if it has found a bug.

Targets recompute lengths and checksums, which random mutations would almost never satisfy.
"""

import tempfile
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache, partial
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any

from odradek._properties import MalformedEscape, parse_properties
from odradek.broker.api.telemetry.otlp import MalformedMetricsError, decode_data_points
from odradek.broker.coordinator.group import consumer_protocol
from odradek.broker.coordinator.group import records as group_records
from odradek.broker.coordinator.schema.state import RegistryState
from odradek.broker.coordinator.transaction import records as transaction_records
from odradek.broker.tools.dump.decoders import (
    group_record_types,
    share_state_record_types,
    transaction_record_types,
)
from odradek.broker.tools.verify.verifier import LogDirVerifier
from odradek.config.views import LogConfig
from odradek.protocol.codec.serde import decode, encode_bytes
from odradek.protocol.errors import ProtocolError
from odradek.protocol.headers import RequestHeader, encode_request_header
from odradek.protocol.messages import REQUESTS
from odradek.protocol.records.batch import HEADER_SIZE
from odradek.protocol.records.control import parse_marker
from odradek.protocol.records.crc import crc32c
from odradek.protocol.records.errors import RecordsError
from odradek.protocol.records.legacy import decode_legacy_messages
from odradek.protocol.records.record import iter_records
from odradek.protocol.stored import framing, schema_registry
from odradek.protocol.stored.cluster import RECORDS
from odradek.storage.checkpoints import checkpoint_file, metadata_files
from odradek.storage.compaction.batches import rebuild_batch
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.errors import CorruptCheckpoint, CorruptSnapshot, StorageError
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.log.validator import validate
from odradek.storage.producers.snapshot import decode_snapshot
from odradek.storage.segment.log_file import BatchView
from tests.fuzz.generator import METRICS, MessageGenerator
from tests.fuzz.remote import fuzz_remote, remote_seeds
from tests.fuzz.sasl import fuzz_sasl, sasl_seeds
from tests.fuzz.schemas import fuzz_schema, schema_seeds
from tests.support.formats import batches
from tests.support.sim import compaction, logs
from tests.support.sim.logs import NOW, offset_for_timestamp, offset_of_max_timestamp
from tests.support.sim.rng import SeededRng

_CONFIGS = (
    LogConfig(),
    LogConfig(cleanup_policy=("compact",), max_decompressed_message_bytes=30),
    LogConfig(delivery_mode="scheduled"),
    LogConfig(compression_type="lz4", message_timestamp_type="LogAppendTime"),
)


def _messages(message_type: Any) -> Iterator[tuple[Any, int]]:
    generator = MessageGenerator(Random(0), NOW)
    for version in range(message_type.MIN_VERSION, message_type.MAX_VERSION + 1):
        yield generator.message(message_type, version, 0), version


def fuzz_request(data: bytes) -> None:
    """Decode a request frame as the dispatcher does."""
    frame = memoryview(data)
    with suppress(ProtocolError):
        header = RequestHeader(frame)
        decode(REQUESTS[header.api_key], header.api_version, frame, header.body_position)


def request_seeds() -> Iterator[bytes]:
    for key in REQUESTS:
        for request, version in _messages(REQUESTS[key]):
            yield encode_request_header(key, version, 0, "") + encode_bytes(request, version)


def _seal(batch: bytes) -> bytes:
    if len(batch) < HEADER_SIZE:
        return batch
    return batch[:8] + (len(batch) - 12).to_bytes(4) + batch[12:17] + crc32c(batch[21:]).to_bytes(4) + batch[21:]


def fuzz_batch(data: bytes) -> None:
    """Validate a batch. If it is accepted, it must be readable, and compaction must preserve its records."""
    batch = _seal(data[1:])
    try:
        result = validate(batch, config=_CONFIGS[sum(data[:1]) % len(_CONFIGS)], now_ms=NOW)
    except StorageError:
        return
    stored = bytes(result.buffer or batch)
    records = list(iter_records(stored))
    assert [record.offset for record in records] == list(range(result.header.record_count))
    views = list(BatchView(stored).records(1 << 30))
    rebuilt = rebuild_batch(
        result.header._replace(attributes=result.header.attributes & ~7),
        views[0].data,
        [view.start for view in views],
        new_horizon_ms=NOW if data[0] & 4 else None,
        compression_level=None,
    )
    for before, after in zip(records, iter_records(rebuilt), strict=True):
        assert before == after or (abs(before.timestamp) > 1 << 62 and before[2:] == after[2:])


def batch_seeds() -> Iterator[bytes]:
    generator = MessageGenerator(Random(0), NOW)
    return (bytes([index]) + generator.batch() for index in range(40))


def _from_file(read: Callable[[Any, str], object]) -> Callable[[bytes], object]:
    return lambda data: read(
        SimpleNamespace(read_file=lambda path: data, exists=lambda path: True, file_size=lambda path: len(data)), "path"
    )


_SCHEMA_RECORDS = (
    b'{"keytype":"SCHEMA","subject":"s","version":1}\t{"id":1,"schema":"1","schemaType":"JSON","deleted":true,'
    b'"metadata":{"a":1},"references":[{"name":"n","subject":"s","version":1}]}',
    b'{"keytype":"SCHEMA","subject":"s","version":1}',
    b'{"keytype":"CONFIG","subject":null}\t{"compatibilityLevel":"FULL"}',
    b'{"keytype":"DELETE_SUBJECT","subject":"s"}\t{"version":1}',
    b'{"keytype":"CLEAR_SUBJECT","subject":"s"}\t{}',
    schema_registry.encode_key(schema_registry.MAX_ID_KEY) + b'\t{"maxId":1}',
)


def _replay_schema_records(data: bytes) -> None:
    """Decode and apply records of `_schemas`. Each line has a key, a tab and a value."""
    state = RegistryState("NONE")
    for line in data.split(b"\n"):
        key, _, value = line.partition(b"\t")
        if record := schema_registry.decode_record(key, value):
            for change in state.expand(*record):
                state.apply(*change)


@cache
def _file_decoders() -> list[tuple[Callable[[bytes], object], type[Exception], list[bytes]]]:
    """Return each decoder with its documented exception and valid inputs."""

    def keys(types: tuple[type, type]) -> list[bytes]:
        return [framing.encode_key(key) for key, _ in _messages(types[0])]

    def values(types: tuple[type, type]) -> list[bytes]:
        return [framing.encode_versioned(*value) for value in _messages(types[1])]

    group, transaction = group_record_types(), transaction_record_types()
    legacy = [batches.legacy_message(b"v", magic=magic) for magic in (0, 1)]
    legacy += [
        batches.legacy_message(batches.compress(codec, legacy[magic]), magic=magic, attributes=codec)
        for magic in (0, 1)
        for codec in (1, 2, 3)
    ]
    marker = batches.build([batches.Record(bytes(6), bytes(4))], attributes=batches.CONTROL | batches.TRANSACTIONAL)
    uuid = b"MkU3OEVBNTcwNTJENDM2Qg"
    return [
        (
            framing.decode_metadata_record,
            ProtocolError,
            [framing.encode_metadata_record(*record) for cls in RECORDS.values() for record in _messages(cls)],
        ),
        *[
            (partial(framing.decode_versioned, types[1]), ProtocolError, values(types))
            for types in (*group.values(), *share_state_record_types().values())
        ],
        (group_records.parse_offset_key, ProtocolError, keys(group[1])),
        (partial(group_records.parse_offset_value, record_offset=0), ProtocolError, values(group[1])),
        (group_records.parse_group_key, ProtocolError, keys(group[2])),
        (group_records.parse_group_value, ProtocolError, values(group[2])),
        (transaction_records.parse_key, ProtocolError, keys(transaction[0])),
        (transaction_records.parse_value, ProtocolError, values(transaction[0])),
        (consumer_protocol.parse_subscription, ProtocolError, [b"\0\3" + bytes(20)]),
        (consumer_protocol.parse_assignment, ProtocolError, [bytes(10)]),
        (_replay_schema_records, ValueError, [b"\n".join((_SCHEMA_RECORDS[0], each)) for each in _SCHEMA_RECORDS]),
        (decode_data_points, MalformedMetricsError, [METRICS]),
        (decode_legacy_messages, RecordsError, legacy),
        (lambda data: list(iter_records(_seal(data))), RecordsError, [marker]),
        (lambda data: parse_marker(_seal(data)), RecordsError, [marker]),
        (
            lambda data: decode_snapshot(data[:2] + crc32c(data[2:]).to_bytes(4) + data[2:]),
            CorruptSnapshot,
            [b"\0\1\0\0\0\1" + bytes(46)],
        ),
        (_from_file(checkpoint_file.read_offsets), CorruptCheckpoint, [b"0\n1\ntopic 0 5\n"]),
        (_from_file(checkpoint_file.read_leader_epochs), CorruptCheckpoint, [b"0\n2\n0 0\n1 5\n"]),
        (_from_file(metadata_files.read_partition_metadata), CorruptCheckpoint, [b"version: 0\ntopic_id: " + uuid]),
        (
            _from_file(metadata_files.read_meta_properties),
            CorruptCheckpoint,
            [b"version=1\nnode.id=1\ncluster.id=a\ndirectory.id=" + uuid],
        ),
        (lambda data: list(parse_properties(data.decode("latin-1"))), MalformedEscape, [b"#a\nb=\\u0041\\\n c\nd:e"]),
    ]


def fuzz_file(data: bytes) -> None:
    """Decode a small file or a stored record. The first byte selects the decoder."""
    decoders = _file_decoders()
    decoder, error_type, _ = decoders[sum(data[:1]) % len(decoders)]
    with suppress(error_type):
        decoder(data[1:])


def file_seeds() -> Iterator[bytes]:
    return (bytes([index]) + seed for index, (_, _, seeds) in enumerate(_file_decoders()) for seed in seeds)


_FS = PosixFileSystem()
_CLOCK = SimpleNamespace(now_ms=lambda: NOW, monotonic_ns=lambda: 0)
_RAM_DISK = "/dev/shm" if Path("/dev/shm").is_dir() else None


def _open_log(path: Path, **options: Any) -> PartitionLog:
    config = LogConfig(cleanup_policy=("compact",), index_interval_bytes=1, segment_index_bytes=1024)
    return PartitionLog.open(_FS, _CLOCK, SeededRng(0), str(path), logs.TP, config, **options)


@cache
def _partition_files() -> list[tuple[str, bytes]]:
    with tempfile.TemporaryDirectory() as root:
        log = _open_log(Path(root, "t-0"), topic_id=b"i" * 16)
        for producer_id in (1, 2):
            records = [batches.Record(b"v", b"k", timestamp=NOW + producer_id)]
            log.append(bytearray(batches.build(records * 2)), leader_epoch=0)
            fields = {"producer_id": producer_id, "producer_epoch": 0, "base_sequence": 0}
            log.append(bytearray(batches.build(records, attributes=batches.TRANSACTIONAL, **fields)), leader_epoch=0)
            logs.append_marker(log, producer_id, is_abort=True)
            if producer_id == 1:
                log.roll()
        log.close()
        return [(path.name, path.read_bytes()) for path in sorted(Path(log.path).iterdir())]


def _read(log: PartitionLog, offset: int) -> None:
    region = log.read(offset, max_bytes=100, max_offset=log.high_watermark, min_one_batch=True).region
    if region is not None:
        region.release()


def fuzz_partition(data: bytes) -> None:
    """Replace one file of a partition, then verify, load, read, search and compact it.

    The first byte selects the file, and the second the kind of shutdown and the recovery point.
    """
    files, flags = _partition_files(), sum(data[1:2])
    with tempfile.TemporaryDirectory(dir=_RAM_DISK) as root:
        path = Path(root, "t-0")
        path.mkdir()
        for index, (name, content) in enumerate(files):
            (path / name).write_bytes(data[2:] if index == sum(data[:1]) % len(files) else content)
        LogDirVerifier(_FS, [str(path)]).run()
        try:
            log = _open_log(path, clean=bool(flags & 1), recovery_point=8 if flags & 3 else 0)
        except StorageError:
            return
        end = log.log_end_offset
        for step in (
            partial(log.advance_high_watermark, end),
            *(partial(_read, log, offset) for offset in (0, 3, 6)),
            partial(offset_for_timestamp, log, NOW + 2, max_offset=end),
            partial(offset_of_max_timestamp, log, end),
            partial(compaction.clean, log, _FS, _CLOCK),
            log.close,
        ):
            with suppress(StorageError):
                step()


def partition_seeds() -> Iterator[bytes]:
    return (bytes([index, flags]) + file[1] for index, file in enumerate(_partition_files()) for flags in range(3))


TARGETS = {  # name: (function, seed inputs, inputs per thousand)
    "request": (fuzz_request, request_seeds, 500),
    "sasl": (fuzz_sasl, sasl_seeds, 50),
    "batch": (fuzz_batch, batch_seeds, 150),
    "file": (fuzz_file, file_seeds, 239),
    "remote": (fuzz_remote, remote_seeds, 50),
    "schema": (fuzz_schema, schema_seeds, 10),
    "partition": (fuzz_partition, partition_seeds, 1),
}
