"""The broker side of fault injection, which wraps the API handlers of an embedded broker.

No config or request can enable it, and `odradek serve` never imports it. It runs on the broker's event loop.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

from odradek.broker.api.fetch.results import TopicKey, release_records
from odradek.broker.api.fetch.sessions import FINAL_EPOCH, INITIAL_EPOCH
from odradek.broker.api.produce.append import copy_records
from odradek.broker.client.peers import PEER_CLIENT_ID_PREFIX
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.network.route import CloseConnection, Handler, RequestContext, Route
from odradek.broker.partition.purgatory import DelayedOperation
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.fetch import FetchResponse
from odradek.testing._error_responses import (
    PARTITION_APIS,
    TOPIC_APIS,
    list_groups,
    list_partitions,
    respond_with_error,
    supports_errors,
    supports_groups,
)
from odradek.testing._messages import HELPER_CLIENT_ID, AddFault

logger = logging.getLogger(__name__)

MAX_LOGGED_REQUESTS = 10
"""Per fault, because a client may retry in a tight loop."""


class _SharedCounter:
    """A counter that all brokers share and that survives their crashes: the size of a file, to which each appends."""

    def __init__(self, path: str) -> None:
        self._descriptor = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
        self.value = os.lseek(self._descriptor, 0, os.SEEK_END)  # as this broker has last seen it

    def increment(self) -> int:
        """Add one atomically, and return the result."""
        os.write(self._descriptor, b".")
        self.value = os.lseek(self._descriptor, 0, os.SEEK_CUR)
        return self.value

    def close(self) -> None:
        os.close(self._descriptor)


class _ActiveFault:
    """A validated rule and its state. The constructor raises ValueError for an invalid rule."""

    def __init__(self, rule: AddFault, api_keys: list[ApiKey]) -> None:
        by_name = {key.name.replace("_", ""): key for key in api_keys}
        api_key = by_name.get(rule.api.replace("_", "").upper())
        if api_key is None:
            raise ValueError(f"unknown API {rule.api!r}; expected one of {_format_apis(api_keys)}")
        filters = {"topic": TOPIC_APIS.__contains__, "partition": PARTITION_APIS.__contains__, "group": supports_groups}
        for name, is_supported in filters.items():
            if getattr(rule, name) is not None and not is_supported(api_key):
                names = _format_apis([key for key in api_keys if is_supported(key)])
                raise ValueError(f"{name} is not supported for {rule.api}, only for {names}")
        for name, minimum in (("partition", 0), ("nth", 1), ("times", 1)):
            if (value := getattr(rule, name)) is not None and not (isinstance(value, int) and value >= minimum):
                raise ValueError(f"{name} must be an integer of at least {minimum}")
        if rule.delay_s is not None and not 0 <= rule.delay_s < math.inf:
            raise ValueError("delay_s must be finite and not negative")
        self.error_code = 0
        if rule.action == "error":
            self.error_code = next((code.value for code in ErrorCode if rule.error in (code.name, code.value)), 0)
            if not self.error_code:
                names = ", ".join(sorted(code.name for code in ErrorCode if code.value))
                raise ValueError(f"unknown error {rule.error!r}; expected one of {names}")
            if not supports_errors(api_key):
                names = _format_apis(list(filter(supports_errors, api_keys)))
                raise ValueError(f"errors cannot be injected into {rule.api}, only into {names}")
        self.rule = rule
        self.api_key = api_key
        self.matches = _SharedCounter(f"{rule.counter_path}.matches")
        self.attempts = _SharedCounter(rule.counter_path)
        self.removed: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    @property
    def needs_topics(self) -> bool:
        """Whether the fault applies only to requests with a matching topic or partition."""
        is_selective = self.rule.topic is not None or self.rule.partition is not None
        return is_selective or (self.error_code != 0 and self.api_key in TOPIC_APIS)

    def applies_to(self, request: Any, context: RequestContext) -> bool:
        """Return whether the fault may have uses left, and matches a request's API, client and group."""
        rule = self.rule
        return (
            context.api_key == self.api_key
            and self.attempts.value < (rule.times or math.inf)
            and context.client_id != HELPER_CLIENT_ID
            and not (context.client_id or "").startswith(PEER_CLIENT_ID_PREFIX)
            and rule.client_id in (None, context.client_id)
            and (rule.group is None or rule.group in list_groups(self.api_key, request))
        )


