"""Decides where the batches of a Produce request are validated.

Batches are validated on the event loop until one is too expensive for that. That batch and the rest are validated in
one call to the CPU pool. A batch that expands too much for the CPU pool moves on to the serial executor.

A compressed batch can grow a thousandfold when it is converted to the topic's codec, and request memory does not cover
the result. A request whose batches grow that way in an executor therefore holds a slot until all are appended. Most
conversions between codecs do not grow a batch. They take no slot, so they can use all cores, and they do not delay
other requests while they wait for a disk.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from odradek.broker.api.produce.append import Append
from odradek.broker.api.produce.internal_topics import check_coordinator_records
from odradek.broker.metadata.topic_names import INTERNAL_TOPICS
from odradek.broker.network.route import RequestContext
from odradek.broker.runtime.executors import Executors, Pool
from odradek.broker.runtime.fair_semaphore import FairSemaphore
from odradek.protocol.records.batch import ATTRIBUTES_LOW_BYTE_OFFSET, CODEC_MASK, HEADER_SIZE
from odradek.protocol.records.errors import PoolLimitExceeded
from odradek.storage.env.clock import Clock
from odradek.storage.errors import InvalidRecord, StorageError
from odradek.storage.log.validator import InlineLimitExceeded, ValidatedBatch, get_target_codec, validate

MAX_EXECUTOR_CALL_NS: Final = 250_000_000
MAX_RECOMPRESSED_BYTES: Final = 32 * 1024 * 1024
"""An executor call ends early at either limit, so that one request can neither occupy a thread nor exhaust memory."""
RECOMPRESSION_SLOTS: Final = 3
MAX_GROWTH_WITHOUT_SLOT: Final = 2
MIN_CPU_POOL_BYTES: Final = 16 * 1024
"""Smaller compressed batches are decompressed faster than two threads can exchange the GIL."""


def try_validate(append: Append, version: int, now_ms: int, *, inline: bool = False, pooled: bool = False) -> None:
    """Set `append.validation`, unless the batch exceeds the `inline` or `pooled` limits of `validate`."""
    if inline and append.needs_executor:
        return
    try:
        append.validation = validate(
            append.records, config=append.config, now_ms=now_ms, request_version=version, inline=inline, pooled=pooled
        )
        if append.is_internal and append.partition.tp.topic in INTERNAL_TOPICS:
            check_coordinator_records(append.partition.tp.topic, append.records)
    except InlineLimitExceeded:
        append.needs_executor = True
    except PoolLimitExceeded:
        pass
    except StorageError as failure:
        failure.__cause__ = failure.__context__ = None  # tracebacks would keep the decompressed records alive
        append.validation = failure.with_traceback(None)


def validate_inline(appends: list[Append], start: int, context: RequestContext, clock: Clock) -> None:
    """Validate the batch at `start` and the small ones after it, until one needs an executor or the time slice ends.

    Alternating between validation and a write for each batch is slower, because each evicts the other's code from the
    processor's caches.
    """
    now_ms = clock.now_ms()
    for index in range(start, len(appends)):
        append = appends[index]
        is_large = len(append.records) >= MIN_CPU_POOL_BYTES
        if index > start and (is_large or clock.monotonic_ns() >= context.time_slice_end_ns):
            return
        try_validate(append, context.api_version, now_ms, inline=True)
        if append.validation is None:
            return


def is_worth_cpu_pool(append: Append) -> bool:
    """Return whether a request that is suspended anyway should decompress a batch on another core."""
    return len(append.records) >= MIN_CPU_POOL_BYTES and _get_codec(append) != 0


class ExecutorValidator:
    """Validates the batches of one request in executors. It must be closed once they have been appended."""

    def __init__(self, executors: Executors, slots: FairSemaphore, clock: Clock, context: RequestContext) -> None:
        self._executors = executors
        self._slots = slots
        self._clock = clock
        self._version = context.api_version
        self._tenant = context.tenant
        self._has_slot = False

    async def validate(self, appends: list[Append], start: int) -> None:
        """Validate the batch at `start`, and as many of the following ones as fit into the same executor call."""
        first, validate_all = appends[start], partial(self._validate_all, appends, start)
        if first.config.compression_type == "uncompressed":  # the batch will grow, so do not decompress it twice
            await self._acquire_slot(first)
        await self._executors.run(Pool.CPU, validate_all, self._tenant)
        if first.validation is None and await self._acquire_slot(first):
            await self._executors.run(Pool.CPU, validate_all, self._tenant)
        if first.validation is None and first.is_internal:  # coordinators load their records on the event loop
            first.validation = InvalidRecord("Record batch expands too much for an internal topic")
        elif first.validation is None:
            validate_first = partial(try_validate, first, self._version, self._clock.now_ms())
            await self._executors.run(Pool.SERIAL, validate_first, self._tenant)

    def close(self) -> None:
        """Release the request's slot, if it has one."""
        if self._has_slot:
            self._slots.release(self._tenant)

    async def _acquire_slot(self, append: Append) -> bool:
        """Wait for a slot if the batch is recompressed and the request has none. Return whether one was acquired."""
        if self._has_slot or not _is_recompressed(append):
            return False
        await self._slots.acquire(self._tenant)
        self._has_slot = True
        return True

    def _validate_all(self, appends: list[Append], start: int) -> None:
        """Validate batches in the CPU pool, while their handler waits, until one is too expensive or needs a slot."""
        deadline_ns = self._clock.monotonic_ns() + MAX_EXECUTOR_CALL_NS
        total_bytes = 0
        for index in range(start, len(appends)):
            append = appends[index]
            try_validate(append, self._version, self._clock.now_ms(), pooled=True)
            size = len(append.validation.buffer or b"") if isinstance(append.validation, ValidatedBatch) else 0
            if not self._has_slot and size > MAX_GROWTH_WITHOUT_SLOT * len(append.records) and _is_recompressed(append):
                append.validation = None
            total_bytes += size
            is_at_limit = total_bytes >= MAX_RECOMPRESSED_BYTES or self._clock.monotonic_ns() >= deadline_ns
            if is_at_limit or append.validation is None:
                return


def _get_codec(append: Append) -> int:
    return append.records[ATTRIBUTES_LOW_BYTE_OFFSET] & CODEC_MASK if len(append.records) > HEADER_SIZE else 0


def _is_recompressed(append: Append) -> bool:
    codec = _get_codec(append)
    return codec != 0 and get_target_codec(append.config, codec) != codec
