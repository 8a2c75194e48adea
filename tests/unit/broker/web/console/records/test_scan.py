"""The record scanner returns every matching record exactly once and in order, whatever the shape of the log."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Iterable
from typing import Any
from unittest import mock

import pytest

from odradek.broker.schemas.formats.framing import add_header
from odradek.broker.schemas.interfaces import RestRequest, RestResponse
from odradek.broker.web.console import schema_access
from odradek.broker.web.console.client import QuotaExceeded
from odradek.broker.web.console.records import decoding, pages, scan
from odradek.broker.web.console.records.query import RecordFilter, RecordQuery
from odradek.broker.web.console.records.scan import PAGE_SIZE, OffsetRange, RecordRow, RecordScanner, ScanState
from odradek.broker.web.server import HttpUser
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.fetch import PartitionData
from odradek.protocol.messages.list_offsets import EARLIEST, MAX_TIMESTAMP
from tests.support.faults.bombs import build_bomb
from tests.support.formats import batches
from tests.support.formats.batches import Record

NOW_MS, HOUR_MS = 1_800_000_000_000, 3_600_000


class FakeTopic:
    """Serves lists of batches as the broker does: whole batches, at least one, and no more than a segment holds."""

    def __init__(self, *logs: list[bytes], segment_batches: int = 1000) -> None:
        self.logs = [batches.parse(b"".join(log)) for log in logs]
        self.encoded = logs
        self.ends = [log[-1].next_offset for log in self.logs]
        self.segment_batches = segment_batches
        self.log_start = self.local_start = self.download_fetches = self.fetch_count = 0
        self.errors: dict[int, ErrorCode] = {}
        self.lost = range(0)
        self.lock = asyncio.Lock()
        self.schemas: Any = None

    async def fetch(self, partition: int, offset: int, max_bytes: int) -> PartitionData:
        self.fetch_count += 1
        error = ErrorCode.OFFSET_OUT_OF_RANGE if offset < self.log_start else self.errors.get(partition, 0)
        if offset in self.lost:
            code, lost = ErrorCode.CORRUPT_MESSAGE, self.lost
            return PartitionData(error_code=code, log_start_offset=lost.start, high_watermark=lost.stop)
        data = b""
        for index, batch in enumerate(self.logs[partition]):
            encoded = self.encoded[partition][index]
            if offset < self.lost.start <= batch.base_offset:
                break
            if data and (len(data) + len(encoded) > max_bytes or index % self.segment_batches == 0):
                break
            data += encoded if batch.last_offset >= offset else b""
        if offset < self.local_start and self.fetch_count <= self.download_fetches:
            data = b""
        end = self.ends[partition]
        return PartitionData(error_code=error, high_watermark=end, last_stable_offset=end, records=data)

    async def prefetch(self, offsets: dict[int, int], max_bytes: int) -> None:
        pass

    async def get_offset(self, partition: int, timestamp: int) -> int:
        if timestamp >= 0:
            records = batches.parse_records(b"".join(self.encoded[partition]))
            return next((each.offset for each in records if each.timestamp >= timestamp), -1)
        return self.log_start if timestamp == EARLIEST else self.local_start

    async def list_offsets(self, partitions: Iterable[int], timestamp: int, errors: object) -> dict[int, int]:
        assert timestamp == MAX_TIMESTAMP
        return {each: await self.get_offset(each, max(b.max_timestamp for b in self.logs[each])) for each in partitions}

    async def read_pages(self, **parameters: str) -> list[list[RecordRow]]:
        query, result = RecordQuery(**parameters), []
        ranges = {partition: OffsetRange(0, end, 10) for partition, end in enumerate(self.ends)}
        self.state = ScanState(query.is_newest_first, ranges, horizon_ms=NOW_MS)
        self.state.finds_late_records = query.is_newest_first and len(ranges) > 1
        while self.state.count_remaining_offsets(includes_failed=False):
            self.state = self.state.resume()
            client: Any = self
            options: Any = {"includes_markers": False, "run_in_executor": run_inline, "decode_lock": self.lock}
            if self.schemas:
                options["decoder"] = decoding.RecordDecoder(schema_access.SchemaAccess(self.schemas, HttpUser()))
            await RecordScanner(self.state, client, RecordFilter(query), **options).run()
            if self.state.is_page_complete:
                result.append(list(self.state.list_rows()))
        return result

    async def read(self, **parameters: str) -> list[RecordRow]:
        return [row for page in await self.read_pages(**parameters) for row in page]


class FakeSchemas:
    """A registry in which every id is Avro's string, and a processor. Neither may be called under the decode lock."""

    def __init__(self, lock: asyncio.Lock, *, is_silent: bool = False) -> None:
        self.registry = self.processor = self
        self.lock, self.is_silent = lock, is_silent
        self.request_count = self.run_count = 0

    async def request(self, request: RestRequest, **user: str) -> RestResponse:
        assert not self.lock.locked()
        self.request_count += 1
        if self.is_silent:
            await asyncio.Event().wait()
        return RestResponse(200, rb'{"schema": "\"string\""}')

    async def run(self, tenant: str, operation: Callable[..., Any], *args: Any) -> Any:
        assert not self.lock.locked()
        self.run_count += 1
        return operation(*args)