class FaultInjector:
    """Keeps the faults of one embedded broker and applies them to requests.

    Args:
        initial_rules: Valid rules, which are active before the first request arrives.
    """

    def __init__(self, initial_rules: list[AddFault]) -> None:
        self._initial_rules = initial_rules
        self._faults: dict[str, _ActiveFault] = {}  # by counter path, oldest first
        self._api_keys: list[ApiKey] = []
        self._image: Callable[[], MetadataImage]

    def wrap_routes(self, routes: dict[ApiKey, Route], image: Callable[[], MetadataImage]) -> dict[ApiKey, Route]:
        """Return routes whose handlers apply the faults. See `Broker`."""
        self._api_keys, self._image = list(routes), image
        while self._initial_rules:
            self.add(self._initial_rules.pop(0))
        return {key: replace(route, handler=partial(self._handle, route.handler)) for key, route in routes.items()}

    def add(self, rule: AddFault) -> None:
        """Add a fault, or raise ValueError."""
        self._faults[rule.counter_path] = _ActiveFault(rule, self._api_keys)

    def remove(self, counter_path: str) -> None:
        """Remove a fault if it exists, and let its delayed requests proceed."""
        if (fault := self._faults.pop(counter_path, None)) is not None:
            fault.removed.set_result(None)
            fault.matches.close()
            fault.attempts.close()

    def clear(self) -> None:
        """Remove all faults, so that delayed requests do not hold up shutdown."""
        for counter_path in list(self._faults):
            self.remove(counter_path)

    def _handle(self, handler: Handler, request: Any, context: RequestContext) -> Any:
        if not self._faults:
            return handler(request, context)
        faults = [fault for fault in self._faults.values() if fault.applies_to(request, context)]
        if any(fault.needs_topics for fault in faults):
            if context.api_key == ApiKey.FETCH:
                # An incremental fetch does not name its topics, so make the client send full ones (KIP-227).
                if request.session_epoch not in (INITIAL_EPOCH, FINAL_EPOCH):
                    return FetchResponse(error_code=ErrorCode.FETCH_SESSION_ID_NOT_FOUND.value)
                request.session_epoch = FINAL_EPOCH
            named = list_partitions(ApiKey(context.api_key), request, self._image().topics_by_name)
            faults = [f for f in faults if not f.needs_topics or any(self._matches(f, *entry) for entry in named)]
        # Every matching fault counts the request, so that `nth` does not depend on the other faults.
        for fault in [fault for fault in faults if fault.matches.increment() >= (fault.rule.nth or 1)]:
            if fault.attempts.increment() <= (fault.rule.times or math.inf):
                return self._apply(fault, handler, request, context)
        return handler(request, context)

    def _matches(self, fault: _ActiveFault, topic: TopicKey, partition: int | None) -> bool:
        if isinstance(topic, bytes) and (found := self._image().topics_by_id.get(topic)) is not None:
            topic = found.name
        return fault.rule.topic in (None, topic) and fault.rule.partition in (None, partition)

    async def _apply(self, fault: _ActiveFault, handler: Handler, request: Any, context: RequestContext) -> Any:
        rule = fault.rule
        if fault.attempts.value <= MAX_LOGGED_REQUESTS:
            logger.info("fault injected action=%s api=%s client_id=%r", rule.action, rule.api, context.client_id)
        handle = partial(_run_to_completion, handler, request, context)
        if rule.action == "error":
            should_fail = partial(self._matches, fault)
            return await respond_with_error(
                request, context, fault.error_code, should_fail=should_fail, group=rule.group, handle=handle
            )
        if rule.action == "delay":
            if fault.api_key == ApiKey.PRODUCE:
                copy_records(request, context)
            context.continues_after_disconnect = True
            await asyncio.wait([fault.removed], timeout=rule.delay_s)
            context.continues_after_disconnect = False
            return await handle()
        if rule.action == "drop_response":
            _release(await handle())
        raise CloseConnection("injected fault")


async def _run_to_completion(handler: Handler, request: Any, context: RequestContext) -> Any:
    """Run a handler and return its response, also if a delayed operation supplies it."""
    result = handler(request, context)
    if hasattr(result, "__await__"):
        result = await result
    if not isinstance(result, DelayedOperation):
        return result
    response: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
    result.set_callbacks(response.set_result, response.set_exception)
    try:
        return await asyncio.shield(response)
    except asyncio.CancelledError:
        if not response.done():
            result.cancel()
        elif response.exception() is None:
            _release(response.result())
        raise


def _release(response: Any) -> None:
    """Unpin the segments of a response that will not be sent."""
    if isinstance(response, FetchResponse):
        for topic in response.responses:
            for result in topic.partitions:
                release_records(result)


def _format_apis(api_keys: list[ApiKey]) -> str:
    return ", ".join(sorted(key.name.title().replace("_", "") for key in api_keys))
