"""Topics that accept only records with a registered schema id."""

import asyncio
import json
import random
from uuid import UUID

import pytest

from odradek.broker.api.leader_hints import LeaderHints
from odradek.broker.api.produce import schema_id_cache
from odradek.broker.api.produce.handler import ProduceApi
from odradek.broker.api.produce.schema_id_cache import MAX_AGE_S, MAX_LOOKUPS, REFRESH_AFTER_S, SchemaIdCache
from odradek.broker.api.produce.schema_validation import MAX_WAIT_S
from odradek.broker.runtime.tasks import TaskOwner
from odradek.broker.schemas.interfaces import RestRequest, RestResponse
from odradek.config.views import LogConfig
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.produce import PartitionProduceData, ProduceRequest, TopicProduceData
from odradek.protocol.records.builder import build_batch
from odradek.protocol.records.scan import MAX_SCHEMA_IDS
from tests.support.harnesses.clocks import NOW_MS, advance_loop_time
from tests.support.harnesses.handlers import call_handler
from tests.support.harnesses.partition_host import PartitionHost, request_context
from tests.support.harnesses.transaction_verifier import ScriptedVerifier
from tests.support.runner.waiting import wait_until

INVALID, RETRY = ErrorCode.INVALID_RECORD, ErrorCode.NOT_ENOUGH_REPLICAS
UNAVAILABLE = RestResponse(503, b"{}")
LARGEST_ID = 2**31 - 1


def frame(schema_id: int) -> bytes:
    return schema_id.to_bytes(5)


class Harness:
    """A Produce handler, and the registry that it uses."""

    def __init__(self, host: PartitionHost, *, has_registry: bool = True, **config) -> None:
        self.subjects = {1: ["other", "t-value"], 2: ["t-key"], LARGEST_ID: ["t-value"]}
        self.failure: RestResponse | None = None
        self.silenced: dict[int, asyncio.Event] = {}
        self.callers: list[str] = []
        self.tasks = TaskOwner("test")
        self.cache = SchemaIdCache(self, self.tasks)
        self.log = host.create("t", config=LogConfig(**{"value_schema_validation": True} | config)).log
        self.api = ProduceApi(
            host.manager,
            host.image,
            LeaderHints(host.image),
            host.executors,
            ScriptedVerifier(host.manager),
            frozenset(),
            host.clock,
            schema_verifier=self.cache if has_registry else None,
        )

    async def request(self, request: RestRequest, *, principal: str, host: str) -> RestResponse:
        self.callers.append(principal)
        kind, text = request.target.split("/")[2:4]
        schema_id = UUID(text).int if kind == "guids" else int(text)
        subjects = self.subjects.get(schema_id)
        if schema_id in self.silenced:
            await self.silenced[schema_id].wait()
        body = json.dumps(subjects or {"error_code": 40403}).encode()
        return self.failure or RestResponse(200 if subjects else 404, body)

    async def produce(self, *batches, user: str = "User:a", **options):
        rows = [PartitionProduceData(0, memoryview(build_batch(each, timestamp=NOW_MS, **options))) for each in batches]
        request = ProduceRequest(acks=1, timeout_ms=100, topic_data=[TopicProduceData("t", partition_data=rows)])
        context = request_context(ApiKey.PRODUCE, 12)
        context.principal = user
        return (await call_handler(self.api, request, context)).responses[0].partition_responses

    async def send(self, *ids: int, **options) -> int:
        [result] = await self.produce([(b"any key", frame(schema_id)) for schema_id in ids], **options)
        return result.error_code


@pytest.mark.parametrize(
    ("codec", "config"),
    [(0, {}), (3, {}), (1, {"compression_type": "zstd"}), (0, {"message_timestamp_type": "LogAppendTime"})],
)
async def test_batch_is_accepted_only_if_every_record_is_valid(hosted: PartitionHost, codec: int, config) -> None:
    broker, rng = Harness(hosted, key_schema_validation=True, **config), random.Random(0)
    keys, values = [None, frame(2) + b"k"], [None, frame(1), frame(LARGEST_ID), frame(1) + bytes(50_000)]
    invalid = [b"", bytes(4), b"\1\0\0\0\1", frame(3), frame(LARGEST_ID + 1), b'{"a":1}']
    for bad in [*((key, None) for key in [*invalid, frame(1)]), *((None, value) for value in [*invalid, frame(2)])]:
        good, index = [(rng.choice(keys), rng.choice(values)) for _ in range(3)], rng.randrange(4)
        rejected, accepted = await broker.produce([*good[:index], bad, *good[index:], bad], good, codec=codec)
        assert (rejected.error_code, accepted.error_code) == (INVALID, 0)
        [error] = rejected.record_errors
        assert error.batch_index == index
        assert ("value" if bad[0] is None else "key") in error.batch_index_error_message
    assert (broker.log.log_end_offset, hosted.manager.topic_stats.invalid_records.wrong_schema_id) == (14 * 3, 14)


@pytest.mark.parametrize(("field", "schema_id"), [("key", 2), ("value", 1)])
async def test_last_header_replaces_the_prefix(hosted: PartitionHost, field: str, schema_id: int):
    def build(data: bytes | None, *values: bytes | None, name: str = f"__{field}_schema_id"):
        return *((data, None) if field == "key" else (None, data)), [(name, value) for value in values]

    broker, prefix = Harness(hosted, key_schema_validation=True), frame(schema_id)
    guid, unknown = (b"\1" + UUID(int=each).bytes for each in (schema_id, 3))
    # An Avro record that starts with null fields looks like it has a prefix.
    good = [build(prefix), build(b"", guid + b"\0"), build(b"x", prefix), build(None, unknown)]
    good += [build(frame(3) + bytes(100_000), guid), build(b"x", unknown, guid), build(prefix, unknown, None)]
    assert (await broker.produce(good))[0].error_code == 0
    for bad in (
        *(build(prefix, header) for header in (unknown, frame(3), frame(3 - schema_id), guid[:-1], b"")),
        build(prefix, guid, unknown),
        build(b"x", guid, None),
        build(frame(3)),
        build(b"x", guid, name="__value_schema_id" if field == "key" else "__key_schema_id"),
        build(b"x", guid, name=f"__{field}_schema_ID"),
    ):
        for index in range(len(good) + 1):
            [result] = await broker.produce([*good[:index], bad, *good[index:]])
            assert (result.error_code, result.record_errors[0].batch_index) == (INVALID, index), bad


