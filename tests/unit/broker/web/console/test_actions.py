"""The validation and warnings of the console's forms."""

from __future__ import annotations

from typing import Any, cast
from unittest.mock import Mock

import pytest

from odradek.broker.admin.client import Topic
from odradek.broker.admin.offsets import GroupOffsets
from odradek.broker.admin.topic_configs import find_data_loss
from odradek.broker.client.cluster import TopicPartition
from odradek.broker.metadata.image import TopicImage
from odradek.broker.web.console.actions.forms import Form, FormError, redirect
from odradek.broker.web.console.actions.offsets import Group, _select_partitions
from odradek.broker.web.console.actions.produce import build_record
from odradek.config.keys import TOPIC_KEYS
from odradek.protocol.records.partitioner import partition_for_key

TOPIC = TopicImage("orders", bytes(16), cast(Any, (None,) * 7))
DEFAULTS = {name: key.default_text or "" for name, key in TOPIC_KEYS.items()}
COMPACTED = {"cleanup.policy": "compact"}


@pytest.mark.parametrize(
    ("name", "value", "overrides", "deletes_data"),
    [
        ("retention.ms", "1000", {}, True),
        ("retention.ms", "1000", COMPACTED, False),
        ("retention.ms", "-1", {}, False),
        ("retention.ms", "604800001", {}, False),
        ("retention.ms", "604800001", {"retention.ms": "-1"}, True),
        ("retention.ms", "soon", {}, False),
        ("retention.bytes", "0", {}, True),
        ("cleanup.policy", "delete, compact", {}, True),
        ("cleanup.policy", "delete", COMPACTED, True),
        ("cleanup.policy", "compact", {"cleanup.policy": "compact,delete"}, False),
        ("delete.retention.ms", "0", COMPACTED, True),
        ("remote.storage.enable", "FALSE", {"remote.storage.enable": "true"}, True),
        ("segment.ms", "1", {}, False),
    ],
)
def test_data_loss_warning(name: str, value: str, overrides: dict[str, str], deletes_data: bool) -> None:
    assert bool(find_data_loss(name, value, DEFAULTS | overrides)) == deletes_data


def test_key_selects_the_partition() -> None:
    assert build_record(Form(key="foobar"), TOPIC, 0)[0] == partition_for_key(b"foobar", 7)


@pytest.mark.parametrize(
    "fields",
    [
        {"key": "0", "key_format": "hex"},
        {"value": "x", "tombstone": "on"},
        {"headers": "no separator"},
        {"partition": "7"},
        {"partition": "9" * 5000},
        {"timestamp": "1969-12-31"},
        {"timestamp": str(2**63)},
    ],
)
def test_invalid_record_names_the_field(fields: dict[str, str]) -> None:
    with pytest.raises(FormError) as caught:
        build_record(Form(fields), TOPIC, 0)
    assert caught.value.field == next(iter(fields))


async def test_reset_of_a_streams_group_requires_a_topic() -> None:
    page, tp = Mock(), TopicPartition("orders", 0)
    page.client.find_topic = {"orders": Topic("orders", bytes(16), 7, False)}.get
    group = Group("streams", "Empty", GroupOffsets("g", False, {tp: 4}))
    with pytest.raises(FormError) as caught:
        await _select_partitions(page, Form(), group)
    assert caught.value.field == "topic"
    assert await _select_partitions(page, Form(topic="orders", partitions="0"), group) == [tp]
    assert await _select_partitions(page, Form(), group._replace(group_type="consumer")) == [tp]


def test_redirect_stays_on_the_console() -> None:
    assert redirect("groups", "//evil.example/\r\n").location == "/groups/%2F%2Fevil.example%2F%0D%0A"