def avro_string(text: bytes, schema_id: int = 1) -> bytes:
    return add_header(schema_id, bytes([2 * len(text)]) + text)


async def run_inline(call: Callable[[], Any]) -> Any:
    return call()


@pytest.fixture(autouse=True)
def no_backoff(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scan, "EMPTY_FETCH_BACKOFF_S", 0)


def single(offset: int, **options: Any) -> bytes:
    return batches.build([Record(b"v", b"k")], base_offset=offset, **options)


KEYS = [b"a", b"ab", None, avro_string(b"a"), avro_string(b"abcd")]


def random_log(rng: random.Random, is_time_ordered: bool) -> list[bytes]:
    """Return batches of all codecs and of many sizes, with gaps between them."""
    log, offset, time = [], 0, 0
    for _ in range(rng.randint(1, 12)):
        offset += rng.choice([0, 0, 0, 7, 10**9])
        records = []
        for _ in range(rng.choice([1, 3, 20, 70])):
            time = time + rng.randint(0, 9) if is_time_ordered else rng.randint(0, 1000)
            records.append(Record(rng.randbytes(rng.choice([0, 900])), rng.choice(KEYS), (), time))
        log.append(batches.build(records, base_offset=offset, codec=rng.randrange(5)))
        offset += len(records)
    return log


@pytest.mark.slow
@pytest.mark.sampled(one_in=5)
@pytest.mark.parametrize("start", ["", "oldest"])
@pytest.mark.parametrize("seed", range(32))
async def test_pages_hold_each_match_once_in_order(seed: int, start: str, monkeypatch: pytest.MonkeyPatch) -> None:
    rng, is_time_ordered, key = random.Random(seed), bool(seed & 1), "a" if seed & 2 else ""
    if seed & 4:
        monkeypatch.setattr(scan, "REQUEST_BYTES", 0)
    topic = FakeTopic(*(random_log(rng, is_time_ordered) for _ in range(3)), segment_batches=rng.choice([2, 100]))
    if seed & 8:  # batches are read in parts
        monkeypatch.setattr(scan, "MATCH_WEIGHT", 400)
        monkeypatch.setattr(scan, "MAX_CANDIDATE_WEIGHT", 8000)
    topic.schemas = FakeSchemas(topic.lock) if seed & 16 else None
    keys = [b"a", avro_string(b"a")] if topic.schemas else [b"a"]
    found = await topic.read_pages(start=start, key=key)
    assert all(len(page) == PAGE_SIZE for page in found[:-1])
    rows = [row for page in found for row in page][:: 1 if start else -1]
    for partition, log in enumerate(topic.encoded):
        expected = [each.offset for each in batches.parse_records(b"".join(log)) if not key or each.key in keys]
        assert [row.offset for row in rows if row.partition == partition] == expected
    if is_time_ordered:
        assert [row.timestamp for row in rows] == sorted(row.timestamp or 0 for row in rows)


