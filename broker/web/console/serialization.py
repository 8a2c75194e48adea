"""JSON serialization of the status model. Field names become object keys.

The `inventory` key of the overview holds the lists of topics, groups and log directories.
"""

from __future__ import annotations

import json
from enum import Enum
from typing import Any, NamedTuple

from odradek.broker.web.console.model import BrokerHealth, Overview
from odradek.broker.web.console.pagination import ROWS_PER_PAGE, ResultPage, top_groups, top_topics
from odradek.broker.web.console.truncation import truncate_view
from odradek.broker.web.console.verdict import Verdict
from odradek.protocol.records.batch import BatchHeader


def truncate_overview(overview: Overview) -> Overview:
    """Limit the overview to one page of topics and groups. `/topics` and `/groups` list the rest."""
    inventory = overview.inventory
    return overview._replace(
        inventory=inventory._replace(
            topics=top_topics(inventory.topics, ROWS_PER_PAGE), groups=top_groups(inventory.groups, ROWS_PER_PAGE)
        )
    )


def select_page(detail: NamedTuple, field: str, page: ResultPage[Any]) -> dict[str, Any]:
    """Return the fields of `detail` with one `page` of the list in `field`, its number and the number of pages."""
    return {**detail._asdict(), field: page.rows, "page": page.query.page, "page_count": page.page_count}


def encode_json(value: Any) -> bytes:
    """Serialize a model value as UTF-8 JSON."""
    text = json.dumps(_to_json_value(truncate_view(value)), ensure_ascii=False, indent=1)
    return text.encode(errors="backslashreplace") + b"\n"  # a lone surrogate becomes its JSON escape


def _to_json_value(value: Any) -> Any:
    if isinstance(value, BrokerHealth):
        summary = {"is_ready": value.is_ready, "level": value.level.value, "issue_count": len(value.issues)}
        return summary | {"phase": value.phase, "issues": _to_json_value(value.select_listed())}
    if isinstance(value, Verdict):
        return {"level": value.level.value} | _to_json_object(value)
    if isinstance(value, dict):
        return {name: _to_json_value(field) for name, field in value.items()}
    if isinstance(value, (tuple, BatchHeader)):
        return _to_json_object(value) if hasattr(value, "_asdict") else [_to_json_value(item) for item in value]
    return value.value if isinstance(value, Enum) else value


def _to_json_object(value: Any) -> dict[str, Any]:
    return {name: _to_json_value(field) for name, field in value._asdict().items()}
