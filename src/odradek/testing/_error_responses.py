"""Finds the topics, partitions and groups of a request, and builds the responses of injected errors."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from typing import Any, NamedTuple

from odradek.broker.api.fetch.results import TopicKey, create_result
from odradek.broker.network.route import EncodedResponse, RequestContext
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.primitives import ArrayType
from odradek.protocol.codec.schema import field_specs
from odradek.protocol.codec.serde import decode
from odradek.protocol.messages import REQUESTS, RESPONSES
from odradek.protocol.messages.fetch import PartitionData
from odradek.protocol.messages.find_coordinator import GROUP_KEY_TYPE
from odradek.protocol.messages.produce import PartitionProduceResponse


class _TopicFields(NamedTuple):
    """The fields that list the topics in a request and in its response, and the partitions of a requested topic."""

    request: str = "topics"
    response: str = "topics"
    request_partitions: str = "partitions"


_TOPIC_FIELDS = {
    ApiKey.ADD_PARTITIONS_TO_TXN: _TopicFields("v3_and_below_topics", "results_by_topic_v3_and_below"),
    ApiKey.CREATE_PARTITIONS: _TopicFields(response="results"),
    ApiKey.CREATE_TOPICS: _TopicFields(),
    ApiKey.DELETE_RECORDS: _TopicFields(),
    ApiKey.FETCH: _TopicFields(response="responses"),
    ApiKey.LIST_OFFSETS: _TopicFields(),
    ApiKey.METADATA: _TopicFields(),
    ApiKey.OFFSET_COMMIT: _TopicFields(),
    ApiKey.PRODUCE: _TopicFields("topic_data", "responses", "partition_data"),
    ApiKey.TXN_OFFSET_COMMIT: _TopicFields(),
}
TOPIC_APIS = frozenset(_TOPIC_FIELDS)
"""The APIs whose faults can be limited to a topic. Their errors are reported per topic or partition."""
PARTITION_APIS = TOPIC_APIS - {ApiKey.CREATE_PARTITIONS, ApiKey.CREATE_TOPICS, ApiKey.METADATA}
_INDEX_FIELDS = ("partition_index", "partition", "index")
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
    fields = _TOPIC_FIELDS[api_key]
    topics = getattr(request, fields.request)
    if api_key in PARTITION_APIS:
        return [
            (_get_topic_key(topic), _get_index(entry))
            for topic in topics
            for entry in getattr(topic, fields.request_partitions)
        ]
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
    if api_key == ApiKey.FETCH:
        request.max_wait_ms = 0  # as in Kafka, an error ends the wait

    async def handle_and_decode() -> Any:
        response = await handle()
        if api_key == ApiKey.PRODUCE and request.acks == 0:
            context.should_close = True
            return response or RESPONSES[api_key]()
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
    remaining, failed = [], []
    for topic in getattr(request, fields.request):
        entries = getattr(topic, fields.request_partitions)
        if indexes := [i for i in map(_get_index, entries) if should_fail(_get_topic_key(topic), i)]:
            entries[:] = [entry for entry in entries if _get_index(entry) not in indexes]
            failed.append((topic, _get_topic_key(topic), indexes))
        if entries:
            remaining.append(topic)
    setattr(request, fields.request, remaining)
    response = await handle()
    results = list(getattr(response, fields.response))
    for topic, key, indexes in failed:
        result = next((result for result in results if key in _get_identity(result).values()), None)
        if result is None:
            results.append(result := result_type(**_get_identity(topic)))
        errors = [_create_error(partition_type, index, code) for index in indexes]
        setattr(result, partitions_field, [*getattr(result, partitions_field), *errors])
    setattr(response, fields.response, results)
    return response


def _create_error(partition_type: Any, index: int, code: int) -> Any:
    if partition_type is PartitionData:
        return create_result(index, code)
    if partition_type is PartitionProduceResponse:
        return PartitionProduceResponse(index=index, error_code=code, base_offset=-1)
    (error_field,) = (name for name in field_specs(partition_type) if name.endswith("error_code"))
    return partition_type(partition_index=index, **{error_field: code})


def _get_identity(topic: Any) -> dict[str, TopicKey]:
    return {name: getattr(topic, name) for name in ("name", "topic", "topic_id") if hasattr(topic, name)}


def _get_index(partition: Any) -> int:
    return int(next((getattr(partition, name) for name in _INDEX_FIELDS if hasattr(partition, name)), partition))


def _get_topic_key(topic: Any) -> TopicKey:
    return next((key for key in _get_identity(topic).values() if key), "")


def _get_element_type(message_type: type, array_field: str) -> Any:
    return field_specs(message_type)[array_field].codec.element