def interleaved_topic(shifted: range, shift_ms: int, batch_size: int, partition_count: int = 2) -> FakeTopic:
    """Return partitions that each got a record every 10 ms. Some timestamps in the first one are wrong."""
    logs = []
    for partition in range(partition_count):
        times = [NOW_MS - 10 * (120 - n) + shift_ms * (partition == 0 and n in shifted) for n in range(120)]
        records = [Record(b"v", b"k", (), time) for time in (times if partition < 2 else [NOW_MS - 60_000] * 2)]
        logs.append(
            [batches.build(records[n : n + batch_size], base_offset=n) for n in range(0, len(records), batch_size)]
        )
    return FakeTopic(*logs)


@pytest.mark.parametrize("key", ["", "k"])
@pytest.mark.parametrize(("batch_size", "partition_count"), [(1, 2), (7, 2), (120, 2), (1, 40)])
@pytest.mark.parametrize("late", [range(119, 120), range(110, 111), range(112, 113), range(100, 120)], ids=str)
async def test_old_timestamps_are_listed_and_hide_nothing(
    late: range, batch_size: int, partition_count: int, key: str
) -> None:
    first_page, *_ = await interleaved_topic(late, -HOUR_MS, batch_size, partition_count).read_pages(key=key)
    for partition in range(2):
        assert [row.offset for row in first_page if row.partition == partition][:24] == list(range(119, 95, -1))


@pytest.mark.parametrize(("start", "early"), [("oldest", 3), ("", 116), ("", 20)])
async def test_future_timestamp_hides_nothing(start: str, early: int) -> None:
    first_page, *_ = await interleaved_topic(range(early, early + 1), HOUR_MS, 1).read_pages(start=start)
    assert sum(row.partition == 0 for row in first_page) == PAGE_SIZE // 2


@pytest.mark.parametrize(
    ("parameters", "offsets"),
    [
        ({"key": "user-4"}, [0]),
        ({"key": "user-4", "key_match": "contains"}, [0, 1]),
        ({"key": r"\xff\x00"}, [2]),
        ({"text": "user-42"}, [1, 2, 3]),
        ({"header": "trace"}, [0, 3]),
        ({"header": "trace=42"}, [3]),
        ({"header": "=abc"}, [0, 1]),
        ({"key": "user-42", "text": "missing"}, []),
    ],
)
async def test_filters(parameters: dict[str, str], offsets: list[int]) -> None:
    records = [
        Record(b"", b"user-4", [(b"trace", b"abc")]),
        Record(None, b"user-42", [(b"trace-id", b"abc"), (b"\xff", None)]),
        Record(b"for user-42", b"\xff\0"),
        Record(b"", None, [(b"trace", b"user-42")]),
    ]
    rows = await FakeTopic([batches.build(records)]).read(start="oldest", **parameters)
    assert [row.offset for row in rows] == offsets


@pytest.mark.parametrize("start", ["", "oldest"])
async def test_compacted_batches_keep_their_offsets(start: str) -> None:
    section = b"".join(batches.encode_record(Record(), delta, 0) for delta in (2, 5))
    log = [
        batches.build([], section=section, count=2, last_offset_delta=9),
        batches.build([], base_offset=10, last_offset_delta=9),
    ]
    assert sorted(row.offset for row in await FakeTopic(log).read(start=start)) == [2, 5]


async def test_text_is_found_across_the_chunks_of_a_batch() -> None:
    log = [batches.from_values(bytes(scan.FIND_CHUNK_BYTES - n) + b"needle", base_offset=n) for n in range(20)]
    assert len(await FakeTopic(log).read(text="needle")) == 20


