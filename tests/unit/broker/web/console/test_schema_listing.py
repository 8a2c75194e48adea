"""Schemas and their differences are shown within bounds."""

import pytest

from odradek.broker.schemas.formats.model import SchemaError
from odradek.broker.web.console.records.content import MAX_TEXT_BYTES
from odradek.broker.web.console.schemas.listing import MAX_COMPARED_LINES, compare_schemas, format_schema
from odradek.protocol.stored.schema_registry import SchemaDefinition, SchemaReference


def test_difference_includes_references_but_not_white_space() -> None:
    old = SchemaDefinition("AVRO", '["A"]', (SchemaReference("A", "a", 1),))
    assert not compare_schemas(old, old._replace(text='[ "A" ]')).tokens
    assert "diff-added" in dict(compare_schemas(old, old._replace(references=(SchemaReference("A", "a", 2),))).tokens)


def test_large_schemas_are_truncated_or_not_compared() -> None:
    small, large = SchemaDefinition("PROTOBUF", ""), SchemaDefinition("PROTOBUF", "\ud800" + ("x" * 999 + "\n") * 1000)
    for listing in (format_schema(large), compare_schemas(small, large)):
        assert listing.is_truncated
        assert sum(len(text.encode()) for _, text in listing.tokens) < MAX_TEXT_BYTES + 10
    with pytest.raises(SchemaError):
        compare_schemas(small, SchemaDefinition("JSON", str([0] * MAX_COMPARED_LINES)))
