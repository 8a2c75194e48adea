"""Finds the topics, partitions and groups of a request, and builds the responses of injected errors."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from typing import Any, NamedTuple

from odradek.broker.network.route import EncodedResponse, RequestContext
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.primitives import ArrayType
from odradek.protocol.codec.schema import field_specs
from odradek.protocol.codec.serde import decode
from odradek.protocol.fast.fetch import FetchResult, PartitionResult, TopicKey
from odradek.protocol.messages import REQUESTS, RESPONSES
from odradek.protocol.messages.find_coordinator import GROUP_KEY_TYPE
from odradek.protocol.messages.produce import PartitionProduceResponse


class _TopicFields(NamedTuple):
    """The fields that list the topics in a request and in its response."""

    request: str = "topics"
    response: str = "topics"


_TOPIC_FIELDS = {
    ApiKey.ADD_PARTITIONS_TO_TXN: _TopicFields("v3_and_below_topics", "results_by_topic_v3_and_below"),
    ApiKey.CREATE_PARTITIONS: _TopicFields(response="results"),
    ApiKey.CREATE_TOPICS: _TopicFields(),
    ApiKey.DELETE_RECORDS: _TopicFields(),
    ApiKey.LIST_OFFSETS: _TopicFields(),
    ApiKey.METADATA: _TopicFields(),
    ApiKey.OFFSET_COMMIT: _TopicFields(),
    ApiKey.TXN_OFFSET_COMMIT: _TopicFields(),
}
TOPIC_APIS = frozenset({ApiKey.PRODUCE, ApiKey.FETCH, *_TOPIC_FIELDS})
"""The APIs whose faults can be limited to a topic. Their errors are reported per topic or partition."""
PARTITION_APIS = TOPIC_APIS - {ApiKey.CREATE_PARTITIONS, ApiKey.CREATE_TOPICS, ApiKey.METADATA}
_GROUP_FIELDS = ("groups", "group_ids", "groups_names", "group_id")

PartitionFilter = Callable[[TopicKey, int | None], bool]
"""Takes a topic, and a partition index if the API has partitions."""


def supports_groups(api_key: ApiKey) -> bool:
    """Return whether the requests of an API name groups."""
    return api_key == ApiKey.FIND_COORDINATOR or any(name in field_specs(REQUESTS[api_key]) for name in _GROUP_FIELDS)


def supports_errors(api_key: ApiKey) -> bool:
    """Return whether `respond_with_error` supports an API."""
    if api_key in TOPIC_APIS or api_key in (ApiKey.FIND_COORDINATOR, ApiKey.OFFSET_FETCH):
        return True
    response_type = RESPONSES[api_key]
    spec = field_specs(response_type).get("error_code")
    return spec is not None and spec.exists_in(response_type.MIN_VERSION) and spec.exists_in(response_type.MAX_VERSION)


def list_partitions(api_key: ApiKey, request: Any, all_topics: Iterable[str]) -> list[tuple[TopicKey, int | None]]:
    """Return the topic names or ids in a request of one of TOPIC_APIS, with each of their partitions or None."""
    if api_key == ApiKey.PRODUCE:
        return [(batch.topic_id or batch.topic_name, batch.index) for batch in request.batches]
    if api_key == ApiKey.FETCH:
        return [(partition.topic, partition.index) for partition in request.partitions]
    topics = getattr(request, _TOPIC_FIELDS[api_key].request)
    if api_key in PARTITION_APIS:
        return [(_get_topic_key(topic), _get_index(entry)) for topic in topics for entry in topic.partitions]
    return [(key, None) for key in (all_topics if topics is None else map(_get_topic_key, topics))]


def list_groups(api_key: ApiKey, request: Any) -> list[str]:
    """Return the group IDs in a request."""
    if api_key == ApiKey.FIND_COORDINATOR:
        return (request.coordinator_keys or [request.key]) if request.key_type == GROUP_KEY_TYPE else []
    value: Any = next(filter(None, (getattr(request, name, None) for name in _GROUP_FIELDS)), [])
    return [value] if isinstance(value, str) else [getattr(entry, "group_id", entry) for entry in value]


async def respond_with_error(
    request: Any,
    context: RequestContext,
    code: int,
    *,
    should_fail: PartitionFilter,
    group: str | None,
    handle: Callable[[], Awaitable[Any]],
) -> Any:
    """Return a response with an error code, in the form that the API's handler would return.

    Args:
        request: The decoded request. The failed topics are removed from it.
        should_fail: Selects the topics and partitions that get the error.
        group: The group that gets the error, or None for all.
        handle: Runs the API's handler on the rest of the request and returns its response.
    """
    api_key = ApiKey(context.api_key)
    if api_key == ApiKey.PRODUCE:
        return await _fail_produce(request, context, code, should_fail, handle)
    if api_key == ApiKey.FETCH:
        return await _fail_fetch(request, code, should_fail, handle)

    async def handle_and_decode() -> Any:
        response = await handle()
        is_encoded = isinstance(response, EncodedResponse)
        return decode(RESPONSES[api_key], context.api_version, response.body) if is_encoded else response

    if api_key in _TOPIC_FIELDS:
        fail = _fail_partitions if api_key in PARTITION_APIS else _fail_topics
        return await fail(request, api_key, code, should_fail, handle_and_decode)
    response = RESPONSES[api_key](error_code=code)
    if api_key == ApiKey.FIND_COORDINATOR:
        coordinator = _get_element_type(type(response), "coordinators")
        failed = [key for key in request.coordinator_keys if group in (None, key)]
        response.node_id = response.port = -1
        response.coordinators = [coordinator(key=key, node_id=-1, port=-1, error_code=code) for key in failed]
        request.coordinator_keys = [key for key in request.coordinator_keys if key not in failed]
        if request.coordinator_keys:
            response.coordinators += (await handle_and_decode()).coordinators
    elif api_key == ApiKey.OFFSET_FETCH:
        group_result = _get_element_type(type(response), "groups")
        failed = [entry.group_id for entry in request.groups if group in (None, entry.group_id)]
        response.groups = [group_result(group_id=group_id, error_code=code) for group_id in failed]
        request.groups = [entry for entry in request.groups if entry.group_id not in failed]
        if request.groups:
            response.groups += (await handle_and_decode()).groups
    return response


async def _fail_produce(
    call: Any,
    context: RequestContext,
    code: int,
    should_fail: PartitionFilter,
    handle: Callable[[], Awaitable[Any]],
) -> Any:
    batches = call.batches
    for batch in batches:
        if should_fail(batch.topic_id or batch.topic_name, batch.index):
            batch.records = None
            batch.error = PartitionProduceResponse(index=batch.index, error_code=code, base_offset=-1)
    call.batches = [batch for batch in batches if batch.error is None]
    if call.batches:
        await handle()  # stores the results in the batches
    call.batches = batches
    context.should_close = call.acks == 0
    return call


async def _fail_fetch(
    request: Any, code: int, should_fail: PartitionFilter, handle: Callable[[], Awaitable[Any]]
) -> FetchResult:
    failed = [
        PartitionResult(entry.topic, entry.index)
        for entry in request.partitions
        if should_fail(entry.topic, entry.index)
    ]
    for result in failed:
        result.error_code = code
    request.partitions = [entry for entry in request.partitions if not should_fail(entry.topic, entry.index)]
    request.max_wait_ms = 0  # as in Kafka, an error ends the wait
    response: FetchResult = await handle()
    by_topic: dict[TopicKey, list[PartitionResult]] = {}  # a response lists each topic once
    for result in (*response.partitions, *failed):
        by_topic.setdefault(result.topic, []).append(result)
    response.partitions = [result for results in by_topic.values() for result in results]
    return response


async def _fail_topics(
    request: Any, api_key: ApiKey, code: int, should_fail: PartitionFilter, handle: Callable[[], Awaitable[Any]]
) -> Any:
    fields = _TOPIC_FIELDS[api_key]
    requested = getattr(request, fields.request) or []
    failed = [topic for topic in requested if should_fail(_get_topic_key(topic), None)]
    if requested:
        setattr(request, fields.request, [topic for topic in requested if not should_fail(_get_topic_key(topic), None)])
    response = await handle()
    results: list[Any] = []
    for result in getattr(response, fields.response):  # Metadata may return topics that the request does not name
        (failed if should_fail(_get_topic_key(result), None) else results).append(result)
    result_type = _get_element_type(RESPONSES[api_key], fields.response)
    results += [result_type(**_get_identity(topic), error_code=code) for topic in failed]
    setattr(response, fields.response, results)
    return response


async def _fail_partitions(
    request: Any, api_key: ApiKey, code: int, should_fail: PartitionFilter, handle: Callable[[], Awaitable[Any]]
) -> Any:
    fields = _TOPIC_FIELDS[api_key]
    result_type = _get_element_type(RESPONSES[api_key], fields.response)
    (partitions_field,) = (name for name, spec in field_specs(result_type).items() if isinstance(spec.codec, ArrayType))
    partition_type = _get_element_type(result_type, partitions_field)
    (error_field,) = (name for name in field_specs(partition_type) if name.endswith("error_code"))
    requested, failed = getattr(request, fields.request), []
    for topic in requested:
        if indexes := [i for i in map(_get_index, topic.partitions) if should_fail(_get_topic_key(topic), i)]:
            topic.partitions = [entry for entry in topic.partitions if _get_index(entry) not in indexes]
            failed.append((topic, _get_topic_key(topic), indexes))
    setattr(request, fields.request, [topic for topic in requested if topic.partitions])
    response = await handle()
    results = list(getattr(response, fields.response))
    for topic, key, indexes in failed:
        result = next((result for result in results if key in _get_identity(result).values()), None)
        if result is None:
            results.append(result := result_type(**_get_identity(topic)))
        errors = [partition_type(partition_index=index, **{error_field: code}) for index in indexes]
        setattr(result, partitions_field, [*getattr(result, partitions_field), *errors])
    setattr(response, fields.response, results)
    return response


def _get_identity(topic: Any) -> dict[str, TopicKey]:
    return {name: getattr(topic, name) for name in ("name", "topic_id") if hasattr(topic, name)}


def _get_index(partition: Any) -> int:
    return int(getattr(partition, "partition_index", partition))


def _get_topic_key(topic: Any) -> TopicKey:
    key: TopicKey = topic.name or getattr(topic, "topic_id", "")
    return key


def _get_element_type(message_type: type, array_field: str) -> Any:
    return field_specs(message_type)[array_field].codec.element
