"""Decoding of metadata log batches."""

import pytest

from odradek.broker.metadata.errors import CorruptMetadata
from odradek.broker.metadata.serde import iter_metadata_batches
from odradek.protocol.records.builder import build_batch


@pytest.mark.parametrize("key", [None, b"\0"])
def test_malformed_control_record_key_is_reported_as_corruption(key: bytes | None) -> None:
    with pytest.raises(CorruptMetadata):
        list(iter_metadata_batches(bytes(build_batch([(key, b"")], is_control=True))))
