"""Tests for the limit on the time that one request may spend decompressing on the event loop."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from odradek.broker.api.produce.validation import DECOMPRESSION_BUDGET_NS, DecompressionBudget
from odradek.protocol.records.batch import HEADER_SIZE
from odradek.protocol.records.builder import build_batch
from odradek.protocol.records.compression import CompressionType, FastPathDecompressor

PRODUCER_CODEC_PARTITION: Any = SimpleNamespace(has_broker_side_compression=False)
RECOMPRESSING_PARTITION: Any = SimpleNamespace(has_broker_side_compression=True)
CODECS = [CompressionType.GZIP, CompressionType.SNAPPY, CompressionType.LZ4, CompressionType.ZSTD]


def batch_of(size: int, *, count: int = 1, codec: int = CompressionType.LZ4) -> memoryview:
    """Build a batch whose record values total `size` bytes."""
    return memoryview(build_batch([(None, bytes(size // count))] * count, codec=codec))


def new_budget() -> DecompressionBudget:
    return DecompressionBudget(FastPathDecompressor())


@pytest.mark.parametrize("codec", CODECS)
def test_typical_batch_is_decompressed_inline(codec: CompressionType) -> None:
    uncompressed = batch_of(64_000, count=64, codec=CompressionType.NONE)
    can_validate_inline, decompressed = new_budget().try_decompress(
        batch_of(64_000, count=64, codec=codec), PRODUCER_CODEC_PARTITION
    )
    assert (can_validate_inline, decompressed) == (True, uncompressed[HEADER_SIZE:])


def test_uncompressed_or_missing_batches_need_no_decompression() -> None:
    for records in (batch_of(600_000, codec=CompressionType.NONE), memoryview(b"fragment"), None):
        assert new_budget().try_decompress(records, PRODUCER_CODEC_PARTITION) == (True, None)


@pytest.mark.parametrize("codec", CODECS)
def test_large_batch_needs_executor(codec: CompressionType) -> None:
    assert new_budget().try_decompress(batch_of(2 << 20, codec=codec), PRODUCER_CODEC_PARTITION) == (False, None)


def test_unknown_codec_needs_executor() -> None:
    batch = bytearray(batch_of(100))
    batch[22] |= 7
    assert new_budget().try_decompress(memoryview(batch), PRODUCER_CODEC_PARTITION) == (False, None)


@pytest.mark.parametrize("codec", CODECS)
def test_the_batches_of_a_request_share_a_budget(codec: CompressionType) -> None:
    budget = new_budget()
    batch = batch_of(100_000, codec=codec)
    accepted = 0
    while budget.try_decompress(batch, PRODUCER_CODEC_PARTITION)[0]:
        accepted += 1
    assert 1 <= accepted * 100_000 <= DECOMPRESSION_BUDGET_NS
    assert new_budget().try_decompress(batch, PRODUCER_CODEC_PARTITION)[0], "each request gets a new budget"


def test_record_count_is_charged_to_budget() -> None:
    assert not new_budget().try_decompress(batch_of(30_000, count=30_000), PRODUCER_CODEC_PARTITION)[0]


def test_negative_record_count_does_not_increase_budget() -> None:
    batch = bytearray(batch_of(100))
    batch[57:61] = (-(2**31)).to_bytes(4, "big", signed=True)
    assert new_budget().try_decompress(memoryview(batch), PRODUCER_CODEC_PARTITION) == (False, None)


def test_recompression_needs_executor_unless_batch_is_small() -> None:
    assert new_budget().try_decompress(batch_of(100, codec=CompressionType.NONE), RECOMPRESSING_PARTITION) == (
        True,
        None,
    )
    assert new_budget().try_decompress(batch_of(2000, codec=CompressionType.NONE), RECOMPRESSING_PARTITION) == (
        False,
        None,
    )
    assert new_budget().try_decompress(batch_of(100), RECOMPRESSING_PARTITION) == (False, None)