async def test_invalid_id_cannot_hide_behind_many_valid_ones(hosted: PartitionHost) -> None:
    broker = Harness(hosted)
    broker.subjects = {schema_id: ["t-value"] for schema_id in range(MAX_SCHEMA_IDS + 5)}
    assert await broker.send(*broker.subjects, LARGEST_ID) == INVALID


@pytest.mark.parametrize(("is_enabled", "expected"), [(True, INVALID), (False, 0)])
async def test_broker_without_a_registry_fails_closed(hosted: PartitionHost, is_enabled: bool, expected: int) -> None:
    assert await Harness(hosted, has_registry=False, value_schema_validation=is_enabled).send(1) == expected


async def test_registration_applies_immediately_and_deletion_after_the_maximum_age(hosted: PartitionHost) -> None:
    broker = Harness(hosted)
    assert await broker.send(7) == INVALID
    broker.subjects[7] = ["t-value"]
    assert [await broker.send(7) for _ in range(3)] == [0, 0, 0]
    assert broker.callers == ["User:a"] * 2
    del broker.subjects[7]
    advance_loop_time(MAX_AGE_S)
    assert await broker.send(7) == INVALID


async def test_lookup_from_before_a_registration_does_not_reject_the_id(hosted: PartitionHost) -> None:
    broker = Harness(hosted)
    broker.silenced[7] = asyncio.Event()
    early = asyncio.create_task(broker.send(7))
    await wait_until(lambda: broker.callers)
    broker.subjects[7] = ["t-value"]
    broker.silenced[7].set()
    assert await broker.send(7) == 0
    await early


async def test_id_in_use_is_refreshed_in_the_background(hosted: PartitionHost) -> None:
    broker = Harness(hosted)
    await broker.send(1)
    del broker.subjects[1]
    advance_loop_time(REFRESH_AFTER_S)
    assert await broker.send(1) == 0
    await broker.tasks.join()
    assert await broker.send(1) == INVALID


@pytest.mark.parametrize("failure", [UNAVAILABLE, (404, b'{"error_code":404}'), (200, b"<html>"), (200, b'"t-value"')])
async def test_outage_affects_only_unknown_ids(hosted: PartitionHost, failure) -> None:
    broker = Harness(hosted)
    await broker.send(1)
    broker.failure = RestResponse(*failure)
    advance_loop_time(10 * MAX_AGE_S)
    assert (await broker.send(1), await broker.send(1, LARGEST_ID)) == (0, RETRY)


async def test_later_batch_does_not_overtake_one_that_must_be_retried(hosted: PartitionHost) -> None:
    broker = Harness(hosted)
    await broker.send(1)
    for broker.failure, expected in [(UNAVAILABLE, [RETRY, ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER]), (None, [0, 0])]:
        for sequence, schema_id in enumerate([LARGEST_ID, 1]):
            code = await broker.send(schema_id, producer_id=5, producer_epoch=0, base_sequence=sequence)
            assert code == expected[sequence]


async def test_silent_lookups_share_one_deadline_and_do_not_exclude_another_principal(hosted: PartitionHost) -> None:
    broker = Harness(hosted)
    broker.silenced = dict.fromkeys(range(10, 20 + MAX_LOOKUPS), asyncio.Event())
    flood = asyncio.create_task(broker.produce(*([(None, frame(schema_id))] for schema_id in broker.silenced)))
    await wait_until(lambda: broker.callers)
    advance_loop_time(MAX_WAIT_S)
    await wait_until(flood.done)
    assert {result.error_code for result in flood.result()} == {RETRY}
    assert len(broker.callers) <= schema_id_cache.MAX_LOOKUPS_IN_FLIGHT < len(broker.tasks) == MAX_LOOKUPS
    assert await broker.send(1, user="User:b") == 0
    await broker.tasks.close()


@pytest.mark.parametrize(("is_responsive", "expected"), [(True, RETRY), (False, 0)])
async def test_expired_id_is_accepted_only_if_all_lookups_are_silent(
    hosted: PartitionHost, is_responsive: bool, expected: int
) -> None:
    broker = Harness(hosted)
    await broker.send(1)
    advance_loop_time(MAX_AGE_S)
    broker.silenced[1] = asyncio.Event()
    delayed = asyncio.create_task(broker.send(1))
    await wait_until(lambda: len(broker.callers) == 2)
    advance_loop_time(MAX_WAIT_S)
    await delayed
    if is_responsive:
        assert await broker.send(LARGEST_ID, user="User:b") == 0
    assert await broker.send(1) == expected
    await broker.tasks.close()


async def test_full_cache_evicts_the_oldest_id(hosted: PartitionHost, monkeypatch) -> None:
    monkeypatch.setattr(schema_id_cache, "MAX_CACHED_IDS", 10)
    broker = Harness(hosted)
    broker.subjects = {schema_id: ["t-value"] for schema_id in range(30)}
    assert await broker.send(*range(30)) == 0
    broker.failure = UNAVAILABLE
    assert (await broker.send(29), await broker.send(1)) == (0, RETRY)