@pytest.mark.parametrize("chunk_bytes", [7, 64, 300])
async def test_text_is_found_in_any_record_of_a_batch_with_many_chunks(monkeypatch, rng, chunk_bytes: int) -> None:
    monkeypatch.setattr(scan, "FIND_CHUNK_BYTES", chunk_bytes)
    values = [
        b"." * rng.randrange(40) + b"needle" * (rng.random() < 0.1) + b"." * rng.randrange(40) for _ in range(200)
    ]
    rows = await FakeTopic([batches.from_values(*values)]).read(start="oldest", text="needle")
    assert [row.offset for row in rows] == [offset for offset, value in enumerate(values) if b"needle" in value] != []


@pytest.mark.parametrize("start", ["", "oldest"])
@pytest.mark.parametrize(
    "damaged",
    [
        single(1, crc=1),
        single(1, count=2),
        single(1, codec=batches.GZIP, section=b"not gzip"),
        single(1, codec=batches.ZSTD, section=batches.compress(batches.ZSTD, bytes(16 << 20))),
    ],
    ids=["crc", "count", "codec", "bomb"],
)
async def test_unreadable_batch_is_reported_and_skipped(damaged: bytes, start: str) -> None:
    rows = await FakeTopic([single(0), damaged, single(2)]).read(start=start, key="k")
    assert sorted((row.offset, bool(row.error)) for row in rows) == [(0, False), (1, True), (2, False)]


@pytest.mark.parametrize("start", ["", "oldest"])
@pytest.mark.parametrize("lost", [range(30), range(40, 41), range(10, 90), range(70, 100)], ids=str)
async def test_lost_offsets_are_one_row_between_the_intact_records(lost: range, start: str) -> None:
    topic = FakeTopic([single(offset) for offset in range(100) if offset not in lost])
    topic.lost, topic.ends = lost, [100]
    rows = sorted((row.offset, bool(row.error)) for row in await topic.read(start=start))
    assert rows == [(offset, offset in lost) for offset in range(100) if offset not in lost[1:]]


async def test_slow_batch_is_given_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scan, "BATCH_TIME_S", 0)
    monkeypatch.setattr(scan, "MAX_TIME_SLICE_S", 0)
    (row,) = await FakeTopic([build_bomb("records", batches.ZSTD, 1000)]).read()
    assert row.error


async def test_millions_of_headers_are_not_decoded() -> None:
    rows = await FakeTopic([build_bomb("headers", batches.ZSTD, 14 << 20)]).read(text="last")
    assert [row.offset for row in rows] == [2, 0]


async def test_download_is_awaited_and_a_lost_tail_is_reported() -> None:
    topic = FakeTopic([single(0), single(1)])
    topic.ends, topic.local_start, topic.download_fetches = [5], 1, 10
    assert [(row.offset, bool(row.error)) for row in await topic.read(start="oldest")] == [
        (0, False),
        (1, False),
        (2, True),
    ]


async def test_scan_follows_retention_and_reports_a_failed_partition() -> None:
    topic = FakeTopic(*[[single(0), single(1), single(2)]] * 2)
    topic.log_start, topic.errors = 1, {1: ErrorCode.KAFKA_STORAGE_ERROR}
    assert [(row.partition, row.offset) for row in await topic.read()] == [(0, 2), (0, 1)]
    assert topic.state.errors == {1: "KAFKA_STORAGE_ERROR"}


