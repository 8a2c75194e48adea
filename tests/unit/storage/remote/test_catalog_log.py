"""Replay of catalog records."""

from __future__ import annotations

import random
from collections.abc import Iterable

import pytest

from odradek.protocol.records.batch import parse_header, patch_offset_and_epoch
from odradek.storage.errors import CorruptCatalog, ForeignCatalog
from odradek.storage.remote.catalog_log import COPY_FINISHED, CatalogEncoder, CatalogReplay
from odradek.storage.remote.layout import make_segment_id
from tests.support.harnesses.catalog import PARTITION, generate_catalog, make_segment

ENCODER = CatalogEncoder(1, 5)


def replay(batches: Iterable[bytearray]) -> CatalogReplay:
    result, offset = CatalogReplay(0), 0
    for batch in batches:
        patch_offset_and_epoch(batch, 0, offset, 0)
        offset += parse_header(batch).record_count
        list(result.replay(bytes(batch)))
    list(result.finish(offset))
    return result


def test_generated_catalog_has_the_requested_size_and_shares_partitions() -> None:
    logs = replay(generate_catalog([PARTITION._replace(partition=index) for index in range(3)], 600)).remote_logs
    assert [len(log) for log in logs.values()] == [200] * 3
    assert all(segment.partition is partition for partition, log in logs.items() for segment in log)


def test_restored_segment_does_not_make_its_writer_known() -> None:
    segment = make_segment(make_segment_id(9, 9), 0)
    result = replay(ENCODER.build_snapshot([(segment, COPY_FINISHED)], {}, 0))
    assert (list(result.remote_logs[PARTITION]), result.writers) == ([segment], {})


@pytest.mark.slow
@pytest.mark.parametrize("topic", ["t", "t" * 249])
def test_fast_path_equals_the_codec_for_every_changed_byte(topic: str, monkeypatch: pytest.MonkeyPatch) -> None:
    partition, rng = PARTITION._replace(topic=topic), random.Random(1)
    first, second = (make_segment(make_segment_id(1, index), index, partition) for index in range(2))
    variants = [second, second._replace(leader_epochs=()), second._replace(leader_epochs=((1, 5), (2, 7)))]
    values = [ENCODER.encode_segment(segment, COPY_FINISHED) for segment in (*variants, second._replace(pack_key="k"))]
    for position in range(len(values[0])):
        values.append(
            values[0][:position] + bytes([values[0][position] ^ rng.choice((1, 2, 128))]) + values[0][position + 1 :]
        )

    def outcome(value: bytes) -> object:
        try:
            result = replay([ENCODER.build_batch([ENCODER.encode_segment(first, COPY_FINISHED), value])])
        except (CorruptCatalog, ForeignCatalog) as error:
            return type(error)
        return [list(log) for log in result.remote_logs.values()], result.garbage, result.writers

    fast = list(map(outcome, values))
    assert [logs for logs, _, _ in fast[:3]] == [[[first, segment]] for segment in variants]
    monkeypatch.setattr(CatalogReplay, "_try_decode_usual", lambda self, value: None)
    assert fast == list(map(outcome, values))