def test_cursors_are_private_and_bounded() -> None:
    cache, state = pages.CursorCache(), ScanState(True, dict.fromkeys(range(5000), OffsetRange(0, 1, 1)))
    cursor = cache.add("alice", state)
    assert (cache.get("alice", cursor), cache.get("bob", cursor)) == (state, None)
    cursors = [cache.add("bob", state) for _ in range(pages.MAX_CURSOR_WEIGHT // 5000)]
    assert (cache.get("alice", cursor), cache.get("bob", cursors[-1])) == (None, state)


async def test_throttled_scan_keeps_its_progress() -> None:
    topic = FakeTopic([single(offset) for offset in range(3)], segment_batches=1)
    fetch = topic.fetch
    topic.fetch = mock.AsyncMock(side_effect=[await fetch(0, 0, 1), QuotaExceeded("429", ""), QuotaExceeded("429", "")])
    with pytest.raises(QuotaExceeded):
        await topic.read(start="oldest")
    assert ([row.offset for row in topic.state.list_rows()], topic.state.errors) == ([0], {})
    assert topic.fetch.call_count == 3


async def test_oversized_headers_are_not_searched() -> None:
    large = b"\xff" * (2 << 20)
    records = [Record(large, headers=[(b"name", None)]), Record(headers=[(b"name" + large, None)])]
    topic = FakeTopic([batches.build([record], base_offset=offset) for offset, record in enumerate(records)])
    assert [row.offset for row in await topic.read(text="name")] == [0]


@pytest.mark.parametrize(
    ("parameters", "offsets"),
    [
        ({"text": "Zoë 😀"}, [0, 1]),
        ({"text": 'a/"b"'}, [2]),
        ({"field": "user.name=Zoë 😀"}, [0, 1]),
        ({"field": "user.name=Zoë"}, []),
        ({"field": "items.id = 42"}, [0, 3]),
        ({"field": "payload.items.id=42"}, [3]),
        ({"field": "id=42"}, [2]),
        ({"field": "paid=true"}, [1]),
        ({"field": 'paid="true"'}, []),
        ({"field": "paid=null"}, [0]),
        ({"field": "paid"}, [1, 2]),
        ({"field": "paid", "text": "Zoë"}, [1]),
    ],
)
async def test_json_filters(parameters: dict[str, str], offsets: list[int]) -> None:
    values = [
        rb'{"user": {"name": "Zo\u00EB \ud83d\ude00"}, "items": [{"id": 1}, {"id": 42}], "paid": null}',
        '{"user.name": "Zoë 😀", "paid": true}'.encode(),
        rb'{"path": "a\/\"b\"", "paid": 1, "id": [7, 42]}',
        b'{"schema": null, "payload": {"items": {"id": "42"}}}',
        b"[" * 4000 + rb"\u",
        b"\xff\\u",
    ]
    topic = FakeTopic([batches.from_values(value, base_offset=offset) for offset, value in enumerate(values)])
    assert [row.offset for row in await topic.read(start="oldest", **parameters)] == offsets


@pytest.mark.parametrize("padding", [b" " * (1 << 20), b',"b":0' * 6000], ids=["bytes", "elements"])
async def test_value_too_large_for_a_field_filter_is_reported(padding: bytes) -> None:
    topic = FakeTopic([batches.from_values(b'{"a": 1%b}' % padding)])
    assert not await topic.read(field="a=1") and topic.state.unsearched_reason


async def test_small_batches_are_decoded_together(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scan, "REQUEST_TIME_S", 1000)
    topic = FakeTopic([batches.from_values(avro_string(b"%d" % n), base_offset=n) for n in range(200)])
    topic.schemas = FakeSchemas(topic.lock)
    assert [row.offset for row in await topic.read(start="oldest", text='"17"')] == [17]
    assert (topic.schemas.request_count, topic.schemas.run_count) == (1, 1)


async def test_schema_lookups_are_bounded() -> None:
    topic = FakeTopic([batches.from_values(*(avro_string(b"a", n) for n in range(1, 500)))])
    topic.schemas = FakeSchemas(topic.lock)
    assert not await topic.read(text="missing") and topic.state.unsearched_reason
    assert topic.schemas.request_count == decoding.MAX_LOOKUPS


async def test_page_waits_once_for_a_silent_registry(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(schema_access, "REGISTRY_TIME_S", 0.02)
    monkeypatch.setattr(scan, "REQUEST_BYTES", 0)
    topic = FakeTopic(*([batches.from_values(avro_string(b"a", n))] for n in range(1, 4)))
    topic.schemas = FakeSchemas(topic.lock, is_silent=True)
    assert [bool(row.value and row.value.error) for row in await topic.read()] == [True] * 3
    assert topic.schemas.request_count <= 1
